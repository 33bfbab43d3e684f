"""Decide whether a record can be read with a class whose fields have changed.

Fields are matched by name. One that the record lacks gets its default, and one that the class lacks is kept for the
next write (`zkv.values.unknown`). Both at once are refused, because after a renaming the default would be wrong.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextvars import ContextVar, copy_context
from typing import Any, Final

from zkv.errors import ZkvError
from zkv.values.codes import name_of
from zkv.values.unknown import REMOVED, removed_fields

_NEEDS_ALL_FIELDS: Final = ContextVar("needs_all_fields", default=False)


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


def check_renaming(kind: type, unknown: Collection[str], defaulted: Collection[str]) -> None:
    """Raise ZkvError if the class both lacks a stored field and has one that is not stored, as after a renaming."""
    lost = sorted(set(unknown) - removed_fields(kind))
    if lost and defaulted:
        raise ZkvError(
            f"cannot decode a {name_of(kind)}: the class lacks the stored {', '.join(lost)}, and has "
            f"{', '.join(defaulted)} instead; if you have renamed a field, restore its name, and if you have removed "
            f"it, set {REMOVED} = {tuple(lost)!r} in the class"
        )
