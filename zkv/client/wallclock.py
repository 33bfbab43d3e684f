"""Reads the wall clock in a way that freezegun and time-machine do not replace.

Queues store wall times that other processes compare with their own, so a frozen one would reorder or expire jobs.
"""

from __future__ import annotations

import sys
import time
from contextlib import suppress
from typing import Final

_CLOCK_REALTIME_COARSE: Final = 5
"""From <linux/time.h>; the `time` module has no name for it."""


def wall_us() -> int:
    """Return the microseconds since the Unix epoch. Outside Linux, time-machine does replace them."""
    if sys.platform == "linux":
        with suppress(OSError):
            # The coarse clock moves in steps of milliseconds. CLOCK_TAI is precise, but whole seconds ahead of it.
            coarse_ns, tai_ns = time.clock_gettime_ns(_CLOCK_REALTIME_COARSE), time.clock_gettime_ns(time.CLOCK_TAI)
            return (tai_ns - round(tai_ns - coarse_ns, -9)) // 1000
    return time.clock_gettime_ns(time.CLOCK_REALTIME) // 1000
