"""Convert the times that commands give for an expiry into times to live."""

from __future__ import annotations

import time
from typing import Final, NamedTuple

from zkv.gateway import limits
from zkv.gateway.data import INT_MAX, INT_MIN, integer
from zkv.gateway.resp.replies import CommandError


class Unit(NamedTuple):
    """How a command states a time."""

    ms: int
    is_absolute: bool

    def start_ms(self) -> int:
        """Return the present moment on this unit's scale. An absolute time follows the gateway's clock."""
        return time.time_ns() // 1_000_000 if self.is_absolute else 0


EX: Final = Unit(1000, is_absolute=False)
PX: Final = Unit(1, is_absolute=False)
EXAT: Final = Unit(1000, is_absolute=True)
PXAT: Final = Unit(1, is_absolute=True)
UNITS: Final = {b"ex": EX, b"px": PX, b"exat": EXAT, b"pxat": PXAT}


def ttl_s_of(text: bytes, unit: Unit, command: str, *, least_ms: int = 1) -> float:
    """Return the seconds until a time, which are not positive if it has passed. Raises CommandError."""
    given_ms, invalid = integer(text) * unit.ms, f"ERR invalid expire time in '{command}' command"
    if not least_ms <= given_ms <= INT_MAX - (0 if unit.is_absolute else PXAT.start_ms()):
        raise CommandError(invalid)
    if (ttl_s := (given_ms - unit.start_ms()) / 1000) > limits.TTL_S:
        raise CommandError(f"{invalid}: the zkv gateway allows at most 100 years")
    return ttl_s


def any_ttl_s_of(text: bytes, unit: Unit, command: str) -> float:
    """Do what `ttl_s_of` does, but accept zero and negative times too."""
    return ttl_s_of(text, unit, command, least_ms=INT_MIN)
