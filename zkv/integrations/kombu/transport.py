"""kombu's transport, which stands for one connection."""

from __future__ import annotations

from ipaddress import IPv6Address
from typing import TYPE_CHECKING, Any, Final

from kombu.transport import virtual

from zkv import __version__
from zkv.client.internal.recipes import this_process
from zkv.core.durations import seconds
from zkv.core.endpoints import DEFAULT_PORT
from zkv.errors import TimedOut, Unavailable, UsageError
from zkv.integrations.clients import client_at, polling_client_at
from zkv.integrations.kombu.celery_worker import enable_mingle_and_gossip
from zkv.integrations.kombu.channel import Channel
from zkv.integrations.kombu.event_loop import LoopAdapter
from zkv.integrations.kombu.keeper import Keeper
from zkv.integrations.kombu.priorities import Priorities
from zkv.integrations.kombu.session import Session
from zkv.integrations.kombu.topology import QUEUES, Topology, logger
from zkv.integrations.redis_options import warn_of_redis_options

if TYPE_CHECKING:
    from kombu import Connection

QUEUE_ORDERS: Final = ("round_robin", "priority", "sorted")


class Transport(virtual.Transport):
    """The kombu transport `zkv://`, which makes zkv a Celery broker. It accepts these transport options:

    - `hide_s`: the seconds until the messages of a dead consumer are delivered again. The default is 30.
    - `global_keyprefix`: a prefix for all keys. By default, there is none.
    - `queue_order_strategy`: how a consumer chooses among its queues. With "round_robin", the default, it takes from
      them in turn. With "priority" it empties them in the given order, and with "sorted" in the order of their names.
    - `highest_priority`: the priority that is delivered first, which is 9 as with RabbitMQ, or 0 as with Redis. There
      is no default: without the option, publishing a message with a priority other than 0 raises UsageError. Give all
      publishers the same value, including the workers. Messages that are already in a queue keep their order.

    The options that only Redis uses are ignored with a warning in the log. All ten priorities are distinct, whatever
    `priority_steps` says, and they order the messages within each queue.

    Celery and Flower find the transport by themselves, as in `celery -b zkv://HOST:PORT/NAMESPACE inspect ping`. To use
    kombu without Celery, install the extra `kombu`, and import `zkv.integrations.kombu`.

    **Redelivery.** Unacknowledged messages are delivered again at once if the consumer exits, or if its connection is
    closed or garbage-collected. A consumer that cannot reach the cluster for half of `hide_s` counts as dead.

    **Size.** The cluster's `--value-limit-bytes` limits a message, which grows by a third when it is encoded. The
    message for a chord's callback contains all results of the chord's header.

    **Expiry.** A consumer drops a message that is older than its `expiration` or the queue's `message_ttl`, comparing
    its own clock with the publisher's. A Celery worker does receive expired tasks, and marks them as revoked.

    **Queues.** On a fanout exchange, a durable queue keeps its messages while it has no consumer, and an `auto_delete`
    queue gives each connection its own copy of each message. Any other `auto_delete` queue is deleted when the last
    connection that declared it has been closed for ten times `hide_s`. The queue's `expires` replaces that delay, down
    to a minimum of `hide_s`. A consumer whose queue has expired while it was paused or disconnected gets the connection
    error Unavailable. If the cluster loses its data, workers declare their queues again within two seconds, and
    publishers with their next message.

    **Control commands.** A command such as `revoke` reaches only the running workers, and is kept for a stalled one for
    about ten times `hide_s`. A new worker learns of revocations from the others, or from Celery's `--statedb`.
    """

    Channel = Channel
    driver_type = driver_name = "zkv"
    can_parse_url = True
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset(["direct", "topic", "fanout"])
    )
    connection_errors = (*virtual.Transport.connection_errors, Unavailable, TimedOut)

    def __init__(self, client: Connection, **options: Any) -> None:
        super().__init__(client, **options)
        self._location = _location_of(client)
        self.kv = client_at(self._location)
        given = client.transport_options
        self.hide_s: float = seconds(given.get("hide_s", 30.0))
        self.key_prefix: str = given.get("global_keyprefix") or ""
        self.queue_order: str = given.get("queue_order_strategy") or QUEUE_ORDERS[0]
        if isinstance(self.hide_s, bool) or not isinstance(self.hide_s, int | float) or not self.hide_s >= 0.01:
            raise UsageError(f"the transport option hide_s must be at least 0.01 seconds, not {self.hide_s!r}")
        if not isinstance(self.key_prefix, str):
            raise UsageError(f"the transport option global_keyprefix must be a str, not {self.key_prefix!r}")
        if self.queue_order not in QUEUE_ORDERS:
            raise UsageError(f"queue_order_strategy must be one of {', '.join(QUEUE_ORDERS)}, not {self.queue_order!r}")
        self.priorities = Priorities(given)
        warn_of_redis_options(logger, given)
        self._session = self._new_session()
        enable_mingle_and_gossip(self.driver_type)

    def _new_session(self) -> Session:
        return Session(Topology(self.kv, self.key_prefix, self.hide_s), self._deliver, self.queue_order)

    @property
    def session(self) -> Session:
        """The state of this connection in this process."""
        if self._session.process != this_process():
            self._session = self._new_session()
        return self._session

    @property
    def keeper(self) -> Keeper:
        """The unacknowledged messages of this connection in this process."""
        return self.session.keeper

    def driver_version(self) -> str:
        """Return the version of zkv."""
        return __version__

    def as_uri(self, uri: str | None, include_password: bool = False, mask: str = "**") -> str:
        """Return the URL, which never contains a password."""
        return self._location or "zkv://"

    def establish_connection(self) -> Any:
        """Return the connection. Raise Unavailable or TimedOut if the cluster is unreachable."""
        self.kv.exists(QUEUES)
        return super().establish_connection()

    def close_connection(self, connection: Any) -> None:
        """Close all channels, and put the unacknowledged messages back."""
        session = self.session
        try:
            session.leave_loop()
            super().close_connection(connection)
        finally:
            session.keeper.close()
            self._session = self._new_session()

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        """Deliver one message. Raise TimeoutError if none arrives within `timeout` seconds."""
        self.session.send_acknowledgements()
        self.session.receiver.drain(timeout)

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        """Deliver this connection's messages in kombu's event loop."""
        session = self.session
        session.leave_loop()
        polling = polling_client_at(self._location)
        session.loop = LoopAdapter(loop, session.receiver, session.keeper, session.topology, polling)

    def unregister_from_event_loop(self, connection: Any, loop: Any) -> None:
        """Undo `register_with_event_loop`."""
        self.session.leave_loop()


def _location_of(connection: Any) -> str | None:
    """Return the URL of a kombu connection. kombu takes it apart when it switches to an alternative after a `;`."""
    host: str | None = connection.hostname
    if not host or "://" in host:
        return host
    has_separator = ":" in host or "?" in host
    if not connection.port and has_separator and not _is_ipv6(host):
        return host  # the caller has passed a whole address as `hostname`
    address = f"[{host}]" if ":" in host else host
    return f"zkv://{address}:{connection.port or DEFAULT_PORT}/{(connection.virtual_host or '').strip('/')}"


def _is_ipv6(host: str) -> bool:
    try:
        IPv6Address(host)
    except ValueError:
        return False
    return True
