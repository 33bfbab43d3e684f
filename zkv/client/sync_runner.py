"""Run the plans of the blocking client in the calling thread."""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Generator
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any

from zkv._signals import is_signal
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
from zkv.client.translate import call_of, outcome_of
from zkv.core.client.read_cache import ReadCache
from zkv.core.client.results import OpResult
from zkv.core.client.waits.results import store_doubt
from zkv.core.shardmap import ShardMap
from zkv.errors import ClosedError, Unavailable, ZkvError
from zkv.runtime.client.deferred_stops import run_deferring_stops
from zkv.runtime.client.shared_connections import ConnectionRetired, acquire_connection
from zkv.runtime.client.sync_connection import Connection
from zkv.runtime.clock import now_ms


class BlockingRunner(BaseRunner):
    """The connections of a `Client`, and the way in which it runs each kind of step."""

    _connection: Connection | None = None
    """None until the first call."""

    def _connect(self, *, aside: int = 0) -> Connection:
        """Return the connection shared by clients with the same options.

        A nonzero `aside` selects an additional one.
        """
        return acquire_connection(self._handle, Connection, self.manager, **self._connection_options(), aside=aside)

    def _get_connection(self) -> Connection:
        """Return a usable connection.

        Reconnect after a fork, an interrupt during a step, or the loss of the cluster.
        """
        connection = self._connection
        # The common case needs no further function call. With a `leader`, this call may have interrupted a step.
        if connection is not None and not connection.leader:
            has_ended = connection.failed or self._handle.closed or sys.is_finalizing()
            if not has_ended and connection.map.version and connection.links.poller.pid == os.getpid():
                return connection
        if self._handle.closed:
            raise ClosedError("this client is closed")
        if sys.is_finalizing():
            raise ClosedError("cannot use a client during interpreter shutdown: call it from `atexit`, not a finalizer")
        needs_check = connection is not None and (connection.is_unusable or not connection.map.version)
        if connection is None or (needs_check and not self._is_usable(connection)):
            self._discover_cluster()
            connection = self._connect()
            self._start_stats(connection.core)
            self._connection = connection  # last, because other threads then use it at once
        aside = 0
        # A signal handler or a finalizer may have interrupted this thread during a step. It then needs another
        # connection.
        while connection.leader and connection.is_reentered():
            aside += 1
            connection = self._connect(aside=aside)
        return connection

    def _usable_cache(self) -> ReadCache | None:
        """Return the cache of the connection, unless `_get_connection` would raise an error or return another one.

        A fork that runs no Python hook goes unnoticed. That is safe, because the parent never returns a lease early.
        """
        connection = self._connection
        if connection is None or connection.failed or self._handle.closed:
            return None
        if connection.leader and connection.is_reentered():
            return None
        return connection.cache

    def _get_wait_connection(self) -> Connection:
        """Return a usable connection for waits."""
        main = self._get_connection()
        options = self._connection_options

        def connect(aside: int) -> Connection:
            seed = self._seed_for_waits(main)
            return acquire_connection(
                self._handle, Connection, self.manager, seed, main.map.cluster, **options(), aside=aside, for_waits=True
            )

        if self._waiting is None or self._waiting[0] is not self._connection or self._waiting[1].is_unusable:
            self._waiting = self._connection, connect(0)
            self._start_stats(self._waiting[1].core)
        connection: Connection = self._waiting[1]
        aside = 0
        while connection.leader and connection.is_reentered():
            aside += 1
            connection = connect(aside)
        return connection

    def _wait_shared(self, plan: Many[Any]) -> Any:
        connection = self._get_wait_connection()
        sent, call = self._waiting_call(plan)
        try:
            connection.perform(call, self._handle)
        except ConnectionRetired:
            store_doubt(call)
        return outcome_of(sent, call, connection.map, self.manager)

    def _run(self, plan: Any) -> Any:
        """Run a plan in the calling thread and return its result."""
        kind = type(plan)
        if kind is FetchMap:
            known = self._get_connection().fresh_map
            if known is not None:
                return known
        if kind is Many and plan.is_shared_wait:
            return self._wait_shared(plan)
        if kind is One or kind is Many or kind is FetchMap:
            timeout_ms = 1000 * self.timeout_s if plan.timeout_s is None else self._timeout_ms(plan.timeout_s)
            start_ms = now_ms()
            while True:
                connection = self._get_connection()  # first, because it may take the namespace from ZKV_MANAGER
                sent = plan if self.namespace is None else in_namespace(self.namespace, plan)
                try:
                    done = None
                    if kind is One:
                        done = connection.perform_fast(sent, self._handle, start_ms, start_ms + timeout_ms)
                    if type(done) is OpResult and self._on_call is None:
                        return sent.finish(done, connection.map)
                    if done is None:
                        call = call_of(sent, start_ms, timeout_ms)
                        connection.perform(call, self._handle)
                    else:
                        call = finished_call(done, sent, start_ms, timeout_ms)
                    if self._on_call is not None:
                        with self._reporting(call):
                            return outcome_of(sent, call, connection.map, self.manager)
                    return outcome_of(sent, call, connection.map, self.manager)
                except ConnectionRetired:
                    if now_ms() >= start_ms + timeout_ms:
                        raise
        if kind is Invoke:
            return plan.function()
        if kind is Pause:
            return time.sleep(plan.seconds)
        if kind is Park:
            return self._park(plan)
        if kind is Detach:
            return self._stand_in()._start_thread(plan.steps)
        if kind is WaitAny:
            return self._wait_any(plan)
        if kind is Begin:
            return self._begin_wait(plan)
        if kind is AnnounceFlush:
            return self._get_connection().announce_flush(plan.namespace, plan.detail)
        if kind is Cancel:
            return self._cancel(plan)
        if kind is Protected:
            undo = None if plan.undo is None else partial(self._undo, plan)
            return run_deferring_stops(partial(self._run_procedure, plan.steps), undo)
        return self._run_procedure(plan)

    def _clean_up(self, steps: Procedure[None]) -> None:
        self._run(steps)

    def _start_thread(self, steps: Procedure[None]) -> bool:
        def run() -> None:
            try:
                self._run(steps)
            finally:
                self._disconnect()

        try:
            threading.Thread(target=copy_context().run, args=(run,), name="zkv", daemon=True).start()
        except RuntimeError as error:
            if "new thread" not in str(error):  # a signal handler has raised it
                raise
            return False  # the process has too many threads, or is exiting
        return True

    def _park(self, plan: Park) -> None:
        handle = self._handle  # the client may be closed and opened again meanwhile
        signal = threading.Lock()
        signal.acquire()

        def wake() -> None:
            with suppress(RuntimeError):  # it has been woken already
                signal.release()

        plan.sleeper.wake = wake
        if not plan.sleeper.is_ready:
            signal.acquire(timeout=plan.seconds)
        if handle.closed:
            raise ClosedError("the client was closed during this call")

    def _undo(self, plan: Any, result: Any) -> None:
        with suppress(ZkvError):  # the caller gets the exception of its signal handler instead
            self._run(plan.undo(result))

    def _wait_any(self, plan: WaitAny) -> ShardMap:
        connection = self._get_wait_connection()
        if any(pending.connection is not connection or pending.handle.closed for pending in plan.pending):
            raise Unavailable("connection closed with calls pending")
        connection.wait_any(plan.pending, 1000 * plan.seconds, self._handle)
        return connection.map

    def _run_procedure(self, steps: Generator[Any, Any, Any]) -> Any:
        """Run each step that a procedure yields, and send the result or throw the exception back into the procedure."""
        step: Any = None
        answered: Any = None
        try:
            step = next(steps)
            while True:
                try:
                    outcome = self._run(step)
                except Exception as error:  # noqa: BLE001 - the procedure may handle it
                    step = steps.throw(error)
                else:
                    answered = step
                    step = steps.send(outcome)
        except StopIteration as end:
            return end.value
        except BaseException as error:
            # Not in a `finally`: a signal handler could then raise after the procedure has returned a lock.
            steps.close()  # run its cleanup now, not when it is garbage-collected
            is_undoable = type(step) is Protected and step is answered and step.undo is not None
            if is_undoable and is_signal(error):  # it came after the delay, as while the popped items were decoded
                self._undo(step, outcome)
            raise
