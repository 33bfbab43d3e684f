"""The encoding of a raw client, which stores any bytes-like object as bytes."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from msgpack import ExtType

from zkv.core.settings import MAX_VALUE_BYTES
from zkv.errors import UsageError, WrongType
from zkv.values.codes import CODE_ARRAY, CODE_CODEC, CODE_COLLECTION, CODE_PACKED, name_of, not_a_value
from zkv.values.typed import check_size


def encode_raw(value: Any, limit_bytes: int = MAX_VALUE_BYTES) -> bytes:
    """Return the bytes of `value`, which may be bytes, a bytearray, a memoryview or any C-contiguous buffer.

    Anything but bytes is copied, because a retry must send the same data even if the buffer has changed. Raise
    UsageError for other types, and TooLarge if the value exceeds `limit_bytes`.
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
            raise _not_raw(value, "its buffer is not C-contiguous")
        if "O" in view.format:
            raise _not_raw(value, "it contains object references")
        check_size(value, view.nbytes, limit_bytes)
        return bytes(view)


def encode_raw_column(values: Sequence[Any], limit_bytes: int = MAX_VALUE_BYTES) -> list[bytes]:
    """Apply `encode_raw` to each value. A list of bytes is returned unchanged."""
    if set(map(type, values)) == {bytes} and max(map(len, values)) <= limit_bytes:
        return values if type(values) is list else list(values)
    return [encode_raw(value, limit_bytes) for value in values]


def decode_raw(wire: Any, default: Any = None) -> Any:
    """Return the stored bytes, or `default` for nil, which means "missing".

    Raise WrongType if a typed client stored the value as another type.
    """
    if type(wire) is bytes:
        return wire
    if wire is None:
        return default
    if type(wire) is ExtType and wire.code == CODE_COLLECTION:
        raise not_a_value(wire.data)
    raise WrongType(
        f"a raw client can read only bytes, but the value was stored as {_stored_type(wire)}: "
        "read it without raw=True, or store it as bytes"
    )


def decode_raw_column(wires: Sequence[Any], default: Any = None) -> list[Any]:
    """Apply `decode_raw` to each value. A list of bytes is returned unchanged."""
    if set(map(type, wires)) <= ({bytes, type(None)} if default is None else {bytes}):
        return wires if type(wires) is list else list(wires)
    return [decode_raw(wire, default) for wire in wires]


def _stored_type(wire: Any) -> str:
    if type(wire) is not ExtType:
        return name_of(type(wire))
    names = {CODE_PACKED: "None or a container", CODE_ARRAY: "a numpy array", CODE_CODEC: "the output of a codec"}
    return names.get(wire.code, f"type {wire.code}")


def _not_raw(value: Any, reason: str) -> UsageError:
    return UsageError(f"a raw client cannot store a {name_of(type(value))}: {reason}; convert it to bytes first")
