"""Tests that the fast path for single operations is equivalent to the general path.

Random schedules run on production cores. When a node handles a frame on the fast path, a copy of the node handles the
same frame on the general path. Both must end in the same state and send the same frames.
"""

from __future__ import annotations

import copy
import random
from collections import Counter
from typing import Any

import pytest

from tests.scenario.harness import Bench, S, T
from tests.scenario.requests.equivalence import ARGUMENTS, FIRST_ID, LONG, difference, snapshot
from tests.scenario.schedules.random_schedule import KEYS, Schedule
from tests.scenario.shared_waits import poll
from tests.scenario.transaction_calls import Steps, cluster, put
from zkv.core import operations
from zkv.core.node.execution.staging import Failed, Staging
from zkv.core.node.node import Node
from zkv.core.node.serving.fast_path.frames import FastPath
from zkv.core.node.storage.locks import Claim
from zkv.core.protocol import wire
from zkv.core.protocol.collections import DEQUE, HASH, QUEUE, READS, SET, SORTED_SET, STREAM, VERBS
from zkv.core.protocol.messages import Request, read
from zkv.core.protocol.steps import Op
from zkv.core.protocol.streams import ZERO_ID
from zkv.core.protocol.waits import ITEM

pytestmark = pytest.mark.extended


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


def compare_paths(monkeypatch: pytest.MonkeyPatch, enough: int) -> Counter[str]:
    """Compare both paths `enough` times for each operation, verb and kind of frame. Return the counts so far."""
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
            what = label_of(read(Request, frame))
        if compared[what] >= enough or node.backfills.running:  # a running backfill cannot be copied
            return short(self, source, frame)
        other = copy.deepcopy(node, {id(same): same for same in (node.map, node.state.settings)})
        taken = short(self, source, frame)
        if taken:
            other._receive(source, frame)
            assert difference(snapshot(node, {}), snapshot(other, {})) is None
            compared[what] += 1
        return taken

    monkeypatch.setattr(Claim, "__deepcopy__", lambda claim, _: claim, raising=False)  # it never changes
    monkeypatch.setattr(FastPath, "try_handle", take)
    monkeypatch.setattr(Node, "step", step)
    return compared


def label_of(request: Request) -> str:
    if request.op in (operations.COLLECTION, operations.EVALUATE):
        call = wire.unpack(request.values[0])
        return (call if request.op == operations.COLLECTION else wire.unpack(call[0][1]))[0]
    return operations.TABLE[request.op].name if isinstance(request.op, int) else "pipeline"


def test_fast_path_matches_general_path(monkeypatch: pytest.MonkeyPatch) -> None:
    compared = compare_paths(monkeypatch, ENOUGH)
    for seed in range(1, 11):
        schedule = Singles(seed)
        schedule.run(150)
        schedule.check()
    assert not {"get", "put", "incr", "delete", "BATCH", "ACK"} - {what for what in compared if compared[what] >= 3}


@pytest.mark.parametrize("limit_bytes", [0, 2**26])
def test_gets_on_fast_path_match_general_path(monkeypatch: pytest.MonkeyPatch, limit_bytes) -> None:
    bench = Bench(s="PB", t="PB", memory_limit_bytes=limit_bytes, eviction="lru")
    bench.put("P", S, "v" * 1500)
    compared = compare_paths(monkeypatch, ENOUGH)
    for keys in ([S, T], [T, T], [T, S, S]):
        bench.op(operations.GET, "P", keys, None)
    assert compared["get"] == 3


@pytest.mark.parametrize("layout", [("PB", "QC"), ("P", "P")], ids=["apart", "unreplicated"])
@pytest.mark.parametrize("limit_bytes", [0, 2**26])
def test_steps_on_fast_path_match_general_path(monkeypatch: pytest.MonkeyPatch, layout, limit_bytes) -> None:
    bench = cluster(*layout, memory_limit_bytes=limit_bytes)
    compared = compare_paths(monkeypatch, ENOUGH)
    first, second = Steps(bench, "x1"), Steps(bench, "x2")
    assert first.atomic("s", put(S, ttl_ms=500)).status == first.lock("s", put(S)).status == "OK"
    first.run(2)
    assert second.prepare("s", put(S)).status == "CONFLICT"
    first.run(start=2)
    assert second.run(2).abort("s").status == "OK"
    assert second.commit().status == "CONFLICT"
    assert all(compared[operations.TABLE[op].name] for op in operations.STEPS)


FILLS = {
    HASH: ["hash.update", [(b"a", 1), (b"b", LONG), (b"c", LONG)]],
    DEQUE: ["deque.push", [1, LONG, LONG], False, None],
    SET: ["set.add", [b"a", b"c"]],
    SORTED_SET: ["sorted.update", [(b"a", 1), (b"b", 2.5)]],
    STREAM: ["stream.add", [(FIRST_ID, 1), (b"", LONG), (b"", LONG)], None, 60_000],
    QUEUE: ["queue.put", [(name, LONG, 0, 0, 0, False) for name in (b"a", b"c")]],
}


def call(bench: Bench, key: str, name: str, *arguments: Any, ttl_ms: int = 0) -> None:
    op, value = operations.COLLECTION, wire.pack([name, *arguments])
    if VERBS[name].effect == READS:
        op, value = operations.EVALUATE, wire.pack([(op, value, 0)])
    bench.op(op, "P", [key], [value], ttls=[ttl_ms] if ttl_ms and op == operations.COLLECTION else None)


def meets_items(bench: Bench, name: str, arguments: list[Any]) -> bool:
    """Return whether a small call reads something from the collection under S that a missing key lacks."""
    node = bench.node("P")
    staging = Staging(node.primary, node.budgets, 0, is_dry=True)
    try:
        results = [staging.evaluate(Op(operations.COLLECTION, key, [name, *arguments]))[2] for key in (S, "missing")]
    except Failed:
        return False
    return results[0] != results[1] and len(wire.pack(arguments)) <= 1.3 * len(LONG)


@pytest.mark.parametrize("condition", ["plain", "missing", "expiring, awaited and limited"])
def test_every_reading_verb_on_fast_path_matches_general_path(monkeypatch: pytest.MonkeyPatch, condition: str) -> None:
    rng, is_special = random.Random(condition), condition not in ("plain", "missing")
    replicas, settings = ("PB", {"memory_limit_bytes": 2**24, "eviction": "lru"}) if is_special else ("P", {})
    for name, verb in VERBS.items():
        if verb.effect != READS:
            continue
        bench = Bench(s=replicas, t=replicas, **settings)
        bench.put("P", T, "opens the session")
        if is_special and verb.kind in (DEQUE, SORTED_SET, QUEUE):
            poll(bench, 1, [[number, ITEM, S] for number in range(8)])
        if condition != "missing":
            call(bench, S, *FILLS[verb.kind])
        if condition != "missing" and name.startswith(("group.", "consumer.")):
            call(bench, S, "group.create", b"a", ZERO_ID, -1, True)
            call(bench, S, "consumer.read", b"a", b"a", 1, False)
        if is_special:
            bench.touch("P", S, 1000)
        draws = ([rng.choice(list(filter(check, ARGUMENTS))) for check in verb.arguments] for _ in range(2000))
        is_any_enough = condition == "missing" or verb.kind == QUEUE  # claims cannot be guessed
        arguments = next(drawn for drawn in draws if is_any_enough or meets_items(bench, name, drawn))
        with monkeypatch.context() as patch:
            compared = compare_paths(patch, 1)
            compared.update(("BATCH", "ACK"))
            call(bench, S, name, *arguments, ttl_ms=0 if condition == "plain" else 5000)
        assert compared[name] or len(wire.pack(arguments)) > 1.3 * len(LONG)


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
