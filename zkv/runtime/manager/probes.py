"""TCP probes, with which the manager checks whether anything still listens on a node's port (SAFETY 32).

A refused connection proves that the process which bound the port has exited, because a running server keeps its
listener open. However, firewalls also refuse connections, and so do port forwarders whose target is unreachable. A node
is therefore probed only if it is in the manager's network stack and has bound its port directly, and after a refusal
the kernel must confirm that the port has no listener.

A successful connection proves nothing, because the kernel also accepts connections for a paused process.
"""

from __future__ import annotations

import errno
import socket
from typing import Final

from zkv.core.settings import split_endpoint
from zkv.errors import SettingError
from zkv.runtime.system import is_listened_on
from zkv.runtime.transport.addresses import is_local, stack_id

TIMEOUT_MS: Final = 1000.0
"""A probe that is still connecting after this time is dropped without a result."""


class ProbeSockets:
    """The connection attempts in progress. The caller polls `sockets()` for writability and then calls `collect`."""

    def __init__(self) -> None:
        self._running: dict[int, tuple[socket.socket, int, float]] = {}
        """(socket, port, deadline) of each probe in progress, by boot id."""
        self._done: list[tuple[int, bool]] = []
        self._stack = stack_id()

    def start(self, boot: int, endpoint: str, stack: int, now_ms: float) -> None:
        """Start connecting to the port that the node `boot` has bound in the network stack `stack`.

        Does nothing if a probe of that node is in progress, or if this process is in a different stack.
        """
        try:
            host, port = split_endpoint(endpoint)
        except SettingError:
            return
        if host == "localhost":
            host = "127.0.0.1"
        if boot in self._running:
            return
        if not stack or stack != self._stack:  # the node's network stack is unknown, or is another one
            return
        if not self._is_local(host):
            return
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        try:
            attempt = socket.socket(family, socket.SOCK_STREAM)
        except OSError:
            return  # no descriptors are left, so there is no proof
        attempt.setblocking(False)
        result = attempt.connect_ex((host, port))
        if result in (errno.EINPROGRESS, errno.EAGAIN):
            self._running[boot] = (attempt, port, now_ms + TIMEOUT_MS)
        else:
            attempt.close()
            self._done.append((boot, _proves_exit(result, port)))

    def sockets(self) -> list[socket.socket]:
        """Return the sockets of the probes in progress. Each becomes writable when its outcome is known."""
        return [attempt for attempt, _, _ in self._running.values()]

    @property
    def has_results(self) -> bool:
        """Whether `collect` has results without polling."""
        return bool(self._done)

    def collect(self, now_ms: float, decided: set[int]) -> list[tuple[int, bool]]:
        """Return (boot id, whether its exit is proven) for each finished probe. `decided` holds the writable
        descriptors.
        """
        done = self._done
        self._done = []
        for boot, (attempt, port, deadline_ms) in list(self._running.items()):
            if attempt.fileno() in decided:
                done.append((boot, _proves_exit(attempt.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR), port)))
            elif now_ms < deadline_ms:
                continue
            attempt.close()
            del self._running[boot]
        return done

    def close(self) -> None:
        """Cancel all probes."""
        for attempt, _, _ in self._running.values():
            attempt.close()
        self._running.clear()

    def _is_local(self, host: str) -> bool:
        """Return whether `host` is still an address of this machine. It may have moved to another one."""
        return is_local(host)


def _proves_exit(result: int, port: int) -> bool:
    """Return whether the result of a connection attempt proves that `port` no longer has a listener."""
    return result == errno.ECONNREFUSED and not is_listened_on(port)
