"""Check and pack the fields, members, scores and indices that the methods of collections take."""

from __future__ import annotations

from collections.abc import Iterable
from math import isfinite, isnan
from numbers import Integral, Real
from typing import Any

from zkv.core.keys import Element, pack_element, unpack_element
from zkv.core.protocol.spellings import ByText
from zkv.errors import UsageError
from zkv.values.codes import short


def packed_element(element: Element, role: str) -> bytes:
    """Return a field, member or score in packed form. Raise UsageError if it is invalid."""
    if type(element) is ByText:
        return element.packed()
    try:
        return pack_element(element)
    except ValueError as error:
        raise UsageError(f"{short(element)} is not a valid {role}: {error}") from None


def unpacked_element(packed: bytes) -> Any:
    """Return the field or member that `packed_element` has packed."""
    return unpack_element(packed)


def checked_number(number: Any, name: str, *, finite: bool) -> float:
    """Return a score or an increment as a plain int or float. Raise UsageError if it is invalid."""
    if isinstance(number, bool):
        pass
    elif isinstance(number, (int, Integral)):  # the check for an abstract class is slow
        if -(2**63) <= int(number) < 2**64:
            return int(number)
    elif isinstance(number, Real):
        is_allowed = isfinite(number) if finite else not isnan(number)
        if is_allowed:
            return float(number)
    kind = "a finite float" if finite else "a float other than NaN"
    raise UsageError(f"{name} must be a 64-bit int or {kind}, not {short(number)}")


def checked_index(index: Any, name: str) -> int | None:
    """Return an index or None, clamped to 64 bits. Raise UsageError if it is no integer."""
    if index is None:
        return None
    if not hasattr(index, "__index__"):
        raise UsageError(f"{name} must be an integer, not {short(index)}")
    return max(-(2**62), min(int(index), 2**62))


def checked_count(number: Any, name: str, least: int = 0) -> int:
    """Return a number of items. Raise UsageError if it is invalid."""
    count = checked_index(number, name)
    if count is None or count < least:
        raise UsageError(f"{name} must be an integer of at least {least}, not {short(number)}")
    return count


def packed_elements(elements: Iterable[Element], role: str) -> list[bytes]:
    """Return several fields or members in packed form. Raise UsageError if one is invalid."""
    if isinstance(elements, str | bytes) or not isinstance(elements, Iterable):
        raise UsageError(f"expected a list or another iterable of {role}s, not {short(elements)}")
    return [packed_element(element, role) for element in elements]


def pairs_of(items: Any) -> Iterable[tuple[Any, Any]]:
    """Return the pairs of a mapping or of an iterable of pairs, as `dict.update` takes them."""
    if hasattr(items, "keys"):
        pairs: Iterable[tuple[Any, Any]] = items.items() if hasattr(items, "items") else dict(items).items()
        return pairs
    try:
        return [(first, second) for first, second in items]
    except (TypeError, ValueError):
        raise UsageError(f"expected a mapping or an iterable of pairs, not {short(items)}") from None
