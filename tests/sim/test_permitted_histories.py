"""The checks accept rare histories that the manual permits, and still reject the faults that resemble them."""

import asyncio
from contextlib import suppress
from functools import partial
from types import SimpleNamespace

import pytest

from tests.checkers.linearizability import LOADED
from tests.checkers.violations import Violation
from tests.simulator.checks import liveness
from tests.simulator.checks.lease_safety import Activation, LeaseChecker
from tests.simulator.checks.map_changes import LossForgotten
from tests.simulator.checks.write_ledger import WriteLedger
from tests.simulator.cluster import SimCluster
from tests.simulator.composition import compose
from tests.simulator.disk import SimDisk
from tests.simulator.faults.backups import Backups
from tests.simulator.faults.slow_disks import SlowDisks
from tests.simulator.hosts.part import Disturbed
from tests.simulator.processes import LONG_TTL_MS, MANAGER_PID, ClientProcess
from tests.simulator.recipes.calls import Calls
from tests.simulator.recipes.part import RecipePart
from tests.simulator.run import SimRun
from tests.simulator.variants import dump_clients
from tests.simulator.variants.disk_run import DiskCluster
from tests.simulator.variants.standby_run import StandbyCluster
from tests.support.hosts import on_host
from zkv.core import operations
from zkv.core.manager.membership import roster
from zkv.core.manager.state.map_recovery import NO_MEMBERS_WAIT_MS
from zkv.core.node.replication.backfill import Backfills
from zkv.core.protocol.messages import Grant, encode
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import DOWN, Shard, shard_of
from zkv.errors import TimedOut

pytestmark = pytest.mark.every_commit


def until(sim, condition):
    limit_ms = sim.clock.now_ms + 30_000
    while not condition():
        assert sim.clock.next(limit_ms)


def call(sim, op, value=None, ttls=None):
    """Read or write one key with a new client, record that in the history, and return the value."""
    client = ClientProcess(sim, f"client{len(sim.processes)}", subscribed=True)
    sim.processes[client.pid] = client
    operation = sim.history.begin(client.pid, operations.TABLE[op].effect, "key", value, sim.clock.now_ms)
    client.submit(op, ["key"], value and [value], 10_000.0, ([operation], client.kill), ttls=ttls)
    until(sim, lambda: not client.alive)
    assert operation.outcome == "ok"
    return operation.value


def healed_run(settings):
    """Return a run without clients and faults, whose cluster has these settings."""
    run = SimRun(1)
    run.sim = SimCluster(1, settings)
    return run


@pytest.mark.parametrize(("is_forgotten", "value"), [(True, "old"), (False, None)])
def test_reset_empties_a_shard_only_if_a_node_hears_of_it(is_forgotten, value):
    sim = SimCluster(1, ClusterSettings(nodes=3, replicas=2, shards=1, on_loss="reset", loss_grace_s=0.0))
    call(sim, operations.PUT, "old")
    before, (primary, backup) = sim.manager_state, (sim.by_boot[boot] for boot in sim.map.shards[0].replicas)
    for node in sim.nodes.values():
        sim.network.partition((MANAGER_PID, node.pid), hold=False)
    sim.manager.core.backup_to_drop = backup.boot
    until(sim, lambda: len(sim.map.shards[0].replicas) == 1)
    sim.crash_node(primary.name)
    until(sim, lambda: sim.counters["shards reset"])
    sim.crash_manager()
    sim.restart_manager_on(before if is_forgotten else sim.manager_state)
    sim.network.heal()
    assert call(sim, operations.GET) == value
    sim.history.check()


def outdate_backup(is_reset):
    """Return a cluster whose shard has had a write without its backup, which is cut off, and the state from before."""
    sim = SimCluster(1, ClusterSettings(nodes=2, replicas=2, shards=1, on_loss="reset", loss_grace_s=0.0))
    call(sim, operations.PUT, "old")
    before = sim.manager_state
    primary, backup = (sim.by_boot[boot] for boot in sim.map.shards[0].replicas)
    for link in [(MANAGER_PID, backup.pid), (backup.pid, MANAGER_PID), (primary.pid, backup.pid)]:
        sim.network.partition(link, hold=False)
    until(sim, lambda: sim.map.members[backup.boot].state == DOWN)
    if is_reset:
        sim.crash_node(primary.name)
        sim.start_node(primary.name)
        until(sim, lambda: sim.counters["shards reset"])
    call(sim, operations.PUT, "new")
    sim.crash_manager()
    return sim, before


@pytest.mark.parametrize("is_reset", [False, True])
def test_old_replica_may_serve_if_the_state_and_all_nodes_that_knew_better_are_lost(is_reset):
    sim, before = outdate_backup(is_reset)
    sim.crash_node(sim.by_boot[sim.map.shards[0].primary].name)
    sim.network.heal()
    sim.restart_manager_on(before)
    with pytest.raises(LossForgotten):
        call(sim, operations.GET)


@pytest.mark.parametrize("is_reset", [False, True])
def test_old_replica_must_not_serve_while_a_node_that_knows_better_is_alive(is_reset):
    sim, before = outdate_backup(is_reset)
    assert not sim.map_checker._is_loss_forgotten(before.map, 0)
    sim.network.heal()
    sim.restart_manager_on(before)
    assert call(sim, operations.GET) == "new"
    sim.history.check()


def test_abandoned_timeline_does_not_postpone_the_end_of_an_epoch():
    checker = LeaseChecker({}, 200, 1.0)
    for epoch, version in [(1, 10), (1001, 900), (2, 20), (3, 21)]:
        checker.record_epoch(0, Shard(epoch, version, (1,)))
    assert checker._ending_version(0, 2) == 21


@pytest.mark.parametrize(
    ("installed_version", "installed_epoch", "last_version", "lease_end_ms"),
    [
        pytest.param(19, 1, 19, 250, id="before the end"),
        pytest.param(19, 1, 20, 200, id="only the backup knows the end"),
        pytest.param(20, 2, 20, 200, id="both know the end"),
        pytest.param(900, 1, 900, 250, id="the end was abandoned"),
    ],
)
def test_lease_before_a_learner_joined_counts_only_the_grants_of_its_epoch(
    installed_version, installed_epoch, last_version, lease_end_ms
):
    backup, learner = 2, 3
    installed = SimpleNamespace(version=installed_version, shards=[SimpleNamespace(epoch=installed_epoch)])
    primary = SimpleNamespace(boot=1, died_ms=float("inf"), core=SimpleNamespace(map=installed))
    group = SimpleNamespace(members=(backup,))
    entry = Shard(1, 10, (primary.boot, backup))
    checker = LeaseChecker({}, 200, 1.0)
    checker.record_epoch(0, entry)
    activation = checker._activations[0] = Activation(primary, entry, group)
    checker.record_epoch(0, Shard(2, 20, (backup,)))
    for version, now_ms in [(10, 0), (last_version, 50)]:
        checker.record_grant(backup, primary.boot, encode(Grant(1, 0), 1, backup, primary.boot, version), now_ms)

    group.members = (backup, learner)
    checker.record_new_learners(primary, 60)

    assert checker._former_lease_end_ms(activation, 20) == lease_end_ms


@pytest.fixture
def diverged():
    """Return the part of a run whose node has installed the map of one restored manager, and now meets another."""
    run = compose(1, ["disks"])
    part = run.parts["disks"]
    run.sim = part.sim = sim = DiskCluster(1, ClusterSettings(nodes=2, replicas=1, shards=2))
    call(sim, operations.PUT, "old")
    base, name = sim.manager_state, sim.by_boot[sim.map.shards[shard_of("key", 2)].primary].name
    sim.crash_manager()
    sim.on_new_timeline, unpublished = sim.crash_manager, []
    for _ in range(2):
        for restarted in sim.nodes:
            sim.crash_node(restarted)
            sim.start_node(restarted)
        sim.restart_manager_on(base)
        until(sim, lambda: not sim.manager.alive)
        unpublished.append(sim.manager_state)
    for node in sim.nodes.values():
        if node.name != name:
            sim.network.partition((MANAGER_PID, node.pid), hold=False)
    sim.restart_manager_on(unpublished[0])
    until(sim, lambda: sim.nodes[name].core.map.version == unpublished[0].map.version)
    sim.crash_manager()
    sim.network.heal()
    sim.on_new_timeline = None
    sim.restart_manager_on(unpublished[1])
    return part


def test_operator_recovers_the_data_of_diverged_maps(diverged):
    diverged.check_recovery()
    assert diverged.sim.counters["diverged maps"]


def test_diverged_maps_are_a_violation_if_neither_side_has_the_data(diverged):
    diverged.sim.drives = {name: SimDisk() for name in diverged.sim.nodes}
    with pytest.raises(Violation, match="neither side"):
        diverged.check_recovery()


def test_diverged_maps_are_a_violation_without_restores(diverged):
    diverged.sim.counters.clear()
    with pytest.raises(Violation, match="do not rejoin"):
        diverged.check_recovery()


def outlive_last_wal():
    """Return the part of a run whose replicas have died in turn. The last is listed with a disk that has a mark."""
    run = compose(1, ["disks"])
    part = run.parts["disks"]
    run.sim = part.sim = sim = DiskCluster(1, ClusterSettings(nodes=2, replicas=2, shards=1))
    sim.copy_checker.expects_adoptions = True
    run.in_fault_phase = False
    run.slow_disks = SlowDisks(sim, lambda: False)
    call(sim, operations.PUT, "old")
    first, last = (sim.by_boot[boot] for boot in sim.map.shards[0].replicas)
    sim.crash_node(first.name)
    until(sim, lambda: sim.map.shards[0].replicas == (last.boot,))
    sim.crash_node(last.name)
    last.drive.is_marked = True
    sim.run(sim.clock.now_ms + 100)
    assert sim.map.members[last.boot].disk
    part.heal()
    return part


def test_lost_shard_is_a_violation_if_its_last_replica_had_a_working_wal():
    with pytest.raises(Violation, match="do not rejoin"):
        outlive_last_wal().check_recovery()


@pytest.mark.parametrize("is_suspended", [False, True])
def test_node_is_not_restored_if_the_other_replica_is_suspended(is_suspended):
    sim = DiskCluster(1, ClusterSettings(nodes=2, replicas=2, shards=1))
    backups = Backups(sim, sim.rng, lambda: not sim.map.version)
    backups.begin()
    call(sim, operations.PUT, "old")
    logging, hung = (sim.by_boot[boot] for boot in sim.map.shards[0].replicas)
    if is_suspended:
        hung.drive.stalls_until_ms = float("inf")
        writer = sim.processes["writer"] = ClientProcess(sim, "writer", subscribed=True)
        writer.submit(operations.PUT, ["other"], ["value"], 500.0, ([], writer.kill))
        until(sim, lambda: sim.map.shards[0].replicas == (logging.boot,))
    sim.crash_manager()
    for name in sim.nodes:
        sim.crash_node(name)
    assert backups.restore_node(logging.name) != is_suspended


@pytest.mark.parametrize(("drift", "is_early"), [(0.1, False), (0.15, True)])
@on_host(RecipePart)
async def test_lock_ends_early_only_if_cluster_time_drifts_more_than_the_manual_allows(part, drift, is_early):
    for process in (part.sim.manager, *part.sim.nodes.values()):
        process.offset_ms, process.born_ms, process.rate = process.now_ms(), part.now_ms, 1 + drift
    first = part.kv.lock("report", 20)
    first_token, second_token = await first.acquire(), None
    await asyncio.sleep(17)
    while second_token is None:
        await asyncio.sleep(0.02)
        with suppress(TimedOut):
            second_token = await part.kv.lock("report").acquire(0)
    assert first.held == is_early
    assert second_token > first_token


async def pop_after(part, interference):
    """Run the activity `cancel_pop` without a cancellation, and await `interference(key)` before its pop."""

    async def interfere(pop):
        await interference("deque")
        await pop

    part.unique = lambda: "deque"
    part.cancel_soon = interfere
    await Calls(part).cancel_pop()


@on_host(RecipePart, ClusterSettings(nodes=1, replicas=1, shards=1, memory_limit_bytes=2000, eviction="lru"))
async def test_pop_may_find_nothing_if_its_deque_was_evicted(part):
    async def fill_node(key):
        for number in range(30):
            await part.kv.put(f"filler{number}", "x" * 200)

    with pytest.raises(Disturbed) as raised:
        await pop_after(part, fill_node)
    assert isinstance(raised.value.__cause__, IndexError)


@on_host(RecipePart)
async def test_pop_must_find_its_item_if_nodes_may_not_evict(part):
    with pytest.raises(Violation) as raised:
        await pop_after(part, part.kv.delete)
    assert raised.value.kind == "lost-write"


def test_heir_may_stop_while_the_state_store_saves_its_handover():
    class Cluster(StandbyCluster, DiskCluster):
        def send_to_store(self, sender, request, decided):
            send = partial(super().send_to_store, sender, request, decided)
            if sender.core.state.stops.handover_version in {change.delta.version for change in decided if change.delta}:
                self.nodes["server2"].terminate()
                self.clock.after(100.0, send)
            else:
                send()

    sim = Cluster(1, ClusterSettings(nodes=2, replicas=2, shards=1))
    call(sim, operations.PUT, "old")
    sim.nodes["server1"].terminate()
    until(sim, lambda: len(sim.map.shards[0].replicas) == 1)
    assert len(sim.manager.core.state.roster.stopping) == 2
    until(sim, lambda: not any(node.alive for node in sim.nodes.values()))
    for name in list(sim.nodes):
        sim.start_node(name)
    assert call(sim, operations.GET) == "old"


@pytest.mark.extended
@pytest.mark.parametrize(("rate_share", "is_in_time"), [(1.0, True), (0.7, False)])
def test_repair_and_drain_of_one_shard_may_take_two_copies_at_the_rate_limit(monkeypatch, rate_share, is_in_time):
    monkeypatch.setattr(liveness, "HEAL_MS", 1500.0)
    monkeypatch.setattr(Backfills, "_rate", lambda self: rate_share * self.state.settings.fill_bytes_per_s / 1000)
    run = healed_run(ClusterSettings(nodes=5, replicas=3, shards=1, scatter_width=4, fill_bytes_per_s=65536))
    sim = run.sim
    for number in range(30):
        call(sim, operations.PUT, f"{number:10000}")
    _, crashed, drained = (sim.by_boot[boot].name for boot in sim.map.shards[0].replicas)
    sim.send_admin("drain", name=drained, force=False)
    until(sim, lambda: sim.map.shards[0].learners)
    sim.crash_node(crashed)
    until(sim, lambda: len(sim.map.shards[0].replicas) == 2)
    assert len(sim.map.shards[0].learners) == 1
    assert liveness.Liveness(run)._wait_for_replicas() == is_in_time


@pytest.fixture
def without_time():
    """Return a run whose only living node has never learned cluster time, and whose manager has restarted."""
    run = healed_run(ClusterSettings(nodes=2, replicas=2, shards=1))
    sim = run.sim
    sim.supervised = False
    sim.network.slow[MANAGER_PID, sim.nodes["server1"].pid] = 150.0
    until(sim, lambda: sim.nodes["server2"].knows_time and sim.nodes["server1"].core.map.version)
    sim.crash_manager()
    sim.network.heal()
    sim.network.partition((MANAGER_PID, sim.nodes["server2"].pid), hold=False)  # no probe proves its death
    sim.crash_node("server2")
    sim.start_manager()
    until(sim, lambda: sim.map.members[sim.nodes["server2"].boot].state == DOWN)
    return run


def test_operator_ends_the_wait_for_a_crashed_member_that_alone_knew_the_time(without_time):
    sim = without_time.sim
    sim.run(sim.clock.now_ms + 1.5 * NO_MEMBERS_WAIT_MS)
    assert not sim.nodes["server1"].knows_time
    assert without_time.wait(lambda: sim.nodes["server1"].knows_time, 3000.0)


def test_wait_for_a_member_that_alone_knew_the_time_ends_when_it_is_forgotten(without_time, monkeypatch):
    monkeypatch.setattr(roster, "FORGET_DOWN_MS", 2000.0)
    until(without_time.sim, lambda: without_time.sim.nodes["server1"].knows_time)


def load_across_a_wrong_date():
    """Return the part of a run whose load was interrupted by a full stop, after which the date was hours ahead."""
    part = compose(1, ["disks", "dumps"]).parts["dumps"]
    part.sim = sim = DiskCluster(1, ClusterSettings(nodes=1, replicas=1, shards=1, history_bytes=2**20))
    sim.ledger = WriteLedger()
    part._schedule_command = lambda: None
    call(sim, operations.PUT, "old", ttls=[LONG_TTL_MS])
    dump = part._dump()
    until(sim, lambda: not dump.alive)
    load = part._load(dump_clients.with_key_prefix(sim, dump.data, LOADED))
    until(sim, lambda: load.puts)
    sim.crash_manager()
    sim.crash_node("server1")
    sim.counters["crashes of all nodes"] += 1
    wall_ms = sim.manager.wall_ms + int(sim.clock.now_ms)
    sim.start_manager().wall_ms = wall_ms + 10**7
    sim.start_node("server1")
    until(sim, lambda: not load.alive)
    (row,) = (row for row in sim.ledger.rows[0].values() if row.key.startswith(LOADED))
    assert row.expires_ms - load.puts[0].expires_ms > 0.9 * 10**7
    return part


def test_loaded_key_keeps_its_remaining_ttl_if_a_wrong_date_moves_cluster_time():
    part = load_across_a_wrong_date()
    part._check_loaded(part.sim.ledger)


def test_loaded_key_must_not_expire_hours_late_if_the_clocks_are_right():
    part = load_across_a_wrong_date()
    part.sim.has_wrong_clocks = False
    with pytest.raises(Violation, match="matches none of the puts"):
        part._check_loaded(part.sim.ledger)


@pytest.mark.parametrize("error_ms", [-2000, 2000])
def test_loaded_key_must_not_get_another_ttl_after_a_wrong_date(monkeypatch, error_ms):
    prepare_put = dump_clients.prepare_put
    monkeypatch.setattr(dump_clients, "prepare_put", lambda batch, now_ms: prepare_put(batch, now_ms + error_ms))
    part = load_across_a_wrong_date()
    with pytest.raises(Violation, match="matches none of the puts"):
        part._check_loaded(part.sim.ledger)
