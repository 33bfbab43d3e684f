"""Provide `select.poll` in programs that eventlet has patched.

gevent replaces `select.poll` with a cooperative version. eventlet removes it and replaces only `select.select`. That
replacement is unsafe for several descriptors: if two become ready together, it resumes the green thread twice, and the
second time ends whatever the thread is waiting for by then. This module therefore waits in eventlet's hub itself.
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
            self._wait_in_hub(timeout_ms / 1000)
        return self._system.poll(0)

    def _wait_in_hub(self, timeout_s: float) -> None:
        hub = sys.modules["eventlet.hubs"].get_hub()
        current = sys.modules["eventlet"].getcurrent()
        is_waiting = True
        listeners = []

        def resume(*_: object) -> None:
            if is_waiting:
                current.switch()

        def resume_after_next_poll() -> None:
            timers.append(hub.schedule_call_global(0, resume))  # a short timeout must not starve other sockets

        timers = [hub.schedule_call_global(timeout_s, resume_after_next_poll)]
        try:
            for descriptor in list(self._descriptors):
                listeners.append(hub.add(hub.READ, descriptor, resume, current.throw, lambda: None))  # noqa: PERF401
            hub.switch()
        finally:
            is_waiting = False
            for listener in listeners:
                hub.remove(listener)
            for timer in timers:
                timer.cancel()


def _descriptor_of(file: Any) -> int:
    return file if isinstance(file, int) else int(file.fileno())
