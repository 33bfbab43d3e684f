"""Run the plans of the asynchronous client in an asyncio or uvloop event loop."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Generator, Iterable
from contextvars import ContextVar
from functools import cached_property
from typing import Any, Final

from zkv.client.base_runner import BaseRunner, finished_call
from zkv.client.namespaces import in_namespace
from zkv.client.plans import (
    AnnounceFlush,
    Begin,
    Cancel,
    Detach,
    FetchMap,
    Invoke,
    Many,
    One,
    Pause,
    Procedure,
    Protected,
    WaitAny,
)
from zkv.client.transactions.contention.parking import Park
from zkv.client.transactions.contention.shared import shared_state_of
from zkv.client.translate import call_of, outcome_of
from zkv.core.client.read_cache import ReadCache
from zkv.core.client.results import LIMITED_OPS, Allowance, OpResult
from zkv.core.client.waits.results import store_doubt
from zkv.core.shardmap import ShardMap
from zkv.errors import ClosedError, TooLarge, Unavailable
from zkv.runtime import timers
from zkv.runtime.client.async_connection import AsyncConnection
from zkv.runtime.client.cleanups import Cleanups
from zkv.runtime.client.shared_connections import ConnectionRetired, acquire_connection
from zkv.runtime.clock import now_ms

ALLOWANCE: Final[ContextVar[Allowance | None]] = ContextVar("zkv allowance", default=None)
"""Limits what the calls of the current task fetch. The gateway sets it."""


class AsyncRunner(BaseRunner):
    """The connections of an `AsyncClient`, and the way in which it runs each kind of step."""

    _connection: AsyncConnection | None = None
    _map_sources: Iterable[AsyncRunner] = ()
    """The clients whose newest shard map the first connection starts with (`internal.serving.inherit_map`)."""

    @cached_property
    def _cleanups(self) -> Cleanups:
        return Cleanups()

    def _connect(self) -> AsyncConnection:
        """Return the connection that this client shares with clients that have the same options and event loop."""
        loop = asyncio.get_running_loop()
        others = [client._connection for client in self._map_sources]
        self._map_sources = ()
        cores = [other.core for other in others if other and other.manager == self.manager and not other.is_unusable]
        seed = max(cores, key=lambda core: core.map.version, default=None)
        options = self._connection_options()
        return acquire_connection(self._handle, AsyncConnection, self.manager, seed, loop=loop, **options)

    def _get_connection(self) -> AsyncConnection:
        """Return a usable connection.

        Reconnect after a fork, an error during a step, or the loss of the cluster or loop.
        """
        if self._handle.closed:
            raise ClosedError("this client is closed")
        connection = self._connection
        if connection is None or not self._is_usable(connection):
            self._discover_cluster()
            connection = self._connection = self._connect()
            self._start_stats(connection.core)
        return connection

    def _usable_cache(self) -> ReadCache | None:
        """Return the cache of the connection, unless a call would raise an error or use another connection."""
        connection = self._connection
        if connection is None or connection.failed or self._handle.closed:
            return None
        return connection.cache if connection.is_in_its_loop() else None

    def _get_wait_connection(self) -> AsyncConnection:
        """Return a usable connection for waits."""
        main = self._get_connection()
        if self._waiting is None or self._waiting[0] is not main or self._waiting[1].is_unusable:
            options = {"loop": asyncio.get_running_loop(), **self._connection_options(), "for_waits": True}
            seed = self._seed_for_waits(main)
            new = acquire_connection(self._handle, AsyncConnection, self.manager, seed, main.map.cluster, **options)
            if self._waiting is not None:
                self._waiting[1].close_if_orphaned()
            self._waiting = main, new
            self._start_stats(new.core)
        connection: AsyncConnection = self._waiting[1]
        return connection

    async def _wait_shared(self, plan: Many[Any]) -> Any:
        connection = self._get_wait_connection()
        sent, call = self._waiting_call(plan)
        try:
            await connection.perform(call, self._handle)
        except ConnectionRetired:
            store_doubt(call)
        return outcome_of(sent, call, connection.map, self.manager)

    async def _run(self, plan: Any) -> Any:
        """Run a plan and return its result."""
        kind = type(plan)
        if kind is FetchMap:
            known = self._get_connection().fresh_map
            if known is not None:
                return known
        if kind is Many and plan.is_shared_wait:
            return await self._wait_shared(plan)
        if kind is One or kind is Many or kind is FetchMap:
            timeout_ms = 1000 * self.timeout_s if plan.timeout_s is None else self._timeout_ms(plan.timeout_s)
            start_ms = now_ms()
            allowance = ALLOWANCE.get()
            if allowance is not None:
                allowance = _allowance_for(plan, allowance)
            while True:
                connection = self._connection
                # A connection that is gathering operations has been checked in this turn of the loop.
                is_checked = connection is not None and connection.gathering and not connection.failed
                if connection is None or not is_checked or self._handle.closed:
                    connection = self._get_connection()  # first, because it may take the namespace from ZKV_MANAGER
                sent = plan if self.namespace is None else in_namespace(self.namespace, plan)
                try:
                    if kind is One and (connection.gathering or connection.expects_more):
                        done = await connection.perform_gathered(sent, self._handle, start_ms, start_ms + timeout_ms)
                        if type(done) is OpResult and self._on_call is None and allowance is None:
                            return sent.finish(done, connection.core.state.map)
                        call = finished_call(done, sent, start_ms, timeout_ms)
                    else:
                        call = call_of(sent, start_ms, timeout_ms)
                        if call.count > 1:
                            call.allowance = allowance
                        await connection.perform(call, self._handle)
                    if allowance is not None and call.count == 1 and not call.failures:
                        allowance.charge(call.single_result().value)
                    if self._on_call is not None:
                        with self._reporting(call):
                            return outcome_of(sent, call, connection.map, self.manager)
                    return outcome_of(sent, call, connection.map, self.manager)
                except ConnectionRetired:
                    if now_ms() >= start_ms + timeout_ms:
                        raise
        if kind is Invoke:
            result = plan.function()
            if inspect.isawaitable(result):
                return await result
            return result
        if kind is Protected:
            undo = None if plan.undo is None else (lambda result: self._run(plan.undo(result)))
            return await self._cleanups.protect(self._run(plan.steps), undo)
        if kind is Pause:
            return await timers.sleep(plan.seconds)
        if kind is Park:
            return await self._park(plan)
        if kind is Detach:
            self._start_task(plan.steps)
            return True
        if kind is WaitAny:
            return await self._wait_any(plan)
        if kind is Begin:
            return self._begin_wait(plan)
        if kind is AnnounceFlush:
            return self._get_connection().announce_flush(plan.namespace, plan.detail)
        if kind is Cancel:
            return self._cancel(plan)
        return await self._run_procedure(plan)

    def _clean_up(self, steps: Procedure[None]) -> asyncio.Task[None] | None:
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            return None  # the event loop has stopped before the caller finished
        return self._cleanups.start(self._run(steps))

    def _start_task(self, steps: Procedure[None]) -> None:
        def forget(_: object) -> None:
            stand_ins.remove(other._handle)
            other._disconnect()

        stand_ins = self._shared_state().stand_ins
        other = self._stand_in()
        stand_ins.append(other._handle)
        self._cleanups.start(other._run(steps)).add_done_callback(forget)

    def _disconnect(self) -> None:
        super()._disconnect()
        connection = self._connection
        if connection is not None and not connection.handles:
            for handle in shared_state_of(connection).stand_ins:
                handle.leave()
                connection.detach(handle)

    async def _park(self, plan: Park) -> None:
        handle = self._handle  # the client may be closed and opened again meanwhile
        loop = asyncio.get_running_loop()
        woken = loop.create_future()

        def wake() -> None:
            if not (woken.done() or loop.is_closed()):
                woken.set_result(None)

        plan.sleeper.wake = wake
        timer = timers.call_later(loop, plan.seconds, wake)
        try:
            await woken
        finally:
            timer.cancel()
        if handle.closed:
            raise ClosedError("the client was closed during this call")

    async def _wait_any(self, plan: WaitAny) -> ShardMap:
        connection = self._get_wait_connection()
        if any(pending.connection is not connection or pending.call.handle.closed for pending in plan.pending):
            raise Unavailable("connection closed with calls pending")
        await connection.wait_any(plan.pending, 1000 * plan.seconds, self._handle)
        return connection.map

    async def _run_procedure(self, steps: Generator[Any, Any, Any]) -> Any:
        """Run each step that a procedure yields, and send the result or throw the exception back into the procedure."""
        try:
            step = next(steps)
            while True:
                try:
                    outcome = await self._run(step)
                except Exception as error:  # noqa: BLE001 - the procedure may handle it
                    step = steps.throw(error)
                else:
                    step = steps.send(outcome)
        except StopIteration as end:
            return end.value
        finally:
            steps.close()  # run its cleanup now, not when it is garbage-collected


def _allowance_for(plan: One[Any] | Many[Any] | FetchMap, allowance: Allowance) -> Allowance | None:
    """Return `allowance` if it applies to a plan, or else None. Raises TooLarge if the plan must not begin."""
    if isinstance(plan, FetchMap) or plan.op not in LIMITED_OPS:
        return None
    if allowance.is_exceeded:
        raise TooLarge(allowance.refusal, outcome_unknown=False)
    return allowance
