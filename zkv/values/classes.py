"""Values of a program's own classes: members of an Enum, named tuples, dataclasses.

A value is stored as the name of its class, with a member's name, or with the names of the fields and their values. The
reader must have imported the class: a name never causes an import. It leads to nothing but an Enum, a named tuple or a
dataclass, and no code of the class makes the object: neither `__new__`, `__init__` nor `__post_init__` is called.

`__main__` is the script that runs, whichever that is: one script reads what another has put, if both define the class.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable, Sequence
from enum import Enum, Flag
from typing import Any, Final, NamedTuple

from zkv.errors import UsageError, ZkvError

SCRIPT: Final = "__main__"
_SCRIPTS: Final = frozenset((SCRIPT, "__mp_main__"))
"""multiprocessing uses the second name in its children."""


class Record(NamedTuple):
    """How objects of one class are taken apart."""

    head: str
    """`MODULE:CLASS FIELD FIELD …`"""
    values: Callable[[Any], Sequence[Any]]
    """Gets the values of the fields, in order."""


def record_of(kind: type) -> Record | None:
    """The `Record` of a named tuple or a dataclass; None for any other class, and if a reader could not find it."""
    fields = _fields_of(kind)
    if fields is None or not is_findable(kind):
        return None
    head = " ".join((_name_of(kind), *fields))
    if issubclass(kind, tuple):
        return Record(head, tuple)

    def values(value: Any) -> Sequence[Any]:
        try:
            return [getattr(value, name) for name in fields]
        except AttributeError as error:
            raise UsageError(
                f"a {_display_name(_name_of(kind))} without all its fields cannot be stored: {error}"
            ) from None

    return Record(head, values)


def record_from(head: str, values: Sequence[Any]) -> Any:
    """The object whose class has this `head`. Raises ZkvError where no class here has that name and fields."""
    name, *fields = head.split(" ")
    kind = _class_of(name)
    known = _fields_of(kind)
    if known is None:
        raise ZkvError(f"the value was a named tuple or a dataclass, {_display_name(name)}, which is neither here")
    if fields != list(known) or len(fields) != len(values):
        raise ZkvError(
            f"the value is a {_display_name(name)} with the fields {', '.join(fields)}; here that class has "
            f"{', '.join(known)}: read it with the class as it was, or put it again"
        )
    if issubclass(kind, tuple):
        return tuple.__new__(kind, values)
    record = object.__new__(kind)
    for field, value in zip(fields, values, strict=True):
        object.__setattr__(record, field, value)  # also where it is frozen
    return record


def member_to_text(member: Enum) -> str:
    """`MODULE:CLASS MEMBER`; a combination of flags has no name, and is written as its number."""
    kind = type(member)
    name = member.name if member.name in kind.__members__ else member.value
    return f"{_name_of(kind)} {name}"


def member_from(text: str) -> Any:
    """The inverse of `member_to_text`. Raises ZkvError if there is no such class here, or no such member."""
    name, _, member = text.partition(" ")
    kind = _class_of(name)
    if issubclass(kind, Enum):
        if member in kind.__members__:
            return kind.__members__[member]
        if issubclass(kind, Flag) and member.isdecimal():
            return kind(int(member))
    raise ZkvError(
        f"the value was the member {member} of the Enum {_display_name(name)}, which has none of that name here"
    )


def is_findable(kind: type) -> bool:
    """Whether a class can be found by its name: not if a function defines it, or if it has another name there."""
    return isinstance(_look_up(_name_of(kind)), type)


def _fields_of(kind: type) -> tuple[str, ...] | None:
    """Names of the fields of a named tuple or a dataclass; None for any other class."""
    if issubclass(kind, tuple):
        fields = getattr(kind, "_fields", None)
        return fields if type(fields) is tuple and set(map(type, fields)) <= {str} else None
    # Objects of a class with a `__new__` of its own, such as a subclass of dict or Exception, cannot be made here.
    if dataclasses.is_dataclass(kind) and kind.__new__ is object.__new__:
        return tuple(field.name for field in dataclasses.fields(kind))
    return None


def _name_of(kind: type) -> str:
    return f"{SCRIPT if kind.__module__ in _SCRIPTS else kind.__module__}:{kind.__qualname__}"


def _class_of(name: str) -> type:
    found = _look_up(name)
    if isinstance(found, type):
        return found
    module, _, path = name.partition(":")
    if module == SCRIPT:
        raise ZkvError(
            f"the value is a {path}, a class of the script that stored it: define the same class in this script, or "
            "have both import it from a module"
        )
    if module in sys.modules:
        raise ZkvError(f"the value is a {_display_name(name)}, and the module {module} has no such class here")
    raise ZkvError(f"the value is a {_display_name(name)}, which this program has not imported: import {module} first")


def _look_up(name: str) -> Any:
    """Find a name in a module that has been imported.

    It looks only into the dicts of modules and classes, because a `__getattr__` might import.
    """
    module, _, path = name.partition(":")
    found: Any = sys.modules.get(module)
    for part in path.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    return found


def _display_name(name: str) -> str:
    return name.replace(":", ".")
