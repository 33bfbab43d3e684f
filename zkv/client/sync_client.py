"""The blocking client: runs plans in the calling thread.

with Client("tcp://127.0.0.1:5550") as kv:
    kv.put("key1", "value1")      # -> PutResult(version=…, server="server1")
    kv.get("key1")                # -> "value1"
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Generator, Iterator, Mapping
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, Self, overload

from zkv.client.arguments import checked_key
from zkv.client.namespaces import in_namespace
from zkv.client.operations import Operations
from zkv.client.options import ClientBase, client_docstring
from zkv.client.pipelines import Pipeline
from zkv.client.plans import Begin, Blocking, Cancel, FetchMap, Many, One, Pause, WaitAny, bind_operations
from zkv.client.recipes.locks import Lock
from zkv.client.recipes.update import UpdateOperations
from zkv.client.recipes.waits import WaitOperations
from zkv.client.results import DeleteResult, Entry, Key, PutResult
from zkv.client.scan import Scan, ScanOperations
from zkv.client.translate import call_of, outcome_of
from zkv.client.watch import Watch
from zkv.core.durations import Duration, seconds
from zkv.core.protocol import wire
from zkv.core.shardmap import ShardMap
from zkv.errors import ClosedError, Unavailable
from zkv.runtime.client.shared_connections import ConnectionRetired, acquire_connection
from zkv.runtime.client.sync_connection import Connection
from zkv.runtime.clock import now_ms

if TYPE_CHECKING:
    from zkv.client.recipes.caching import Cached, P, T
    from zkv.client.recipes.mirrors import Mirror
    from zkv.client.recipes.queues import WorkQueue


class Client(ClientBase, Operations, ScanOperations, UpdateOperations, WaitOperations, Blocking):
    __doc__ = client_docstring(
        """\
        A client of one cluster whose calls block.

        Safe to share between threads: operations that wait for one node at the same time travel together. Safe to use
        after a fork: the child has a connection and an identity of its own.

        >>> with Client(cluster.manager, timeout_s=2.5) as client:
        ...     client.incr("visits")
        1
        """
    )

    _connection: Connection | None = None
    """None before the first call."""

    if TYPE_CHECKING:
        # With a condition the result may be None: `Operation` cannot say that.

        @overload
        def put(
            self,
            key: Key,
            value: Any,
            *,
            ttl_s: Duration | None = None,
            timeout_s: Duration | None = None,
            ack: str | None = None,
        ) -> PutResult: ...
        @overload
        def put(
            self,
            key: Key,
            value: Any,
            *,
            if_absent: bool = False,
            if_present: bool = False,
            if_version: int | None = None,
            ttl_s: Duration | None = None,
            timeout_s: Duration | None = None,
            ack: str | None = None,
        ) -> PutResult | None: ...
        def put(self, key: Key, value: Any, **options: Any) -> Any: ...

        @overload  # type: ignore[override]
        def delete(self, key: Key, *, timeout_s: Duration | None = None, ack: str | None = None) -> DeleteResult: ...
        @overload
        def delete(
            self, key: Key, *, if_version: int, timeout_s: Duration | None = None, ack: str | None = None
        ) -> DeleteResult | None: ...
        def delete(self, key: Key, **options: Any) -> Any: ...

    def pipeline(
        self, *, timeout_s: Duration | None = None, ack: str | None = None, return_exceptions: bool = False
    ) -> Pipeline:
        """Queue operations, and send them together: one message a node, all nodes in parallel, results in order.

        Operations on one key take effect in their order. `return_exceptions`: errors are returned in the places of
        results, instead of raising the first. `timeout_s`, `ack`: for the whole pipeline.

        >>> with kv.pipeline() as p:
        ...     number = p.incr("pages")
        ...     text = p.get("color", "green")
        >>> number.result(), text.result()
        (1, 'green')
        >>> with kv.pipeline(return_exceptions=True) as p:
        ...     put, wrong = p.put("name", "ada"), p.incr("name")
        >>> p.results
        [PutResult(version=..., server='server...'), WrongType(...)]
        """
        return Pipeline(self, timeout_s, ack, return_exceptions)

    def scan(self, prefix: Key = "", *, timeout_s: Duration | None = None) -> Iterator[Entry]:
        """The entries whose keys begin with `prefix`, in no order, a page at a time.

        A key that exists during the whole scan is returned exactly once, whatever fails or moves meanwhile. Keys that
        come, go or change meanwhile may be returned as they were or as they are. A str prefix finds str keys, a bytes
        prefix bytes keys. `timeout_s`: for each single request.

        >>> puts = kv.mput({"fruit:apple": 1, "fruit:pear": 2, "tool:saw": 3})
        >>> sorted((entry.key, entry.value) for entry in kv.scan("fruit:"))
        [('fruit:apple', 1), ('fruit:pear', 2)]
        """
        return self._scan(Scan(wire.SCAN_ENTRIES, checked_key(prefix), timeout_s))

    def _scan(self, scan: Scan) -> Iterator[Entry]:
        while not scan.done:
            for page in self._next_pages(scan):
                yield from self._entries(page)

    def watch(self, prefix: Key = "", *, since: Mapping[str, Any] | None = None) -> Watch:
        """Watch the keys that begin with `prefix`: puts, deletes, expiries, evictions, as they take effect.

        Use it with `with` and `for`, or `watch.poll(timeout_s)`. It has begun when this method returns. `since`: the
        `position` of an earlier watch of the same cluster, to go on from there.

        >>> with kv.watch("color") as events:
        ...     put = kv.put("color", "green")
        ...     next(events)
        Event(kind='put', key='color', value='green', version=...)
        """
        watch = Watch(self, prefix, since)
        watch._begin()
        return watch

    def lock(self, name: str, ttl_s: Duration = 10.0) -> Lock:
        """A lock with a lifetime and a fencing token, to be taken in a `with` block, or by `acquire()`.

        To hold it for longer than `ttl_s`, call `renew()` in time. `zkv.client.recipes.locks` says what such a lock cannot
        promise, and what the token is for.

        >>> with kv.lock("nightly", ttl_s=5) as lock:
        ...     token = lock.token
        >>> with kv.lock("nightly", ttl_s=5) as lock:
        ...     lock.token > token
        True
        """
        return Lock(self, name, seconds(ttl_s))

    def queue(self, name: str, *, hide_s: Duration = 30.0, tries: int | None = 5) -> WorkQueue:
        """A work queue (docs/RECIPES.md). A job that is taken from it is hidden from others for `hide_s`, and comes
        back unless it is done by then, or extended. After so many `tries` it is a dead letter; None: never.

        >>> jobs = kv.queue("jobs")
        >>> name = jobs.put({"page": 1})
        >>> with jobs.take() as job:
        ...     job.value
        {'page': 1}
        """
        from zkv.client.recipes.queues import WorkQueue

        return WorkQueue(self, name, seconds(hide_s), tries)

    def mirror(self, prefix: str) -> Mirror:
        """The keys that begin with `prefix`, as a mapping in this process that a watch keeps current.

        >>> put = kv.put("config:color", "green")
        >>> with kv.mirror("config:") as config:
        ...     dict(config)
        {'color': 'green'}
        """
        from zkv.client.recipes.mirrors import Mirror

        return Mirror(self, prefix).__enter__()

    def cached(
        self,
        ttl_s: Duration,
        *,
        stale_s: Duration = 0.0,
        key: Callable[..., Any] | None = None,
        name: str | None = None,
    ) -> Callable[[Callable[P, T]], Cached[P, T]]:
        """A decorator that keeps results for `ttl_s`: one caller computes, in whatever process, and the others wait.

        For `stale_s` longer they get the old result instead of waiting. `key(*arguments)`: what tells calls apart, if
        not all arguments. `name`: instead of the function's. `function.forget(*arguments)` drops a result. Exceptions
        are not kept. While the cluster does not answer every caller computes, with a warning.

        >>> @kv.cached(ttl_s=60)
        ... def square(number):
        ...     print("computed")
        ...     return number**2
        >>> square(7), square(number=7)
        computed
        (49, 49)
        """
        from zkv.client.recipes.caching import cached

        return cached(self, seconds(ttl_s), seconds(stale_s), key, name)

    def stats(self) -> dict[str, int]:
        """What this client sent so far: "requests", "operations" in them, "retries", "hedges", "hedged operations".

        Similar clients of one process share a connection: what others have sent since this one connected is included.

        >>> with Client(cluster.manager) as client:
        ...     values = client.mget(["a", "b", "c"])
        ...     client.stats()["operations"]
        3
        """
        return self._collect_stats(self._get_connection().core)

    # --- life ------------------------------------------------------------------------------------------------------

    def close(self) -> None:
        """Close the sockets. Further calls raise `ClosedError`, and so do those that are under way in other threads.

        >>> kv = Client(cluster.manager)
        >>> kv.close()
        >>> kv.get("color")
        Traceback (most recent call last):
        zkv.errors.ClosedError: this client is closed
        """
        self._disconnect()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    # --- inside ----------------------------------------------------------------------------------------------------

    def _connect(self, *, aside: int = 0) -> Connection:
        """Return the connection that this client shares with similar ones; `aside`: a further one, by its number."""
        return acquire_connection(self._user, Connection, self.manager, **self._connection_options(), aside=aside)

    def _get_connection(self) -> Connection:
        """Return the connection; a new one after a fork, an interrupt during a turn, or the end of its cluster."""
        if self._user.closed:
            raise ClosedError("this client is closed")
        if sys.is_finalizing():
            raise ClosedError("the interpreter is ending: call at its exit from `atexit`, not from a finalizer")
        connection = self._connection
        if connection is None or (
            (connection.is_unusable or not connection.map.version) and not self._is_usable(connection)
        ):
            self._discover_cluster()
            connection = self._connection = self._connect()
            self._stats_baseline = connection.core.counts.copy()
        aside = 0
        # A signal handler or a finalizer may have interrupted a turn of this thread.
        while connection.leader and connection.is_reentered():
            aside += 1
            connection = self._connect(aside=aside)
        return connection

    def _run(self, plan: Any) -> Any:
        """Run a plan to its end, in this thread."""
        kind = type(plan)
        if kind is FetchMap and (known := self._get_connection().fresh_map) is not None:
            return known
        if kind is One or kind is Many or kind is FetchMap:
            timeout_ms = self._timeout_ms(plan.timeout_s)
            start_ms = now_ms()
            while True:
                connection = self._get_connection()  # first, because it may find the namespace in ZKV_MANAGER
                sent = plan if self.namespace is None else in_namespace(self.namespace, plan)
                call = call_of(sent, start_ms, timeout_ms)
                try:
                    connection.perform(call, self._user)
                    if self._on_call is not None:
                        with self._reporting(call):
                            return outcome_of(sent, call, connection.map, self.manager)
                    return outcome_of(sent, call, connection.map, self.manager)
                except ConnectionRetired:
                    if now_ms() >= call.deadline_ms:
                        raise
        if kind is Pause:
            return time.sleep(plan.seconds)
        if kind is WaitAny:
            return self._wait_any(plan)
        if kind is Begin:
            connection = self._get_connection()
            sent = plan.plan if self.namespace is None else in_namespace(self.namespace, plan.plan)
            call = call_of(sent, now_ms(), self._timeout_ms(sent.timeout_s))
            return connection.begin(call, self._user)
        if kind is Cancel:
            for one in plan.pending:
                one.connection.give_up((one,))
            return None
        return self._run_procedure(plan)

    def _wait_any(self, plan: WaitAny) -> ShardMap:
        connection = self._get_connection()
        if any(one.connection is not connection for one in plan.pending):
            raise Unavailable("the connection of these calls is no more")
        connection.wait_any(plan.pending, 1000 * plan.seconds, self._user)
        return connection.core.map

    def _run_procedure(self, steps: Generator[Any, Any, Any]) -> Any:
        """Run a procedure: after each step it is sent the outcome."""
        try:
            step = next(steps)
            while True:
                try:
                    outcome = self._run(step)
                except Exception as error:  # noqa: BLE001 - the procedure may have an answer to it
                    step = steps.throw(error)
                else:
                    step = steps.send(outcome)
        except StopIteration as end:
            return end.value
        finally:
            steps.close()  # at once, and not whenever it is garbage-collected


bind_operations(Client, Client._run)
__all__: list[Literal["Client"]] = ["Client"]
