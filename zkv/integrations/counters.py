"""Counters that keep their expiry, even on a cluster that still runs zkv 0.1.

An application may be upgraded before its cluster, whose nodes then support neither `incr(if_present=True)` nor
`incr(ttl_s=…)`. Each function tries the atomic operation first, so it takes effect as soon as the cluster is upgraded.
"""

from __future__ import annotations

import time
from math import inf
from typing import Any, Final

from zkv.client import AsyncClient, Client
from zkv.errors import TimedOut, TooLarge, Unsupported, WrongType
from zkv.integrations.clients import is_counter
from zkv.runtime.clock import now_ms
from zkv.runtime.randomness import SYSTEM_RANDOM

BACKOFF_S: Final = 0.01
"""The longest delay after a compare-and-swap that lost against another writer."""


def incr_existing(kv: Client, key: str, by: float) -> Any:
    """Add to a counter and return the sum, or None if the key is missing. Never create the key."""
    try:
        return kv.incr(key, by, if_present=True)
    except Unsupported:
        return _incr_by_cas(kv, key, by)


def _incr_by_cas(kv: Client, key: str, by: float) -> Any:
    deadline_ms = now_ms() + 1000 * kv.timeout_s
    while now_ms() < deadline_ms:
        entry = kv.entry(key, read="primary")
        asked_ms = now_ms()
        if entry is None:
            return None
        left_s = kv.ttl(key)
        if left_s is None:
            return None
        if not (is_counter(entry.value) or type(entry.value) is float):
            raise WrongType(f"cannot increment {key!r}: its value is not a 64-bit int or a float")
        total = entry.value + by
        if not (is_counter(total) or type(total) is float):
            raise TooLarge(f"cannot add {by} to the value under {key!r}: the sum does not fit into 64 bits")
        # A swap replaces the expiry. Without subtracting the round trip, every increment would postpone it.
        ttl_s = None if left_s == inf else max(left_s - (now_ms() - asked_ms) / 1000, 0.001)
        if kv.cas(key, total, version=entry.version, ttl_s=ttl_s):
            return total
        time.sleep(SYSTEM_RANDOM.uniform(0, BACKOFF_S))
    raise TimedOut(
        f"could not add to {key!r} within {kv.timeout_s:g} s, because other clients kept changing it: "
        "upgrade the cluster, so that its nodes can do this in one step"
    )


async def incr_expiring(kv: AsyncClient, key: str, by: int, ttl_s: float) -> Any:
    """Add to a counter and return the sum. A missing key is created, and expires after `ttl_s`."""
    try:
        return await kv.incr(key, by, ttl_s=ttl_s)
    except Unsupported:
        async with kv.pipeline() as pipeline:
            pipeline.put(key, 0, if_absent=True, ttl_s=ttl_s)
            total = pipeline.incr(key, by)
            left_s = pipeline.ttl(key)
        # The key expired between put and incr. If this process dies here, the next caller sets the expiry.
        if left_s.result() == inf:
            await kv.touch(key, ttl_s)
        return total.result()
