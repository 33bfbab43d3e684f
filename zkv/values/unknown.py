"""Keep the stored fields that a reader's class lacks, so that an older program does not erase what a newer one has set.

They stay with the object that was read, and are stored again with it. A new object, as from `dataclasses.replace`, has
none. `check_replacement` refuses such an object in place of one that has them.
"""

from __future__ import annotations

import sys
from collections import Counter
from enum import Enum
from typing import Any, Final

import msgpack
from msgpack import ExtType

from zkv.errors import UsageError
from zkv.values.codes import CODE_PACKED, CODE_RECORD
from zkv.values.names import display_name, stored_name

UNKNOWN: Final = "__zkv_unknown__"
"""The attribute that holds the unknown part of an object's record, as a dict from field to value."""
REMOVED: Final = "__removed_fields__"
"""The attribute with which an application's class names the stored fields that it has given up."""
SWEEP_FROM: Final = 64

HELD: Final[dict[int, tuple[Any, dict[str, Any]]]] = {}
"""id -> an object without a `__dict__`, and its `UNKNOWN`. Such an object may not allow a weak reference either."""
OUTDATED: Final[dict[str, frozenset[str]]] = {}
"""Stored name of a class -> the fields that this process has read, and that the class lacks."""


class Unreadable(Enum):
    """Stands for an unknown field that this process cannot decode, and therefore cannot store again."""

    FIELD = 1


def removed_fields(kind: type) -> frozenset[str]:
    """Return the names of the stored fields that the class has given up."""
    names = getattr(kind, REMOVED, ())
    return frozenset([names] if isinstance(names, str) else names)


def keep_unknown(record: Any, fields: dict[str, Any]) -> None:
    """Attach the unknown part of its record to an object that was just read."""
    kind = type(record)
    name = stored_name(kind)
    OUTDATED[name] = OUTDATED.get(name, frozenset()).union(field for field in fields if not field.startswith("*"))
    if kind.__dictoffset__:
        vars(record)[UNKNOWN] = fields
        return
    _SWEEPER.sweep_if_due()
    HELD[id(record)] = record, fields


class _Sweeper:
    """Removes the objects from `HELD` that the program no longer has, whenever their number has doubled."""

    def __init__(self) -> None:
        self._due_at = SWEEP_FROM

    def sweep_if_due(self) -> None:
        if len(HELD) < self._due_at:
            return
        unused = (object(),)
        only_held = sys.getrefcount(unused[0])
        for key, entry in HELD.copy().items():
            if sys.getrefcount(entry[0]) <= only_held:
                HELD.pop(key, None)
        self._due_at = max(SWEEP_FROM, 2 * len(HELD))


_SWEEPER: Final = _Sweeper()


def check_readable(kind: type, fields: dict[str, Any]) -> None:
    """Raise UsageError if the unknown part of a record cannot be stored again."""
    for name, value in fields.items():
        if value is Unreadable.FIELD:
            raise UsageError(
                f"cannot store a {display_name(stored_name(kind))} that was read with the field {name}, which this "
                f"program's class lacks and cannot decode: {_advice(name)}"
            )
        if name.startswith("*") and type(value) is dict:
            check_readable(kind, value)


def check_replacement(old: Any, new: Any) -> None:
    """Raise UsageError if the encoded value `new` has an object without an unknown field in place of one with it."""
    if not OUTDATED:
        return
    had, lacked = _count_unknown(old)
    if not had:
        return
    has, lacks = _count_unknown(new)
    for name, field in had:
        if has[name, field] < had[name, field] and lacks[name, field] > lacked[name, field]:
            raise UsageError(
                f"a new {display_name(name)} would erase the stored field {field}, which this program's class lacks: "
                f"change the object that was read instead of a copy, or {_advice(field)}"
            )


def lacks_unknown_field(wire: Any) -> bool:
    """Return whether an encoded value has an object without a field that this process has read and does not know."""
    _, lacking = _count_unknown(wire)
    return bool(lacking)


def _count_unknown(wire: Any) -> tuple[Counter[tuple[str, str]], Counter[tuple[str, str]]]:
    """Return how many records of an encoded value have each (class, field) of `OUTDATED`, and how many lack it."""
    having: Counter[tuple[str, str]] = Counter()
    lacking: Counter[tuple[str, str]] = Counter()

    def count(code: int, data: bytes) -> None:
        if code == CODE_RECORD:
            name, *fields = data.decode().split(" ")
            for field in OUTDATED.get(name, ()):
                counts = having if field in fields else lacking
                counts[name, field] += 1

    if type(wire) is ExtType and wire.code == CODE_PACKED:
        msgpack.unpackb(wire.data, ext_hook=count, object_pairs_hook=len, strict_map_key=False)
    return having, lacking


def _advice(field: str) -> str:
    return f"deploy the newer class here; if you have removed the field, set {REMOVED} = ({field!r},) in the class"
