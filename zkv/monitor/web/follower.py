"""Repeat a read, so that a part of the page shows either a recent result or the reason why there is none."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final, Generic, TypeVar

from nicegui import background_tasks, ui

from zkv.errors import ZkvError

LATE_S: Final = 3.0
"""When a read takes longer than this, the previous result is removed."""
RETRY_S: Final = 1.0
BYTES_PER_S: Final = 1e6
"""The rate at which a part of the page may read values, so that large ones are read less often."""

T = TypeVar("T")


class Follower(Generic[T]):
    """Follows one thing at a time, until the visitor leaves. A result for an earlier thing is never shown."""

    def __init__(self, show: Callable[[T], float], fail: Callable[[str], None]) -> None:
        """`show(result)` returns the seconds until the next read. `fail(reason)` must remove the previous result."""
        self._show = show
        self._fail = fail
        self._layout = ui.context.client.layout
        self._task: asyncio.Task[None] | None = None

    def follow(self, read: Callable[[], T]) -> None:
        """Call `read` in a thread, again and again, instead of the previous function."""
        self.stop()
        self._task = background_tasks.create(self._repeat(read))

    def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _repeat(self, read: Callable[[], T]) -> None:
        while not self._layout.is_deleted:
            reading = asyncio.create_task(asyncio.to_thread(read))
            try:
                await asyncio.wait([reading], timeout=LATE_S)
                if not (reading.done() or self._layout.is_deleted):
                    self._fail("waiting for the cluster")
                await asyncio.wait([reading])
            finally:
                reading.cancel()
            if not self._layout.is_deleted:
                await asyncio.sleep(self._deliver(reading))

    def _deliver(self, reading: asyncio.Task[T]) -> float:
        try:
            return self._show(reading.result())
        except ZkvError as error:
            self._fail(str(error))
        except Exception:
            logging.getLogger("zkv.web").exception("a part of the page cannot be shown")
            self._fail("internal error: see the log of zkv web")
        return RETRY_S
