"""The commands on bitmaps, which are strings."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from zkv.gateway.commands.string_plans import bounds_of, examine, padded, read, rewrite
from zkv.gateway.execution.plans import Plan
from zkv.gateway.failures import SYNTAX
from zkv.gateway.formats.bitfields import Operation, parse_bit, parse_operations
from zkv.gateway.formats.data import bulk, integer, stored
from zkv.gateway.resp.replies import CommandError, Reply
from zkv.gateway.session import Session
from zkv.gateway.table import command

_BAD_BIT: Final = "ERR bit is not an integer or out of range"


def _apply(key: bytes, operations: Sequence[Operation], combine: Callable[[list[Reply]], Reply] = list) -> Plan:
    """Return the plan for operations on bit fields. As in Redis, even a write that overflows lengthens the string."""
    length = max((operation.field.span.stop for operation in operations if operation.writes), default=0)
    if not length:
        return examine(key, lambda text: combine([operation.field.read(text) for operation in operations]))

    def change(old: bytes | None) -> tuple[bytes | None, Reply]:
        text = bytearray(padded(old, length))
        reply = combine([operation.apply(text) for operation in operations])
        return None if (new := bytes(text)) == old else new, reply

    return rewrite(key, change)


@command("getbit")
def getbit(session: Session, key: bytes, offset: bytes) -> Plan:
    return examine(key, parse_bit(offset).read)


@command("setbit", "write")
def setbit(session: Session, key: bytes, offset: bytes, value: bytes) -> Plan:
    field = parse_bit(offset)
    if value not in (b"0", b"1"):
        raise CommandError(_BAD_BIT)
    return _apply(key, [Operation(b"set", field, int(value))], lambda replies: replies[0])


@command("bitfield", "write")
def bitfield(session: Session, key: bytes, *arguments: bytes) -> Plan:
    return _apply(key, parse_operations(arguments))


@command("bitfield_ro")
def bitfield_ro(session: Session, key: bytes, *arguments: bytes) -> Plan:
    operations = parse_operations(arguments)
    if any(operation.writes for operation in operations):
        raise CommandError("ERR BITFIELD_RO only supports the GET subcommand")
    return _apply(key, operations)


@command("bitcount")
def bitcount(session: Session, key: bytes, *span: bytes) -> Plan:
    def count(value: Any) -> Reply:
        if (text := bulk(value)) is None:
            return 0  # Redis 7.0 does not look at the arguments then
        if len(span) not in (0, 2, 3):
            raise CommandError(SYNTAX)
        first, last = map(integer, span[:2]) if span else (0, -1)
        if 0 > first > last:
            return 0
        if (bits := {b"byte": 8, b"bit": 1}.get(span[2].lower() if span[2:] else b"byte")) is None:
            raise CommandError(SYNTAX)
        start, stop = (bits * bound for bound in bounds_of(first, last, 8 * len(text) // bits))
        number = int.from_bytes(text[start // 8 : (stop + 7) // 8]) >> -stop % 8
        return number.bit_count() - (number >> stop - start).bit_count()

    return read(stored(key), count)
