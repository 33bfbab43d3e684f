"""Authenticate the direct connections of a node that has a secret (SAFETY 38).

A peer asks for the direct port on its CURVE connection, and receives the node's certificate and a token with the reply.
It completes a TLS handshake, and sends the token in its first record. The token stands for the route that asked for it,
and the direct connection gets the identity of that route.

Anybody can reach the port, so a connection is limited in time, bytes and processor time until it has sent a token.
"""

from __future__ import annotations

import os
import socket
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from zkv.core.limits import DIRECT_HANDSHAKE_MS, DIRECT_TOKENS, UNAUTHENTICATED_BYTES
from zkv.core.protocol.access import HANDSHAKE
from zkv.core.protocol.addresses import ClientRoute
from zkv.runtime.transport.poller import Poller
from zkv.runtime.transport.tls import BANNER, TlsChannel, TlsViolation
from zkv.runtime.transport.zmtp import NO_SIGNAL

if TYPE_CHECKING:
    from zkv.runtime.node.certificate import Credentials

TOKEN_BYTES: Final = 32
STEP_HANDSHAKES: Final = 2
"""Maximum number of handshakes that one step continues. Each can take a millisecond."""


class Tokens:
    """The tokens that have been issued and not used. A route has at most one, so it cannot displace those of others."""

    def __init__(self) -> None:
        self._issued: dict[bytes, tuple[bytes, float]] = {}
        """Token -> (route, expiry), oldest first. Expired tokens stay, to tell a slow peer from an intruder."""
        self._by_route: dict[bytes, bytes] = {}

    def issue(self, route: bytes, now_ms: float) -> bytes:
        """Return a new token for a route."""
        if route in self._by_route:
            self._remove(self._by_route[route])
        elif len(self._issued) >= DIRECT_TOKENS:
            self._remove(next(iter(self._issued)))
        token = self._by_route[route] = os.urandom(TOKEN_BYTES)
        self._issued[token] = route, now_ms + DIRECT_HANDSHAKE_MS
        return token

    def redeem(self, token: bytes, now_ms: float) -> bytes | None:
        """Use up a token, and return its route, or None if it has expired. Raises TlsViolation if it is unknown."""
        if token not in self._issued:
            raise TlsViolation("unknown token")
        route, expiry_ms = self._remove(token)
        return route if now_ms < expiry_ms else None

    def any_valid(self, now_ms: float) -> bool:
        """Return whether a token could be redeemed now."""
        if not self._issued:
            return False
        _, latest_expiry_ms = next(reversed(self._issued.values()))
        return now_ms < latest_expiry_ms

    def remove_those(self, is_excluded: Callable[[ClientRoute], bool]) -> None:
        """Invalidate the tokens of the clients whose routes `is_excluded` selects."""
        for token, (route, _) in list(self._issued.items()):
            if isinstance(route, ClientRoute) and is_excluded(route):
                self._remove(token)

    def clear(self) -> None:
        """Invalidate all tokens."""
        self._issued.clear()
        self._by_route.clear()

    def _remove(self, token: bytes) -> tuple[bytes, float]:
        route, expiry_ms = self._issued.pop(token)
        del self._by_route[route]
        return route, expiry_ms


class Handshake(NamedTuple):
    """An accepted connection that has not sent a token yet."""

    socket: socket.socket
    channel: TlsChannel
    until_ms: float


class Handshakes:
    """The tokens and the unfinished handshakes of one listener. Their descriptors are registered with `poller`."""

    def __init__(self, poller: Poller, credentials: Credentials) -> None:
        self._poller = poller
        self._context, self.certificate = credentials
        self.tokens = Tokens()
        self.by_fd: dict[int, Handshake] = {}
        """Oldest first."""
        self._turns_left = STEP_HANDSHAKES
        self._violations = 0

    def begin(self, accepted: socket.socket, now_ms: float) -> bool:
        """Start a handshake. Return False if the caller must close the connection."""
        with suppress(OSError):
            accepted.setblocking(False)
            if accepted.send(BANNER, NO_SIGNAL) == len(BANNER):
                channel = TlsChannel(accepted, self._context, server_side=True)
                self.by_fd[accepted.fileno()] = Handshake(accepted, channel, now_ms + DIRECT_HANDSHAKE_MS)
                self._poller.register(accepted.fileno())
                return True
        return False

    def advance(self, fd: int, now_ms: float) -> tuple[Handshake, bytes] | None:
        """Read from a readable connection. If it has sent a valid token, hand it over with the token's route."""
        if not self._turns_left:
            return None  # it stays readable for the next step
        self._turns_left -= 1
        handshake = self.by_fd[fd]
        try:
            token = self._read_token(handshake.channel)
            if token is None:
                return None
            if token:  # it is empty if the peer has left
                route = self.tokens.redeem(token, now_ms)
                if route is not None:
                    return self._remove(fd), route
        except OSError as error:
            if isinstance(error, TlsViolation):
                self._violations += 1
        self._remove(fd).socket.close()
        return None

    def _read_token(self, channel: TlsChannel) -> bytes | None:
        """Return the first content, None if there is none yet, or b"" if the peer has left. Raises OSError."""
        try:
            return channel.recv(UNAUTHENTICATED_BYTES - channel.held_bytes)
        except BlockingIOError:
            if channel.held_bytes >= UNAUTHENTICATED_BYTES:
                raise TlsViolation("the handshake is too long") from None
            return None

    def close_oldest(self) -> bool:
        """Close the oldest handshake, and return whether there was one."""
        if not self.by_fd:
            return False
        self._remove(next(iter(self.by_fd))).socket.close()
        return True

    def tick(self, rejected: Counter[str], now_ms: float) -> None:
        """Close the handshakes that have taken too long, and count the invalid ones. Call this in every step."""
        self._turns_left = STEP_HANDSHAKES
        while self.by_fd and now_ms >= next(iter(self.by_fd.values())).until_ms:
            self.close_oldest()
        if self._violations:
            rejected[HANDSHAKE] += self._violations
            self._violations = 0

    def revoke(self) -> None:
        """Close all handshakes, and invalidate all tokens."""
        self.tokens.clear()
        while self.by_fd:
            self.close_oldest()

    def _remove(self, fd: int) -> Handshake:
        self._poller.unregister(fd)
        return self.by_fd.pop(fd)
