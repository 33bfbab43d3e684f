"""The launcher's requests to the manager: it reports dead nodes, and asks whether every shard is served and whether
nodes should be added.

A thread of its own sends them, because the manager may be down, stopped or busy for long, while the launcher has to
reap, restart and answer. Each request (errand) is repeated until it is answered, also if the manager is restarted
meanwhile. Without the report of a death the cluster would notice it by silence, which takes longer (SAFETY 32).
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from zkv.errors import ManagerUnreachable, ZkvError

if TYPE_CHECKING:
    from zkv.runtime.client.admin_link import AdminLink

__all__ = ["ManagerLink"]

# Time for one try. The next one follows at once: the message may be lost, or the manager restarted.
_ATTEMPT_TIMEOUT_S: Final = 0.5
_QUEUE_LIMIT: Final = 4096


class _Request(NamedTuple):
    send: Callable[[AdminLink], Any]
    on_result: Callable[[Any], None]
    on_refused: Callable[[str], None]


class ManagerLink:
    """Sends the requests. To be called from the launcher's loop: all methods but `close` return at once."""

    def __init__(
        self, *, post: Callable[[Callable[[], None]], None], on_error: Callable[[str], None], secret: str = ""
    ) -> None:
        """`post(callback)` has the loop call `callback`; `on_trouble(message)` is called from the thread."""
        self._secret = secret
        self._post = post
        self._on_error = on_error
        self._changed = threading.Condition()
        self._requests: deque[_Request] = deque()
        self._endpoint: str | None = None
        self._generation = 0
        self._closed = False
        # A daemon: a try that hangs must not keep the launcher from ending.
        self._thread = threading.Thread(target=self._run, name="manager-talk", daemon=True)
        self._thread.start()

    def manager_up(self, endpoint: str) -> None:
        """A manager listens now at `endpoint`."""
        with self._changed:
            self._endpoint = endpoint
            self._generation += 1
            self._changed.notify()

    def manager_down(self) -> None:
        """The manager has ended; errands wait for the next one."""
        with self._changed:
            self._endpoint = None

    def request(
        self, send: Callable[[AdminLink], Any], on_result: Callable[[Any], None], on_refused: Callable[[str], None]
    ) -> None:
        """Do `what` in the thread once a manager answers, then call `then` with its result from the loop, or `refused`
        with the reason. Errands are done in order."""
        with self._changed:
            full = len(self._requests) >= _QUEUE_LIMIT
            if not full:
                self._requests.append(_Request(send, on_result, on_refused))
                self._changed.notify()
        if full:
            self._post(lambda: on_refused("too much waits for the manager already"))

    def close(self) -> None:
        """Forget what has not been done yet."""
        with self._changed:
            self._closed = True
            self._changed.notify()
        self._thread.join(2 * _ATTEMPT_TIMEOUT_S)

    def _run(self) -> None:
        from zkv.runtime.client.admin_link import (
            AdminLink,  # in the thread, as loading ZeroMQ takes as long as starting a node
        )

        link: AdminLink | None = None
        link_generation = 0
        try:
            while (work := self._next(link_generation)) is not None:
                endpoint, generation, request = work
                if generation != link_generation or link is None:
                    # A new connection for a new manager: the old one would reconnect, too, but later.
                    if link is None:
                        link = AdminLink(endpoint, timeout_s=_ATTEMPT_TIMEOUT_S, secret=self._secret)
                    else:
                        link.close()
                        link.connect(endpoint)
                    link_generation = generation
                if request is not None and not self._send(link, request):
                    link_generation = 0
        except Exception as error:  # noqa: BLE001  # the launcher goes on without (deaths are found by silence), and says so
            self._on_error(f"the launcher talks no longer to the manager: {type(error).__name__}: {error}")
        finally:
            if link is not None:
                link.close()

    def _next(self, link_generation: int) -> tuple[str, int, _Request | None] | None:
        """Wait for something to do: (endpoint, generation of the manager, oldest errand if any). None after `close`."""
        with self._changed:
            while not self._closed:
                # A link is made before it is needed: then a report of a death is not held up by connecting.
                if self._endpoint is not None and (self._requests or self._generation != link_generation):
                    return self._endpoint, self._generation, self._requests[0] if self._requests else None
                self._changed.wait()
            return None

    def _send(self, link: AdminLink, request: _Request) -> bool:
        """Do one errand. Returns False if nobody answered: then it has to be tried again."""
        try:
            result = request.send(link)
        except ManagerUnreachable:
            return False
        except ZkvError as error:
            reason = str(error)
            self._post(lambda: request.on_refused(reason))
        else:
            self._post(lambda: request.on_result(result))
        with self._changed:
            self._requests.popleft()
        return True
