"""Provide `select.poll` in programs that eventlet has patched.

gevent replaces `select.poll` with a cooperative version. eventlet removes it and replaces only `select.select`. That
replacement waits in eventlet's hub, so it accepts arbitrarily high descriptors, but it reports only one of those that
are ready.
"""

from __future__ import annotations

import select
import sys
from typing import Any, Protocol


class Poll(Protocol):
    """The part of the interface of `select.poll` objects that zkv uses."""

    def register(self, file: Any, events: int, /) -> None:
        """Start polling a descriptor, or an object that has one."""

    def unregister(self, file: Any, /) -> None:
        """Stop polling a descriptor. Raises KeyError if it is not registered."""

    def poll(self, timeout_ms: float, /) -> list[tuple[int, int]]:
        """Wait up to `timeout_ms`, and return (descriptor, events) for each descriptor that is ready."""


def new_poll() -> Poll:
    """Return an object that polls for readability, and lets other green threads run while it waits."""
    return select.poll() if hasattr(select, "poll") else _EventletPoll()


class _EventletPoll:
    """A poll object that waits in eventlet's hub, and then uses the unpatched poll to find all readable descriptors."""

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
            # Yield to the hub even if a descriptor is ready, so that a busy caller cannot starve other green threads.
            select.select(list(self._descriptors), [], [], timeout_ms / 1000)
        return self._system.poll(0)


def _descriptor_of(file: Any) -> int:
    return file if isinstance(file, int) else int(file.fileno())
