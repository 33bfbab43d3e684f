"""Write and read the fields of a REQUEST or a REPLY whose meaning depends on the operation or the status.

Clients of several releases share these bytes, so a field that has two meanings on the wire keeps them. Where a meaning
needs an encoding, both sides use the functions here, and give the result a name of its own.

An operand that is a plain number needs none. It is:

- the expected version, for a conditional write and for COMMIT;
- a cursor, for SCAN and QUEUES, and the mode, for SURVEY;
- a token, for WATCH, and a position in the recall log, for a cached read;
- a duration in milliseconds, for HOLD and BARRIER, and for LOCK and ATOMIC (`steps.wait_limit_ms`);
- the first shard that a dump still needs, for RELEASE;
- a sum of flags, for COLLECTION (`collections.ALONE`), and the form of the result, for TTL (`ttls.EXPIRY`).
"""

from __future__ import annotations

from collections.abc import Sequence
from struct import Struct
from typing import Any, Final, NamedTuple

from zkv.core.protocol import wire

# --- `Request.ack` of a WATCH, which writes nothing -------------------------------------------------------------------


def ack_of_watch(*, is_immediate: bool) -> int:
    """Return the `ack` of a WATCH. An immediate one gets the events of acknowledged writes, and waits for no others."""
    return wire.WATCH_NO_WAIT if is_immediate else wire.ACK_DEFAULT


def is_immediate_watch(ack: int) -> bool:
    """Return whether a WATCH with this `ack` does not wait for events."""
    return ack == wire.WATCH_NO_WAIT


# --- `Request.values` of a SCAN ---------------------------------------------------------------------------------------

SCAN_MODE_MASK: Final = (1 << wire.SCAN_MODE_BITS) - 1


def scan_value(scan_id: int, mode: int, *, is_for_dump: bool = False, is_in_any_order: bool = False) -> int:
    """Return the value of a SCAN. A node recognizes the later pages of a scan by the whole value."""
    value = scan_id << wire.SCAN_MODE_BITS | mode
    if is_for_dump:
        value |= wire.FOR_DUMP
    if is_in_any_order:
        value |= wire.ANY_ORDER
    return value


SCAN_WITH_POSITION: Final = Struct("<QQ")
"""The value of a dump's SCAN that wants only the entries written after a position: its `scan_value`, and the position
(SAFETY 49)."""
_SCAN_VALUE_BITS: Final = 64


def scan_number(value: Any) -> int:
    """Return the value of a SCAN, in either form, as one number that identifies the scan. Raises `Malformed`."""
    since = 0
    if type(value) is bytes and len(value) == SCAN_WITH_POSITION.size:
        value, since = SCAN_WITH_POSITION.unpack(value)
        if scan_options(value) != ScanOptions(wire.SCAN_FROZEN, is_for_dump=True, is_in_any_order=True):
            raise wire.Malformed("invalid scan: only the unsorted, frozen scan of a dump may name a position")
    if type(value) is not int or not 0 <= value < 2**63:
        raise wire.Malformed("invalid scan id: expected an integer from 0 to 2**63 - 1")
    return since << _SCAN_VALUE_BITS | value


def scan_since(number: int) -> int:
    """Return the position in a `scan_number`, or 0 if the scan wants all entries."""
    return number >> _SCAN_VALUE_BITS


class ScanOptions(NamedTuple):
    """What the value of a SCAN asks for."""

    mode: int
    """One of `wire.SCAN_KEYS` to `wire.SCAN_COUNT`."""
    is_for_dump: bool
    is_in_any_order: bool


def scan_options(value: int) -> ScanOptions:
    """Return the options in the value of a SCAN."""
    return ScanOptions(
        mode=value & SCAN_MODE_MASK,
        is_for_dump=bool(value & wire.FOR_DUMP),
        is_in_any_order=bool(value & wire.ANY_ORDER),
    )


# --- `Request.operands` -----------------------------------------------------------------------------------------------


class RangeLimit(NamedTuple):
    """How many entries a RANGE asks for, and from which end."""

    entries: int
    is_descending: bool

    @classmethod
    def from_operand(cls, operand: int) -> RangeLimit:
        """Return the limit in the operand of a RANGE."""
        return cls(entries=operand >> 1, is_descending=bool(operand & 1))

    def as_operand(self) -> int:
        """Return the operand of a RANGE with this limit."""
        return self.entries << 1 | self.is_descending


CONFINED: Final = 1
"""The operand that a node gives to a user's ROOM. It leaves out the figures of the whole node."""


def is_confined(operands: Sequence[int] | None) -> bool:
    """Return whether a ROOM may not be told the figures of the whole node."""
    return any(operands or ())


# --- `Reply.versions` and `Reply.values` of operations that are refused as BUSY ---------------------------------------


def with_retry_delay(statuses: bytes, versions: Sequence[int], delay_ms: int) -> list[int]:
    """Return the versions of a reply, in which each BUSY operation has the time to wait before its retry."""
    return [delay_ms if status == wire.BUSY else version for status, version in zip(statuses, versions, strict=True)]


def retry_delay_ms(statuses: bytes, versions: Sequence[int]) -> int:
    """Return the time to wait before a retry. The reply must have a BUSY operation."""
    return versions[statuses.index(wire.BUSY)]


def with_busy_cause(statuses: bytes, values: Sequence[Any] | None, cause: str) -> list[Any]:
    """Return the values of a reply, in which the first BUSY operation has the cause of the refusal."""
    column = list(values or [None] * len(statuses))
    column[statuses.index(wire.BUSY)] = cause
    return column


def busy_cause(statuses: bytes, values: Sequence[object] | None) -> str | None:
    """Return the cause that a reply gives for its BUSY operations, of which it must have one, or None."""
    cause = values[statuses.index(wire.BUSY)] if values else None
    return cause[: wire.REASON_CHARS] if isinstance(cause, str) else None
