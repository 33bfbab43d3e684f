"""Convert the bounds of a range by score or by name into the arguments of a sorted set's methods."""

from __future__ import annotations

from bisect import bisect_right
from math import inf
from typing import Any, Final

from zkv.gateway.formats.data import real
from zkv.gateway.resp.replies import CommandError

Interval = dict[str, Any]
"""The keyword arguments `low`, `high`, `exclude_low` and `exclude_high`."""
_Bound = tuple[Any, bool]
"""A score or member, and whether it is excluded."""

_SURROGATES: Final = range(0xD800, 0xE000)
_CHARACTERS: Final = range(0x110000 - len(_SURROGATES))
# zkv orders members by their type: first bytes, then str, then numbers.
_AFTER_BYTES: Final = ""
_AFTER_TEXT: Final = -inf


def _interval(low: _Bound, high: _Bound) -> Interval:
    return {"low": low[0], "exclude_low": low[1], "high": high[0], "exclude_high": high[1]}


def by_score(low: bytes, high: bytes) -> Interval:
    """Return the interval between two bounds such as `(1.5` and `+inf`."""
    return _interval(_score_bound(low), _score_bound(high))


def _score_bound(bound: bytes) -> _Bound:
    """Like Redis, accept leading spaces, and take an empty number for 0."""
    number = bound.removeprefix(b"(")
    score = real(number.lstrip(), "ERR min or max is not a float") if number else 0.0
    return score, bound.startswith(b"(")


def by_name(low: bytes, high: bytes) -> list[Interval]:
    """Return the intervals of the bytes members and of the str members between two bounds such as `[a` and `+`."""
    binary_low, text_low = _name_bounds(low, is_high=False)
    binary_high, text_high = _name_bounds(high, is_high=True)
    return [_interval(binary_low, binary_high), _interval(text_low, text_high)]


def _name_bounds(bound: bytes, is_high: bool) -> tuple[_Bound, _Bound]:
    """Return a bound for each type. A cut just below a member includes it as `low`, and excludes it as `high`."""
    if bound == b"-":
        return (b"", is_high), ("", is_high)
    if bound == b"+":
        return (_AFTER_BYTES, is_high), (_AFTER_TEXT, is_high)
    if bound[:1] not in (b"(", b"["):
        raise CommandError("ERR min or max not valid string range item")
    name = bound[1:]
    is_excluded = bound.startswith(b"(")
    try:
        return (name, is_excluded), (name.decode(), is_excluded)
    except UnicodeDecodeError as error:
        return (name, is_excluded), (_text_above(name[: error.start].decode(), name[error.start :]), is_high)


def _character(index: int) -> str:
    return chr(index if index < _SURROGATES.start else index + len(_SURROGATES))


def _text_above(prefix: str, rest: bytes) -> str | float:
    """Return the lowest member whose UTF-8 is above that of `prefix` followed by `rest`, which begins invalidly."""
    if rest >= _character(_CHARACTERS[-1]).encode():
        prefix = prefix.rstrip(_character(_CHARACTERS[-1]))
        if not prefix:
            return _AFTER_TEXT
        rest = prefix[-1].encode()
        prefix = prefix[:-1]
    return prefix + _character(bisect_right(_CHARACTERS, rest, key=lambda index: _character(index).encode()))
