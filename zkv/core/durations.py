"""Accept a `timedelta` wherever an argument is given in seconds, and parse and format durations such as "1h30m"."""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import timedelta
from numbers import Number
from typing import Any, Final, overload

from zkv.errors import SettingError

Duration = float | timedelta

_UNITS_S: Final = {"w": 604800, "d": 86400, "h": 3600, "min": 60, "ms": 0.001, "m": 60, "s": 1}
"""Units are lower-case, because "1M" could mean a month."""
_NUMBER: Final = r"[0-9]{1,12}(?:\.[0-9]+)?"
_PART: Final = rf"({_NUMBER}) ?({'|'.join(_UNITS_S)}) ?"


@overload
def seconds(duration: Duration) -> float: ...
@overload
def seconds(duration: Duration | None) -> float | None: ...
def seconds(duration: object) -> float | None:
    """Convert a `timedelta`, or a number of another type than int and float, to seconds.

    Any other value is returned as it is, for the caller to check.
    """
    if duration is None or isinstance(duration, (int, float)):
        return duration
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    converted: float = _foreign_seconds(duration)
    return converted


def _foreign_seconds(duration: Any) -> Any:
    """Convert a `Decimal`, a `Fraction` or a scalar of numpy to a float, and return anything else as it is."""
    with suppress(TypeError, ValueError, OverflowError):
        if type(duration).__name__ == "timedelta64":  # numpy declares it an integer, but it has a unit
            return float(duration / type(duration)(1, "s"))
        if isinstance(duration, Number) and not isinstance(duration, complex):
            return float(duration)  # type: ignore[arg-type]
    return duration


def parse_duration(text: str) -> float:
    """Return the seconds in a text such as "15m", "1h30m" or a plain number of seconds. Raises SettingError."""
    if re.fullmatch(_NUMBER, text.strip()):
        return float(text)
    if not re.fullmatch(f"(?:{_PART})+", text.strip()):
        raise SettingError(f"{text!r} is not a duration: write 90s, 15m, 1h30m, 1d or a plain number of seconds")
    return sum(float(number) * _UNITS_S[unit] for number, unit in re.findall(_PART, text))


def exact_duration(duration_s: float) -> str:
    """Format a duration for `parse_duration`, in the largest unit that divides it."""
    unit = next((unit for unit in "dhm" if duration_s % _UNITS_S[unit] == 0), "s")
    return f"{duration_s / _UNITS_S[unit]:.12g}{unit}"
