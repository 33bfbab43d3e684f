"""Store the types that pydantic allows in fields and that have no encoding of their own, as records with one field.

The record names the class, so a value keeps its type in a union or in a field of the type `Any`.
"""

from __future__ import annotations

import importlib
import re
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from operator import is_
from typing import Any, Final, NamedTuple

from zkv.values.codes import DEPTH_LIMIT, too_deep
from zkv.values.names import is_findable, stored_name

TEXT: Final = "*text"
SECRET: Final = "*secret"
PARTS: Final = "*parts"


class FieldType(NamedTuple):
    """Describes the record of one type."""

    field: str = TEXT
    content: Callable[[Any], Any] = str
    restore: Callable[[Any, Any], Any] = lambda kind, content: kind(content)


@dataclass(eq=False)
class Wrapped:
    """The record that is packed in place of a value."""

    head: str
    content: Any


_TYPES: Final = {
    **{f"pathlib:{pure}{system}Path": FieldType() for pure in ("", "Pure") for system in ("Posix", "Windows")},
    **{f"ipaddress:IPv{v}{what}": FieldType() for v in (4, 6) for what in ("Address", "Network", "Interface")},
    "pydantic_core:Url": FieldType(),
    "pydantic_core:MultiHostUrl": FieldType(),
    "pydantic.types:ByteSize": FieldType(),
    "zoneinfo:ZoneInfo": FieldType(),
    "fractions:Fraction": FieldType(PARTS, lambda x: [x.numerator, x.denominator], lambda kind, parts: kind(*parts)),
    "collections:deque": FieldType(PARTS, lambda x: [list(x), x.maxlen], lambda _, parts: deque(*parts)),
    "re:Pattern": FieldType(PARTS, lambda x: [x.pattern, x.flags], lambda _, parts: _pattern(*parts)),
    "pydantic.networks:NameEmail": FieldType(PARTS, lambda x: [x.name, x.email], lambda kind, parts: kind(*parts)),
}
_STANDARD: Final = frozenset(name for name in _TYPES if not name.startswith("pydantic"))
_URL_BASES: Final = ("pydantic.networks:_BaseUrl", "pydantic.networks:_BaseMultiHostUrl")
_SECRET_BASES: Final = ("pydantic.types:Secret", "pydantic.types:SecretStr", "pydantic.types:SecretBytes")
_SCALARS: Final = frozenset((str, bytes, int, float, bool, type(None)))


@lru_cache(maxsize=1024)
def field_type_of(kind: type) -> FieldType | None:
    """Return how values of `kind` are stored, or None if this module does not store them."""
    listed = _TYPES.get(_public_name(kind))
    if listed is not None:
        return listed
    for base in kind.__mro__:
        if stored_name(base) in _URL_BASES + _SECRET_BASES and is_findable(kind):
            return _inherited_from(base)
    return None


def is_standard(kind: type) -> bool:
    """Return whether `kind` is one of the listed types of the standard library."""
    return field_type_of(kind) is not None and _public_name(kind) in _STANDARD


def standard_type(name: str) -> type | None:
    """Return the listed type of the standard library with this stored name, which the reader need not have imported."""
    if name not in _STANDARD:
        return None
    module, _, path = name.partition(":")
    kind: type = getattr(importlib.import_module(module), path)
    return kind


def _inherited_from(base: Any) -> FieldType:
    def restore(kind: Any, content: Any) -> Any:
        value = object.__new__(kind)
        base.__init__(value, content)  # the constructor of a subclass would be code of the application
        return value

    def restore_url(kind: Any, text: str) -> Any:
        url = restore(kind, text)
        if base.__str__(url) != text:  # the writer has used `url_preserve_empty_path`
            with suppress(TypeError):  # older versions of pydantic always add the slash
                url._url = type(url._url)(text, preserve_empty_path=True)  # noqa: SLF001  # pydantic's
        return url

    if stored_name(base) in _URL_BASES:
        return FieldType(TEXT, base.__str__, restore_url)
    return FieldType(SECRET, base.get_secret_value, restore)


def _pattern(text: Any, flags: int) -> re.Pattern[Any]:
    return re.compile(text, flags & ~re.DEBUG)  # that flag would print to the reader's output


def _public_name(kind: type) -> str:
    """Return the stored name of a type. Some versions define listed types in a submodule, such as `pathlib._local`."""
    public = f"{kind.__module__.partition('._')[0]}:{kind.__qualname__}"
    return public if public in _TYPES else stored_name(kind)


def wrapped(value: Any, depth: int = 0) -> Any:
    """Return `value` with each instance of these types replaced by a `Wrapped`, also within containers."""
    kind: type = type(value)
    if kind in _SCALARS:
        return value
    if depth > DEPTH_LIMIT:
        raise too_deep()
    if kind is dict:
        pairs = list(value.items())
        new_pairs = [wrapped(pair, depth) for pair in pairs]
        return value if all(map(is_, pairs, new_pairs)) else dict(new_pairs)
    if kind in (list, tuple, set, frozenset):
        items = [wrapped(item, depth + 1) for item in value]
        return value if all(map(is_, value, items)) else kind(items)
    field_type = field_type_of(kind)
    if field_type is None:
        return value
    return Wrapped(f"{_public_name(kind)} {field_type.field}", wrapped(field_type.content(value), depth + 1))
