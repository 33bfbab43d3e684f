"""The object through which the function of a transaction reads and writes."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Coroutine, Generator, Sequence
from contextlib import AbstractContextManager, nullcontext
from math import isfinite
from typing import TYPE_CHECKING, Any

from zkv.client.arguments import checked_key, checked_keys, checked_ttl_ms
from zkv.client.collections.factories import AwaitingCollections, BlockingCollections
from zkv.client.namespaces import stored_key, user_key
from zkv.client.plans import (
    Awaiting,
    Blocking,
    Invoke,
    Many,
    One,
    PlanRunner,
    Procedure,
    Step,
    bind_operations,
    operation,
)
from zkv.client.ranges import Bound, RangeRow, checked_interval, checked_limit, read_range
from zkv.client.results import Entry, Key, StoredKey
from zkv.client.transactions.collection_writes import CollectionWrites
from zkv.client.transactions.commit import Conflict, TransactionAttempt
from zkv.client.transactions.completeness import Completeness
from zkv.client.transactions.coordinator import Coordinator
from zkv.client.transactions.footprint import Footprint
from zkv.client.translate import call_error
from zkv.core import operations
from zkv.core.client.calls import Call, OpResult
from zkv.core.durations import Duration
from zkv.core.keys import TupleKey, is_tuple
from zkv.core.limits import TRANSACTION_KEYS
from zkv.core.protocol import wire
from zkv.core.protocol.collections import READS, VERBS
from zkv.core.protocol.steps import Op, RangeRead, range_digest
from zkv.core.shardmap import ShardMap
from zkv.errors import TooLarge, UsageError, WrongType, ZkvError
from zkv.values import Encoding
from zkv.values.codes import short

if TYPE_CHECKING:
    from zkv.client.recipes.queues.transactional import AsyncTransactionQueue, TransactionQueue


class TransactionOperations:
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

    @operation
    def get(self, key: Key, default: Any = None) -> Generator[Step, Any, Any]:
        """Return the value of `key`, or `default` if the key does not exist.

        >>> kv.transact(lambda tx: tx.get("no such key", 0))
        0
        """
        (value,) = yield from self._read([checked_key(key)])
        return self._codec.decode(value, default)

    @operation
    def mget(self, keys: Sequence[Key], default: Any = None) -> Generator[Step, Any, list[Any]]:
        """Return a list of the values of `keys`, which are read in parallel, with `default` for each missing key.

        >>> puts = kv.mput({"a": 1, "b": 2})
        >>> kv.transact(lambda tx: tx.mget(["a", "b", "no such key"]))
        [1, 2, None]
        """
        return [self._codec.decode(value, default) for value in (yield from self._read(checked_keys(keys)))]

    @operation
    def exists(self, key: Key) -> Generator[Step, Any, bool]:
        """Return True if `key` exists.

        >>> kv.transact(lambda tx: tx.exists("no such key"))
        False
        """
        (value,) = yield from self._read([checked_key(key)])
        return value is not None

    @operation
    def range(
        self,
        prefix: TupleKey,
        *,
        start: Bound = None,
        stop: Bound = None,
        reverse: bool = False,
        limit: int | None = None,
    ) -> Generator[Step, Any, list[Entry]]:
        """Return entries in the order of their tuple keys. The arguments are those of `Client.range`.

        The transaction conflicts with every change within the keys that were examined, including an insert. An entry
        that the transaction has written itself has the version 0.

        >>> put = kv.put(("cart:ada", "tea"), 2)
        >>> kv.transact(lambda tx: [entry.value for entry in tx.range(("cart:ada",))])
        [2]
        """
        interval, count = checked_interval(prefix, start, stop), checked_limit(limit)
        partition: Any = self._stored(interval.partition)
        low, high = partition + interval.low, partition + interval.high
        yield from self._renew()
        written: list[Any] = [key for key in self._written if is_tuple(key) and low <= key < high]
        yield from self._evaluate_headers(written)
        own = {key: RangeRow(key, self._seen[key], 0, "") for key in written}
        wanted = min(count + len(own), TRANSACTION_KEYS + 1)
        rows, examined, requests = yield from read_range(interval, wanted, self._coordinator.left_s(), reverse=reverse)
        ascending = rows[::-1] if reverse else rows
        digest = range_digest([row.key for row in ascending], [row.version for row in ascending])
        self._check_open()
        self._footprint.add_range(
            RangeRead(partition + examined.low, partition + examined.high, len(rows), digest), requests
        )
        merged = {row.key: row for row in rows} | own
        present = [merged[key] for key in sorted(merged, reverse=bool(reverse)) if merged[key].value is not None]
        return [row.decoded(self._codec) for row in present[:count]]

    @operation
    def incr(self, key: Key, by: float = 1) -> Generator[Step, Any, Any]:
        """Add `by` to the number under `key` and return the sum. A missing key counts as 0, and an expiry is kept.

        >>> kv.transact(lambda tx: (tx.incr("stock", -1), tx.incr("sold")))
        (-1, 1)
        """
        checked = checked_key(key)
        if type(by) not in (int, float) or not (
            operations.INT_MIN <= by <= operations.INT_MAX if type(by) is int else isfinite(by)
        ):
            raise UsageError(f"by must be a 64-bit int or a finite float, not {short(by)}")
        stored = self._stored(checked)
        self._check_writable(stored)
        (value,) = yield from self._read([checked])
        outcome = operations.EVALUATIONS[operations.INCR](0, value, 0, operations.Arguments(by, 0, 0, 0, 0))
        if outcome.status == wire.WRONG_TYPE:
            raise WrongType(f"cannot increment {short(key)}: its value is not a 64-bit int or a float")
        if outcome.status:
            raise TooLarge(f"cannot increment {short(key)}: the sum does not fit into 64 bits or a finite float")
        if stored not in self._written:
            self._write(Op(operations.PUT_KEEPING_TTL, stored, outcome.value, self._footprint.reads[stored]))
        elif (earlier := self._footprint.ops[self._written[stored]]).op in (operations.DELETE, operations.COLLECTION):
            self._write(Op(operations.PUT, stored, outcome.value))
        else:
            self._write(earlier._replace(value=outcome.value))
        return outcome.value

    def _put(self, key: Key, value: Any, ttl_s: Duration | None) -> None:
        self._write(
            Op(operations.PUT, self._stored(checked_key(key)), self._codec.encode(value), 0, checked_ttl_ms(ttl_s))
        )

    def _delete(self, key: Key) -> None:
        self._write(Op(operations.DELETE, self._stored(checked_key(key))))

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


class Transaction(TransactionOperations, BlockingCollections, Blocking):
    """What the function of `Client.transact` receives. Its reads see its own earlier writes.

    >>> def rename(tx, old, new):
    ...     tx.put(new, tx.get(old))
    ...     tx.delete(old)
    >>> put = kv.put("draft", "text")
    >>> kv.transact(rename, "draft", "final")
    >>> kv.mget(["draft", "final"])
    [None, 'text']
    """

    def put(self, key: Key, value: Any, *, ttl_s: Duration | None = None) -> None:
        """Store `value` under `key` when the transaction commits. `ttl_s` is as for `Client.put`.

        >>> kv.transact(lambda tx: tx.put("session", "ada", ttl_s=60))
        """
        self._put(key, value, ttl_s)

    def delete(self, key: Key) -> None:
        """Delete `key`, if it exists, when the transaction commits.

        >>> kv.transact(lambda tx: tx.delete("session"))
        """
        self._delete(key)

    def queue(self, name: str) -> TransactionQueue:
        """Return the work queue called `name`, to put and complete jobs when the transaction commits.

        >>> name = kv.transact(lambda tx: tx.queue("jobs").put("welcome ada"))
        """
        from zkv.client.recipes.queues.transactional import TransactionQueue

        return TransactionQueue(self, name)


class Done(Coroutine[Any, Any, None]):
    """A coroutine that has nothing left to do. Unlike a native one, it need not be awaited."""

    def __await__(self) -> Generator[Any, None, None]:
        yield from ()

    def send(self, value: Any) -> Any:
        raise StopIteration

    def throw(self, *error: Any) -> Any:
        return self.__await__().throw(*error)

    def close(self) -> None:
        pass


class AsyncTransaction(TransactionOperations, AwaitingCollections, Awaiting):
    """What the function of `AsyncClient.transact` receives. It has the methods of `Transaction`, as coroutines.

    >>> async def visit(tx):
    ...     await tx.put("last visitor", "ada")
    ...     return await tx.incr("visits")
    >>> async def main():
    ...     async with AsyncClient(cluster.manager) as kv:
    ...         return await kv.transact(visit)
    >>> asyncio.run(main())
    1
    """

    def __init__(
        self, client: PlanRunner, coordinator: Coordinator, footprint: Footprint, attempt: TransactionAttempt
    ) -> None:
        from zkv.client.transactions.async_calls import AsyncCalls  # it imports asyncio

        super().__init__(client, coordinator, footprint, attempt)
        self._async_calls = AsyncCalls(super()._run)

    def put(self, key: Key, value: Any, *, ttl_s: Duration | None = None) -> Done:
        """Store `value` under `key` when the transaction commits. This does not wait, so `await` is optional."""
        self._put(key, value, ttl_s)
        return Done()

    def delete(self, key: Key) -> Done:
        """Delete `key`, if it exists, when the transaction commits. This does not wait, so `await` is optional."""
        self._delete(key)
        return Done()

    def _take_turn(self, stored: StoredKey) -> Generator[Step, Any, AbstractContextManager[Any]]:
        return self._async_calls.take_turn(stored)

    def _run(self, plan: Any) -> Any:
        return self._async_calls.create(plan)

    def _finish(self) -> Generator[Step, Any, None]:
        self._has_returned = True
        yield Invoke(self._async_calls.settle)
        yield from super()._finish()

    def queue(self, name: str) -> AsyncTransactionQueue:
        """Return the work queue called `name`, to put and complete jobs when the transaction commits."""
        from zkv.client.recipes.queues.transactional import AsyncTransactionQueue

        return AsyncTransactionQueue(self, name)


for _front_end in (Transaction, AsyncTransaction):
    bind_operations(_front_end, lambda tx, plan: tx._run(plan))


def read_atomically(client: PlanRunner, keys: Sequence[StoredKey], limit_ms: float) -> Generator[Step, Any, list[Any]]:
    """Return the encoded values that checked keys had at one moment."""
    coordinator = Coordinator(client.manager, limit_ms, client._decided)
    committed = yield from coordinator.run(
        lambda *attempt: TransactionOperations(client, coordinator, *attempt)._read(keys)
    )
    values: list[Any] = committed.result
    return values
