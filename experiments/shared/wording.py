"""Helpers for the `quotes` functions, which supply the numbers in the report."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any


def number(value: float) -> str:
    """Format a number with two significant digits, or with all digits before the point: 0.43, 3.1, 27, 5,812."""
    if value >= 9.95 or not value:
        return f"{value:,.0f}"
    return f"{value:.1f}" if value >= 0.995 else f"{value:.2g}"


def newest(records: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Return the newest record; a quick run counts only if there is no other."""
    return ([one for one in records if not one.get("quick")] or list(records))[-1]
