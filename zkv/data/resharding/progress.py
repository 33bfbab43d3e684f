"""Reports the progress of a change of shards, and waits for its clusters."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final, TypeVar

from zkv.errors import Unavailable
from zkv.runtime.client.admin_link import AdminLink, with_retries
from zkv.runtime.clock import now_s

T = TypeVar("T")
Say = Callable[[str], object]
"""Shows a line to the operator."""
_LINE_EVERY_S: Final = 2.0
_POLL_S: Final = 0.05


class Stage:
    """Announces a stage at once, and reports its progress if it takes long."""

    def __init__(self, say: Say, title: str) -> None:
        self._say = say
        self._title = title
        self._said_s = now_s()
        say(title)

    def show(self, count: int, unit: str = "keys") -> None:
        """Record how much is done."""
        if now_s() - self._said_s >= _LINE_EVERY_S:
            self._said_s = now_s()
            self._say(f"{self._title}: {count:,} {unit} so far")


def wait_for(link: AdminLink, ask: Callable[[], T], what: str, timeout_s: float) -> T:
    """Return the first result of `ask` that is true, which depends on the cluster of `link`. Raises Unavailable."""
    deadline = link.deadline(timeout_s)
    while not (result := with_retries(ask)):
        if deadline.has_passed():
            raise Unavailable(f"waited {timeout_s:g} s in vain for {what}")
        time.sleep(_POLL_S)
    return result
