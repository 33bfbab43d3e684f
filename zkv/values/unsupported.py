"""Explain why a value cannot be stored, and where in a larger value it is."""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Awaitable, Iterable
from itertools import islice
from typing import Any, Final

from zkv.errors import UsageError
from zkv.values.codes import name_of, short
from zkv.values.models.state import is_model
from zkv.values.names import is_findable
from zkv.values.subclasses import BASE_FORMS

SEARCH_ITEMS: Final = 2000
"""The search for a place ends after so many items."""
_ADVICE: Final = (
    "The supported types are str, bytes, numbers, bool, None, dates and times, Decimal, UUID, Enum, lists, tuples, "
    "sets, dicts, dataclasses, named tuples, pydantic 2 models and numpy arrays. For other types, open the client with "
    "a codec (see zkv.codecs) or convert the value to bytes"
)
_ADVICE_TO_AWAIT: Final = "An `await` is missing, or a coroutine function was given to a Client and not an AsyncClient"


def unsupported(value: Any, container: Any = None, whole: Any = None) -> UsageError:
    """Return the error for a value that has no encoding. It is an item of `container`, which is a part of `whole`."""
    kind = type(value)
    reason = ""
    if BASE_FORMS[kind] is not None:
        reason = ", because converting it to its base type would change it"
    elif _is_stored_by_name(kind) and not is_findable(kind):
        reason = ", because a reader could not find its class by name at the top level of a module"
    elif kind.__module__ == "numpy" and hasattr(value, "dtype"):
        reason = f" and dtype {value.dtype}"
    sentences = [f"cannot store a value of type {name_of(kind)}{reason}"]
    owners = [type(outer) for outer in (container, whole) if _is_stored_by_name(type(outer))]
    if owners:
        sentences.append(f"It is inside a {name_of(owners[0])}")
    path = _path_to(value, whole)
    if path:
        sentences.append(f"Its place is value{path}")
    sentences.append(_ADVICE_TO_AWAIT if issubclass(kind, Awaitable) else _ADVICE)
    return UsageError(". ".join(sentences))


def _is_stored_by_name(kind: type) -> bool:
    return any(hasattr(kind, mark) for mark in ("__dataclass_fields__", "__members__", "_fields", "model_fields"))


def _path_to(value: Any, whole: Any) -> str:
    """Return the subscripts and fields that lead from `whole` to the value, or "" if none do, as in a set."""
    waiting = deque([("", whole)])
    seen = {id(whole)}
    left = SEARCH_ITEMS
    while waiting and left:
        path, container = waiting.popleft()
        for step, item in islice(_children_of(container), left):
            left -= 1
            if item is value:
                return path + step
            if id(item) not in seen:
                seen.add(id(item))
                waiting.append((path + step, item))
    return ""


def _children_of(container: Any) -> Iterable[tuple[str, Any]]:
    """Return the items or fields of a container, each with the text that selects it."""
    kind = type(container)
    if issubclass(kind, dict):
        return ((f"[{short(key)}]", item) for key, item in dict.items(container))
    if issubclass(kind, list | tuple):
        return ((f"[{index}]", item) for index, item in enumerate(container))
    if dataclasses.is_dataclass(kind):
        fields = {field.name: getattr(container, field.name, None) for field in dataclasses.fields(kind)}
        return ((f".{name}", item) for name, item in (fields | getattr(container, "__dict__", {})).items())
    if is_model(kind):
        return ((f".{name}", item) for name, item in vars(container).items())
    return ()
