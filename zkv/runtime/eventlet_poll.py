"""Provides `select.poll` in programs that eventlet has patched.

gevent replaces `select.poll` with a version that lets other green threads run. eventlet removes it, and replaces only
`select.select`. That replacement waits in eventlet's hub, so it takes descriptors of any number, but it reports only
one of those that are ready.
"""

from __future__ import annotations

import select
import sys
from typing import Any, Protocol


class Poll(Protocol):
    """The part of the interface of `select.poll` objects that zkv uses."""

    def register(self, file: Any, events: int, /) -> None:
        """Start to wait for a descriptor, or for an object that has one."""

    def unregister(self, file: Any, /) -> None:
        """Stop waiting for it. Raises KeyError if it is not registered."""

    def poll(self, timeout_ms: float, /) -> list[tuple[int, int]]:
        """Wait for at most `timeout_ms`, and return (descriptor, events) of those that are ready."""


def new_poll() -> Poll:
    """Return a poll object for reading, whose waits let other green threads run if the program has any."""
    return select.poll() if hasattr(select, "poll") else _EventletPoll()


class _EventletPoll:
    """Waits in eventlet's hub, and asks the system's own poll which descriptors are readable."""

    def __init__(self) -> None:
        self._system: Poll = sys.modules["eventlet.patcher"].original("select").poll()
        self._descriptors: set[int] = set()

    def register(self, file: Any, events: int, /) -> None:
        self._system.register(file, events)
        self._descriptors.add(_descriptor_of(file))

    def unregister(self, file: Any, /) -> None:
        self._descriptors.discard(_descriptor_of(file))
        self._system.unregister(file)

    def poll(self, timeout_ms: float, /) -> list[tuple[int, int]]:
        if timeout_ms > 0:
            # Also if a descriptor is ready already: a busy caller must not starve the other green threads.
            select.select(list(self._descriptors), [], [], timeout_ms / 1000)
        return self._system.poll(0)


def _descriptor_of(file: Any) -> int:
    return file if isinstance(file, int) else int(file.fileno())
