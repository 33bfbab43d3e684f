"""The bytes that Redis has for a value, which a gateway shows and an export to Redis writes.

Each function first takes `refusal`, which returns the exception to raise for a value that Redis has no form for.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from zkv.core.protocol.spellings import decimal_text

Refusal = Callable[[object], Exception]
_TEXT_BITS: Final = 14_000
"""Python refuses to turn a much longer int into decimal text."""


def bytes_or_nil(refusal: Refusal, value: Any) -> bytes | None:
    """Return text or a number as bytes, and None for a missing value."""
    kind = type(value)
    if kind is str:
        return bytes(value, "utf-8", "surrogatepass")
    if kind is bytes or value is None:
        return value  # type: ignore[no-any-return]
    if kind is int and value.bit_length() <= _TEXT_BITS:
        return b"%d" % value
    if kind is float:
        return decimal_text(value)
    raise refusal(value)


def existing_bytes(refusal: Refusal, value: Any) -> bytes:
    """Return a value that exists as bytes. Python's None must not look like a missing value."""
    text = bytes_or_nil(refusal, value)
    if text is None:
        raise refusal(value)
    return text


def entry_fields(refusal: Refusal, value: Any) -> list[bytes]:
    """Return the fields and values of a stream's entry. Text or a number that Python has added is the field "value"."""
    if type(value) is dict:
        value = value.items()
    elif type(value) is not list:
        return [b"value", existing_bytes(refusal, value)]
    if not all(type(pair) in (list, tuple) and len(pair) == 2 for pair in value):
        raise refusal(value)
    return [existing_bytes(refusal, part) for pair in value for part in pair]
