"""Parse the times that commands give for an expiry. A date stays a date however long its command waits."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final, NamedTuple

from zkv import AsyncTransaction
from zkv.client.internal.expiries import Expiry
from zkv.gateway import limits
from zkv.gateway.execution.database import Database, execute_inside
from zkv.gateway.execution.plans import DataPlan, TransactionCommand
from zkv.gateway.formats.data import INT_MAX, Name, integer
from zkv.gateway.resp.replies import CommandError, Reply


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


def expiry_of(text: bytes, unit: Unit, command: str, *, least_ms: int = 1) -> Expiry:
    """Return the expiry at a time, which may have passed. Raises CommandError."""
    given_ms = integer(text) * unit.ms
    invalid = f"ERR invalid expire time in '{command}' command"
    # A duration must not overflow when the present time is added to it.
    most_ms = INT_MAX if unit.is_absolute else INT_MAX - PXAT.start_ms()
    if not least_ms <= given_ms <= most_ms:
        raise CommandError(invalid)
    ttl_s = (given_ms - unit.start_ms()) / 1000
    if ttl_s > limits.TTL_S:
        return Expiry(limits.TTL_S)  # such a time stands for "never"
    return Expiry(ttl_s, given_ms if unit.is_absolute else None)


def plan_with(database: Database, key: Name, expiry: Expiry, plan_for: Callable[[float], DataPlan]) -> DataPlan:
    """Return the plan for the TTL of an expiry, or a transaction that first asks the cluster for its time."""
    ttl_s = expiry.known_ttl_s(database.client)
    if ttl_s is not None:
        return plan_for(ttl_s)

    async def inside(tx: AsyncTransaction) -> Reply:
        return await execute_inside(plan_for(await expiry.ttl_s(tx, key)), tx)

    return TransactionCommand([key], inside)
