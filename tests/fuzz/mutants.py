"""Tries out changed frames on cores in realistic states: no frame may cause an exception.

A cluster runs in the simulator: it forms, takes writes, loses a node and its manager, fills a copy. Before a process
takes its turn, a copy of its core is given the waiting frames with random changes: of bits, numbers, types, lengths,
kinds and senders. The core may only drop or refuse them, at once and in the turns after. The cluster itself goes on
with the original frames, so its cores stay in realistic states.
"""

from __future__ import annotations

import copy
import random
import struct
import traceback
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import msgpack

from tests.scenario.managed_cluster import Town
from zkv.core import operations
from zkv.core.client.calls import Call
from zkv.core.client.client import ClientCore
from zkv.core.manager.manager import Manager
from zkv.core.manager.state.pages import StatePages
from zkv.core.protocol import wire
from zkv.core.shardmap import ShardMap
from zkv.sim.processes import ClientProcess, Process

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
"""Longer frames are not changed: they consist almost only of a value."""
FOREIGN_BOOT = 2**50 + 7


class FrameMutator:
    """Changes frames. `seen`: recent frames, whose headers may be used in others."""

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.seen: list[bytes] = []

    def mutate(self, frame: bytes) -> bytes:
        """`frame` with a random change."""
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
            case "header":  # of another frame, so that the kind or the sender is wrong
                return rng.choice(self.seen)[:size] + frame[size:]
            case "field":
                fields = list(wire.HEADER.unpack_from(frame))
                place = rng.randrange(2, 7)
                fields[place] = rng.randrange(48) if place == 2 else rng.choice([0, 1, 2**63, 2**64 - 1, FOREIGN_BOOT])
                return wire.HEADER.pack(*fields) + frame[size:]
        return self.with_another_body(frame)

    def newer_map(self, known: ShardMap) -> bytes:
        """A malformed shard map from a sender that claims to know a newer one than the manager."""
        version = known.version + self.rng.choice((1, 2**30, 2**61, 2**62 - 1 - known.version))
        body = replace(known, version=version).to_wire()
        return self.with_another_body(wire.encode(wire.MAP, known.cluster, FOREIGN_BOOT, 0, version, body))

    def with_another_body(self, frame: bytes) -> bytes:
        """`frame`, with fields, items or columns of its body changed."""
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
        if isinstance(item, bytes) and len(item) >= 8 and rng.random() < 0.7:
            at = 8 * rng.randrange(len(item) // 8)
            number = struct.pack("<Q", rng.choice(COLUMN))
            return rng.choice((item[:at] + number + item[at + 8 :], item[:at], item[:-1], item + item[:8]))
        if type(item) is int and rng.random() < 0.5:
            return item + rng.choice((-1, 1, 1000, 2**32, 2**40))
        return rng.choice(NUMBERS if type(item) in (int, float) and rng.random() < 0.7 else ODD_VALUES)


def body_start(frame: bytes) -> int:
    """Where the MessagePack of a frame begins."""
    return wire.HEADER.size + wire.STREAM.size * (frame[3] == wire.BATCH)


def change_at(body: Any, place: tuple[Any, ...], change: Callable[[Any], Any]) -> Any:
    """A copy of a body in which the item at one of its `places` is changed."""
    if not place:
        return change(body)
    body = copy.copy(body)
    body[place[0]] = change_at(body[place[0]], place[1:], change)
    return body


def places(body: Any) -> list[tuple[Any, ...]]:
    """The paths to all items in a body, including the body itself."""
    inner = enumerate(body[:40]) if isinstance(body, list) else body.items() if isinstance(body, dict) else ()
    return [(), *((key, *place) for key, item in inner for place in places(item))]


class FuzzedCluster(Town):
    """A simulated cluster that tries out changed frames before turns. `often`: before which part of the turns."""

    def __init__(self, seed: int, probability: float, state: StatePages | None = None) -> None:
        self.mutants = FrameMutator(random.Random(seed))
        self.probability = probability
        self.state = state
        """If given, what the copies of the manager decide is also made into pages, which must not fail either."""
        self.tried: Counter[str] = Counter()
        """Number of frames that were tried out, by the kind of process."""
        self.exceptions: dict[str, str] = {}
        """Where an exception was raised -> its traceback."""
        super().__init__(seed)

    def step_process(self, process: Process) -> None:
        if process.inbox:
            self.mutants.seen = [*self.mutants.seen[-300:], *(frame for _, frame in process.inbox)]
            if self.mutants.rng.random() < self.probability:
                self._fuzz_copy(process)
        super().step_process(process)

    def _fuzz_copy(self, process: Process) -> None:
        try:
            core = copy.deepcopy(process.core)  # type: ignore[attr-defined]
        except TypeError:
            return  # it is in the middle of a walk over its keys, which cannot be copied
        kind, rng, now_ms = type(process).__name__, self.mutants.rng, process.now_ms()
        if self.state is not None:
            self.state.stored = self.manager_state  # each copy goes on from what the town's manager has made durable
        for turn in range(10):
            inbox = list(process.inbox)
            if turn:
                inbox = [(rng.choice(inbox)[0], rng.choice(self.mutants.seen)) for _ in range(3)]
            inbox = [(source, self.mutants.mutate(frame) if rng.random() < 0.6 else frame) for source, frame in inbox]
            if isinstance(core, Manager) and core.map.version and rng.random() < 0.3:
                inbox.append((b"q", self.mutants.newer_map(core.map)))
            self.tried[kind] += len(inbox)
            try:
                step(core, inbox, now_ms, rng, self.state)
            except Exception as error:  # noqa: BLE001  # that none comes is what is tried out
                ours = [one for one in traceback.extract_tb(error.__traceback__) if "/zkv/" in one.filename]
                where = f"{kind}: {type(error).__name__} in {ours[-1].filename.split('/zkv/')[-1]}:{ours[-1].lineno}"
                self.exceptions.setdefault(where, "".join(traceback.format_exception(error)))
                return
            now_ms += rng.choice((0.1, 1.0, 30.0, 150.0, 1100.0))


def step(
    core: Any, inbox: list[tuple[Any, bytes]], now_ms: float, rng: random.Random, state: StatePages | None = None
) -> None:
    """Give any core a turn."""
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


def run_workload(town: FuzzedCluster) -> None:
    """Run a cluster of three nodes through crashes, restarts, fills and every kind of operation."""
    keys = [f"k{number}" for number in range(20)]
    town.form()
    client = town.client()
    town.put(client, dict.fromkeys(keys, "v"))
    _submit_all_operations(town, client, keys)
    town.crash_node("server1")
    town.put(client, dict.fromkeys(keys, "w"))
    town.start_node("server1")
    town.advance(1500.0)
    town.put(client, dict.fromkeys(keys, "x"))
    town.crash_manager()
    town.advance(300.0)
    town.start_manager()
    _submit_all_operations(town, client, [f"other{number}" for number in range(5)])
    town.put(client, {"long": "x" * 1_500_000})
    town.advance(1000.0)
    assert town.get(client, keys) == dict.fromkeys(keys, "x")


def _submit_all_operations(town: FuzzedCluster, client: ClientProcess, keys: list[str]) -> None:
    """Submit every kind of operation, and wait for the answers. They are not checked."""
    count, shards = len(keys), list(range(town.settings.shards))
    numbers = [1] * count
    of_shards = {"operands": [0] * len(shards), "shards": shards}
    packed = [wire.pack_u16(shards)]
    asked: list[tuple[int | bytes, list[str], list[Any] | None, dict[str, Any]]] = [
        (operations.GET_ANY, keys, None, {}),
        (operations.GET_STALE, keys, None, {}),
        (operations.INCR, [f"{key}+" for key in keys], numbers, {}),
        (operations.APPEND, keys, ["!"] * count, {"ack": wire.ACK_PRIMARY}),
        (operations.GETSET, keys, ["v"] * count, {"ttls": [300] * count}),
        (operations.PUT_IF_VERSION, keys, numbers, {"operands": numbers}),
        (bytes((operations.PUT, operations.GET)), keys[:2], ["v", None], {}),
        (operations.TTL, keys, None, {}),
        (operations.DELETE, keys[:3], None, {}),
        (operations.SCAN, [""] * len(shards), [4 | wire.SCAN_ENTRIES] * len(shards), of_shards),
        (operations.SURVEY, [""], packed, {"operands": [wire.SCAN_KEYS], "shards": shards[:1]}),
        (operations.WATCH, [""] * len(shards), None, of_shards),
    ]
    now_ms = client.now_ms()
    calls = [
        client.core.submit(Call(op, names, values, now_ms, now_ms + 5000.0, **columns))
        for op, names, values, columns in asked
    ]
    client.wake_in(0.0)
    assert town.until(lambda: all(call.done for call in calls))
