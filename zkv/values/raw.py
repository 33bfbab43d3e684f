"""Values of a raw client: any bytes-like object, as bytes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from msgpack import ExtType

from zkv.core.settings import MAX_VALUE_BYTES
from zkv.errors import UsageError, WrongType
from zkv.values.codes import CODE_ARRAY, CODE_CODEC, CODE_PACKED, name_of
from zkv.values.typed import check_size


def encode_raw(value: Any, limit_bytes: int = MAX_VALUE_BYTES) -> bytes:
    """The bytes of `value`: bytes, bytearray, memoryview, or any object with a C-contiguous buffer.

    They are copied, unless they are bytes already: a retry must send the same write, even if the buffer has changed.
    Raises UsageError or TooLarge.
    """
    if type(value) is bytes:
        check_size(value, len(value), limit_bytes)
        return value
    try:
        view = memoryview(value)
    except (TypeError, ValueError, BufferError) as error:
        raise _not_raw(value, str(error)) from None
    with view:
        if not view.c_contiguous:
            raise _not_raw(value, "its bytes are not C-contiguous, copy it")
        if "O" in view.format:
            raise _not_raw(value, "it holds references to objects")
        check_size(value, view.nbytes, limit_bytes)
        return bytes(view)


def encode_raw_column(values: Sequence[Any], limit_bytes: int = MAX_VALUE_BYTES) -> list[bytes]:
    """`encode_raw` for each of `values`; a column of bytes is returned as it is."""
    if set(map(type, values)) == {bytes} and max(map(len, values)) <= limit_bytes:
        return values if type(values) is list else list(values)
    return [encode_raw(value, limit_bytes) for value in values]


def decode_raw(wire: Any, default: Any = None) -> Any:
    """The bytes that `wire` is; `default` for nil, which means "missing".

    Raises WrongType for what a typed client stored as anything but bytes.
    """
    if type(wire) is bytes:
        return wire
    if wire is None:
        return default
    raise WrongType(
        f"the value was stored as {_stored_type(wire)}, and a raw client reads bytes only: "
        "read it with a client that is not raw, or store it as bytes"
    )


def decode_raw_column(wires: Sequence[Any], default: Any = None) -> list[Any]:
    """`decode_raw` for each; a column of bytes is returned as it is."""
    if set(map(type, wires)) <= ({bytes, type(None)} if default is None else {bytes}):
        return wires if type(wires) is list else list(wires)
    return [decode_raw(wire, default) for wire in wires]


def _stored_type(wire: Any) -> str:
    if type(wire) is not ExtType:
        return name_of(type(wire))
    names = {
        CODE_PACKED: "None, a list, a dict or the like",
        CODE_ARRAY: "a numpy array",
        CODE_CODEC: "what a codec made",
    }
    return names.get(wire.code, f"type {wire.code}")


def _not_raw(value: Any, reason: str) -> UsageError:
    return UsageError(f"a raw client stores bytes, and cannot take a {name_of(type(value))}: {reason}; encode it first")
