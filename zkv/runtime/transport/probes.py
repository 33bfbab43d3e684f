"""TCP probes: they check whether anything still listens on a node's own port (SAFETY 32).

A refused connection proves that the process which bound the port is gone, since a running server keeps its listener.
But firewalls refuse connections, too, and so do forwarders whose target is gone. So only nodes in the same network
stack that have bound their port themselves are probed, and after a refusal the kernel must confirm that nobody listens
there. A successful connection proves nothing: the kernel accepts for a stopped process.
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


class Probes:
    """Connection attempts under way. The owner polls `sockets()` for writing and then calls `collect`."""

    def __init__(self) -> None:
        self._running: dict[int, tuple[socket.socket, int, float]] = {}
        self._done: list[tuple[int, bool]] = []
        self._stack = stack_id()

    def start(self, boot: int, endpoint: str, stack: int, now_ms: float) -> None:
        """Start to connect to the port that `boot` has bound in the network stack `stack`. Does nothing if an attempt
        for it is under way, or this process uses another stack."""
        try:
            host, port = split_endpoint(endpoint)
        except SettingError:
            return
        host = "127.0.0.1" if host == "localhost" else host
        if boot in self._running or not stack or stack != self._stack or not self._is_local(host):
            return
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        try:
            attempt = socket.socket(family, socket.SOCK_STREAM)
        except OSError:
            return  # no descriptors left: there is no proof then
        attempt.setblocking(False)
        result = attempt.connect_ex((host, port))
        if result in (errno.EINPROGRESS, errno.EAGAIN):
            self._running[boot] = (attempt, port, now_ms + TIMEOUT_MS)
        else:
            attempt.close()
            self._done.append((boot, _proves_exit(result, port)))

    def sockets(self) -> list[socket.socket]:
        """Sockets of the attempts under way: writable once decided."""
        return [attempt for attempt, _, _ in self._running.values()]

    @property
    def has_results(self) -> bool:
        """Whether `collect` has results already."""
        return bool(self._done)

    def collect(self, now_ms: float, decided: set[int]) -> list[tuple[int, bool]]:
        """Return (boot, whether it is proven gone) of attempts that ended; `decided`: descriptors found writable."""
        done, self._done = self._done, []
        for boot, (attempt, port, deadline_ms) in list(self._running.items()):
            if attempt.fileno() in decided:
                done.append((boot, _proves_exit(attempt.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR), port)))
            elif now_ms < deadline_ms:
                continue
            attempt.close()
            del self._running[boot]
        return done

    def close(self) -> None:
        """Give up all attempts."""
        for attempt, _, _ in self._running.values():
            attempt.close()
        self._running.clear()

    def _is_local(self, host: str) -> bool:
        """Whether `host` is still an address of this machine: it may have moved to another one."""
        return is_local(host)


def _proves_exit(result: int, port: int) -> bool:
    """Whether this result of a connection proves that nobody listens on `port` any more."""
    return result == errno.ECONNREFUSED and not is_listened_on(port)
