"""Timers for asyncio that fire even while a test library has frozen the time.

An asyncio loop schedules its timers by `time.monotonic`, which freezegun and time-machine 2 replace. A timer that is
set under frozen time never fires, not even after the time is released, so in that case a thread does the waiting.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from types import BuiltinFunctionType
from typing import Any, Final, Protocol

_MONOTONIC: Final[int] = getattr(time, "CLOCK_UPTIME_RAW", time.CLOCK_MONOTONIC)  # CLOCK_UPTIME_RAW is for macOS


class Timer(Protocol):
    """A scheduled callback."""

    def cancel(self) -> None:
        """Do not run the callback."""


def is_time_replaced() -> bool:
    """Return whether the clock of asyncio loops has been replaced."""
    clock: object = time.monotonic
    # time-machine 2 changes what the built-in function returns, so compare it with the clock that it normally reads.
    return not isinstance(clock, BuiltinFunctionType) or abs(time.monotonic() - time.clock_gettime(_MONOTONIC)) > 1


def call_later(loop: asyncio.AbstractEventLoop, delay_s: float, callback: Callable[[], object]) -> Timer:
    """Run `callback` in the loop after `delay_s` of real time."""
    return _ThreadTimer(loop, delay_s, callback) if is_time_replaced() else loop.call_later(delay_s, callback)


async def sleep(delay_s: float) -> None:
    """Like `asyncio.sleep`, in real time."""
    await wait_first(set(), delay_s)


async def wait_first(futures: set[asyncio.Future[Any]], timeout_s: float) -> None:
    """Wait until one of the futures is done, or `timeout_s` of real time has passed. Never cancels the futures."""
    loop = asyncio.get_running_loop()
    timeout: asyncio.Future[None] = loop.create_future()
    timer = call_later(loop, timeout_s, timeout.cancel)
    try:
        await asyncio.wait({timeout, *futures}, return_when=asyncio.FIRST_COMPLETED)
    finally:
        timer.cancel()


class _ThreadTimer:
    def __init__(self, loop: asyncio.AbstractEventLoop, delay_s: float, callback: Callable[[], object]) -> None:
        self._loop = loop
        self._callback = callback
        self._cancelled = False
        self._thread = threading.Timer(min(delay_s, threading.TIMEOUT_MAX), self._expire)
        self._thread.daemon = True
        self._thread.start()

    def cancel(self) -> None:
        self._cancelled = True
        self._thread.cancel()

    def _expire(self) -> None:
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._run)

    def _run(self) -> None:
        if not self._cancelled:
            self._callback()
