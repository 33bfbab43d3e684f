"""Encode instances of an application's own classes: Enum members, named tuples and dataclasses.

A value is stored as the name of its class, followed by the member's name or by the names and values of the fields. The
reader must have imported the class, because a stored name never causes an import. A name can resolve only to an Enum, a
named tuple or a dataclass. The object is created without running code of the class: `__new__`, `__init__` and
`__post_init__` are not called.

`__main__` stands for whichever script is running, so one script can read what another has stored if both define the
class.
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
"""multiprocessing uses the second name in its child processes."""


class RecordLayout(NamedTuple):
    """Describes how to encode the instances of one named tuple or dataclass."""

    head: str
    """`MODULE:CLASS FIELD FIELD …`"""
    values: Callable[[Any], Sequence[Any]]
    """Returns the values of an instance's fields, in order."""


def record_of(kind: type) -> RecordLayout | None:
    """Return the `RecordLayout` of a named tuple or dataclass.

    Return None for other classes and for those a reader cannot find.
    """
    fields = _fields_of(kind)
    if fields is None or not is_findable(kind):
        return None
    head = " ".join((_name_of(kind), *fields))
    if issubclass(kind, tuple):
        return RecordLayout(head, tuple)

    def values(value: Any) -> Sequence[Any]:
        try:
            return [getattr(value, name) for name in fields]
        except AttributeError as error:
            raise UsageError(f"cannot store a {_display_name(_name_of(kind))} with a missing field: {error}") from None

    return RecordLayout(head, values)


def record_from(head: str, values: Sequence[Any]) -> Any:
    """Return an instance of the class that `head` names.

    Raise ZkvError if no class with that name and fields exists.
    """
    name, *fields = head.split(" ")
    kind = _class_of(name)
    known = _fields_of(kind)
    if known is None:
        raise ZkvError(f"cannot decode a {_display_name(name)}: in this program it is not a named tuple or a dataclass")
    if fields != list(known) or len(fields) != len(values):
        raise ZkvError(
            f"cannot decode a {_display_name(name)} with the fields {', '.join(fields)}: the class now has "
            f"{', '.join(known)}; read it with the old class, or store it again"
        )
    if issubclass(kind, tuple):
        return tuple.__new__(kind, values)
    record = object.__new__(kind)
    for field, value in zip(fields, values, strict=True):
        object.__setattr__(record, field, value)  # also works for a frozen dataclass
    return record


def member_to_text(member: Enum) -> str:
    """Return `MODULE:CLASS MEMBER`. A combination of flags has no name and is written as its number."""
    kind = type(member)
    name = member.name if member.name in kind.__members__ else member.value
    return f"{_name_of(kind)} {name}"


def member_from(text: str) -> Any:
    """Decode the result of `member_to_text`. Raise ZkvError if the class or the member does not exist."""
    name, _, member = text.partition(" ")
    kind = _class_of(name)
    if issubclass(kind, Enum):
        if member in kind.__members__:
            return kind.__members__[member]
        if issubclass(kind, Flag) and member.isdecimal():
            return kind(int(member))
    raise ZkvError(f"cannot decode an Enum value: in this program, {_display_name(name)} has no member {member}")


def is_findable(kind: type) -> bool:
    """Return whether a reader can find the class by name. It cannot if the class is local or bound to another name."""
    return isinstance(_look_up(_name_of(kind)), type)


def _fields_of(kind: type) -> tuple[str, ...] | None:
    """Return the field names of a named tuple or dataclass, or None for any other class."""
    if issubclass(kind, tuple):
        fields = getattr(kind, "_fields", None)
        return fields if type(fields) is tuple and set(map(type, fields)) <= {str} else None
    # A class with its own `__new__`, such as a subclass of dict or Exception, cannot be created by `object.__new__`.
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
            f"cannot decode a {path}, which is a class of the script that stored it: define the same class in this "
            "script, or import it from a module in both"
        )
    if module in sys.modules:
        raise ZkvError(f"cannot decode a {_display_name(name)}: the module {module} has no such class")
    raise ZkvError(f"cannot decode a {_display_name(name)}: its module is not loaded; import {module} first")


def _look_up(name: str) -> Any:
    """Return the object called `name` in a module that is already imported, or None.

    Search only the dicts of modules and classes, because a `__getattr__` might trigger an import.
    """
    module, _, path = name.partition(":")
    found: Any = sys.modules.get(module)
    for part in path.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    return found


def _display_name(name: str) -> str:
    return name.replace(":", ".")
