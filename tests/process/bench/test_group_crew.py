"""The chaos test's consumer groups, with a process for each worker, while nodes and workers are killed."""

import time
from contextlib import suppress

import pytest

from tests.chaos.crews.member import MemberJob
from tests.chaos.groups.crew import GroupCrew
from tests.chaos.groups.worker import WORKERS
from tests.chaos.nemesis import Nemesis
from tests.chaos.processes import WorkerPool
from tests.chaos.run import cluster_id
from zkv import ZkvError

pytestmark = [pytest.mark.process, pytest.mark.slow]
SEED = 1
ENTRIES = 300
ENTRIES_PER_S = 25.0
STEP_S = 0.25
STALL_S = 60.0


def inject_faults(kv, crew, nemesis):
    """Inject faults until all entries are handled, and at least one node and one worker have been killed."""
    recorded_bytes = 0
    deadline_s = time.monotonic() + STALL_S
    while not crew.pool.exited():
        nemesis.step()
        crew.step()
        time.sleep(STEP_S)
        with suppress(ZkvError):
            if nemesis.faults and crew.counts["killed"] and crew.is_finished(kv):
                return
        size = sum(file.stat().st_size for file in crew.job.directory.glob("*/*"))
        if size > recorded_bytes:
            recorded_bytes = size
            deadline_s = time.monotonic() + STALL_S
        assert time.monotonic() < deadline_s, "the workers have stopped recording transactions"


def test_each_entry_commits_once_for_each_group_while_nodes_and_workers_are_killed(local_cluster, tmp_path):
    cluster = local_cluster(4, 3, shards=8, respawn=True)
    records = tmp_path / "records"
    records.mkdir()
    began_ns = time.monotonic_ns()
    job = MemberJob("worker", cluster.manager, records, began_ns, SEED, 0.0, {}, ENTRIES_PER_S, cluster_id(cluster))
    with cluster.client(timeout_s=1) as kv, WorkerPool() as pool:
        crew = GroupCrew(pool, job, entries=ENTRIES, batch=4, processes=WORKERS)
        crew.open()
        pool.wait_ready()
        nemesis = Nemesis(cluster, SEED, name="main", kills_only=True)
        inject_faults(kv, crew, nemesis)
        crew.end_faults()
        nemesis.heal()
        assert crew.close() + crew.check_final_state() == []
    figures = crew.figures()
    assert (figures["entries"], figures["receipts"]) == (ENTRIES, 3 * ENTRIES)
    assert nemesis.faults
    assert figures["clients_killed"] > 0
    assert figures["refused"] > 0
