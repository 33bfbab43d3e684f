"""The commands on bitmaps, which are strings."""

from __future__ import annotations

import asyncio
import operator
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, Final

from zkv import AsyncTransaction
from zkv.core.limits import MIB, SHARE_BYTES
from zkv.gateway.commands.string_plans import bounds_of, examine, padded, read, rewrite
from zkv.gateway.execution.plans import Plan, TransactionCommand
from zkv.gateway.failures import SYNTAX
from zkv.gateway.formats.bitfields import Operation, parse_bit, parse_operations
from zkv.gateway.formats.data import all_stored, bulk, integer, stored
from zkv.gateway.resp.replies import CommandError, Reply
from zkv.gateway.session import Session
from zkv.gateway.table import command

_BAD_BIT: Final = "ERR bit is not an integer or out of range"
_UNIT_BITS: Final = {b"byte": 8, b"bit": 1}
_OPERATORS: Final = {b"and": operator.and_, b"or": operator.or_, b"xor": operator.xor, b"not": operator.xor}
"""The operations of BITOP. NOT is an XOR with ones."""


def _apply(key: bytes, operations: Sequence[Operation], combine: Callable[[list[Reply]], Reply] = list) -> Plan:
    """Return the plan for operations on bit fields. As in Redis, even a write that overflows lengthens the string."""
    length = max((operation.field.span.stop for operation in operations if operation.writes), default=0)
    if not length:
        return examine(key, lambda text: combine([operation.field.read(text) for operation in operations]))

    def change(old: bytes | None) -> tuple[bytes | None, Reply]:
        text = bytearray(padded(old, length))
        reply = combine([operation.apply(text) for operation in operations])
        new = bytes(text)
        if new == old:
            return None, reply
        return new, reply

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


def _unit_bits(unit: Sequence[bytes]) -> int:
    """Return the number of bits in the unit of a range, which is an optional last argument."""
    word = unit[0].lower() if unit else b"byte"
    if word not in _UNIT_BITS:
        raise CommandError(SYNTAX)
    return _UNIT_BITS[word]


def _bits_between(text: bytes, first: int, last: int, unit_bits: int) -> tuple[int, range]:
    """Return the bits of an inclusive range as a number whose lowest bit is the last one, and their offsets."""
    start, stop = (unit_bits * bound for bound in bounds_of(first, last, 8 * len(text) // unit_bits))
    number = int.from_bytes(text[start // 8 : (stop + 7) // 8]) >> -stop % 8
    return number & _mask_of(stop - start), range(start, stop)


def _mask_of(count: int) -> int:
    return (1 << count) - 1


@command("bitcount")
def bitcount(session: Session, key: bytes, *span: bytes) -> Plan:
    def count(value: Any) -> Reply:
        text = bulk(value)
        if text is None:
            return 0  # Redis 7.0 does not look at the arguments then
        if len(span) not in (0, 2, 3):
            raise CommandError(SYNTAX)
        first, last = map(integer, span[:2]) if span else (0, -1)
        if 0 > first > last:
            return 0
        number, _ = _bits_between(text, first, last, _unit_bits(span[2:]))
        return number.bit_count()

    return read(stored(key), count)


@command("bitpos")
def bitpos(session: Session, key: bytes, bit: bytes, *span: bytes) -> Plan:
    wanted = integer(bit)
    if wanted not in (0, 1):
        raise CommandError("ERR The bit argument must be 1 or 0.")

    def find(value: Any) -> Reply:
        text = bulk(value)
        if text is None:
            return -1 if wanted else 0  # Redis 7.0 does not look at the range then
        if len(span) > 3:
            raise CommandError(SYNTAX)
        first = integer(span[0]) if span else 0
        unit_bits = _unit_bits(span[2:])
        has_end = len(span) > 1
        last = integer(span[1]) if has_end else -1
        number, offsets = _bits_between(text, first, last, unit_bits)
        if not offsets:
            return -1
        candidates = number if wanted else number ^ _mask_of(len(offsets))
        if candidates:
            return offsets.stop - candidates.bit_length()
        return -1 if wanted or has_end else offsets.stop  # without an end, zeros follow the string

    return read(stored(key), find)


@command("bitop", "write", keys=(2, -1, 1))
def bitop(session: Session, operation: bytes, destination: bytes, source: bytes, *sources: bytes) -> Plan:
    word = operation.lower()
    if word not in _OPERATORS:
        raise CommandError(SYNTAX)
    if word == b"not" and sources:
        raise CommandError("ERR BITOP NOT must be called with a single source key.")
    target = stored(destination)
    mentions = Counter(all_stored((source, *sources)))  # a key that is named many times is read only once

    async def run(tx: AsyncTransaction) -> Reply:
        texts = [bulk(value) or b"" for value in await tx.mget(list(mentions))]
        length = max(map(len, texts))
        if length >= SHARE_BYTES:
            raise CommandError(f"ERR the zkv gateway combines only bitmaps below {SHARE_BYTES // MIB} MiB")
        if not length:
            await tx.delete(target)
            return 0
        result = _mask_of(8 * length) if word in (b"and", b"not") else 0
        for text, times in zip(texts, mentions.values(), strict=True):
            if word == b"xor" and times % 2 == 0:
                continue
            result = _OPERATORS[word](result, int.from_bytes(text, "little"))  # in this order, zeros follow the text
            await asyncio.sleep(0)  # each step takes as long as the longest bitmap needs
        await tx.put(target, stored(result.to_bytes(length, "little")))
        return length

    return TransactionCommand([target, *mentions], run)
