"""Feed mutated frames to cores in realistic states, and check that no frame causes an exception.

A simulated cluster forms, accepts writes, loses a node and its manager, and backfills a replica. Before a process runs
a step, a copy of its core receives the pending frames with random changes to their bits, numbers, types, lengths, kinds
and senders. The copy must not raise, in that step or in later ones. The cluster itself continues with the original
frames, so its cores stay in realistic states.
"""

from __future__ import annotations

import copy
import copyreg
import functools
import random
import struct
import sys
import traceback
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any

import msgpack

from tests.scenario.managed_cluster import ManagedCluster
from tests.simulator.processes import ClientProcess, SimulatedProcess
from zkv.core import operations
from zkv.core.client.calls import Call
from zkv.core.client.client import ClientCore
from zkv.core.keys import END, internal_key, pack_tuple
from zkv.core.manager.manager import Manager
from zkv.core.manager.state.pages import StatePages
from zkv.core.protocol import wire
from zkv.core.protocol.messages import packed
from zkv.core.protocol.steps import Op, RangeRead, Read, TransactionStep, range_digest
from zkv.core.shardmap import ShardMap, shard_of

# A client core holds a packer, which cannot be copied but has no state between calls.
copyreg.pickle(msgpack.Packer, lambda _: (msgpack.Packer, ()))

NUMBERS = [
    0,
    1,
    -1,
    2**16,
    2**32,
    2**40 - 1,
    2**53,
    2**63 - 1,
    2**63,
    2**64 - 1,
    -(2**63),
    1e308,
    -1e308,
    5e-324,
    0.5,
    float("nan"),
    float("inf"),
    float("-inf"),
    True,
]
ODD_VALUES: list[Any] = [
    *NUMBERS,
    None,
    "",
    "x",
    "9" * 400,
    b"",
    b"\xff" * 8,
    b"\0" * 16,
    [],
    [[]],
    {},
    {"a": 1},
    {1: []},
    [None] * 3,
    msgpack.ExtType(1, b"\xc0"),
    msgpack.Timestamp(1),
    {0: "k1"},
]
COLUMN = [0, 1, 2**32, 1 << 40, 2 << 40, 3 << 41, 2**63, 2**64 - 1]
LONGEST = 300_000
"""Larger frames are not mutated, because they consist almost entirely of one value."""
FOREIGN_BOOT = 2**50 + 7
PACKED_ARRAYS = {wire.pack([0] * length)[:1] for length in range(1, 8)}
"""The first bytes of packed steps and calls, whose fields are mutated like those of a body."""


@functools.cache
def _sentinels() -> dict[int, object]:
    """Return the cores' marker objects by id. They are compared by identity, so a copy of a core must share them."""
    modules = [module for name, module in sys.modules.items() if name.startswith("zkv.core.")]
    return {id(value): value for module in modules for value in vars(module).values() if type(value) is object}


class FrameMutator:
    """Mutates frames. `seen` holds recent frames, whose headers can be spliced onto others."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.seen: list[bytes] = []

    def mutate(self, frame: bytes) -> bytes:
        """Return `frame` with a random change."""
        rng, size = self.rng, wire.HEADER.size
        if len(frame) > LONGEST:
            return frame
        match rng.choices(("bits", "cut", "header", "field", "body"), (15, 5, 10, 10, 60))[0]:
            case "bits":
                changed = bytearray(frame)
                for _ in range(rng.randrange(1, 4)):
                    changed[rng.randrange(3, min(len(frame), 400))] ^= 1 << rng.randrange(8)
                return bytes(changed)
            case "cut":
                return frame[: rng.randrange(len(frame))]
            case "header":  # use another frame's header, so that the kind or the sender is wrong
                return rng.choice(self.seen)[:size] + frame[size:]
            case "field":
                fields = list(wire.HEADER.unpack_from(frame))
                place = rng.randrange(2, 7)
                fields[place] = rng.randrange(48) if place == 2 else rng.choice([0, 1, 2**63, 2**64 - 1, FOREIGN_BOOT])
                return wire.HEADER.pack(*fields) + frame[size:]
        return self.with_another_body(frame)

    def newer_map(self, known: ShardMap) -> bytes:
        """Return a mutated shard map that claims a newer version than the manager's."""
        version = known.version + self.rng.choice((1, 2**30, 2**61, 2**62 - 1 - known.version))
        body = replace(known, version=version).to_wire()
        return self.with_another_body(wire.encode(wire.MAP, known.cluster, FOREIGN_BOOT, 0, version, body))

    def with_another_body(self, frame: bytes) -> bytes:
        """Return `frame` with random changes to the fields, items or columns of its body."""
        rng, start = self.rng, body_start(frame)
        body = wire.decode_body(frame, start)
        for _ in range(rng.choice((1, 1, 1, 2, 4))):
            body = change_at(body, rng.choice(places(body)), self._changed)
        try:
            return frame[:start] + wire.pack(body)
        except (OverflowError, ValueError, TypeError):  # MessagePack cannot encode it
            return frame[:start]

    def _changed(self, item: Any) -> Any:
        rng = self.rng
        if isinstance(item, list) and item and rng.random() < 0.5:
            at = rng.randrange(len(item))
            return rng.choice(
                (item[:at] + item[at + 1 :], [*item, rng.choice(ODD_VALUES)], item + item, item[::-1], [item])
            )
        if isinstance(item, bytes) and item[:1] in PACKED_ARRAYS and rng.random() < 0.8:
            with suppress(OverflowError, *wire.UNPARSABLE):
                step = wire.unpack_foreign(item)
                return wire.pack(change_at(step, rng.choice(places(step)), self._changed))
        if isinstance(item, bytes) and len(item) >= 8 and rng.random() < 0.7:
            at = 8 * rng.randrange(len(item) // 8)
            number = struct.pack("<Q", rng.choice(COLUMN))
            return rng.choice((item[:at] + number + item[at + 8 :], item[:at], item[:-1], item + item[:8]))
        if type(item) is int and rng.random() < 0.5:
            return item + rng.choice((-1, 1, 1000, 2**32, 2**40))
        return rng.choice(NUMBERS if type(item) in (int, float) and rng.random() < 0.7 else ODD_VALUES)


def body_start(frame: bytes) -> int:
    """Return the offset of a frame's MessagePack body."""
    return wire.HEADER.size + wire.STREAM.size * (frame[wire.KIND_OFFSET] == wire.BATCH)


def change_at(body: Any, place: tuple[Any, ...], change: Callable[[Any], Any]) -> Any:
    """Return a copy of `body` in which `change` is applied to the item at the path `place`."""
    if not place:
        return change(body)
    body = copy.copy(body)
    body[place[0]] = change_at(body[place[0]], place[1:], change)
    return body


def places(body: Any) -> list[tuple[Any, ...]]:
    """Return the paths to all items in a body, including the body itself."""
    inner = enumerate(body[:40]) if isinstance(body, list) else body.items() if isinstance(body, dict) else ()
    return [(), *((key, *place) for key, item in inner for place in places(item))]


class FuzzedCluster(ManagedCluster):
    """A simulated cluster that fuzzes a copy of a core before each step, with the given `probability`."""

    def __init__(self, seed: int, probability: float, state: StatePages | None = None) -> None:
        self.mutants = FrameMutator(random.Random(seed))
        self.probability = probability
        self.state = state
        """If given, the effects of the manager's copies are also encoded as state pages, which must not raise
        either.
        """
        self.tried: Counter[str] = Counter()
        """Number of fuzzed frames, by process type."""
        self.exceptions: dict[str, str] = {}
        """The traceback of each exception, by the place where it was raised."""
        super().__init__(seed)

    def step_process(self, process: SimulatedProcess) -> None:
        if process.inbox:
            self.mutants.seen = [*self.mutants.seen[-300:], *(frame for _, frame in process.inbox)]
            if self.mutants.rng.random() < self.probability:
                self._fuzz_copy(process)
        super().step_process(process)

    def _fuzz_copy(self, process: SimulatedProcess) -> None:
        try:
            core = copy.deepcopy(process.core, dict(_sentinels()))  # type: ignore[attr-defined]
        except TypeError:
            return  # a scan is in progress, and its iterator cannot be copied
        kind, rng, now_ms = type(process).__name__, self.mutants.rng, process.now_ms()
        if self.state is not None:
            self.state.stored = self.manager_state  # each copy starts from the real manager's durable state
        for round_number in range(10):
            inbox = list(process.inbox)
            if round_number:
                inbox = [(rng.choice(inbox)[0], rng.choice(self.mutants.seen)) for _ in range(3)]
            inbox = [(source, self.mutants.mutate(frame) if rng.random() < 0.6 else frame) for source, frame in inbox]
            if isinstance(core, Manager) and core.map.version and rng.random() < 0.3:
                inbox.append((b"q", self.mutants.newer_map(core.map)))
            self.tried[kind] += len(inbox)
            try:
                step(core, inbox, now_ms, rng, self.state)
            except Exception as error:  # noqa: BLE001  # any exception is a finding
                ours = [caller for caller in traceback.extract_tb(error.__traceback__) if "/zkv/" in caller.filename]
                where = f"{kind}: {type(error).__name__} in {ours[-1].filename.split('/zkv/')[-1]}:{ours[-1].lineno}"
                self.exceptions.setdefault(where, "".join(traceback.format_exception(error)))
                return
            now_ms += rng.choice((0.1, 1.0, 30.0, 150.0, 1100.0))


def step(
    core: Any, inbox: list[tuple[Any, bytes]], now_ms: float, rng: random.Random, state: StatePages | None = None
) -> None:
    """Run one step of a node, manager or client core."""
    if isinstance(core, Manager):
        frames = [(source if isinstance(source, bytes) else b"", frame) for source, frame in inbox]
        effects = core.step(frames, now_ms, (), 10**12 + int(now_ms))
        if state is not None:
            state.write(effects)
        return
    if isinstance(core, ClientCore):
        # Some effects of the frames only show when the client has something to send.
        key, op = f"k{rng.randrange(20)}", rng.choice((operations.PUT, operations.GET, operations.GET_ANY))
        core.submit(Call(op, [key], ["v"] if op == operations.PUT else None, now_ms, now_ms + 3000.0))
    core.step(inbox, now_ms)


def run_workload(cluster: FuzzedCluster) -> None:
    """Run a three-node cluster through crashes, restarts, backfills and every kind of operation."""
    keys = [f"k{number}" for number in range(20)]
    cluster.form()
    client = cluster.client()
    cluster.put(client, dict.fromkeys(keys, "v"))
    _submit_all_operations(cluster, client, keys)
    _submit_all_steps(cluster, client)
    _submit_collection_calls(cluster, client)
    cluster.crash_node("server1")
    cluster.put(client, dict.fromkeys(keys, "w"))
    cluster.start_node("server1")
    cluster.advance(1500.0)
    cluster.put(client, dict.fromkeys(keys, "x"))
    cluster.crash_manager()
    cluster.advance(300.0)
    cluster.start_manager()
    _submit_all_operations(cluster, client, [f"other{number}" for number in range(5)])
    cluster.put(client, {"long": "x" * 1_500_000})
    cluster.advance(1000.0)
    assert cluster.get(client, keys) == dict.fromkeys(keys, "x")


def _submit_all_operations(cluster: FuzzedCluster, client: ClientProcess, keys: list[str]) -> None:
    """Submit every kind of operation and wait for the results, without checking them."""
    count, shards = len(keys), list(range(cluster.settings.shards))
    numbers = [1] * count
    of_shards = {"operands": [0] * len(shards), "shards": shards}
    submissions: list[tuple[int | bytes, list[str], list[Any] | None, dict[str, Any]]] = [
        (operations.GET_ANY, keys, None, {}),
        (operations.GET_STALE, keys, None, {}),
        (operations.CACHED_GET, keys, None, {}),
        (operations.CACHED_EXISTS, keys, None, {}),
        (operations.INCR, [f"{key}+" for key in keys], numbers, {}),
        (operations.APPEND, keys, ["!"] * count, {"ack": wire.ACK_PRIMARY}),
        (operations.GETSET, keys, ["v"] * count, {"ttls": [300] * count}),
        (operations.PUT_IF_VERSION, keys, numbers, {"operands": numbers}),
        (bytes((operations.PUT, operations.GET)), keys[:2], ["v", None], {}),
        (operations.TTL, keys, None, {}),
        (operations.DELETE, keys[:3], None, {}),
        (operations.SCAN, [""] * len(shards), [4 | wire.SCAN_ENTRIES] * len(shards), of_shards),
        (
            operations.SCAN,
            [""] * len(shards),
            [wire.pack_u64([wire.ANY_ORDER | wire.FOR_DUMP | wire.SCAN_FROZEN, 1])] * len(shards),
            of_shards,
        ),
        (operations.SURVEY, [""], [wire.pack_u16(shards)], {"operands": [wire.SCAN_KEYS], "shards": shards[:1]}),
        (operations.WATCH, [""] * len(shards), None, of_shards),
    ]
    now_ms = client.now_ms()
    calls = [
        client.core.submit(Call(op, names, values, now_ms, now_ms + 5000.0, **columns))
        for op, names, values, columns in submissions
    ]
    client.wake_in(0.0)
    assert cluster.until(lambda: all(call.done for call in calls))


def _submit_all_steps(cluster: FuzzedCluster, client: ClientProcess) -> None:
    """Submit a range and every step of a transaction. Leave a committed transaction for the nodes to finish."""

    def ask(op: int, key: bytes, value: Any = None, operand: int = 0) -> int:
        now_ms = client.now_ms()
        call = client.core.submit(Call(op, [key], [value], now_ms, now_ms + 5000.0, operands=[operand]))
        client.wake_in(0.0)
        assert cluster.until(lambda: call.done)
        assert not call.failures
        assert list(call.columns()[2]) == [wire.OK]
        return call.columns()[0][0]

    names = {shard_of(f"p{number}", cluster.settings.shards): f"p{number}" for number in range(50)}

    def step(shard: int, version: int = 0) -> bytes:
        low, row = pack_tuple((names[shard], "empty")), pack_tuple((names[shard], 1))
        ranges = [RangeRead(low, low + END, 0, range_digest([], []))]
        ops = [Op(operations.INCR, row, 1), Op(operations.TOUCH, row, ttl_ms=60_000)]
        return packed(TransactionStep([Read(names[shard], 0)], ranges, ops, 0, [] if shard else [1], version))

    record, intent = internal_key(0, b"id"), internal_key(1, b"id")
    ask(operations.ATOMIC, record, step(0))
    ask(operations.RANGE, pack_tuple((names[0],)), END, 20)
    version = ask(operations.PREPARE, record, step(0, ask(operations.LOCK, record, step(0))))
    ask(operations.PREPARE, intent, step(1))
    ask(operations.COMMIT, record, operand=version)
    ask(operations.ABORT, internal_key(2, b"id"))
    ask(operations.FINISH, internal_key(2, b"id"))


def _submit_collection_calls(cluster: FuzzedCluster, client: ClientProcess) -> None:
    """Submit some calls on each kind of collection, waits of each kind, and a list of the queues."""
    now_ms = client.now_ms()
    calls = []
    for verb_call in (
        ["hash.update", [[b"a", 1], [b"b", "x"]]],
        ["hash.incr", b"a", 1],
        ["deque.push", [1, 2, 3], False, 5],
        ["deque.page", 0, None, 1],
        ["sorted.update", [[b"a", 1], [b"b", 2.5]]],
        ["sorted.remove_page", b"", END, 1, None, False],
        ["queue.put", [[b"id", 1, 0, 0, 0, False]]],
        ["queue.take_with_causes", 1, 100, 3],
        ["queue.jobs_with_causes", 2, b"T", 5],
    ):
        key, value = verb_call[0].partition(".")[0], wire.pack(verb_call)
        evaluated = wire.pack([(operations.COLLECTION, value, 0)])
        drafted = wire.pack([b"id", 0, [(operations.COLLECTION, value, 0)] * 2])
        for op, sent in ((operations.COLLECTION, value), (operations.EVALUATE, evaluated), (operations.DRAFT, drafted)):
            calls.append(Call(op, [key], [sent], now_ms, now_ms + 5000.0))
    waits = [
        (operations.AWAIT, ["deque", "sorted", "hash"], [None, None, (0, wire.pack(["hash.length"]))], None),
        (operations.WATCH, ["deque"] * 3, None, [0] * 3),
    ]
    for op, keys, values, tokens in waits:
        shards = [0, 1, 2] if tokens else [shard_of(key, cluster.settings.shards) for key in keys]
        calls.append(
            Call(op, keys, values, now_ms, now_ms + 5000.0, operands=tokens, shards=shards, is_shared_wait=True)
        )
    calls.append(Call(operations.QUEUES, [""] * 3, None, now_ms, now_ms + 5000.0, operands=[0] * 3, shards=[0, 1, 2]))
    calls.append(Call(operations.USAGE, [""], ["a,b"], now_ms, now_ms + 5000.0, operands=[0], shards=[0]))
    calls.append(Call(operations.SIZE, ["hash"], None, now_ms, now_ms + 5000.0, operands=[0], shards=[0]))
    for call in calls:
        client.core.submit(call)
    client.wake_in(0.0)
    assert cluster.until(lambda: all(call.done for call in calls))
