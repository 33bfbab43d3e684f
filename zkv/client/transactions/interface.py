"""The object through which the function of a transaction reads and writes."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator, Sequence
from contextlib import AbstractContextManager
from math import isfinite
from typing import TYPE_CHECKING, Any, overload

from zkv.client.arguments import (
    checked_integer,
    checked_key,
    checked_keys,
    checked_piece,
    checked_ttl_ms,
    checked_version,
    keeping_ttl,
    put_condition,
)
from zkv.client.collections.factories import AwaitingCollections, BlockingCollections
from zkv.client.plans import Awaiting, Blocking, Invoke, PlanRunner, Procedure, Step, bind_operations, operation
from zkv.client.ranges import Bound, RangeRow, checked_interval, checked_limit, read_range
from zkv.client.results import Entry, Key, StoredKey
from zkv.client.transactions.commit import TransactionAttempt
from zkv.client.transactions.coordinator import Coordinator
from zkv.client.transactions.footprint import Footprint
from zkv.client.transactions.view import TransactionView
from zkv.client.translate import cannot_increment, kind_name, seconds_left
from zkv.core import operations
from zkv.core.durations import Duration
from zkv.core.keys import TupleKey, is_tuple
from zkv.core.limits import TRANSACTION_BYTES, TRANSACTION_KEYS
from zkv.core.protocol import wire
from zkv.core.protocol.steps import Op, RangeRead, range_digest
from zkv.errors import TooLarge, UsageError, WrongType
from zkv.values.codes import short

if TYPE_CHECKING:
    from zkv.client.recipes.queues.transactional import AsyncTransactionQueue, TransactionQueue


class TransactionOperations(TransactionView):
    """The methods that `Transaction` and `AsyncTransaction` share."""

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
    def entry(self, key: Key) -> Generator[Step, Any, Entry | None]:
        """Return the `Entry` of `key`, or None. Its version is 0 if `tx` has written the key.

        >>> kv.transact(lambda tx: tx.entry("no such key"))
        """
        value, version, server = yield from self._read_entry(checked_key(key))
        return None if value is None else Entry(key, self._codec.decode(value), version, server)

    @operation
    def version(self, key: Key) -> Generator[Step, Any, int | None]:
        """Return the version of `key`, 0 if it does not exist, or else None if `tx` has written it.

        >>> kv.transact(lambda tx: tx.version("no such key"))
        0
        """
        return self._read_version(checked_key(key))

    def evaluate_writes(self) -> None:
        """Make later writes to collections, except streams, return their results. Each then counts as a read.

        >>> kv.transact(lambda tx: (tx.evaluate_writes(), tx.deque("recent").append("lamp")))
        (None, 1)
        """
        self._evaluates_writes = True

    @operation
    def kind(self, key: Key) -> Generator[Step, Any, str | None]:
        """Return what `key` holds, or None.

        >>> kv.transact(lambda tx: (tx.put("color", "green"), tx.kind("color")))
        (None, 'value')
        """
        kind = yield from self._read_kind(checked_key(key))
        return None if kind is None else kind_name(kind)

    @operation
    def ttl(self, key: Key) -> Generator[Step, Any, float | None]:
        """Return the seconds until `key` expires, `math.inf`, or None.

        A time to live that the transaction has set starts at the commit, so it is returned in full.

        >>> kv.transact(lambda tx: (tx.put("session", "ada", ttl_s=60), tx.ttl("session")))
        (None, 60.0)
        """
        return seconds_left((yield from self._read_ttl_ms(checked_key(key))))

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
        yield from self._before_read()
        written: list[Any] = [key for key in self._written if is_tuple(key) and low <= key < high]
        values = yield from self._read([interval.partition + key[len(partition) :] for key in written])
        own = {key: RangeRow(key, value, 0, "") for key, value in zip(written, values, strict=True)}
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
    def incr(self, key: Key, by: float = 1, *, as_integer: bool = False) -> Generator[Step, Any, Any]:
        """Add `by` to the number under `key` and return the sum. A missing key counts as 0, and an expiry is kept.

        >>> kv.transact(lambda tx: (tx.incr("stock", -1), tx.incr("sold")))
        (-1, 1)
        """
        checked = checked_key(key)
        if type(by) not in (int, float) or not (
            operations.INT_MIN <= by <= operations.INT_MAX if type(by) is int else isfinite(by)
        ):
            raise UsageError(f"by must be a 64-bit int or a finite float, not {short(by)}")
        op = operations.INCR_INTEGER if as_integer else operations.INCR
        outcome = yield from self._update(op, checked, checked_integer(by) if as_integer else by)
        if outcome.status == wire.WRONG_TYPE:
            raise cannot_increment(key, op)
        if outcome.status:
            raise TooLarge(f"cannot increment {short(key)}: the sum does not fit into 64 bits or a finite float")
        return outcome.result

    @operation
    def append(self, key: Key, piece: str | bytes) -> Generator[Step, Any, int]:
        """Append `piece` to the value and return the new length.

        The errors are those of `Client.append`. The transaction reads and writes the whole value.

        >>> kv.transact(lambda tx: (tx.append("log", "one "), tx.append("log", "two")))
        (4, 7)
        """
        outcome = yield from self._update(operations.APPEND, checked_key(key), self._codec.encode(checked_piece(piece)))
        if outcome.status == wire.WRONG_TYPE:
            raise WrongType(f"cannot append to {short(key)}: its value does not have the type of the piece")
        if outcome.status:
            raise TooLarge(f"cannot append to {short(key)}: the value would be too large for a transaction")
        return int(outcome.result)

    @operation
    def touch(self, key: Key, ttl_s: Duration) -> Generator[Step, Any, bool]:
        """Set `key` to expire `ttl_s` seconds after the commit. Return whether it exists.

        >>> kv.transact(lambda tx: (tx.incr("logins"), tx.touch("logins", 60), tx.touch("no such key", 60)))
        (1, True, False)
        """
        return (yield from self._touch(checked_key(key), checked_ttl_ms(ttl_s, required=True)))

    @operation
    def persist(self, key: Key) -> Generator[Step, Any, bool]:
        """Remove the expiry of `key`. Return whether it exists.

        >>> kv.transact(lambda tx: tx.persist("no such key"))
        False
        """
        return (yield from self._touch(checked_key(key), 0))

    def _update(self, op: int, key: StoredKey, given: Any) -> Generator[Step, Any, operations.Outcome]:
        """Evaluate an increment or APPEND as a node would, and buffer the new value unless that fails."""
        self._check_writable(stored := self._stored(key))
        (value,) = yield from self._read([key])
        outcome = operations.EVALUATIONS[op](0, value, 0, operations.Arguments(given, 0, 0, TRANSACTION_BYTES, 0))
        if outcome.changes:
            self._write_plain(Op(operations.PUT_VALUE, stored, outcome.value))
        return outcome

    def _touch(self, key: StoredKey, ttl_ms: int) -> Generator[Step, Any, bool]:
        return self._write_if(key, Op(operations.TOUCH, self._stored(key), None, 0, ttl_ms), _exists)

    def _put(
        self,
        key: Key,
        value: Any,
        ttl_s: Duration | None,
        *,
        keep_ttl: bool = False,
        if_absent: bool = False,
        if_present: bool = False,
        if_version: int | None = None,
    ) -> Procedure[bool] | None:
        """Buffer a put. If it has a condition, return the procedure that does so instead."""
        kind, expected = put_condition(if_absent, if_present, if_version)
        code, checked = keeping_ttl(operations.PUT, ttl_s) if keep_ttl else operations.PUT, checked_key(key)
        op = Op(code, self._stored(checked), self._codec.encode(value), 0, checked_ttl_ms(ttl_s))
        if kind != operations.PUT:
            return self._write_if(checked, op, _exists if if_present else lambda version: version == (expected or 0))
        self._write_plain(op)
        return None

    def _delete(self, key: Key, if_version: int | None = None) -> Procedure[bool] | None:
        """Buffer a delete. If it has a condition, return the procedure that does so instead."""
        op = Op(operations.DELETE, self._stored(checked := checked_key(key)))
        if if_version is not None:
            expected = checked_version(if_version)
            return self._write_if(checked, op, lambda version: _exists(version) and version == expected)
        self._write_plain(op)
        return None

    def _write_if(self, key: StoredKey, op: Op, holds: Callable[[int | None], bool]) -> Generator[Step, Any, bool]:
        """Buffer a write if a condition on the key's version holds (`_read_version`), and return whether it does."""
        self._check_writable(op.key)
        if is_met := holds((yield from self._read_version(key))):
            self._write_plain(op)
        return is_met


def _exists(version: int | None) -> bool:
    return version != 0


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

    def put(
        self,
        key: Key,
        value: Any,
        *,
        if_absent: bool = False,
        if_present: bool = False,
        if_version: int | None = None,
        ttl_s: Duration | None = None,
        keep_ttl: bool = False,
    ) -> bool | None:
        """Store `value` under `key` when the transaction commits.

        The arguments are those of `Client.put`. With a condition, read the key and return whether the condition holds.
        Without one, return None.

        >>> kv.transact(lambda tx: (tx.put("session", "ada", ttl_s=60), tx.put("session", "bob", if_absent=True)))
        (None, False)
        """
        plan = self._put(
            key, value, ttl_s, keep_ttl=keep_ttl, if_absent=if_absent, if_present=if_present, if_version=if_version
        )
        return None if plan is None else bool(self._run(plan))

    def delete(self, key: Key, *, if_version: int | None = None) -> bool | None:
        """Delete `key`, if it exists, when the transaction commits.

        With `if_version`, read the key and return whether it exists with this version. Without it, return None.

        >>> kv.transact(lambda tx: tx.delete("session"))
        """
        plan = self._delete(key, if_version)
        return None if plan is None else bool(self._run(plan))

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

    @overload
    def put(self, key: Key, value: Any, *, ttl_s: Duration | None = ..., keep_ttl: bool = ...) -> Done: ...
    @overload
    def put(
        self,
        key: Key,
        value: Any,
        *,
        if_absent: bool = ...,
        if_present: bool = ...,
        if_version: int | None = ...,
        ttl_s: Duration | None = ...,
        keep_ttl: bool = ...,
    ) -> Coroutine[Any, Any, bool | None]: ...
    def put(
        self,
        key: Key,
        value: Any,
        *,
        if_absent: bool = False,
        if_present: bool = False,
        if_version: int | None = None,
        ttl_s: Duration | None = None,
        keep_ttl: bool = False,
    ) -> Any:
        """Store `value` under `key` when the transaction commits. Without a condition, `await` is optional."""
        plan = self._put(
            key, value, ttl_s, keep_ttl=keep_ttl, if_absent=if_absent, if_present=if_present, if_version=if_version
        )
        return Done() if plan is None else self._run(plan)

    @overload
    def delete(self, key: Key) -> Done: ...
    @overload
    def delete(self, key: Key, *, if_version: int | None) -> Coroutine[Any, Any, bool | None]: ...
    def delete(self, key: Key, *, if_version: int | None = None) -> Any:
        """Delete `key`, if it exists, when the transaction commits. Without a condition, `await` is optional."""
        plan = self._delete(key, if_version)
        return Done() if plan is None else self._run(plan)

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
    coordinator = Coordinator(client, limit_ms)
    committed = yield from coordinator.run(lambda *attempt: TransactionView(client, coordinator, *attempt)._read(keys))
    values: list[Any] = committed.result
    return values
