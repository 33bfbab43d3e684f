"""Tests that the fast path for single operations is equivalent to the general path.

Random schedules run on production cores. When a node handles a frame on the fast path, a copy of the node handles the
same frame on the general path. Both must end in the same state and send the same frames.
"""

from __future__ import annotations

import copy
from collections import Counter, deque
from typing import Any

import pytest

from tests.scenario.harness import Bench, S
from tests.scenario.schedules.test_at_random import KEYS, Schedule
from zkv.core import operations
from zkv.core.node.fast_path import FastPath
from zkv.core.node.node import Node
from zkv.core.protocol import wire
from zkv.core.protocol.messages import Request, read

APART = frozenset(("counters", "_is_requested", "quiet_until_ms", "seen", "arrivals", "timing", "unflushed_bytes"))
"""Attributes in which the paths may differ: counters of rare paths, whether a tick is requested early, data needed only
to build or time a reply, and the step's byte budget, which small requests never exhaust.
"""


def snapshot(item: Any, seen: dict[int, int]) -> Any:
    """Return a snapshot of an object as nested lists and tuples. An object seen before is replaced by a reference."""
    if item is None or isinstance(item, int | float | str | bytes):
        return item
    if isinstance(item, tuple | list | set | frozenset | bytearray | deque):
        return [snapshot(element, seen) for element in item]
    if isinstance(item, dict):
        return [(snapshot(key, seen), snapshot(value, seen)) for key, value in item.items()]
    if id(item) in seen:
        return "seen", seen[id(item)]
    seen[id(item)] = len(seen)
    names = [name for kind in type(item).__mro__ for name in getattr(kind, "__slots__", ())]
    names += vars(item) if hasattr(item, "__dict__") else ()
    return [(name, snapshot(getattr(item, name), seen)) for name in names if name not in APART and hasattr(item, name)]


def difference(first: Any, other: Any, where: str = "") -> str | None:
    """Describe the first difference between two snapshots, or return None if they are equal."""
    if type(first) is not type(other) or not isinstance(first, list | tuple) or len(first) != len(other):
        return None if first == other else f"{where}: {first!r:.200} and {other!r:.200}"
    for place, (left, right) in enumerate(zip(first, other, strict=True)):
        name = left[0] if isinstance(left, tuple) and isinstance(left[0], str) else place
        if found := difference(left, right, f"{where}.{name}"):
            return found
    return None


class Singles(Schedule):
    """A schedule of single operations."""

    def write(self) -> None:
        op = self.rng.choice((*OPS, operations.GET, operations.PUT))
        values = [self.rng.randrange(100)] if op in operations.TAKES_VALUE else None
        ttls = [self.rng.choice((0, 3, 300))] if op in operations.TAKES_TTL else None
        if self.primary:
            self.bench.op(op, self.primary, [self.rng.choice(KEYS)], values, ttls=ttls, client=self.rng.choice("xyz"))


ENOUGH = 5
"""Number of comparisons to make for each operation and each kind of frame."""
OPS = sorted(operations.EVALUATIONS.keys() - {operations.APPEND} - operations.COMPARING)


def test_fast_path_matches_general_path(monkeypatch: pytest.MonkeyPatch) -> None:
    short, stepping = FastPath.try_handle, Node.step
    compared: Counter[str] = Counter()
    turns: list[Node] = []

    def step(self: Node, *rest: Any) -> Any:
        turns.append(self)
        return stepping(self, *rest)

    def take(self: FastPath, source: Any, frame: bytes) -> bool:
        node, kind = turns[-1], frame[wire.KIND_OFFSET]
        if kind not in (wire.REQUEST, wire.BATCH, wire.ACK):
            return short(self, source, frame)
        what = wire.KIND_NAMES[kind]
        if kind == wire.REQUEST:
            op = read(Request, frame).op
            what = operations.TABLE[op].name if isinstance(op, int) else "pipeline"
        if compared[what] >= ENOUGH or node.backfills.running:  # a running backfill cannot be copied
            return short(self, source, frame)
        other = copy.deepcopy(node, {id(same): same for same in (node.map, node.state.settings)})
        taken = short(self, source, frame)
        if taken:
            other._receive(source, frame)
            assert difference(snapshot(node, {}), snapshot(other, {})) is None
            compared[what] += 1
        return taken

    monkeypatch.setattr(FastPath, "try_handle", take)
    monkeypatch.setattr(Node, "step", step)
    for seed in range(1, 11):
        schedule = Singles(seed)
        schedule.run(150)
        schedule.check()
    assert not {"get", "put", "incr", "delete", "BATCH", "ACK"} - {what for what in compared if compared[what] >= 3}


@pytest.mark.parametrize("write", ["put", "mixed", "large"])
def test_get_does_not_overtake_earlier_write_of_same_client(write: str) -> None:
    """A client that abandons a write and then reads the key must not see the state from before the write."""
    bench = Bench(s="PB", t="PB")
    bench.put("P", S, "old")
    bench.pause("P")
    if write == "mixed":
        bench.mixed("P", bytes((operations.GET, operations.PUT)), [S, S], [None, "new"])
    else:
        bench.put("P", S, "new" if write == "put" else "new" * 2000)
    look = bench.get("P", S)
    bench.resume("P")
    assert look.value.startswith("new")
