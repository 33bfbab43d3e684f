"""Show collections to clients of zkv 0.1, whose scans and watches fail at the header of a collection.

A *stand-in* is a value that such a client decodes as the tuple (kind, length). It has the header in the marker of the
tuple, whose data no decoder reads, so a client of 0.3 or later can restore the header.

A client of 0.2 cannot, and would export the tuple in place of the collection. Its requests do not differ from those of
0.1, so nodes send stand-ins only if the operator has set `oldest_client` to 0.1.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from msgpack import ExtType

from zkv.core.namespaces import is_reserved
from zkv.core.protocol import wire
from zkv.core.protocol.collections import CODE_COLLECTION, KIND_NAMES, Header, header_of
from zkv.core.settings import ClusterSettings

_CODE_PACKED: Final = 1
_CODE_TUPLE: Final = 3
"""As in `zkv.values.codes`."""
_HEADER_BYTES: Final = len(Header(0, 0, 0, 0).packed().data)
_START: Final = bytes((0x93, 0xC7, _HEADER_BYTES, _CODE_TUPLE))
"""MessagePack for an array of three items, of which the first is the marker. The marker of a real tuple is empty."""


def with_stand_ins(settings: ClusterSettings, prefix: str | bytes, values: Sequence[Any]) -> Sequence[Any]:
    """Return the values of a scan or a watch of `prefix`, with stand-ins if a client of 0.1 may have asked for them."""
    if settings.oldest_client != "0.1" or is_reserved(prefix):  # 0.1 has no namespaces and no tuple keys
        return values
    shown = []
    for value in values:
        header = header_of(value)
        shown.append(value if header is None else _stand_in(header))
    return shown


def with_headers(values: list[Any]) -> list[Any]:
    """Return the values of a scan or a watch, with the header that each stand-in has replaced."""
    if ExtType not in map(type, values):
        return values
    restored = list(values)
    for at, value in enumerate(values):
        if type(value) is ExtType and value.code == _CODE_PACKED and value.data.startswith(_START):
            restored[at] = _header(value.data)
    return restored


def _stand_in(header: Header) -> ExtType:
    marker = ExtType(_CODE_TUPLE, header.packed().data)
    return ExtType(_CODE_PACKED, wire.pack([marker, KIND_NAMES.get(header.kind, "collection"), header.length]))


def _header(stand_in: bytes) -> ExtType:
    return ExtType(CODE_COLLECTION, stand_in[len(_START) : len(_START) + _HEADER_BYTES])
