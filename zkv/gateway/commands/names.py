"""Find and compare fields, members and items by their text, as Redis does, whatever type Python has given them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from zkv.core.protocol import spellings
from zkv.gateway.commands.members import text_of
from zkv.gateway.formats.data import Name, stored


class _Typed(str):
    """The text of a member that Python has stored as a number, or as bytes that are valid UTF-8."""

    member: Any


def comparable(member: Any) -> Name:
    """Return a name for a stored member that is equal to the name of any other member with the same text."""
    if type(member) is str:
        return member
    text = stored(text_of(member))
    if type(text) is bytes:
        return text
    typed = _Typed(text)
    typed.member = member
    return typed


def original(name: Name) -> Any:
    """Return the member for which `comparable` has returned a name."""
    return name.member if type(name) is _Typed else name


def by_text(names: Iterable[Name]) -> list[Any]:
    """Return the arguments with which a call finds any member that has the text of each name."""
    return [spellings.ByText(name) if isinstance(name, str) else name for name in names]


def all_sought(arguments: Iterable[bytes]) -> list[Name]:
    """Return `by_text` for the arguments of a command."""
    return by_text(map(stored, arguments))


def sought(argument: bytes) -> Name:
    """Return `by_text` for one argument of a command."""
    name: Name = by_text((stored(argument),))[0]
    return name
