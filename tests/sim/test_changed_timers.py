"""The manager restarts with other timers while the nodes run. The simulator's checks judge the leases (SAFETY 15)."""

import random

import pytest

from tests.simulator.run import Part, SimRun
from tests.simulator.variants.cached_run import CachedPart
from tests.simulator.variants.disk_run import DiskCluster
from zkv.core.manager.state.given_settings import GivenSettings
from zkv.core.settings import TIMERS, ClusterSettings, ManagerConfig
from zkv.core.shardmap import UP
from zkv.core.timers import Timers

SHORT = ClusterSettings().timers
LONG = Timers(heartbeat_ms=900, round_trip_ms=300, suspect_ms=3000, dead_ms=6000, lease_ms=5000)
both_ways = pytest.mark.parametrize(("old", "new"), [(LONG, SHORT), (SHORT, LONG)], ids=["shorter", "longer"])


class Cluster(DiskCluster):
    """Three nodes with disks."""

    has_wrong_clocks = False

    def __init__(self, timers):
        super().__init__(1, ClusterSettings(nodes=3, replicas=2, shards=3).with_timers(timers), drift=0.1)
        self.until(self.is_served)

    def advance(self, ms):
        self.run(self.clock.now_ms + ms)

    def until(self, is_over, most_ms=30_000):
        until_ms = self.clock.now_ms + most_ms
        while not is_over():
            assert self.clock.now_ms < until_ms
            self.advance(20.0)

    def is_served(self):
        primaries = [self.by_boot[shard.primary] for shard in self.map.shards]
        return primaries and all(node.alive and at in node.core.primary.active for at, node in enumerate(primaries))

    def restart_with(self, timers):
        config = ManagerConfig(
            in_memory=True, amend=True, cluster=self.settings.with_timers(timers), given=frozenset(TIMERS)
        )
        self.crash_manager()
        self.manager_state = GivenSettings(config).amendment()(self.manager_state)
        self.start_manager()

    def has_settled_on(self, timers):
        states = [node.core.state for node in self.nodes.values()]
        found = {own for state in states for own in (state.settings.timers, state.longest_timers)}
        return found == {timers} == {self.manager.core.settings.timers} and self.is_served()


@both_ways
def test_running_nodes_take_the_timers_without_a_failover(old, new):
    sim = Cluster(old)
    shards = sim.map.shards
    sim.restart_with(new)
    sim.until(lambda: sim.has_settled_on(new))
    sim.advance(3000)
    assert sim.map.shards == shards
    assert "suspect" not in sim.manager.core.log.last_ms

    node, began_ms = sim.nodes["server1"], sim.clock.now_ms
    node.pause()
    sim.until(lambda: sim.map.members[node.boot].state != UP and sim.is_served())
    assert 0.4 * new.dead_ms < sim.clock.now_ms - began_ms < 1.5 * new.dead_ms


@both_ways
def test_rule_15_successor_outwaits_a_primary_that_has_missed_the_change(old, new):
    sim = Cluster(old)
    primary = sim.by_boot[sim.map.shards[0].primary]
    sim.interceptor = lambda kind, sender, receiver, _: bool(sim.map.timers) and primary in (sender, receiver)
    sim.restart_with(new)
    sim.until(lambda: sim.map.timers)
    sim.advance(300)
    sim.manager.core.roster._mark_down(primary.boot, "down", "safety must not depend on the failure detector")
    sim.until(lambda: sim.map.shards[0].primary != primary.boot and sim.is_served())
    assert (primary.core.settings.timers, sim.map.timers.longest) == (old, LONG)
    sim.interceptor = None
    sim.until(lambda: sim.has_settled_on(new))


@both_ways
@pytest.mark.parametrize("is_lost", [False, True], ids=["restored", "lost"])
def test_change_outlasts_all_processes_and_the_state_of_the_manager(old, new, is_lost):
    sim = Cluster(old)
    backup = sim.manager_state
    sim.restart_with(new)
    sim.until(lambda: all(node.core.map.timers for node in sim.nodes.values()))
    sim.crash_manager()
    for name in list(sim.nodes):
        sim.crash_node(name)
        sim.start_node(name)
    sim.restart_manager_on(None if is_lost else backup)
    sim.until(lambda: sim.has_settled_on(new))


class ChangingTimers(Part):
    """Asks for other leases every so often during the faults of a seed."""

    def start(self):
        self._rng = random.Random(self.sim.seed)
        self._change()

    def _change(self):
        timers = self.sim.settings.timers
        if self.run.in_fault_phase:
            self.sim.clock.after(self._rng.uniform(0.5, 4) * timers.lease_ms, self._change)
            lease_ms = int(self._rng.choice((0.55, 1.2)) * timers.lease_ms)
            timers = timers._replace(lease_ms=lease_ms, round_trip_ms=self._rng.choice((0, 40)))
        self.sim.manager.core.state.timers.wanted = timers


@pytest.mark.parametrize("seed", [2, 3])
def test_timers_change_under_random_faults_while_clients_cache(seed):
    sim = SimRun(seed, {"cached": CachedPart, "timers": ChangingTimers}).run()
    assert any(state.map.timers for state in sim.state_history)
