"""The protocol's monotonic clock, which keeps counting while the machine is suspended.

Leases and waits are measured with this clock (SAFETY 11). If it stopped during a suspend, a primary could resume,
consider its lease valid, and serve requests long after its successor had taken over. `time.monotonic` does stop on
Linux, so it cannot be used. Readings from different machines are never compared (SAFETY 29).

All deadlines use this clock too, because the libraries that freeze time in tests do not affect it: freezegun does not
replace `time.clock_gettime`, and time-machine changes its result only for CLOCK_REALTIME.
"""

from __future__ import annotations

import time

from zkv.runtime.system import BOOT_CLOCK


def now_ms() -> float:
    """Return the milliseconds since an arbitrary origin, including time spent suspended. The value never decreases."""
    return time.clock_gettime(BOOT_CLOCK) * 1000.0


def now_s() -> float:
    """Return `now_ms` in seconds."""
    return time.clock_gettime(BOOT_CLOCK)
