"""Decide whether a record can be read with a class whose fields have changed.

Fields are matched by name. One that the record lacks gets its default, and one that the class lacks is ignored.

An ignored field is lost if the reader stores the object again. Hiding it in the object would keep it only sometimes:
named tuples and classes with slots have no room for it, and `dataclasses.replace` would not copy it. A field that was
removed on purpose would also never leave the stored data. The reader is warned instead, when it next stores any object
of that class, because a copy cannot be told from a new object.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextvars import ContextVar, copy_context
from typing import Any, Final

from zkv.errors import ZkvError
from zkv.values.codes import name_of
from zkv.values.losses import warn_once

_NEEDS_ALL_FIELDS: Final = ContextVar("needs_all_fields", default=False)
CLASSES_LIMIT: Final = 1024
IGNORED_FIELDS: Final[dict[type, frozenset[str]]] = {}
"""The stored fields that each class has ignored since it was last stored. Every encoding of a record looks into it."""


def decode_without_defaults(decode: Callable[[Any], Any], wire: Any) -> Any:
    """Return `decode(wire)`, but raise ZkvError if a record lacks a field, for a caller that can compute it again."""
    context = copy_context()
    context.run(_NEEDS_ALL_FIELDS.set, True)
    return context.run(decode, wire)


def check_change(kind: type, stored: Collection[str], known: Collection[str], required: Sequence[str]) -> None:
    """Raise ZkvError if the record cannot be read. `required` names the missing fields that have no default."""
    lacking = [name for name in known if name not in stored] if _NEEDS_ALL_FIELDS.get() else required
    if lacking:
        raise ZkvError(
            f"cannot decode a {name_of(kind)} with the fields {', '.join(stored)}: the class now has "
            f"{', '.join(known)}; give {', '.join(lacking)} a default, or read it with the old class"
        )


def warn_of_renaming(kind: type, ignored: Collection[str], defaulted: Collection[str]) -> None:
    """Warn if the class both ignores a stored field and gives another its default, as it does after a renaming."""
    if ignored and defaulted:
        warn_once(
            kind,
            "renaming",
            f"a {name_of(kind)} is read without its stored {', '.join(sorted(ignored))}, and with the default of "
            f"{', '.join(defaulted)}: if you have renamed a field, restore its name to get its value",
        )


def note_ignored(kind: type, ignored: Collection[str]) -> None:
    """Record that an object was read without these fields, unless it is a cached result, which is never stored back."""
    if ignored and not _NEEDS_ALL_FIELDS.get():
        if len(IGNORED_FIELDS) >= CLASSES_LIMIT:
            IGNORED_FIELDS.clear()  # the program keeps creating classes
        IGNORED_FIELDS[kind] = IGNORED_FIELDS.get(kind, frozenset()).union(ignored)


def warn_of_erasure(kind: type) -> None:
    """Warn that storing an object of this class may erase the fields that the class has ignored."""
    ignored = ", ".join(sorted(IGNORED_FIELDS.pop(kind, ())))
    if ignored:
        warn_once(
            kind,
            f"erasure of {ignored}",
            f"this program has read a {name_of(kind)} without its stored {ignored}, which the class lacks, and now "
            "stores one: if that replaces the stored object, this data is lost; deploy the newer class here too, "
            "unless you have removed it on purpose",
        )
