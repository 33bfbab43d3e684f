"""Each `--durability` level keeps its guarantee when all machines lose power at once.

Simulation runs with disks leave one replica of each shard intact, because their checks accept no loss at all. Here
every disk reverts to a random state since its last sync, while nodes crash and join, or one disk is an old backup.
"""

from __future__ import annotations

import copy
import random
from itertools import pairwise

import pytest

from tests.scenario.managed_cluster import ManagedCluster
from tests.simulator.disk import SimDisk
from zkv.core import operations
from zkv.runtime.wal.writer import SYNC_S

KEYS = [f"key{number}" for number in range(12)]
UNSYNCED_MS = {"process": 1000 * SYNC_S, "disk": 0.0}
"""Durability level -> the maximum age of an acknowledged write that may be lost."""


class ClusterWithDisks(ManagedCluster):
    has_drives = True


def run_power_failure(seed: int, durability: str) -> int:
    """Run and check one power failure. Return how many keys lost a write, as far as `durability` permits."""
    rng, managed = random.Random(seed), ClusterWithDisks(seed)
    managed.durability = durability
    managed.form()
    client, drives, is_stable = managed.client(), managed.drives, rng.random() < 0.3
    assert drives is not None
    written: list[tuple[float, str, int]] = []
    past: list[tuple[float, dict[str, SimDisk]]] = []
    for number in range(1, rng.randrange(20, 60)):
        key = rng.choice(KEYS)
        if not managed.ask(client, operations.PUT, [key], [number]).failures:
            written.append((managed.clock.now_ms, key, number))
        if not is_stable and rng.random() < 0.08:
            name = f"server{rng.randrange(1, 6)}"
            if name in managed.nodes:
                managed.crash_node(name)
            managed.start_node(name)
        managed.advance(rng.uniform(1.0, 120.0))
        past.append((managed.clock.now_ms, copy.deepcopy(drives)))

    safe_ms = managed.clock.now_ms - UNSYNCED_MS[durability]
    managed.crash_manager()
    for name, process in list(managed.nodes.items()):
        managed.crash_node(name)
        states = [then[name] for when_ms, then in past if when_ms >= safe_ms and name in then]
        if durability == "disk":
            drives[name].lose(process.synced)
        else:
            drives[name] = rng.choice([drive for drive in states if len(drive) >= process.synced])
            managed.torn.add(name)
    if is_stable:
        drives["server1"] = rng.choice(past)[1]["server1"]
    managed.start_manager()
    for name in rng.sample(sorted(managed.nodes), len(managed.nodes)):
        managed.start_node(name)
        managed.advance(rng.uniform(0.0, 300.0))
    managed.advance(6000.0)

    replay = f"replay: run_power_failure({seed}, {durability!r})"
    found = managed.get(managed.client("reader"), KEYS)
    assert not any(isinstance(recovered, str) for recovered in found.values()), f"{found}\n{replay}"
    for when_ms, key, number in written:
        assert when_ms > safe_ms or (found[key] or 0) >= number, replay
    for shard, entry in enumerate(managed.map.shards):
        first, *others = (managed.by_boot[boot].core.state.storage.store.unpacked(shard) for boot in entry.replicas)
        assert others == [first], replay
    return len({key for _, key, number in written if (found[key] or 0) < number})


@pytest.mark.parametrize(
    "seeds",
    [range(8), *(pytest.param(range(*ends), marks=pytest.mark.slow) for ends in pairwise((8, *range(50, 301, 50))))],
    ids=lambda seeds: f"{seeds[0]}-{seeds[-1]}",
)
@pytest.mark.parametrize("durability", UNSYNCED_MS)
def test_power_failure_loses_only_unsynced_writes(durability: str, seeds: range) -> None:
    lost = sum(run_power_failure(seed, durability) for seed in seeds)
    assert bool(lost) == (durability == "process")


@pytest.mark.parametrize("shards", [2, 8])
def test_rule_35_new_replica_keeps_its_copy_if_its_promotion_was_not_synced(shards: int) -> None:
    managed = ClusterWithDisks(nodes=1, replicas=1, shards=shards, scatter_width=0)
    managed.durability = "process"
    managed.form()
    items = {f"key{number}": number for number in range(40)}
    managed.put(managed.client(), items)
    managed.start_node("server2")
    new = managed.nodes["server2"]
    while not any(new.boot in entry.replicas for entry in managed.map.shards):
        drive = copy.deepcopy(managed.drives["server2"])
        managed.advance(0.1)
    assert managed.until(lambda: sum(entry.replicas == (new.boot,) for entry in managed.map.shards) == shards // 2)
    assert len(drive) >= new.synced

    managed.crash_node("server2")
    managed.drives["server2"] = drive
    managed.torn.add("server2")
    managed.start_node("server2")
    managed.advance(6000.0)
    assert managed.get(managed.client("reader"), list(items)) == items


def test_rule_35_learner_clears_its_copy_if_the_end_of_the_backfill_is_missing() -> None:
    managed = ClusterWithDisks(nodes=1, replicas=1, shards=2, scatter_width=0, fill_bytes_per_s=1 << 20)
    managed.form()
    managed.put(managed.client(), {f"key{number}": "x" * 20_000 for number in range(100)})
    managed.start_node("server2")
    assert managed.until(lambda: managed.nodes["server2"].core.state.storage.store.count_keys())

    managed.crash_node("server2")
    managed.torn.add("server2")
    managed.start_node("server2")
    assert managed.nodes["server2"].core.wal.recovered_entries() == 0


@pytest.mark.parametrize("first_back", ["primary", "backup", "primary only fails"])
def test_rule_34_power_failure_between_batches_and_sync_keeps_replicas_equal(first_back: str) -> None:
    """The backups have synced a write that the primary has lost. Its caller has no reply, and retries it."""
    managed = ClusterWithDisks(replicas=3, shards=1)
    managed.form()
    client = managed.client()
    managed.put(client, {"count": 1})
    primary, *backups = replicas = [managed.by_boot[boot] for boot in managed.map.shards[0].replicas]
    primary.drive.stalls_until_ms = managed.clock.now_ms + 100.0
    call = client.submit(operations.INCR, ["count"], [1], 20_000.0, (None, None))
    while any(node.core.state.storage.store.unpacked(0)["count"][1] != 2 for node in backups):
        assert not call.done
        managed.advance(0.1)
    managed.advance(5.0)
    assert not call.done
    managed.crash_node(primary.name)
    assert len(primary.drive) > primary.synced
    primary.drive.lose(primary.synced)

    if first_back != "primary only fails":
        managed.crash_manager()
        for process in backups:
            managed.crash_node(process.name)
        managed.start_manager()
    for process in reversed(replicas) if first_back == "backup" else replicas:
        managed.start_node(process.name)
        managed.advance(200.0)
    assert managed.until(lambda: call.done, 21_000.0)
    assert (call.failures, call.columns()[1][0]) == ({}, 2)
    assert managed.until(lambda: len(managed.map.shards[0].replicas) == len(replicas))
    for boot in managed.map.shards[0].replicas:
        assert managed.by_boot[boot].core.state.storage.store.unpacked(0)["count"][1] == 2
