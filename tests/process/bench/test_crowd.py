"""The crowd of the chaos test, on a cluster without faults."""

import time

import pytest

from tests.chaos.check import ClusterRecords, check_locks, read_global_records
from tests.chaos.crowd.worker import CALLERS, FAILED, NAMESPACE, SUCCEEDED, CrowdWorker
from tests.chaos.processes import WorkerJob
from zkv.core.client.sending import WINDOW

pytestmark = pytest.mark.process


def test_all_calls_of_more_tasks_and_threads_than_the_window_succeed(steady_cluster, tmp_path):
    assert CALLERS > 8 * WINDOW
    cluster = steady_cluster(2, 2, shards=8)
    worker = CrowdWorker(WorkerJob("crowd", cluster.manager, tmp_path, time.monotonic_ns(), 1, 1.0, {}, 100.0))
    worker.stopped.set()
    worker.run()
    worker.recorder.close()
    notes = read_global_records(ClusterRecords(tmp_path, 8, evicts=False))
    assert notes.locks
    assert notes.violations + check_locks(notes.locks) == []
    assert (worker.report.counts[SUCCEEDED], worker.report.counts[FAILED]) == (2 * CALLERS, 0)
    for namespace in (None, NAMESPACE):
        with cluster.client(namespace=namespace) as kv:
            assert kv.keys("crowd:") == []
