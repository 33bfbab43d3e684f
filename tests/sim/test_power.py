"""Power fails on all machines at once: each `--durability` keeps what it promises.

Campaigns with disks spare one copy of each shard, as their checks allow no loss at all. Here every disk goes back to
some moment since its last sync, while nodes die and join; or one of them is an old backup.
"""

from __future__ import annotations

import copy
import random

import pytest

from tests.scenario.managed_cluster import Town
from zkv.core import operations
from zkv.runtime.wal.writer import SYNC_S
from zkv.sim.processes import SimDisk

KEYS = [f"key{number}" for number in range(12)]
UNSYNCED_MS = {"process": 1000 * SYNC_S, "disk": 0.0}
"""How old an acknowledged write may be, and still be lost."""


class Village(Town):
    has_drives = True


def black_out(seed: int, durability: str) -> int:
    """One run. Returns how many keys lost writes that they may lose."""
    rng, town = random.Random(seed), Village(seed)
    town.form()
    client, drives, is_calm = town.client(), town.drives, rng.random() < 0.3
    assert drives is not None
    written: list[tuple[float, str, int]] = []
    past: list[tuple[float, dict[str, SimDisk]]] = []
    for number in range(1, rng.randrange(20, 60)):
        key = rng.choice(KEYS)
        if not town.ask(client, operations.PUT, [key], [number]).failures:
            written.append((town.clock.now_ms, key, number))
        if not is_calm and rng.random() < 0.08:
            name = f"server{rng.randrange(1, 6)}"
            if name in town.nodes:
                town.crash_node(name)
            town.start_node(name)
        town.advance(rng.uniform(1.0, 120.0))
        past.append((town.clock.now_ms, copy.deepcopy(drives)))

    safe_ms = town.clock.now_ms - UNSYNCED_MS[durability]
    town.crash_manager()
    for name, process in list(town.nodes.items()):
        town.crash_node(name)
        states = [then[name] for when_ms, then in past if when_ms >= safe_ms and name in then]
        drives[name] = rng.choice([one for one in states if len(one) >= process.synced])
        if durability == "process":
            town.torn.add(name)
    if is_calm:
        drives["server1"] = rng.choice(past)[1]["server1"]
    town.start_manager()
    for name in rng.sample(sorted(town.nodes), len(town.nodes)):
        town.start_node(name)
        town.advance(rng.uniform(0.0, 300.0))
    town.advance(6000.0)

    replay = f"replay: black_out({seed}, {durability!r})"
    found = town.get(town.client("reader"), KEYS)
    assert not any(isinstance(one, str) for one in found.values()), f"{found}\n{replay}"
    for when_ms, key, number in written:
        assert when_ms > safe_ms or (found[key] or 0) >= number, replay
    for shard, entry in enumerate(town.map.shards):
        first, *others = (town.by_boot[boot].core.state.store.unpacked(shard) for boot in entry.replicas)
        assert others == [first], replay
    return len({key for _, key, number in written if (found[key] or 0) < number})


@pytest.mark.parametrize("seeds", [8, pytest.param(300, marks=pytest.mark.slow)])
@pytest.mark.parametrize("durability", UNSYNCED_MS)
def test_a_power_cut_takes_nothing_that_was_promised(durability: str, seeds: int) -> None:
    lost = sum(black_out(seed, durability) for seed in range(seeds))
    assert bool(lost) == (durability == "process")
