"""Remove the attributes (see `zkv.values.attributes`) from a value that is already encoded."""

from __future__ import annotations

from typing import Any, Final

import msgpack
from msgpack import ExtType

from zkv.values.attributes import OBJECT, PREFIX
from zkv.values.codes import CODE_PACKED
from zkv.values.forms import packed_record
from zkv.values.models.state import PRIVATE
from zkv.values.names import class_of, is_loaded
from zkv.values.whole import LARGE, is_record, warn_of_omission

_PRIVATE_BYTES: Final = PRIVATE.encode()


def may_have_attributes(value: Any) -> bool:
    """Return False if an encoded value, or bytes that contain encoded values, certainly have no attributes."""
    data = value.data if type(value) is ExtType else value
    return type(data) is bytes and _PRIVATE_BYTES in data


def without_attributes(value: ExtType) -> ExtType:
    """Return the encoded value with only the fields of its objects, and warn of the attributes that it loses."""
    if value.code != CODE_PACKED or not may_have_attributes(value):
        return value
    packer = msgpack.Packer(autoreset=False)
    # A map is unpacked as a tuple of pairs, because its keys need not be hashable in this form.
    pending = [msgpack.unpackb(value.data, object_pairs_hook=tuple, strict_map_key=False)]
    while pending:
        node = pending.pop()
        if type(node) is list:
            items = _fields_of(node) if is_record(node) else node
            packer.pack_array_header(len(items))
            pending += reversed(items)
        elif type(node) is tuple:
            packer.pack_map_header(len(node))
            for key, item in reversed(node):
                pending += item, key
        else:
            packer.pack(node)
    return ExtType(CODE_PACKED, packer.bytes())


def _fields_of(record: list[Any]) -> list[Any]:
    """Return a record without its attributes. It keeps the private attributes that a model declares."""
    name, *fields = record[0].data.decode().split(" ")
    if PRIVATE not in fields:
        return record
    stored = dict(zip(fields, record[1:], strict=True))
    omitted = [key.removeprefix(PREFIX) for key, _ in stored[PRIVATE] if key.startswith(PREFIX)]
    if not omitted or not is_loaded(name):  # without the class, this process is only passing on a stored value
        return record
    warn_of_omission(LARGE, class_of(name), ["that a codec has encoded" if key == OBJECT else key for key in omitted])
    stored[PRIVATE] = tuple(pair for pair in stored[PRIVATE] if not pair[0].startswith(PREFIX))
    if not stored[PRIVATE]:
        del stored[PRIVATE]
    return packed_record(" ".join((name, *stored)), stored.values())
