"""An encoding for a program that moves values which it need not understand, such as the gateway."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from msgpack import ExtType

from zkv.errors import ZkvError
from zkv.values import TYPED, Encoding
from zkv.values.codes import CODE_COLLECTION


@dataclass(frozen=True)
class Opaque:
    """A value that needs a codec, a class or a module that this process lacks. It can be stored again."""

    wire: Any


def _encode(value: Any, *limit_bytes: int) -> Any:
    return value.wire if type(value) is Opaque else TYPED.encode(value, *limit_bytes)


def _encode_column(values: Sequence[Any], *limit_bytes: int) -> Sequence[Any]:
    if Opaque in map(type, values):
        return [_encode(value, *limit_bytes) for value in values]
    return TYPED.encode_column(values, *limit_bytes)


def _decode(wire: Any, default: Any = None) -> Any:
    try:
        return TYPED.decode(wire, default)
    except ZkvError:
        if type(wire) is not ExtType or wire.code == CODE_COLLECTION:
            raise
        return Opaque(wire)


def _decode_column(wires: Sequence[Any], default: Any = None) -> list[Any]:
    try:
        return TYPED.decode_column(wires, default)
    except ZkvError:
        return [_decode(wire, default) for wire in wires]


KEEPING_OPAQUE: Final = Encoding(_encode, _encode_column, _decode, _decode_column)
"""Like `TYPED`, but returns an `Opaque` where that fails to decode. Pass it as the `codec` of a client."""
