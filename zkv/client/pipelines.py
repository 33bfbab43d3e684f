"""Pipelines, which queue operations of any kind and send them together: one message per node, all nodes in parallel.

Operations on the same key take effect in the order in which they were queued. Operations on different keys are
independent, and nothing is rolled back. A pipeline saves round trips;
it is a transaction only with `atomic=True`.
"""

from __future__ import annotations

from collections.abc import Coroutine, Generator, Iterable
from types import TracebackType
from typing import Any, Self, cast

from zkv.client.arguments import ack_level, check_atomic_options
from zkv.client.operations import KeyOperations
from zkv.client.plans import FullClient, Handle, Many, One, Plan, Queueing, Step, bind_operations
from zkv.client.transactions.coordinator import execute_atomically
from zkv.client.translate import replies_of
from zkv.core import operations
from zkv.core.client.calls import Call, OpResult
from zkv.core.durations import Duration
from zkv.core.protocol import wire
from zkv.core.shardmap import ShardMap
from zkv.errors import UsageError, ZkvError

_Queued = list[tuple[One[Any], Handle[Any]]]


class PipelineOperations(KeyOperations, Queueing):
    """The base class of both pipelines.

    It has a client's single-key methods, without `timeout_s` and `ack`. Each queues an operation and returns a
    `Handle`.
    """

    def __init__(
        self,
        client: FullClient,
        timeout_s: Duration | None,
        ack: str | None,
        return_exceptions: bool,
        atomic: bool = False,
    ) -> None:
        if atomic:
            check_atomic_options(ack=ack)
        self._is_atomic = atomic
        self._client = client
        self._codec, self._numbers, self._read = client._codec, client._numbers, operations.GET
        self._ack = wire.ACK_DEFAULT
        self._timeout_s = timeout_s
        self._pipeline_ack = client._ack if ack is None else ack_level(ack)
        self._return_exceptions = return_exceptions
        self._queued: _Queued = []
        self.results: list[Any] = []
        """The results of the last execution, in order, with an exception for each operation that failed."""

    def __len__(self) -> int:
        """Return the number of queued operations."""
        return len(self._queued)

    def __repr__(self) -> str:
        return f"<{type(self).__name__}: {len(self)} queued>"

    def _enqueue(self, plan: One[Any]) -> Handle[Any]:
        if plan.timeout_s is not None or plan.ack:
            raise UsageError("cannot set timeout_s or ack for one queued operation: use pipeline(timeout_s=…, ack=…)")
        if plan.op in operations.REPLICA_READS:
            raise UsageError(
                "cannot set read for a queued operation: a pipeline reads from primaries to preserve order"
            )
        handle: Handle[Any] = Handle()
        self._queued.append((plan, handle))
        return handle

    def _take_plan(self) -> Plan[list[Any]]:
        """Empty the queue and return one plan for all its operations."""
        queued, self._queued = self._queued, []
        if self._is_atomic:
            return self._run_atomically(queued)

        def finish(call: Call, shard_map: ShardMap) -> list[Any]:
            return self._finish(replies_of(call, self._client.manager), shard_map, queued)

        plans = [plan for plan, _ in queued]
        ttls = [plan.ttl_ms for plan in plans]
        conditions = any(plan.operand is not None for plan in plans)
        return Many(
            bytes(plan.op for plan in plans),
            [plan.key for plan in plans],
            finish,
            values=[plan.value for plan in plans],
            operands=[plan.operand or 0 for plan in plans] if conditions else None,
            timeout_s=self._timeout_s,
            ack=self._pipeline_ack,
            ttls=ttls if any(ttls) else None,
        )

    def _run_atomically(self, queued: _Queued) -> Generator[Step, Any, list[Any]]:
        limit_ms = self._client._timeout_ms(self._timeout_s)
        replies: Iterable[OpResult | ZkvError]
        try:
            _, replies, shard_map = yield from execute_atomically(self._client, [plan for plan, _ in queued], limit_ms)
        except ZkvError as error:
            replies, shard_map = [error] * len(queued), ShardMap.empty()
        return self._finish(replies, shard_map, queued)

    def _finish(self, replies: Iterable[OpResult | ZkvError], shard_map: ShardMap, queued: _Queued) -> list[Any]:
        """Set the result or exception of each handle. Raise the first exception unless `return_exceptions` is true."""
        self.results = results = []
        first: ZkvError | None = None
        for reply, (plan, handle) in zip(replies, queued, strict=True):
            try:
                if isinstance(reply, ZkvError):
                    raise reply
                handle._result = plan.finish(reply, shard_map)
                results.append(handle._result)
            except ZkvError as error:
                handle._error = error
                first = first or error
                results.append(error)
            handle._sent = True
        if first is not None and not self._return_exceptions:
            raise first
        return results


class Pipeline(PipelineOperations):
    """A pipeline of a `Client`. It sends the queued operations at the end of its `with` block, or on `execute()`.

    If the block raises an exception, nothing is sent. The attribute `results` lists the results of the last execution,
    in order, with an exception for each operation that failed. `len()` returns the number of queued operations.

    >>> with kv.pipeline() as p:
    ...     stored = p.put("x", 1)
    ...     total = p.incr("x", 5)
    ...     absent = p.get("no such key")
    >>> total.result(), p.results[1:]
    (6, [6, None])
    """

    def execute(self) -> list[Any]:
        """Send the queued operations and return a list of their results, in order.

        Raises the first error, unless the pipeline was created with `return_exceptions=True`.

        >>> p = kv.pipeline()
        >>> for name in ("ada", "bob"):
        ...     handle = p.put(name, True)
        >>> len(p), [result.version > 0 for result in p.execute()], len(p)
        (2, [True, True], 0)
        """
        return cast("list[Any]", self._client._run(self._take_plan())) if self._queued else []

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind is None:
            self.execute()


class AsyncPipeline(PipelineOperations):
    """A pipeline of an `AsyncClient`.

    It sends the queued operations at the end of its `async with` block, or on `await execute()`.

    >>> async def load():
    ...     async with AsyncClient(cluster.manager) as kv:
    ...         async with kv.pipeline() as p:
    ...             stored = p.put("x", 1)
    ...             total = p.incr("x", 5)
    ...         return total.result()
    >>> asyncio.run(load())
    6
    """

    def execute(self) -> Coroutine[Any, Any, list[Any]]:
        """Send the queued operations and return a list of their results, in order.

        Raises the first error, unless the pipeline was created with `return_exceptions=True`.

        >>> async def load():
        ...     async with AsyncClient(cluster.manager) as kv:
        ...         p = kv.pipeline()
        ...         first, second = p.incr("n"), p.incr("n")
        ...         return await p.execute()
        >>> asyncio.run(load())
        [1, 2]
        """
        return self._execute()

    async def _execute(self) -> list[Any]:
        return cast("list[Any]", await self._client._run(self._take_plan())) if self._queued else []

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind is None:
            await self.execute()


for _front_end in (Pipeline, AsyncPipeline):
    bind_operations(_front_end, PipelineOperations._enqueue)
