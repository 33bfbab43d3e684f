"""Keys and values: what may be stored, and how it looks on the wire.

A value comes back as the type it was put. MessagePack has types of its own for bytes, str, int (64 bits), float and
bool, so they are sent as they are, after one check of the types in a column. Everything else is an extension type,
opaque to the nodes: the types that people use (`forms`), numpy's arrays (`arrays`), objects of a program's own classes
(`classes`), and None, lists, dicts and other containers, packed as one (`typed`). A nil in a column of values means
"missing"; therefore a stored None is `ExtType(1, b"\\xc0")`.

Nothing is ever pickled, imported or executed because a value says so. A value of any other type is refused with
`UsageError` before anything is sent, unless the client was given a codec for it (`zkv.codecs`). A value of a
subclass, such as an OrderedDict, is stored as its base type (`subclasses`), unless the codec takes it. Subclasses of
str, bytes, int and float are never given to the codec.

That is the encoding `TYPED`. `RAW` (`raw`) is for callers with an encoding of their own: any bytes-like object is sent
as bytes, and comes back as bytes. `TYPED` has the same form of bytes on the wire.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from zkv.values.codes import Wire
from zkv.values.forms import plain
from zkv.values.keys import check_keys
from zkv.values.raw import decode_raw, decode_raw_column, encode_raw, encode_raw_column
from zkv.values.typed import DEPTH_LIMIT, Typed

__all__ = ["DEPTH_LIMIT", "RAW", "TYPED", "Encoding", "Typed", "Wire", "check_keys", "encoding_of", "plain"]


class Encoding(NamedTuple):
    """How a client converts values to their wire form and back: chosen once, for all that it does."""

    encode: Callable[..., Wire]
    """(value, limit_bytes=…) -> wire"""
    encode_column: Callable[..., Sequence[Wire]]
    decode: Callable[..., Any]
    """(wire, default=None) -> value"""
    decode_column: Callable[..., list[Any]]


def encoding_of(typed: Typed) -> Encoding:
    """The `Encoding` that uses `typed`."""
    return Encoding(typed.encode, typed.encode_column, typed.decode, typed.decode_column)


TYPED: Final = encoding_of(Typed())
"""Every value comes back as the type it was put."""
RAW: Final = Encoding(encode_raw, encode_raw_column, decode_raw, decode_raw_column)
"""Bytes in, bytes out."""
