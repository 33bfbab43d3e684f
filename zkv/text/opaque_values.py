"""Decode values for display without their classes or codecs.

The commands and the web page never import a user's code. They show an object by its fields, an Enum member by its name,
and the output of a codec as bytes. Like pydantic, they mask a model's secrets and omit its private attributes.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import Any, Final

from zkv.values import Typed, encoding_of
from zkv.values.bases import BASE
from zkv.values.models.field_types import SECRET, TEXT
from zkv.values.models.state import EXTRA, SPECIAL_FIELDS


class _Record(dict[str, Any]):
    """The fields of an object, with the repr that the object would have."""

    def __repr__(self) -> str:
        return f"{type(self).__name__}({', '.join(f'{field}={value!r}' for field, value in self.items())})"

    __hash__ = object.__hash__  # type: ignore[assignment]  # it may be a key


class _Member(str):
    """The name of an Enum's member."""

    def __repr__(self) -> str:
        return f"{type(self).__name__}.{self}"


_HASHABLE: Final = {base: type(base.__name__, (base,), {"__hash__": object.__hash__}) for base in (dict, list, set)}


class _Encoded:
    """A stand-in for any codec. Decoding returns the encoded bytes."""

    def encode(self, value: Any, /) -> bytes:
        raise TypeError("the command line has no codec")

    def decode(self, data: bytes, /) -> bytes:
        return data


def _record_from(head: str, values: Sequence[Any]) -> Any:
    name, *fields = head.split(" ")
    stored = dict(zip(fields, values, strict=True))
    if SECRET in stored:
        return "**********"
    if TEXT in stored:
        return stored[TEXT]
    if BASE in stored:
        return _hashable(stored[BASE])
    shown = {field: value for field, value in stored.items() if field not in SPECIAL_FIELDS}
    shown.update((field, value) for field, value in stored.get(EXTRA, {}).items() if field not in stored)
    return _stub_class(name, _Record)(shown)


def _hashable(value: Any) -> Any:
    """Return the base value of a subclass in a form that can be a key, as the subclass may have been."""
    return value if isinstance(value, Hashable) else _HASHABLE[type(value)](value)


def _member_from(text: str) -> Any:
    name, _, member = text.partition(" ")
    return _stub_class(name, _Member)(member)


def _stub_class(name: str, base: type) -> type:
    """Return a subclass of `base` that has the name of the missing class."""
    return type(name.rpartition(":")[2], (base,), {})


DISPLAY_ENCODING: Final = encoding_of(Typed(_Encoded(), _record_from, _member_from))
"""The encoding with which `zkv-client` and the web page read values."""
