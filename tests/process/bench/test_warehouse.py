"""The warehouse of the chaos test: a short run with killed, paused and interrupted clients."""

import time

import pytest

from tests.chaos.check import ClusterRecords
from tests.chaos.crews import crew
from tests.chaos.crews.member import MemberJob
from tests.chaos.datatypes.summary import check_warehouse
from tests.chaos.datatypes.warehouse import Warehouse
from tests.chaos.processes import WorkerPool
from tests.chaos.recorder import value_of
from tests.process.support import eventually
from zkv.runtime.client.admin_link import AdminLink

pytestmark = pytest.mark.process


def checked(directory):
    """Return the figures of the records in a directory, and their violations."""
    return check_warehouse(ClusterRecords(directory, 0, evicts=False), lambda done, total: None)


def test_warehouse_uses_every_type_and_notices_an_item_that_no_clerk_added(steady_cluster, tmp_path, monkeypatch):
    monkeypatch.setattr(crew, "INTERVALS_S", (1.0,))
    monkeypatch.setattr(crew, "PAUSES_S", (0.1,))
    cluster, records = steady_cluster(2, 2, shards=8), tmp_path / "warehouse"
    with AdminLink(cluster.manager) as link:
        job = MemberJob("clerk", cluster.manager, records, time.monotonic_ns(), 1, 2.0, {}, 50.0, link.map().cluster)
    with WorkerPool() as pool:
        warehouse = Warehouse(pool, job)
        warehouse.open()
        pool.wait_ready()

        def has_done_everything():
            warehouse.step()
            time.sleep(0.2)  # checking the records would otherwise take the processor from the clerks
            figures, _ = checked(records)
            counts = [count for counts in figures["types"].values() for count in counts.values()]
            faults = warehouse.counts["killed"], warehouse.counts["paused"], figures["timer_exceptions"]
            return all((*counts, *faults, figures["jobs"]["completed_in_transactions"]))

        eventually(has_done_everything, "clerks were killed, paused and interrupted, and have used every type")
        assert warehouse.close() == []
    assert warehouse.record_final_state() == []
    figures, violations = checked(records)
    assert (violations, figures["undecided"]) == ([], 0)

    with cluster.client() as kv:
        kv.deque("warehouse-0000-deque").append(value_of("stray"))
    assert warehouse.record_final_state() == []
    assert [violation.kind for violation in checked(records)[1]] == ["phantom-read"]
