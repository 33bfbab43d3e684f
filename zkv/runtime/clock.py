"""The clock of the protocol: it counts milliseconds, also while the machine sleeps.

Leases and waits are measured with it (SAFETY 11). If the clock stopped during a suspend, a primary could wake up, take
its lease for valid and serve, long after its successor took over. `time.monotonic` stops on Linux, so it cannot be
used. The values of two machines are never compared (SAFETY 29).

All deadlines use this clock, because libraries that freeze the time in tests leave it alone: freezegun does not replace
`time.clock_gettime`, and time-machine changes its result only for CLOCK_REALTIME.
"""

from __future__ import annotations

import time

from zkv.runtime.system import BOOT_CLOCK


def now_ms() -> float:
    """Return the milliseconds since an arbitrary moment, sleep included. They never go back."""
    return time.clock_gettime(BOOT_CLOCK) * 1000.0


def now_s() -> float:
    """Return `now_ms` in seconds."""
    return time.clock_gettime(BOOT_CLOCK)
