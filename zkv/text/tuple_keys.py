"""Convert tuple keys to JSON and back, and parse them from text, without loss.

As text, a tuple key is a Python literal, `('events', 5)`, or its JSON form. In JSON it is an array of strings and
numbers. An element that JSON cannot hold exactly is an object with one field: `base64`, `int` or `float`.
"""

from __future__ import annotations

from collections.abc import Callable
from math import isfinite
from typing import Any, Final

from zkv.core.keys import Element, TupleKey, pack_elements, pack_tuple
from zkv.core.settings import MAX_KEY_BYTES
from zkv.errors import UsageError

_EXACT_INT: Final = 2**53
"""jq and JavaScript round larger numbers."""
_TEXT_LIMIT: Final = 8 * MAX_KEY_BYTES
"""No valid key has a longer text, even if every byte is escaped."""


def key_to_json(key: Any) -> Any:
    """Return the JSON form of a tuple key. Any other key is returned unchanged."""
    return list(map(_element_to_json, key)) if isinstance(key, tuple) else key


def _element_to_json(element: Element) -> Any:
    if isinstance(element, bytes):
        import base64

        return {"base64": base64.b64encode(element).decode()}
    if isinstance(element, int) and abs(element) > _EXACT_INT:
        return {"int": str(element)}
    return {"float": repr(element)} if isinstance(element, float) and not isfinite(element) else element


def tuple_from_json(elements: list[Any], *, is_bound: bool = False) -> TupleKey:
    """Return the tuple that a JSON array stands for. Raises UsageError unless it is a valid key or is empty.

    A bound of a range has no partition, so it may begin with a number.
    """
    try:
        key = tuple(map(_element_from_json, elements))
        (pack_elements if is_bound or not key else pack_tuple)(key)
        return key
    except ValueError as error:
        raise _invalid(elements, str(error)) from None


def _element_from_json(element: Any) -> Any:
    if not isinstance(element, dict):
        return element
    import base64

    parsers: dict[str, Callable[[str], Element]] = {
        "base64": lambda text: base64.b64decode(text, validate=True),
        "int": int,
        "float": float,
    }
    name, text = next(iter(element.items()), ("", None))
    if len(element) != 1 or name not in parsers or not isinstance(text, str):
        raise ValueError(f"an object in it must have one string field, which is one of {', '.join(parsers)}")
    return parsers[name](text)


def looks_like_tuple(text: str) -> bool:
    """Return whether the text starts as a Python tuple or a JSON array does."""
    return text.lstrip().startswith(("(", "["))


def parse_tuple(text: str, *, is_bound: bool = False) -> TupleKey:
    """Return the tuple that a Python literal or a JSON array stands for. Raises as `tuple_from_json` does."""
    import json

    try:
        if not looks_like_tuple(text) or len(text) > _TEXT_LIMIT:
            raise ValueError
        try:
            elements = json.loads(text)
        except ValueError:
            elements = _literal_elements(text.strip())
    except (ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
        raise _invalid(text, """write it as ('events', 5) or as ["events", 5]""") from None
    return tuple_from_json(elements, is_bound=is_bound)


def _literal_elements(text: str) -> list[Any]:
    import ast
    import warnings

    with warnings.catch_warnings(action="error"):  # an unknown escape is an error
        body = ast.parse(text, mode="eval").body
    nodes = body.elts if isinstance(body, ast.Tuple | ast.List) else [body]  # ('a') lacks the comma of ('a',)
    infinities = {"inf": float("inf"), "-inf": float("-inf")}  # their repr is not a literal
    return [infinities.get(ast.unparse(node)) or ast.literal_eval(node) for node in nodes]


def _invalid(given: object, reason: str) -> UsageError:
    from zkv.values.codes import short

    return UsageError(f"{short(given)} is not a valid tuple key: {reason}")
