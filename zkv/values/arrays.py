"""Encode numpy arrays and scalars. Only decoding imports numpy, because a program that stores an array already has."""

from __future__ import annotations

import sys
from typing import Any, Final

import msgpack
from msgpack import ExtType

from zkv.errors import ZkvError
from zkv.values.codes import CODE_ARRAY, decoding_error

_ARRAY_KINDS: Final = frozenset("biufcSUmM")
_SCALAR_KINDS: Final = frozenset("biufcmM")


def is_numpy(kind: type) -> bool:
    """Return whether a type is a numpy array or scalar. numpy's str and bytes scalars are treated as plain values."""
    numpy = sys.modules.get("numpy")
    if numpy is None:
        return False
    if kind is numpy.ndarray:
        return True
    return issubclass(kind, numpy.generic) and not issubclass(kind, str | bytes)


def array_to_wire(value: Any) -> ExtType | None:
    """Return the wire form of an array or scalar, or None if its dtype is not supported."""
    dtype = value.dtype
    scalar = type(value) is not sys.modules["numpy"].ndarray
    # Object arrays would need pickling, dtype.str loses the layout of structured types, and long doubles are not
    # portable between machines.
    kinds = _SCALAR_KINDS if scalar else _ARRAY_KINDS
    if dtype.kind not in kinds or dtype.itemsize == 0 or dtype.char in "gG":
        return None
    head = msgpack.packb([dtype.str, None if scalar else value.shape])
    # join() reads the array's memory directly, and ravel() copies only an array that is not in C order.
    return ExtType(CODE_ARRAY, b"".join((bytes((len(head),)), head, value.ravel())))


def array_from_wire(packed: bytes) -> Any:
    """Decode the result of `array_to_wire`. Raise ProtocolError if it is malformed, or ZkvError without numpy."""
    try:
        import numpy
    except ImportError:
        raise ZkvError("cannot decode a numpy array because numpy is not installed: pip install numpy") from None
    try:
        return _unpack_array(numpy, packed)
    except Exception as error:  # noqa: BLE001 - numpy and the unpacker raise many kinds
        raise decoding_error(error, "a numpy array", lambda: _unpack_array(numpy, packed)) from None


def _unpack_array(numpy: Any, packed: bytes) -> Any:
    start = 1 + packed[0]
    name, shape = msgpack.unpackb(packed[1:start])
    dtype = numpy.dtype(name)
    kinds = _SCALAR_KINDS if shape is None else _ARRAY_KINDS
    if type(name) is not str or dtype.kind not in kinds or dtype.itemsize == 0:
        raise ValueError(f"dtype {name!r}")
    array = numpy.ndarray(() if shape is None else tuple(shape), dtype, packed, start)
    size = len(packed) - start
    if array.nbytes != size or min(shape or (), default=0) < 0:  # numpy would treat -1 as "as many as fit"
        raise ValueError(f"got {size} bytes, expected {array.nbytes}")
    # Copy, because an array backed by a bytes object is read-only.
    return array[()] if shape is None else array.copy()
