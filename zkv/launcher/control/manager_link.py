"""Sends the launcher's requests to the manager: death reports, readiness checks and polls for scaling advice.

A separate thread sends them, because the manager may be down, paused or busy for a long time, while the launcher must
keep reaping, restarting and replying. Each request is retried until it gets a reply, even across a manager restart.
A death report tells the manager that a node's process has exited. Without it, the cluster would detect the exit only by
a timeout, which takes longer (SAFETY 32).
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from zkv.errors import ManagerUnreachable, ZkvError

if TYPE_CHECKING:
    from zkv.runtime.client.admin_link import AdminLink

__all__ = ["ManagerRequests"]

# How long to wait for a reply. The request is then sent again at once: it may have been lost, or the manager restarted.
_ATTEMPT_TIMEOUT_S: Final = 0.5
# An attempt gets twice the time that the last one took, up to this limit, because the manager may only be slow.
_ATTEMPT_TIMEOUT_MAX_S: Final = 16.0
_QUEUE_LIMIT: Final = 4096


class _Request(NamedTuple):
    send: Callable[[AdminLink], Any]
    on_result: Callable[[Any], None]
    on_refused: Callable[[str], None]


class ManagerRequests:
    """A queue of requests to the manager. Call it from the launcher's loop; only `close` blocks."""

    def __init__(
        self,
        *,
        post: Callable[[Callable[[], None]], None],
        on_error: Callable[[str], None],
        secret: str = "",
        run_dir: str | None = None,
    ) -> None:
        """`post(callback)` must run `callback` in the loop. `on_error(message)` is called from the thread."""
        self._secret = secret
        self._run_dir = run_dir
        self._post = post
        self._on_error = on_error
        self._changed = threading.Condition()
        self._requests: deque[_Request] = deque()
        self._endpoint: str | None = None
        self._generation = 0
        """Number of manager starts so far. The thread reconnects when it changes."""
        self._closed = False
        # A daemon thread, so that an attempt that hangs cannot keep the launcher from exiting.
        self._thread = threading.Thread(target=self._run, name="manager-talk", daemon=True)
        self._thread.start()

    def manager_up(self, endpoint: str) -> None:
        """Record that a manager is now listening at `endpoint`."""
        with self._changed:
            self._endpoint = endpoint
            self._generation += 1
            self._changed.notify()

    def manager_down(self) -> None:
        """Record that the manager has exited. Requests wait for the next one."""
        with self._changed:
            self._endpoint = None

    def request(
        self, send: Callable[[AdminLink], Any], on_result: Callable[[Any], None], on_refused: Callable[[str], None]
    ) -> None:
        """Queue a request. The thread calls `send(link)` until a manager replies, one request after another.

        The loop then calls `on_result` with the result, or `on_refused` with the reason for a refusal.
        """
        with self._changed:
            full = len(self._requests) >= _QUEUE_LIMIT
            if not full:
                self._requests.append(_Request(send, on_result, on_refused))
                self._changed.notify()
        if full:
            self._post(lambda: on_refused("too many requests are waiting for the manager"))

    def close(self) -> None:
        """Stop the thread, and discard the requests that are still queued."""
        with self._changed:
            self._closed = True
            self._changed.notify()
        self._thread.join(2 * _ATTEMPT_TIMEOUT_S)

    def _run(self) -> None:
        # Loading ZeroMQ is slow, so import it in this thread, where it does not hold up the start of the nodes.
        from zkv.runtime.client.admin_link import AdminLink

        link: AdminLink | None = None
        link_generation = 0
        try:
            while (work := self._next(link_generation)) is not None:
                endpoint, generation, request = work
                if generation != link_generation or link is None:
                    # Open a new connection for a new manager. The old one would also reconnect, but later.
                    if link is None:
                        link = AdminLink(
                            endpoint, timeout_s=_ATTEMPT_TIMEOUT_S, secret=self._secret, run_dir=self._run_dir
                        )
                    else:
                        link.close()
                        link.connect(endpoint)
                    link_generation = generation
                is_unanswered = request is not None and not self._send(link, request)
                # Keep an established connection. On a busy machine, closing it could discard the unsent request.
                if is_unanswered and not link.is_connected():
                    link_generation = 0
        except Exception as error:  # noqa: BLE001  # deaths are still detected by timeout
            self._on_error(f"the launcher's link to the manager has failed: {type(error).__name__}: {error}")
        finally:
            if link is not None:
                link.close()

    def _next(self, link_generation: int) -> tuple[str, int, _Request | None] | None:
        """Wait for work and return (endpoint, manager generation, oldest request if any), or None after `close`."""
        with self._changed:
            while not self._closed:
                # Connect before there is a request, so that connecting does not delay a death report.
                has_work = bool(self._requests) or self._generation != link_generation
                if self._endpoint is not None and has_work:
                    oldest = self._requests[0] if self._requests else None
                    return self._endpoint, self._generation, oldest
                self._changed.wait()
            return None

    def _send(self, link: AdminLink, request: _Request) -> bool:
        """Make one attempt at a request. Return False if no manager replied, in which case it stays queued."""
        began_s = time.monotonic()
        try:
            result = request.send(link)
        except ManagerUnreachable:
            return False
        except ZkvError as error:
            reason = str(error)
            self._post(lambda: request.on_refused(reason))
        else:
            self._post(lambda: request.on_result(result))
        finally:
            link.set_timeout(min(max(_ATTEMPT_TIMEOUT_S, 2 * (time.monotonic() - began_s)), _ATTEMPT_TIMEOUT_MAX_S))
        with self._changed:
            self._requests.popleft()
        return True
