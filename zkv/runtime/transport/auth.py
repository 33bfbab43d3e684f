"""Decides who may connect to a node or the manager, and in which role.

Without a secret a process listens on loopback only. With one, every connection is encrypted (CURVE), and ZeroMQ asks
here whether its key is one of ours (ZAP). The answer names its role, which ZeroMQ then attaches to each of its frames.
This runs in the host's own loop, so it cannot fail while the host goes on.

When the file has another first secret the sockets are bound anew. That ends all connections that the former one has
opened. The ports stay open meanwhile: one that refuses connections is a proof of death (SAFETY 32).
"""

from __future__ import annotations

import logging
import os
from collections import Counter
from typing import Final, NamedTuple

import zmq

from zkv.core.protocol.access import Rejections
from zkv.core.settings import ManagerConfig, NodeConfig, is_loopback, split_endpoint
from zkv.errors import SettingError
from zkv.runtime.transport import sockets
from zkv.runtime.transport.connection_limits import ConnectionLimits
from zkv.runtime.transport.diagnose import FULL_STATUS
from zkv.runtime.transport.links import Context, Socket
from zkv.runtime.transport.poller import has_frames
from zkv.runtime.transport.receive import Receiver
from zkv.runtime.transport.secret import CLIENT, MEMBER, READER, Keyring

logger = logging.getLogger("zkv.gate")

CHECK_MS: Final = 100.0
RELOAD_MS: Final = 1000.0
"""How often the secret's file is read."""
LOG_INTERVAL_MS: Final = 10_000.0
"""What was rejected is logged at most so often."""
HANDSHAKES: Final = 64
"""Answered in one turn."""
_EVERYBODY: Final = b"everybody"
_MEMBERS: Final = b"members"
_EVENTS: Final = zmq.EVENT_LISTENING | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL | zmq.EVENT_HANDSHAKE_FAILED_AUTH


class _Listener(NamedTuple):
    socket: Socket
    domain: bytes
    endpoint: str
    descriptor: int
    """Our own copy of the one that listens."""
    events: Socket


class Listeners:
    """The listening sockets of one process. Its host polls `asking`, calls `admit` when that has frames, and `tend` in
    every turn. Raises SettingError for a secret that cannot be used."""

    def __init__(self, context: Context, config: NodeConfig | ManagerConfig) -> None:
        self.keyring = Keyring(config.secret, MEMBER, listens=True) if config.secret else None
        self.fingerprint = self.keyring.fingerprint() if self.keyring else 0
        self._secret = self.keyring.secrets[0] if self.keyring else None
        """The one with which the sockets are bound."""
        self._insecure = config.insecure
        self.zap_socket = sockets.authenticator(context)
        self.connections = ConnectionLimits(encrypted=self.keyring is not None)
        self.receiver = Receiver(self.connections, has_roles=self.keyring is not None)
        self._listeners: list[_Listener] = []
        self._check_ms = self._reload_ms = self._log_ms = float("-inf")
        self._logged: Counter[str] = Counter()
        self._trouble: str | None = None

    def bind(self, socket: Socket, endpoint: str, listen_fd: int | None = None, *, for_clients: bool = True) -> str:
        """As `sockets.bind`. Raises SettingError, too, if others could reach it without a secret."""
        domain = _EVERYBODY if for_clients else _MEMBERS
        if self._secret is not None:
            sockets.secure(socket, self._secret.listener_keys(), domain)
        self._check_exposure(endpoint)
        events = sockets.monitor(socket, _EVENTS)
        try:
            bound = sockets.bind(socket, endpoint, listen_fd)
            self._check_exposure(bound)  # an inherited socket may listen anywhere
        except (zmq.ZMQError, SettingError):
            sockets.unmonitor(socket, events)
            raise
        self._listeners.append(_Listener(socket, domain, bound, os.dup(sockets.event_of(events)[1]), events))
        self.connections.ports.add(split_endpoint(bound)[1])
        return bound

    def _check_exposure(self, endpoint: str) -> None:
        if self._secret is None and not self._insecure and not is_loopback(endpoint):
            raise SettingError(
                f"whoever reaches {endpoint} could read and delete everything: give all processes --secret FILE "
                "(`zkv-admin secret new FILE` makes one), or say --insecure if you trust that network"
            )

    def authenticate(self) -> None:
        """Answer ZeroMQ's questions about keys."""
        for _ in range(HANDSHAKES):
            if self._secret is None or not has_frames(self.zap_socket):
                return
            *envelope, domain, _, _, _, key = self.zap_socket.recv_multipart()
            roles = (MEMBER, CLIENT, READER) if domain == _EVERYBODY else (MEMBER,)
            role = next((role for role in roles if self._secret.connector_keys(role).own.public == key), "")
            status = 400 if not role else FULL_STATUS if self.connections.is_full and role != MEMBER else 200
            self.zap_socket.send_multipart([*envelope, b"%d" % status, b"", role.encode(), b""])

    def tick(self, rejections: Rejections, now_ms: float) -> bool:
        """End connections that misbehave, count and log what was rejected, and follow the secret's file. Returns
        whether the sockets were used."""
        if rejections.offenders:
            self.receiver.ban(rejections.offenders)
            rejections.offenders.clear()
        if now_ms >= self.connections.due_ms:
            self.receiver.ban(self.connections.sweep(rejections.counts, now_ms), closed=True)
        if now_ms < self._check_ms:
            return False
        self._check_ms = now_ms + CHECK_MS
        self.connections.check_resources()
        self._count_rejections(rejections.counts, now_ms)
        if self.keyring is None or now_ms < self._reload_ms:
            return False
        self._reload_ms = now_ms + RELOAD_MS
        self._reload_secret(self.keyring)
        return True

    def _count_rejections(self, counts: Counter[str], now_ms: float) -> None:
        counts += self.receiver.dropped
        self.receiver.dropped.clear()
        for listener in self._listeners:
            while has_frames(listener.events):
                event, value = sockets.event_of(listener.events)
                if event != zmq.EVENT_LISTENING:
                    counts["connection" if value == FULL_STATUS else "handshake"] += 1
        if counts and now_ms >= self._log_ms and (new := counts - self._logged):
            self._log_ms, self._logged = now_ms + LOG_INTERVAL_MS, counts.copy()
            advice = "; there are too many connections: close some, or raise `ulimit -Hn`" * ("connection" in new)
            logger.warning("rejected: %s%s", ", ".join(f"{kind} {count}" for kind, count in new.most_common()), advice)

    def _reload_secret(self, keyring: Keyring) -> None:
        before, self._trouble = self._trouble, keyring.refresh()
        if self._trouble not in (None, before):
            logger.error("%s; this process goes on with what it has read before", self._trouble)
        self.fingerprint = keyring.fingerprint()
        if (first := keyring.secrets[0]) != self._secret:
            self._secret = first
            for socket, domain, endpoint, descriptor, _ in self._listeners:
                os.set_blocking(descriptor, False)
                socket.unbind(endpoint)
                sockets.secure(socket, first.listener_keys(), domain)
                sockets.bind(socket, endpoint, descriptor)
            logger.info("listens with the new secret in %s", keyring.path)

    def close(self) -> None:
        """Close all that listens."""
        while self._listeners:
            listener = self._listeners.pop()
            sockets.unmonitor(listener.socket, listener.events)
            listener.socket.close()
            os.close(listener.descriptor)
        self.zap_socket.close()
