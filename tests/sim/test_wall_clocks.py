"""In a run with correct clocks, the simulator keeps the date right, on which expiries depend after a full stop."""

import pytest

from tests.simulator.processes import WALL_MS
from tests.simulator.variants.disk_run import DiskCluster
from tests.simulator.variants.standby_run import StandbyCluster
from zkv.core.settings import ClusterSettings

pytestmark = pytest.mark.every_commit


class ClusterWithCorrectClocks(DiskCluster, StandbyCluster):
    has_wrong_clocks = False


def test_start_of_missing_managers_does_not_move_cluster_time_after_a_full_stop():
    sim = ClusterWithCorrectClocks(1, ClusterSettings(nodes=1, replicas=1, shards=1))
    sim.run(5000.0)
    sim.crash_manager()
    former = sim.manager
    while sim.manager is former:
        assert sim.clock.next(30_000.0)
    sim.crash_node("server1")  # before the new leader has learned the time from it

    leader = sim.start_manager()
    assert leader.born_ms == 0
    node = sim.start_node("server1")
    while not node.knows_time:
        assert sim.clock.next(60_000.0)

    error_ms = node.core.state.clock.at(node.now_ms()) - (WALL_MS + sim.clock.now_ms)
    assert abs(error_ms) < 500
