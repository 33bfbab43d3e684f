"""Convert between the bytes of Redis and the values of zkv, and parse arguments as Redis does."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from math import isinf
from typing import Any, Final

from zkv.core.columns import types_in
from zkv.gateway.failures import NOT_FLOAT, NOT_INTEGER, unreadable, wrong_arity
from zkv.gateway.resp.replies import CommandError
from zkv.values.for_redis import bytes_or_nil

Name = str | bytes
"""A key, field or member."""
INT_MIN: Final = -(2**63)
INT_MAX: Final = 2**63 - 1
_INTEGER: Final = re.compile(rb"0|-?[1-9][0-9]{0,18}")
_FLOAT: Final = re.compile(rb"[+-]?(?:(?P<digits>[0-9]++\.?[0-9]*+|\.[0-9]+)(?:e[+-]?[0-9]+)?|inf(?:inity)?)", re.I)


def stored(argument: bytes) -> Name:
    """Return a key, field, member or value as it is stored: as str if it is UTF-8, like `zkv import` does."""
    try:
        return argument.decode()
    except UnicodeDecodeError:
        return argument


def all_stored(arguments: Iterable[bytes]) -> list[Name]:
    """Return `stored` of each argument."""
    return list(map(stored, arguments))


bulk: Final = partial(bytes_or_nil, unreadable)
"""Return a stored value as bytes, or None if it is missing. Raises WRONGTYPE unless it is text or a number."""


def bulks(values: Iterable[Any]) -> list[bytes | None]:
    """Return `bulk` of each value."""
    column = list(values)
    if types_in(column) == {str}:
        with suppress(UnicodeEncodeError):  # a lone surrogate needs the error handler of `bulk`
            return list(map(str.encode, column))
    return list(map(bulk, column))


def integer(text: bytes, error: str = NOT_INTEGER) -> int:
    """Return the signed 64-bit integer that `text` spells exactly, or raise `error`."""
    if _INTEGER.fullmatch(text):
        number = int(text)
        if INT_MIN <= number <= INT_MAX:
            return number
    raise CommandError(error)


def incremented(value: Any, by: int, error: str = NOT_INTEGER) -> int:
    """Return the sum that `incr(as_integer=True)` would store in place of `value`, or raise the error of Redis."""
    if type(value) is float and value.is_integer():
        value = int(value)
    text = bulk(value)
    total = integer(text or b"", error) + by
    if not INT_MIN <= total <= INT_MAX:
        raise CommandError("ERR increment or decrement would overflow")
    return total


def real(text: bytes, error: str = NOT_FLOAT) -> float:
    """Return the number that `text` spells, or raise `error`. It may be infinite, but must not overflow."""
    match = _FLOAT.fullmatch(text)
    if not match:
        raise CommandError(error)
    number = float(text)
    digits = match["digits"]
    if digits is None:  # it is spelled as infinity
        return number
    if isinf(number):  # it is too large for a float
        raise CommandError(error)
    if number == 0 and digits.strip(b"0."):  # it is too close to zero for a float
        raise CommandError(error)
    return number


def pairs(arguments: Sequence[bytes], command: str) -> list[tuple[Name, Name]]:
    """Return alternating names and values as stored pairs."""
    if len(arguments) % 2:
        raise wrong_arity(command)
    return list(zip(map(stored, arguments[::2]), map(stored, arguments[1::2]), strict=True))
