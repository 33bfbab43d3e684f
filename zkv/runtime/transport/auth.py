"""Decide who may connect to a node or the manager, and in which role.

Without a secret, a process listens on loopback only, unless it is started with --insecure. With a secret, every
connection is encrypted with CURVE, and ZeroMQ asks this module through ZAP whether the peer's CURVE key is authorized.
The reply names that key (`identities`), and ZeroMQ attaches it to each of the peer's frames. The ZAP handler runs in
the process's main loop, so it cannot die while the process keeps running.

When the first secret in the file changes, the sockets are rebound, which closes all connections that were authenticated
with the old one. The ports stay open throughout, because a refused connection counts as proof that the process has
exited (SAFETY 32).
"""

from __future__ import annotations

import logging
import os
from collections import Counter
from collections.abc import Callable
from typing import Final, NamedTuple

import zmq

from zkv.core.protocol.access import HANDSHAKE, NO_CONNECTION_LEFT, Rejections
from zkv.core.settings import ManagerConfig, NodeConfig, is_loopback, split_endpoint
from zkv.core.users import UserTable
from zkv.errors import SettingError
from zkv.runtime.client.isolation import allow
from zkv.runtime.files.local_managers import record_manager
from zkv.runtime.transport import sockets
from zkv.runtime.transport.connection_limits import SWEEP_BATCH, ConnectionLimits
from zkv.runtime.transport.diagnose import FULL_STATUS
from zkv.runtime.transport.handshake_deadlines import HandshakeDeadlines
from zkv.runtime.transport.identities import Identities
from zkv.runtime.transport.links import Context, Socket
from zkv.runtime.transport.poller import has_frames
from zkv.runtime.transport.receive import Receiver
from zkv.runtime.transport.secret import MEMBER, Keyring

logger = logging.getLogger("zkv.gate")

CHECK_MS: Final = 100.0
"""Interval at which descriptors and memory are checked, and rejected traffic is counted."""
IDLE_CHECK_MS: Final = 2000.0
"""The same in idle mode, unless the process grows."""
RELOAD_MS: Final = 1000.0
"""Interval at which the secret file is reloaded. In idle mode, `IDLE_CHECK_MS` applies instead."""
LOG_INTERVAL_MS: Final = 10_000.0
"""Minimum interval between log lines about rejected traffic."""
HANDSHAKES: Final = 64
"""Maximum number of ZAP requests handled per step."""
_EVERYBODY: Final = b"everybody"
_SUBSCRIBERS: Final = b"subscribers"
_MEMBERS: Final = b"members"
_EVENTS: Final = (
    zmq.EVENT_LISTENING | zmq.EVENT_ACCEPTED | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL | zmq.EVENT_HANDSHAKE_FAILED_AUTH
)


class _Listener(NamedTuple):
    socket: Socket
    domain: bytes
    """The ZAP domain, which says whether all roles or only members may connect."""
    endpoint: str
    descriptor: int
    """A duplicate of the listening descriptor, which keeps the port open while the socket is rebound."""
    events: Socket
    """The monitor socket that reports the listener's new connections and failed handshakes."""


class Listeners:
    """The listening sockets of one process. Raises SettingError if the secret is unusable.

    The event loop polls `zap_socket`, calls `authenticate` when that is readable, and calls `tick` in every step.
    `on_rotation` is called when the connections that the former secret has admitted must be closed.
    """

    def __init__(
        self, context: Context, config: NodeConfig | ManagerConfig, on_rotation: Callable[[], None] = lambda: None
    ) -> None:
        self._on_rotation = on_rotation
        self.keyring = Keyring(config.secret, MEMBER, listens=True) if config.secret else None
        self.fingerprint = self.keyring.fingerprint() if self.keyring else 0
        self._secret = self.keyring.secrets[0] if self.keyring else None
        """The secret with which the sockets are bound."""
        self._config = config
        self.zap_socket = sockets.authenticator(context)
        self.connections = ConnectionLimits(encrypted=self.keyring is not None)
        self.handshakes = HandshakeDeadlines(self.connections.close_if_unfinished)
        self.identities = None if self._secret is None else Identities(self._secret)
        self.connections.evades_shares = self._evades_shares
        self.receiver = Receiver(self.connections, self.identities)
        self._listeners: list[_Listener] = []
        self._router_port = 0
        self._check_ms = self._reload_ms = self._log_ms = float("-inf")
        self._logged: Counter[str] = Counter()
        self._trouble: str | None = None

    def bind(self, socket: Socket, endpoint: str, listen_fd: int | None = None, *, for_clients: bool = True) -> str:
        """Bind as `sockets.bind` does. Also raises SettingError if other machines could connect without a secret.

        If there is a secret and `for_clients` is false, only peers with the member role may connect.
        """
        is_router = socket.get(zmq.TYPE) == zmq.ROUTER
        if not for_clients:
            domain = _MEMBERS
        elif is_router:
            domain = _EVERYBODY
        else:
            domain = _SUBSCRIBERS
        if self._secret is not None:
            sockets.secure(socket, self._secret.listener_keys(), domain)
        self._check_exposure(endpoint)
        if is_router:
            self._record_secret(endpoint)  # first, because a waiting client looks for it as soon as it is refused
        events = sockets.monitor(socket, _EVENTS)
        try:
            bound = sockets.bind(socket, endpoint, listen_fd)
            self._check_exposure(bound)  # an inherited socket may listen anywhere
        except (zmq.ZMQError, SettingError):
            sockets.unmonitor(socket, events)
            raise
        _, descriptor = sockets.event_of(events)
        self._listeners.append(_Listener(socket, domain, bound, os.dup(descriptor), events))
        self.connections.ports.add(split_endpoint(bound)[1])
        if is_router:
            self._router_port = split_endpoint(bound)[1]
            self._record_secret(bound)
            allow(bound)  # a test or a scratch shell may have started this process by hand
        return bound

    def _record_secret(self, endpoint: str) -> None:
        """Let this account's programs find the secret of this process, if its port is known."""
        _, port = split_endpoint(endpoint)
        if port and self._config.secret:
            record_manager(endpoint, self._config.secret, os.getpid())

    def _evades_shares(self, port: int, descriptor: int) -> bool:
        return port == self._router_port and self.identities is not None and self.identities.evades_shares(descriptor)

    def _check_exposure(self, endpoint: str) -> None:
        if self._secret is None and not self._config.insecure and not is_loopback(endpoint):
            raise SettingError(
                f"refusing to listen on {endpoint} without a secret, because any peer could read and delete all data: "
                "give all processes --secret FILE (create it with `zkv admin secret new FILE`), or pass --insecure "
                "if you trust the network"
            )

    def authenticate(self) -> None:
        """Reply to the waiting ZAP requests, accepting or rejecting each CURVE key."""
        identities = self.identities
        if identities is None:
            return
        if identities.lacks_keys and not identities.derive_keys():
            return  # the requests stay in the socket for the next step
        for _ in range(HANDSHAKES):
            if not has_frames(self.zap_socket):
                return
            *envelope, domain, _, _, _, key = self.zap_socket.recv_multipart()
            user_id, is_member = identities.admit(key) or ("", False)
            if is_member:
                status = 200
            elif not user_id or domain == _MEMBERS:
                status = 400
            elif self._lacks_room(identities, user_id, domain):
                status = FULL_STATUS
            else:
                status = 200
            self.zap_socket.send_multipart([*envelope, b"%d" % status, b"", user_id.encode(), b""])

    def _lacks_room(self, identities: Identities, user_id: str, domain: bytes) -> bool:
        """Return whether a client is refused. One that was admitted to the ROUTER may also subscribe to the map."""
        connections = self.connections
        if connections.is_full:
            return True
        if not identities.has_share(user_id):
            return False
        connections.check_descriptors()  # between two ticks, a burst could use up the reserve
        identities.capacity = self._capacity()
        if connections.is_nearly_full:
            return True
        return domain == _EVERYBODY and identities.lacks_share(user_id)

    def _capacity(self) -> int:
        """Return the number of clients that fit. Each has a connection to every port that is not only for members."""
        return self.connections.capacity // sum(listener.domain != _MEMBERS for listener in self._listeners)

    def use_users(self, table: UserTable, *, is_complete: bool) -> bool:
        """Admit the users of a table, as `Identities.use_table` does. Call this after each step."""
        if self.identities is None:
            return False
        if self.identities.lacks_keys:
            self.identities.derive_keys()
        return self.identities.use_table(table, is_complete=is_complete)

    def may_reply(self, route: bytes) -> bool:
        """Return whether a reply to this route of a ROUTER would reach the peer for which it is meant."""
        return self.identities is None or self.identities.may_reply(route)

    def needs_tick(self, rejections: Rejections, now_ms: float) -> bool:
        """Return whether a process in idle mode must call `tick` in this step.

        A message that never ends fills the memory without waking the process, so any growth is a reason.
        """
        is_due = now_ms >= self._check_ms - CHECK_MS + IDLE_CHECK_MS or now_ms >= self.connections.due_ms
        return is_due or bool(rejections.offenders) or self.connections.may_have_grown()

    def tick(self, rejections: Rejections, now_ms: float) -> bool:
        """Close misbehaving connections, count and log rejected traffic, and reload the secret file when due.

        Returns whether the listening sockets may have been used, in which case the poller must check them again.
        """
        if rejections.offenders:
            self.receiver.ban(rejections.offenders)
            rejections.offenders.clear()
        if now_ms >= self.connections.due_ms:
            self.receiver.ban(self.connections.sweep(rejections.counts, now_ms), closed=True)
        if now_ms < self._check_ms:
            return False
        self._check_ms = now_ms + CHECK_MS
        self.connections.check_resources()
        self._read_events(rejections.counts, now_ms)
        self.handshakes.expire(now_ms, SWEEP_BATCH)
        self._count_rejections(rejections.counts, now_ms)
        if self.keyring is None or now_ms < self._reload_ms:
            return False
        self._reload_ms = now_ms + RELOAD_MS
        self._reload_secret(self.keyring)
        return True

    def _read_events(self, counts: Counter[str], now_ms: float) -> None:
        for listener in self._listeners:
            while has_frames(listener.events):
                event, value = sockets.event_of(listener.events)
                if event == zmq.EVENT_ACCEPTED:
                    self.handshakes.begin(value, now_ms)
                elif event != zmq.EVENT_LISTENING:
                    kind = NO_CONNECTION_LEFT if value == FULL_STATUS else HANDSHAKE
                    counts[kind] += 1

    def _count_rejections(self, counts: Counter[str], now_ms: float) -> None:
        counts += self.receiver.dropped
        self.receiver.dropped.clear()
        if not counts or now_ms < self._log_ms:
            return
        new = counts - self._logged
        if not new:
            return
        self._log_ms = now_ms + LOG_INTERVAL_MS
        self._logged = counts.copy()
        advice = ""
        if NO_CONNECTION_LEFT in new:
            advice = "; there are too many connections: close some, or raise `ulimit -Hn`"
        logger.warning("rejected: %s%s", ", ".join(f"{kind} {count}" for kind, count in new.most_common()), advice)

    def _reload_secret(self, keyring: Keyring) -> None:
        before = self._trouble
        self._trouble = keyring.refresh()
        if self._trouble not in (None, before):
            logger.error("%s; continuing with the previously loaded secret", self._trouble)
        self.fingerprint = keyring.fingerprint()
        first = keyring.secrets[0]
        if first != self._secret:
            self._secret = first
            assert self.identities is not None
            self.identities.use_secret(first)
            self._on_rotation()
            for socket, domain, endpoint, descriptor, _ in self._listeners:
                os.set_blocking(descriptor, False)
                socket.unbind(endpoint)
                sockets.secure(socket, first.listener_keys(), domain)
                sockets.bind(socket, endpoint, descriptor)
            logger.info("listening with the new secret in %s", keyring.source)

    def close(self) -> None:
        """Close all listening sockets."""
        while self._listeners:
            listener = self._listeners.pop()
            sockets.unmonitor(listener.socket, listener.events)
            listener.socket.close()
            os.close(listener.descriptor)
        self.zap_socket.close()
