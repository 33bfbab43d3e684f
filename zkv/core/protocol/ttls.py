"""Define the TTL of an operation: 0 for none, a duration, or a *fixed expiry* that no delay can move (SAFETY 28)."""

from __future__ import annotations

from typing import Final

from zkv.core.limits import TTL_LIMIT_MS

FIXED: Final = 2**48
"""A fixed expiry is this number plus a cluster time. As the operand of TTL, it asks for the cluster time."""
EXPIRY: Final = FIXED + 1
"""As the operand of TTL, this asks for the cluster time at which the entry expires, in place of the time until then."""
_LAST_FIXED: Final = FIXED + 2 * TTL_LIMIT_MS
FIELD_TEST: Final = f"type({{0}}) is int and (0 <= {{0}} <= {TTL_LIMIT_MS} or {FIXED} <= {{0}} <= {_LAST_FIXED})"
"""`is_valid` as the test of a field in a message."""


def is_valid(ttl_ms: int) -> bool:
    """Return whether a node accepts a TTL."""
    return 0 <= ttl_ms <= TTL_LIMIT_MS or FIXED <= ttl_ms <= _LAST_FIXED


def expiry_of(ttl_ms: int, cluster_ms: int) -> int:
    """Return when an entry expires that is written at `cluster_ms` with a TTL other than 0."""
    return cluster_ms + ttl_ms if ttl_ms < FIXED else max(ttl_ms - FIXED, 1)
