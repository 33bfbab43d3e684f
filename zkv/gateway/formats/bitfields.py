"""Parse and apply the operations of BITFIELD, which treats a string as an array of integers of any width.

Bit 0 is the highest bit of the first byte. A field is big-endian, and a signed one is in two's complement.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Final, NamedTuple

from zkv.gateway.failures import SYNTAX
from zkv.gateway.formats.data import integer
from zkv.gateway.resp.replies import CommandError

MAX_OPERATIONS: Final = 16 * 1024
"""A longer command would hold up the other connections."""
_STRING_BITS: Final = 2**32
_OPERAND_COUNTS: Final = {b"overflow": 1, b"get": 2, b"set": 3, b"incrby": 3}
_MAX_WIDTHS: Final = {b"i": 64, b"u": 63}
_BAD_OFFSET: Final = "ERR bit offset is not an integer or out of range"
_BAD_TYPE: Final = "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is."


class Field(NamedTuple):
    """The place and the type of an integer. The offset and the width are in bits."""

    offset: int
    width: int
    is_signed: bool

    @property
    def span(self) -> slice:
        """The bytes that contain the field."""
        return slice(self.offset // 8, (self.offset + self.width + 7) // 8)

    def read(self, text: bytes | bytearray) -> int:
        """Return the value of the field. Bits beyond the end of the string are 0."""
        span = self.span
        return self._wrapped(int.from_bytes(text[span].ljust(span.stop - span.start, b"\0")) >> self._shift)

    def write(self, text: bytearray, value: int) -> None:
        """Store a value in a string that is long enough."""
        old = text[self.span]
        mask = ((1 << self.width) - 1) << self._shift
        text[self.span] = ((int.from_bytes(old) & ~mask) | ((value << self._shift) & mask)).to_bytes(len(old))

    def fitted(self, value: int, overflow: bytes) -> int | None:
        """Return what the field stores for a value under a policy of OVERFLOW, or None if it refuses the value."""
        if overflow == b"wrap":
            return self._wrapped(value)
        nearest = min(max(value, self._lowest), self._lowest + (1 << self.width) - 1)
        return nearest if nearest == value or overflow == b"sat" else None

    @property
    def _shift(self) -> int:
        return -(self.offset + self.width) % 8

    @property
    def _lowest(self) -> int:
        return -(1 << (self.width - 1)) if self.is_signed else 0

    def _wrapped(self, value: int) -> int:
        return (value - self._lowest) % (1 << self.width) + self._lowest


class Operation(NamedTuple):
    """One GET, SET or INCRBY, with the policy of the last OVERFLOW before it. The words are in lower case."""

    verb: bytes
    field: Field
    operand: int = 0
    overflow: bytes = b"wrap"

    @property
    def writes(self) -> bool:
        """Whether it may change the field."""
        return self.verb != b"get"

    def apply(self, text: bytearray) -> int | None:
        """Execute the operation, and return its reply. The string must contain a field that is written."""
        old = self.field.read(text)
        if not self.writes:
            return old
        if self.verb == b"incrby":
            wanted = old + self.operand
        else:  # for Redis, a negative value is too high for an unsigned field
            wanted = self.operand if self.field.is_signed else self.operand % 2**64
        new = self.field.fitted(wanted, self.overflow)
        if new is None:
            return None
        self.field.write(text, new)
        return new if self.verb == b"incrby" else old


def parse_bit(offset: bytes) -> Field:
    """Return the field that GETBIT and SETBIT use. Raises CommandError."""
    return Field(_offset(offset), width=1, is_signed=False)


def parse_operations(arguments: Sequence[bytes]) -> list[Operation]:
    """Return the operations in the arguments that follow the key. Raises CommandError."""
    operations = list(islice(_operations(iter(arguments)), MAX_OPERATIONS + 1))
    if len(operations) > MAX_OPERATIONS:
        raise CommandError(f"ERR a BITFIELD command may have at most {MAX_OPERATIONS:,} operations")
    return operations


def _operations(words: Iterator[bytes]) -> Iterator[Operation]:
    overflow = b"wrap"
    for verb in map(bytes.lower, words):
        count = _OPERAND_COUNTS.get(verb)
        if count is None:
            raise CommandError(SYNTAX)
        operands = list(islice(words, count))
        if len(operands) < count:
            raise CommandError(SYNTAX)
        if verb == b"overflow":
            overflow = operands[0].lower()
            if overflow not in (b"wrap", b"sat", b"fail"):
                raise CommandError("ERR Invalid OVERFLOW type specified")
        else:
            field = _field(*operands[:2])
            operand = 0 if verb == b"get" else integer(operands[2])
            yield Operation(verb, field, operand, overflow)


def _field(kind: bytes, offset: bytes) -> Field:
    sign = kind[:1]
    width = integer(kind[1:], _BAD_TYPE)
    if not 1 <= width <= _MAX_WIDTHS.get(sign, 0):
        raise CommandError(_BAD_TYPE)
    # An offset with "#" counts fields instead of bits.
    offset_bits = _offset(offset[1:], width) if offset.startswith(b"#") else _offset(offset)
    return Field(offset_bits, width, is_signed=sign == b"i")


def _offset(text: bytes, unit_bits: int = 1) -> int:
    offset = integer(text, _BAD_OFFSET) * unit_bits
    if not 0 <= offset < _STRING_BITS:
        raise CommandError(_BAD_OFFSET)
    return offset
