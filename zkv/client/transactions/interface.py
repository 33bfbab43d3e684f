"""The object through which the function of a transaction reads and writes."""

from __future__ import annotations

from collections.abc import Coroutine, Generator, Sequence
from contextlib import AbstractContextManager
from math import isfinite
from typing import TYPE_CHECKING, Any

from zkv.client.arguments import checked_key, checked_keys, checked_ttl_ms
from zkv.client.collections.factories import AwaitingCollections, BlockingCollections
from zkv.client.plans import Awaiting, Blocking, Invoke, PlanRunner, Step, bind_operations, operation
from zkv.client.ranges import Bound, RangeRow, checked_interval, checked_limit, read_range
from zkv.client.results import Entry, Key, StoredKey
from zkv.client.transactions.commit import TransactionAttempt
from zkv.client.transactions.coordinator import Coordinator
from zkv.client.transactions.footprint import Footprint
from zkv.client.transactions.view import TransactionView
from zkv.core import operations
from zkv.core.durations import Duration
from zkv.core.keys import TupleKey, is_tuple
from zkv.core.limits import TRANSACTION_KEYS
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
    committed = yield from coordinator.run(lambda *attempt: TransactionView(client, coordinator, *attempt)._read(keys))
    values: list[Any] = committed.result
    return values
