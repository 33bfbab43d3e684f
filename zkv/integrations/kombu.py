"""The kombu transport `zkv://`, which makes zkv a Celery broker (see docs/RECIPES.md).

kombu has no entry points for transports, so importing this module registers it.

Each message is a job in a work queue. A background thread keeps the job hidden until the message is acknowledged, so it
is redelivered only if its consumer exits, `hide_s` later. Each queue has a key that records its existence, and each
exchange has a key with its bindings. The key of an `auto_delete` queue expires unless that thread renews it. Otherwise,
broadcasts to crashed workers would fill the cluster.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from math import inf
from queue import Empty
from typing import Any, Final

from kombu.transport import TRANSPORT_ALIASES, virtual
from kombu.utils import json

from zkv import __version__
from zkv.client import Client
from zkv.client.recipes.background import RETRY_S
from zkv.client.recipes.queues import Job, WorkQueue, wait_for_any
from zkv.core.durations import seconds
from zkv.errors import ClosedError, TimedOut, Unavailable, ZkvError
from zkv.integrations.clients import client_at
from zkv.runtime.clock import now_ms

QUEUES: Final = "kombu:queue:"
EXCHANGES: Final = "kombu:exchange:"
LINGER_FACTOR: Final = 10
"""An `auto_delete` queue outlives its connection by this multiple of `hide_s`."""
FULL_POLL_S: Final = 0.01
POLL_S: Final = 1.0
"""The longest delay before a wait notices consumers that another thread has added."""

Binding = tuple[str, str | None, str]
"""(routing key, its pattern, queue)."""


class _Keeper:
    """The jobs and `auto_delete` queues that one connection holds in one process, and the thread that renews them."""

    def __init__(self, kv: Client, hide_s: float) -> None:
        self.kv, self.hide_s, self.pid = kv, hide_s, os.getpid()
        self.jobs: dict[str, tuple[WorkQueue, Job]] = {}
        """Delivery tag -> the unacknowledged job and its queue."""
        self.transient: dict[str, set[tuple[str, Binding]]] = {}
        """`auto_delete` queue -> its exchanges and bindings."""
        self._until_s = inf
        self.over = threading.Event()
        threading.Thread(target=self._run, name="zkv-kombu", daemon=True).start()

    def _run(self) -> None:
        while not self.over.wait(self.hide_s / 4):
            held = self.jobs.copy().values()
            for queue in {queue for queue, _ in held}:
                with suppress(ZkvError):
                    self.patiently(partial(queue.extend, *(job for its, job in held if its is queue)))
            for name, bindings in self.transient.copy().items():
                with suppress(ZkvError):
                    self.declare(name)
                    for exchange, binding in bindings.copy():  # they are removed if the queue's key has expired
                        self.rebind(exchange, add=[binding])

    def declare(self, name: str) -> None:
        self.kv.put(QUEUES + name, True, ttl_s=LINGER_FACTOR * self.hide_s if name in self.transient else None)

    def rebind(self, exchange: str, *, add: Iterable[Binding] = (), remove: Iterable[Binding] = ()) -> None:
        while True:
            entry = self.kv.entry(EXCHANGES + exchange)
            before, version = (entry.value, entry.version) if entry else (set(), 0)
            after = before.union(add).difference(remove)
            if after == before or self.kv.cas(EXCHANGES + exchange, after, version=version):
                return

    def end(self, tag: str, *, requeue: bool = False) -> None:
        """Complete or requeue the job of a delivery tag. If this fails, the message is redelivered after `hide_s`."""
        if held := self.jobs.get(tag):
            queue, job = held
            try:
                self.patiently(lambda: (queue.release if requeue else queue.done)(job))
            finally:
                self.jobs.pop(tag, None)

    def patiently(self, work: Callable[[], Any]) -> Any:
        """Call `work` and return its result.

        While jobs are held, retry for up to `hide_s` / 2 if the cluster is unavailable.

        This survives a restart of the cluster. On an error, Celery would drop the connection and all its messages.
        """
        while True:
            try:
                outcome = work()
            except (Unavailable, TimedOut):
                self._until_s = min(self._until_s, now_ms() / 1000 + self.hide_s / 2)
                if not self.jobs or now_ms() / 1000 > self._until_s:
                    raise
                time.sleep(RETRY_S)
            else:
                self._until_s = inf
                return outcome


class Channel(virtual.Channel):
    supports_fanout = True

    def __init__(self, connection: Transport, **options: Any) -> None:
        super().__init__(connection, **options)
        self._transport, self._kv = connection, connection.kv
        self._taken_from: dict[str, WorkQueue] = {}

    def _queue(self, name: str) -> WorkQueue:
        return self._kv.queue(f"kombu.{name}", hide_s=self._transport.hide_s, tries=None)

    def _source(self, name: str) -> WorkQueue:
        self._taken_from[name] = self._taken_from.get(name) or self._queue(name)
        return self._taken_from[name]

    # --- messages --------------------------------------------------------------------------------------------------

    def _put(self, queue: str, message: dict[str, Any], **_: Any) -> None:
        self._queue(queue).put(json.dumps(message), priority=self._get_message_priority(message))

    def _put_fanout(self, exchange: str, message: dict[str, Any], routing_key: str, **_: Any) -> None:
        for queue in self._lookup(exchange, routing_key):
            self._put(queue, message)

    def _get(self, queue: str, timeout: float | None = None) -> Any:
        jobs = self._source(queue)
        if (job := self._transport.keeper.patiently(lambda: jobs.take(timeout or 0))) is None:
            raise Empty
        message = json.loads(job.value)
        tag = message["properties"]["delivery_tag"] = self._next_delivery_tag()  # fanout copies share one tag
        message["properties"]["delivery_info"]["redelivered"] = job.tries > 1
        self._transport.keeper.jobs[tag] = jobs, job
        return message

    def basic_get(self, queue: str, no_ack: bool = False, **options: Any) -> Any:
        message = super().basic_get(queue, no_ack, **options)
        if message is not None and no_ack:
            self._transport.keeper.end(message.delivery_tag)
        return message

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Callable[[Any], Any], consumer_tag: str, **options: Any
    ) -> None:
        def at_most_once(message: Any) -> Any:
            self._transport.keeper.end(message.delivery_tag)
            return callback(message)

        super().basic_consume(queue, no_ack, at_most_once if no_ack else callback, consumer_tag, **options)

    def basic_ack(self, delivery_tag: str, multiple: bool = False) -> None:
        self.basic_reject(delivery_tag)

    def basic_reject(self, delivery_tag: str, requeue: bool = False) -> None:
        self.qos.ack(delivery_tag)
        if not self.closed:
            self._transport.keeper.end(delivery_tag, requeue=requeue)

    def _restore(self, message: Any) -> None:
        with suppress(ZkvError):
            self._transport.keeper.end(message.delivery_tag, requeue=True)

    # --- queues and exchanges --------------------------------------------------------------------------------------

    def _new_queue(self, queue: str, auto_delete: bool = False, **_: Any) -> None:
        if auto_delete:
            self._transport.keeper.transient.setdefault(queue, set())
        if auto_delete or not self._has_queue(queue):  # a passive declaration must not remove the expiry
            self._transport.keeper.declare(queue)

    def _has_queue(self, queue: str, **_: Any) -> bool:
        return self._kv.exists(QUEUES + queue)

    def _size(self, queue: str) -> int:
        return self._queue(queue).counts()["ready"]

    def _purge(self, queue: str) -> int:
        """Delete the ready messages and return their number. Messages that consumers hold are not affected."""
        jobs, count = self._queue(queue), 0
        while taken := jobs.take_many(1000, 0):
            count += jobs.done(*taken)
        return count

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **_: Any) -> None:
        if if_empty and self._size(queue):
            return
        self._transport.keeper.transient.pop(queue, None)
        for binding in list(self.state.queue_bindings(queue)):
            self.queue_unbind(queue, *binding)
        self._kv.delete(QUEUES + queue)
        self._queue(queue).clear()
        self._taken_from.pop(queue, None)

    def queue_bind(
        self, queue: str, exchange: str | None = None, routing_key: str = "", arguments: Any = None, **_: Any
    ) -> None:
        keeper, exchange = self._transport.keeper, exchange or "amq.direct"
        binding = self.typeof(exchange).prepare_bind(queue, exchange, routing_key, arguments)
        self.state.binding_declare(queue, exchange, routing_key, arguments)
        keeper.transient.get(queue, set()).add((exchange, binding))
        keeper.rebind(exchange, add=[binding])

    def queue_unbind(
        self, queue: str, exchange: str | None = None, routing_key: str = "", arguments: Any = None, **_: Any
    ) -> None:
        keeper, exchange = self._transport.keeper, exchange or "amq.direct"
        binding = self.typeof(exchange).prepare_bind(queue, exchange, routing_key, arguments)
        self.state.binding_delete(queue, exchange, routing_key)
        keeper.transient.get(queue, set()).discard((exchange, binding))
        keeper.rebind(exchange, remove=[binding])

    def get_table(self, exchange: str) -> list[Binding]:
        """Return the bindings of an exchange, after removing the bindings and messages of queues that have expired."""
        table = list(self._kv.get(EXCHANGES + exchange, ()))
        found = self._kv.mget([QUEUES + queue for *_, queue in table])
        if gone := [binding for binding, exists in zip(table, found, strict=True) if not exists]:
            self._transport.keeper.rebind(exchange, remove=gone)
            for *_, queue in gone:
                self._queue(queue).clear()
        return [binding for binding in table if binding not in gone]


class Transport(virtual.Transport):
    """The kombu transport. Its only transport option is `hide_s`, which defaults to 30 seconds."""

    Channel = Channel
    driver_type = driver_name = "zkv"
    can_parse_url = True
    implements = virtual.Transport.implements.extend(exchange_type=frozenset(["direct", "topic", "fanout"]))
    connection_errors = (*virtual.Transport.connection_errors, Unavailable, TimedOut)

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        self.kv = client_at(client.hostname)
        self.hide_s: float = seconds(client.transport_options.get("hide_s", 30.0))
        self._keeper: _Keeper | None = None

    @property
    def keeper(self) -> _Keeper:
        """The state of this connection in this process.

        A forked child has its own, so it cannot release its parent's jobs.
        """
        if self._keeper is None or self._keeper.pid != os.getpid():
            self._keeper = _Keeper(self.kv, self.hide_s)
        return self._keeper

    def driver_version(self) -> str:
        return __version__

    def as_uri(self, uri: str | None, include_password: bool = False, mask: str = "**") -> str:
        return uri or "zkv://"

    def establish_connection(self) -> Any:
        self.kv.exists(QUEUES)  # kombu expects an error now if the cluster is unreachable
        return super().establish_connection()

    def close_connection(self, connection: Any) -> None:
        try:
            super().close_connection(connection)
        finally:
            if self._keeper is not None and self._keeper.pid == os.getpid():
                self._keeper.over.set()
            self._keeper = None

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        until_s = now_ms() / 1000 + (inf if timeout is None else timeout)
        is_ready = timeout is not None and timeout < POLL_S  # a short wait may miss the event of a recent put
        keeper = self.keeper
        while not keeper.over.is_set():
            if is_ready:
                with suppress(Empty):
                    self.cycle.get(self._deliver)
                    return
            consuming = [channel for channel in self.channels if channel._active_queues]
            accepting = [channel for channel in consuming if channel.qos.can_consume()]
            is_full = len(accepting) < len(consuming)
            wait_s = max(0.0, min(until_s - now_ms() / 1000, FULL_POLL_S if is_full else POLL_S))
            if queues := [channel._source(name) for channel in accepting for name in channel._active_queues]:
                is_ready = keeper.patiently(partial(wait_for_any, queues, wait_s))
            else:
                is_ready = False
                time.sleep(wait_s)
            # Return early if a channel is at its prefetch limit, because Celery acknowledges only between two calls.
            if not is_ready and (now_ms() / 1000 >= until_s or (is_full and timeout is not None)):
                raise TimeoutError
        raise ClosedError("the connection was closed while waiting for messages")


TRANSPORT_ALIASES["zkv"] = f"{__name__}:Transport"
