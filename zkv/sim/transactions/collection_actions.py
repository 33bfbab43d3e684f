"""What the clients do with collections, alone and in transactions, and the check that no item is lost or doubled.

Every item is unique in the run. Items leave a *kept* collection only by a pop, or by a transaction that moves them to
another. *Volatile* collections are also deleted, overwritten and given a TTL, so their items may be lost.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from itertools import count
from typing import Any, Final, NamedTuple

from zkv.client.collections.calls import CollectionCalls, await_plan
from zkv.client.collections.deques import DequeOperations
from zkv.client.collections.hashes import HashOperations
from zkv.client.collections.sorted_sets import SortedSetOperations
from zkv.client.plans import One, Pause, Procedure
from zkv.core import operations
from zkv.core.protocol.collections import DEQUE, HASH, KIND_NAMES, QUEUE, SORTED_SET
from zkv.errors import LockLost, WrongType, ZkvError
from zkv.sim.processes import MANAGER_PID, ClientProcess
from zkv.sim.transactions.functions import EXPECTED_ERRORS, Action, Actions, RecordingTransaction
from zkv.sim.transactions.interpreter import DEFAULT_TIMEOUT_S
from zkv.values import TYPED
from zkv.violations import Violation

HIDE_MS: Final = 20
"""How long a taken job is hidden. It is short, so that workers lose claims."""
WAIT_S: Final = 0.2
_CLASSES: Final = {HASH: HashOperations, DEQUE: DequeOperations, SORTED_SET: SortedSetOperations}


class Name(NamedTuple):
    """A collection of the workload."""

    key: bytes
    kind: int


class _Owner(CollectionCalls):
    """All that a collection needs of a client."""

    namespace, manager, timeout_s, _codec = None, MANAGER_PID, DEFAULT_TIMEOUT_S, TYPED


CLIENT: Final = _Owner()


def _run(owner: Any, name: Name, method: str, *arguments: Any) -> Procedure[Any]:
    """Return the production procedure of a collection's method."""
    face = _CLASSES[name.kind]
    procedure: Procedure[Any] = getattr(face, method).plan(face(owner, name.key), *arguments)
    return procedure


def _call(owner: Any, name: Name, *call: Any) -> Procedure[Any]:
    procedure: Procedure[Any] = owner._call_collection(name.key, call)
    return procedure


def _item_in(value: bytes | None) -> int:
    if value is None:
        raise Violation("lost-write", "a collection counts an item that has no value")
    return int(value)


def _items_of(name: Name) -> Procedure[list[int]]:
    """Read all items of a collection."""
    if name.kind == QUEUE:
        rows: list[Any] = []
        after: bytes | None = b""
        while after is not None:
            page, after = yield from _call(CLIENT, name, "queue.page", after)
            rows += page
        return [_item_in(row[1]) for row in rows]
    if name.kind == HASH:
        return list(map(_item_in, (yield from _run(CLIENT, name, "copy")).values()))
    if name.kind == DEQUE:
        return list(map(_item_in, (yield from _run(CLIENT, name, "get", slice(None)))))
    return [member for member, _ in (yield from _run(CLIENT, name, "range_by_score"))]


class CollectionActions:
    """The actions on the collections of one run, and what became of each item."""

    def __init__(self, actions: Actions) -> None:
        self._actions, self.rng, self._counters = actions, actions.rng, actions.sim.counters
        kinds = self.rng.sample(sorted(KIND_NAMES), self.rng.choice((1, 2, 4)))
        self.kept = [Name(b"kept%d" % kind, kind) for kind in kinds]
        self.volatile = [Name(b"volatile%d" % kind, kind) for kind in kinds[:2]]
        self._numbers = count(1)
        self._due: set[int] = set()
        """The items whose addition to a kept collection was acknowledged."""
        self._refused: set[int] = set()
        """The items whose addition was reported as not done."""
        self._received: Counter[int] = Counter()
        """How often each item was popped, or found in the end."""
        self._doubtful: Counter[int] = Counter()
        """Item -> the number of its removals that have an unknown outcome. 0 stands for pops of unknown items."""
        self._is_read = False
        self.all: list[Action] = [*[self._add] * 3, *[self._pop, self._move] * 2, self._discard]

    # --- Items --------------------------------------------------------------------------------------------------------

    def _put(self, owner: Any, name: Name, item: int) -> Procedure[Any]:
        rng, value = self.rng, f"{self._actions.padding}{item}".encode()
        if name.kind == QUEUE:
            job = b"%d" % item, value, rng.randrange(2), rng.choice((0, 0, 30)), 0, False
            return _call(owner, name, "queue.put", [job])
        if name.kind == DEQUE:
            return _run(owner, name, rng.choice(("append", "appendleft")), value)
        if name.kind == HASH:
            return _run(owner, name, "put", item, value)
        return _run(owner, name, "add", item, rng.randrange(4))

    def _choose(self, owner: Any, name: Name) -> Procedure[tuple[int, Any] | None]:
        """Return an item of a queue with its claim, or of a sorted set. A queue is never taken from in `owner`."""
        if name.kind == SORTED_SET:
            return next(iter((yield from _run(owner, name, "top", 1))), None)
        for job_id, claim, _, value in (yield from _call(CLIENT, name, "queue.take", 1, HIDE_MS, None)):
            if self.rng.random() < 0.3:
                yield Pause(3 * HIDE_MS / 1000)
            elif self.rng.random() < 0.2:
                yield from _call(CLIENT, name, "queue.release", [(job_id, claim, 0)], False)
            elif self.rng.random() < 0.2:
                yield from _call(CLIENT, name, "queue.extend", [(job_id, claim)], HIDE_MS, False)
            return _item_in(value), (job_id, claim)
        return None

    def _remove(self, owner: Any, name: Name, chosen: tuple[int, Any] | None) -> Procedure[int | None]:
        """Remove the chosen item, or any item of a hash or deque. Return it, or None if that was not possible."""
        with suppress(IndexError, KeyError):
            if name.kind == HASH:
                return _item_in((yield from _run(owner, name, "popitem"))[1])
            if name.kind == DEQUE:
                return _item_in((yield from _run(owner, name, self.rng.choice(("pop", "popleft")))))
        if chosen is None:
            return None
        if name.kind == SORTED_SET:
            return chosen[0] if (yield from _run(owner, name, "remove", chosen[0])) else None
        try:
            yield from _call(owner, name, "queue.done", [chosen[1]], True)
        except LockLost:
            self._counters["claims lost"] += 1
            return None
        return chosen[0]

    def _check_error(self, error: ZkvError, name: Name) -> None:
        if not isinstance(error, EXPECTED_ERRORS) and not (isinstance(error, WrongType) and name in self.volatile):
            raise Violation("unexpected-error", f"{type(error).__name__} on {name.key!r}: {error}") from error

    # --- Actions ------------------------------------------------------------------------------------------------------

    def _add(self, client: ClientProcess) -> Procedure[None]:
        name, item = self.rng.choice(self.rng.choice((self.kept, self.kept, self.volatile))), next(self._numbers)
        try:
            yield from self._put(CLIENT, name, item)
        except ZkvError as error:
            self._check_error(error, name)
            if not error.outcome_unknown:
                self._refused.add(item)
        else:
            if name in self.kept:
                self._due.add(item)

    def _pop(self, client: ClientProcess) -> Procedure[None]:
        """Remove an item outside a transaction, perhaps after waiting for one."""
        name, chosen, doubt = self.rng.choice(self.rng.choice((self.kept, self.kept, self.volatile))), None, None
        try:
            if name.kind in (DEQUE, QUEUE) and self.rng.random() < 0.5:
                yield await_plan(CLIENT, name.key, self._actions.sim.settings.shards, WAIT_S)
                self._counters["waits for an item"] += 1
            if name.kind in (SORTED_SET, QUEUE) and not (chosen := (yield from self._choose(CLIENT, name))):
                return
            if name in self.kept:
                doubt = chosen[0] if chosen else 0
                self._doubtful[doubt] += 1  # it stays if the client dies
            if item := (yield from self._remove(CLIENT, name, chosen)):
                self._counters["items popped"] += 1
                self._received[item] += 1
        except ZkvError as error:
            self._check_error(error, name)
            if error.outcome_unknown:
                return
        if doubt is not None:
            self._doubtful[doubt] -= 1

    def _move(self, client: ClientProcess) -> Procedure[None]:
        """Move an item between kept collections in a transaction, which may also replace a volatile collection."""
        rng, job = self.rng, None
        source, target = rng.choices(self.kept, k=2)
        try:
            if source.kind == QUEUE and not (job := (yield from self._choose(CLIENT, source))):
                return
        except ZkvError as error:
            self._check_error(error, source)
            return

        def function(tx: RecordingTransaction) -> Procedure[None]:
            owner = tx.operations
            chosen = (yield from self._choose(owner, source)) if source.kind == SORTED_SET else job
            if item := (yield from self._remove(owner, source, chosen)):
                yield from self._put(owner, target, item)
            if rng.random() < 0.3:
                name = rng.choice(self.volatile)
                owner._delete(name.key)
                yield from self._put(owner, name, next(self._numbers))

        if (yield from self._actions.transact(client, function, rng.choice((0.15, 1.5)))) is None:
            self._counters["transactions on collections"] += 1

    def _discard(self, client: ClientProcess) -> Procedure[None]:
        """Delete or overwrite a volatile collection, or give it a TTL."""
        name, ttl_ms = self.rng.choice(self.volatile), self.rng.choice(self._actions.ttls_ms)
        op = self.rng.choice((operations.DELETE, operations.PUT, operations.TOUCH))
        value = 0 if op == operations.PUT else None
        try:
            yield One(op, name.key, lambda *_: None, value=value, ttl_ms=0 if op == operations.DELETE else ttl_ms)
        except ZkvError as error:
            self._check_error(error, name)

    # --- Checks -------------------------------------------------------------------------------------------------------

    def read_all(self) -> Procedure[None]:
        """Record the items that the collections hold in the end."""
        for name in (*self.kept, *self.volatile):
            try:
                self._received.update((yield from _items_of(name)))
            except ZkvError as error:
                if not (isinstance(error, WrongType) and name in self.volatile):
                    raise Violation("unavailable", f"cannot read {name.key!r} after healing: {error}") from error
        self._is_read = True

    def check(self, *, is_complete: bool) -> None:
        """Check the fate of every item. `is_complete` means that no shard was lost."""
        if self._counters["shards reset"]:
            return
        if doubled := [item for item, times in self._received.items() if times > 1]:
            raise Violation("duplicate-write", f"the items {doubled} were received more than once")
        if refused := self._refused & self._received.keys():
            raise Violation("failed-write-applied", f"the items {refused} were added despite their errors")
        if is_complete and self._is_read and self._actions.timeline.evicted.isdisjoint(one.key for one in self.kept):
            self._counters["items accounted for"] += len(self._due)
            if len(lost := list(self._missing())) > self._doubtful[0]:
                raise Violation("lost-write", f"the items {lost} are missing after {self._doubtful[0]} doubtful pops")

    def _missing(self) -> Iterator[int]:
        return (item for item in sorted(self._due) if not self._received[item] and not self._doubtful[item])
