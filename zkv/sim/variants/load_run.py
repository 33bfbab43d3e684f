"""A simulation run in which imports and loads replace live keys of all kinds, and are interrupted (SAFETY 51).

The loaders run the production code. They are killed and paused at their requests, compete for the same keys, and in
some seeds run out of memory. A producer adds items meanwhile. `zkv.sim.checks.whole_keys` checks every step.
"""

from __future__ import annotations

import io
import sqlite3
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, closing, suppress
from functools import partial
from itertools import count
from typing import Any, ClassVar, Final

from zkv.checkers.violations import Violation
from zkv.client.collections.calls import call_plan
from zkv.client.collections.stored_items import Item, adding_call
from zkv.client.plans import Many, One, Pause, Procedure
from zkv.client.streams.copies import Bounds, GroupPart
from zkv.core import operations
from zkv.core.keys import pack_element
from zkv.core.protocol import replacements, wire
from zkv.core.protocol.collections import DEQUE, KIND_NAMES, QUEUE, SORTED_SET, STREAM
from zkv.core.protocol.streams import ZERO_ID, pack_id
from zkv.core.shardmap import shard_of
from zkv.dump import rebuilding
from zkv.dump.dumping import dump_procedure
from zkv.dump.load_batches import Batches, LoadBatch, prepare_put, verify
from zkv.dump.rebuilding import Copy
from zkv.dump.replacing import Replacer
from zkv.dump.selection import Selection
from zkv.dump.sorting import SortedCollections
from zkv.dump.tally import WriteTally
from zkv.errors import OutOfMemory, TimedOut, Unavailable, UsageError, WrongType
from zkv.sim.checks import whole_keys
from zkv.sim.checks.whole_keys import GROUP_NAME, edition_at, label
from zkv.sim.cluster import SimCluster
from zkv.sim.faults.overrides import overridden
from zkv.sim.processes import MANAGER_PID, ClientProcess, op_counter
from zkv.sim.transactions.clients import HESITATION_MS, PAUSES_MS, SETTLE_MS, ClientWorkload, Wait
from zkv.sim.variants.transaction_run import FAULT_PHASE_SHARE, ClientPart

KEYS: Final = {f"live {name}".encode(): kind for kind, name in KIND_NAMES.items()}
"""Each key with the kind that it usually has."""
CALL_ITEMS: Final = 3
LENGTHS: Final = (1, 3, 7, 11)
IDLE_MS: Final = 1200.0
"""Replaces `replacements.IDLE_MS`, so that some pauses of a loader exceed it."""
COUNTERS: Final = (
    op_counter(operations.REPLACE),
    whole_keys.CHECKED,
    "instalments written aside",
    "replacements lost",
    "loaders killed",
    "loads refused for lack of room",
    "dumps loaded over live keys",
    "items added beside loads",
)


def _item(kind: int, text: bytes, place: int) -> Item:
    if kind == QUEUE:
        return text, text, 0, 0, 0, False
    if kind in (DEQUE, STREAM):
        return pack_id(1, place) if kind == STREAM else b"", text
    return pack_element(text), place if kind == SORTED_SET else True


def copy_of(key: str | bytes, kind: int, edition: int, length: int) -> Copy:
    """Return an edition of a collection."""
    items = [_item(kind, label(edition, length, place), place) for place in range(length)]
    if kind == STREAM:
        items = [Bounds().item(), *items, GroupPart(GROUP_NAME, ZERO_ID).item()]
    return Copy(key, kind, 0, items.__iter__)


class LoadWorkload(ClientWorkload):
    """The loaders and the producer of one run."""

    has_namespace = False

    def __init__(self, sim: SimCluster, in_fault_phase: Callable[[], bool], *, expires: bool = True) -> None:
        super().__init__(sim, in_fault_phase, expires=expires)
        self._fault_rate = self.rng.choice((0.02, 0.1, 0.2))
        self._editions = count(1)
        self._dump = b""
        sim.node_observers.append(partial(whole_keys.check_step, KEYS))

    def start(self) -> None:
        """Start the clients, which end with the fault phase."""
        for action in [self._produce] + [self._operate] * self.rng.choice((1, 2)):
            self._start(action)

    def _start(self, action: Callable[[ClientProcess], Procedure[None]]) -> None:
        def repeat() -> Procedure[None]:
            while self._in_fault_phase():
                yield Pause(self.rng.expovariate(10))
                with suppress(OutOfMemory, TimedOut, Unavailable):
                    yield from action(client)

        client = self._new_client()
        self._run(client, repeat())

    def _replace(self, client: ClientProcess) -> None:
        self.sim.counters["loaders killed"] += 1
        self._start(self._operate)

    def _before_call(self, client: ClientProcess, plan: One[Any] | Many[Any]) -> None:
        """Sometimes kill or pause a loader, before a write or while that is in flight."""
        rng, is_load = self.rng, isinstance(plan, Many) and plan.op in operations.WRITES
        if is_load and self._in_fault_phase() and rng.random() < self._fault_rate:
            fault = rng.choice((self._kill, self._kill, self._pause))
            self.sim.clock.after(rng.choice((0.0, rng.random())), partial(fault, client))
        elif is_load and self._in_fault_phase() and rng.random() < 0.2:  # faults and ticks then meet the copy
            client.pause()
            self.sim.clock.after(rng.uniform(0.0, HESITATION_MS), client.resume)

    def _produce(self, client: ClientProcess) -> Procedure[None]:
        key, kind = self.rng.choice(list(KEYS.items()))
        call = ("stream.add", [(b"", b"new")], None, 0)
        if kind != STREAM:
            call = wire.unpack(adding_call(kind, [_item(kind, b"new %d" % next(self._editions), 0)]))
        with suppress(WrongType):
            yield call_plan(key, call)
            self.sim.counters["items added beside loads"] += 1

    def _operate(self, client: ClientProcess) -> Procedure[None]:
        rng = self.rng
        keys = rng.sample(list(KEYS), rng.randint(1, 3))
        if rng.random() < (0.1 if self._dump else 0.4) and self.sim.counters[whole_keys.CHECKED]:
            sink = io.BytesIO()
            options: dict[str, Any] = {"timeout_s": 2.0, "clock": client.now_ms, "new_scan_id": rng.getrandbits}
            yield from dump_procedure(MANAGER_PID, sink, 0, lambda _: None, **options)
            self._dump = sink.getvalue()
        elif self._dump and rng.random() < 0.4:
            yield from self._load(Selection(keys=frozenset(keys)))
        else:
            edition = next(self._editions)
            values = [LoadBatch([keys.pop()], [label(edition, 1, 0)], [0])] if rng.random() < 0.1 else []
            copies = [copy_of(key, KEYS[key], edition, rng.choice(LENGTHS)) for key in keys]
            yield from self._write(values, copies, if_absent=rng.random() < 0.1)

    def _load(self, selection: Selection) -> Procedure[None]:
        with closing(sqlite3.connect(":memory:", check_same_thread=False)) as db:
            copies, contents = SortedCollections(db, int), verify(io.BytesIO(self._dump))
            yield from self._write(Batches(io.BytesIO(self._dump), contents, selection, collections=copies), copies)
        self.sim.counters["dumps loaded over live keys"] += 1

    def _write(
        self, values: Iterable[LoadBatch], copies: Iterable[Copy], *, if_absent: bool = False
    ) -> Procedure[None]:
        """Do what `zkv.dump.loading.write_batches` does, without its threads. Nothing here depends on the time."""
        for put in map(partial(prepare_put, now_ms=0), values):
            yield Many(operations.PUT, put.keys, lambda *_: None, values=put.values, stored=True)
        replacer = Replacer(MANAGER_PID, int, WriteTally(), lambda _: None, if_absent=if_absent, timeout_s=None)
        try:
            yield from replacer.write(copies)
        except OutOfMemory:
            self.sim.counters["loads refused for lack of room"] += 1
            raise
        except UsageError as error:
            raise Violation("unexpected-error", f"a node has rejected a valid instalment: {error}") from error

    def check_healed(self, wait: Wait) -> None:
        """Check that a load now replaces each key, and that nothing is left of the interrupted ones."""
        for client in self._clients:
            client.kill()
        self._running.clear()
        wait(bool, 2 * max(PAUSES_MS))  # their requests reach their deadlines
        self._settle(wait)
        client = self._new_client()
        for key in KEYS if self._is_complete else ():
            self._run(client, self._replace_and_check(key))
            if not wait(lambda: not self._running, SETTLE_MS):
                raise Violation("stuck-call", f"a load of {key!r} does not end after healing")
        self._finish(wait)

    def _replace_and_check(self, key: bytes) -> Procedure[None]:
        sim, edition = self.sim, next(self._editions)
        try:
            yield from self._write((), [copy_of(key, KEYS[key], edition, 2 * CALL_ITEMS)])
            is_done = True
        except OutOfMemory as error:
            if not sim.limits_memory:
                raise Violation("unexpected-error", f"a load is refused without a limit: {error}") from error
            is_done = False
        found = edition_at(sim.by_boot[sim.map.shards[shard_of(key, sim.settings.shards)].primary], key)
        if (found == edition) != is_done:
            raise Violation("wrong-load", f"{key!r} has edition {found}, and the load of {edition} reports {is_done}")

    def check_history(self) -> None:
        """Do nothing, because each step has been checked."""


class LoadPart(ClientPart[LoadWorkload]):
    """Loads over live keys. The nodes do not evict, so that any delete of these keys is a violation."""

    workload_class = LoadWorkload
    limits_bytes = (15_000, 25_000)
    allows_eviction = False
    companions: ClassVar = {"": 4, "disks": 1}
    required_counters = COUNTERS

    def _adjust_run(self) -> None:
        super()._adjust_run()
        self.run.faults.mean_ms /= 3  # unlike a transaction, a replacement needs only one shard
        self.run.fault_phase_ms /= FAULT_PHASE_SHARE

    def overrides(self) -> AbstractContextManager[None]:
        return overridden([(rebuilding, "CALL_ITEMS", CALL_ITEMS), (replacements, "IDLE_MS", IDLE_MS)])
