"""Keep the keys as the function of one attempt must see them: what it has read, and then its own writes."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Generator, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from zkv.client.namespaces import stored_key, user_key
from zkv.client.plans import Many, One, PlanRunner, Procedure, Step
from zkv.client.results import StoredKey
from zkv.client.transactions.collection_writes import CollectionWrites
from zkv.client.transactions.commit import Conflict, TransactionAttempt
from zkv.client.transactions.completeness import Completeness
from zkv.client.transactions.coordinator import Coordinator
from zkv.client.transactions.footprint import Footprint
from zkv.client.translate import call_error
from zkv.core import operations
from zkv.core.client.calls import Call, OpResult
from zkv.core.protocol import wire
from zkv.core.protocol.collections import READS, VERBS
from zkv.core.protocol.steps import Op
from zkv.core.shardmap import ShardMap
from zkv.errors import TooLarge, UsageError, ZkvError
from zkv.values import Encoding
from zkv.values.codes import short


class TransactionView:
    """The reads and writes of one attempt. Reads go to the primaries, and writes are buffered until the commit."""

    def __init__(
        self, client: PlanRunner, coordinator: Coordinator, footprint: Footprint, attempt: TransactionAttempt
    ) -> None:
        self._client = client
        self._codec: Encoding = client._codec
        self._coordinator = coordinator
        self._footprint = footprint
        self._attempt = attempt
        self._seen: dict[StoredKey, Any] = {}
        """Stored key -> its encoded value as the function must see it, or None if it is missing."""
        self._written: dict[StoredKey, int] = {}
        """Stored key -> the index of its write in the footprint."""
        self._calls: dict[StoredKey, CollectionWrites] = {}
        """Stored key that this attempt has written and used as a collection -> all its writes."""
        self._write_counts: Counter[StoredKey] = Counter()
        self._is_open = True
        self._thread = threading.get_ident()
        self._has_returned = False
        """Whether the function has returned. Calls that it has left behind may then still read."""
        self._completeness = Completeness()

    def __repr__(self) -> str:
        state = f"{len(self._footprint.reads)} reads, {len(self._written)} writes" if self._is_open else "ended"
        return f"<{type(self).__name__}: {state}>"

    def _write(self, op: Op, calls: CollectionWrites | None = None) -> None:
        """Buffer a write. For a call on a collection, `calls` has the earlier writes to its key."""
        self._check_writable(op.key)
        if calls is None:
            calls = self._calls.get(op.key)
        is_first = self._completeness.on_write()
        try:
            if calls is None and op.key in self._written:
                self._footprint.replace_op(self._written[op.key], op)
            else:
                self._written[op.key] = self._footprint.add_op(op)
        except TooLarge:
            if is_first:
                self._completeness.on_first_write_rejected()
            raise
        if calls is not None:
            self._calls[op.key] = calls
            calls.append(op)
        self._write_counts[op.key] += 1
        if op.op == operations.COLLECTION:
            self._seen.pop(op.key, None)  # only the primary knows the new header
        else:
            self._seen[op.key] = op.value

    def _call_collection(
        self, key: StoredKey, call: Sequence[Any], *, is_blind: bool = False
    ) -> Generator[Step, Any, Any]:
        """Return the result of a call on a collection, and buffer the call if it writes.

        The primary evaluates it after the buffered writes to that key, and evaluates all of them again at the commit.
        If the result is not needed, the call is only buffered, so that it conflicts with nothing.
        """
        op, writes = Op(operations.COLLECTION, self._stored(key), wire.pack(call)), VERBS[call[0]].effect != READS
        if writes:
            self._check_writable(op.key)
        if not (writes or op.key in self._written):
            return (yield from self._evaluate(key, op))
        with (yield from self._take_turn(op.key)):
            while True:
                before = self._write_counts[op.key]
                result = None if is_blind else (yield from self._evaluate(key, op))
                if before == self._write_counts[op.key]:  # otherwise another task has put or deleted the key
                    break
            if writes:
                self._write(op, self._writes_to(key))
        return result

    def _take_turn(self, stored: StoredKey) -> Generator[Step, Any, AbstractContextManager[Any]]:
        """Wait until no other task is in a call on this collection. The turn ends with the returned context."""
        yield from ()
        return nullcontext()

    def _writes_to(self, key: StoredKey) -> CollectionWrites:
        if (stored := self._stored(key)) in self._calls:
            return self._calls[stored]
        writes = CollectionWrites(key, self._footprint, self._attempt, self._coordinator.left_s)
        if stored in self._written:
            writes.append(self._footprint.ops[self._written[stored]])
            self._calls[stored] = writes  # a draft may now hold that write, so it must no longer be replaced
        return writes

    def _evaluate(self, key: StoredKey, op: Op) -> Generator[Step, Any, Any]:
        """Return the result that an operation has after the buffered writes to its key, and record the read."""
        yield from self._renew()
        return (yield from self._writes_to(key).evaluate(op))

    def _evaluate_headers(self, stored: Sequence[StoredKey]) -> Generator[Step, Any, None]:
        """Find the values of those keys that buffered calls have changed, again if another task changes them."""
        while unknown := [name for name in dict.fromkeys(stored) if name in self._calls and name not in self._seen]:
            for name in unknown:
                with (yield from self._take_turn(name)):
                    header = yield from self._evaluate(self._calls[name].key, Op(operations.GET, name))
                    self._seen.setdefault(name, header)

    def _on_partial_failure(self, error: ZkvError) -> None:
        """Do nothing, because `Completeness` notices this for every call."""

    def _pop_or_undo(self, pop: Procedure[Any], undo: object) -> Procedure[Any]:
        """Run a pop. It is buffered only when its result has arrived, so a cancellation leaves nothing to undo."""
        return pop

    def _await_item(self, key: StoredKey, wait_s: float) -> Generator[Step, Any, bool]:
        raise UsageError("a transaction cannot wait for an item: omit timeout_s")

    def _run(self, plan: Any) -> Any:
        return self._client._run(self._completeness.tracked(plan))

    def _finish(self) -> Generator[Step, Any, None]:
        """Raise an error unless the function, which has returned, has buffered all of its writes."""
        yield from ()
        self._completeness.check()

    def _read(self, keys: Sequence[StoredKey]) -> Generator[Step, Any, list[Any]]:
        """Return the encoded values of checked keys, and fetch those that this attempt has not read or written."""
        self._check_open()
        stored = list(map(self._stored, keys))
        unknown = ((name, key) for name, key in zip(stored, keys, strict=True) if name not in self._seen)
        if lacking := {name: key for name, key in unknown if name not in self._calls}:
            self._footprint.check_room(sum(name not in self._footprint.reads for name in lacking))
            yield from self._renew()
            found = yield self._read_plan(list(lacking.values()))
            self._check_open()
            for name, (version, value) in zip(lacking, found, strict=True):
                if name not in self._seen and name not in self._calls:  # another task may have been faster
                    self._footprint.add_read(name, 0 if value is None else version)
                    self._seen[name] = value
        if self._calls:
            yield from self._evaluate_headers(stored)
        return [self._seen[name] for name in stored]

    def _read_plan(self, keys: Sequence[StoredKey]) -> Step:
        """Return a plan whose result is the version and the encoded value of each key."""

        def finish_many(call: Call, _: ShardMap) -> list[tuple[int, Any]]:
            if call.failures:
                raise call_error(call, self._coordinator.manager)
            return list(zip(*call.columns()[:2], strict=True))

        timeout_s = self._coordinator.left_s()
        if len(keys) == 1:
            return One(operations.GET, keys[0], _version_and_value, timeout_s=timeout_s)
        return Many(operations.GET, keys, finish_many, timeout_s=timeout_s)

    def _renew(self) -> Generator[Step, Any, None]:
        self._check_open()
        try:
            yield from self._attempt.renew()
        except Conflict:
            return  # the locks are lost, which the commit will find; the function must not see this exception

    def _stored(self, key: StoredKey) -> StoredKey:
        return stored_key(self._client.namespace, key)

    def _check_writable(self, stored: StoredKey) -> None:
        self._check_open()
        if self._has_returned:
            raise self._completeness.refuse(
                f"a write to {short(user_key(stored))} was not awaited before the function returned: await every call "
                "on `tx`, and every task that uses it"
            )

    def _check_open(self) -> None:
        if not self._is_open:
            raise UsageError("this transaction has ended: use `tx` only within the function that received it")
        if threading.get_ident() != self._thread:
            raise self._completeness.refuse(
                "a transaction cannot be used by another thread: use tx.mget to read keys in parallel"
            )


def _version_and_value(reply: OpResult, _: ShardMap) -> list[tuple[int, Any]]:
    return [(reply.version, reply.value)]
