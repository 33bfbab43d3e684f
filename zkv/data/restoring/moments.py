"""Parses the time to which a restore goes back. It refuses whatever could mean two moments."""

from __future__ import annotations

import re
from datetime import UTC, datetime, time, timedelta
from typing import Final

from zkv.core.durations import parse_duration
from zkv.errors import SettingError, UsageError

_DATE: Final = re.compile(
    r"(?:(?P<day>\d{4}-\d\d-\d\d)[ T]+)?(?P<hour>\d\d?)(?P<rest>:\d\d(?::\d\d(?:\.\d+)?)?)"
    r" *(?:(?P<offset>Z|UTC|[+-]\d\d(?::?\d\d)?)|(?P<zone>[A-Z]+))?",
    re.ASCII,
)
_IN_FILE_NAME: Final = re.compile(r"\d{8}T\d{6}Z", re.ASCII)
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND: Final = timedelta(milliseconds=1)
_FORMS: Final = "write a duration such as 10m, a time of today such as 14:02, or a date such as '2027-01-09 14:02:30'"


def parse_moment(text: str, now_ms: int) -> int:
    """Return the date that `text` means at the date `now_ms`, in milliseconds since the epoch. Raises UsageError."""
    text = text.strip()
    now = _EPOCH + now_ms * _MILLISECOND
    try:
        dates = _dates_of(text, now)
    except (ValueError, OverflowError, OSError, SettingError):
        dates = []
    if not dates or dates[0] < _EPOCH:
        raise UsageError(f"{text!r} is not a time: {_FORMS}")
    if dates[0] != dates[-1]:
        raise UsageError(f"{text!r} is ambiguous, because the clocks changed then: write '{dates[0]}' or '{dates[-1]}'")
    if dates[0] > now:
        shown = now.astimezone().replace(microsecond=0)
        raise UsageError(f"{text!r} is in the future, because it is now {shown}: give the day, or the time zone")
    return (dates[0] - _EPOCH) // _MILLISECOND


def _dates_of(text: str, now: datetime) -> list[datetime]:
    """Return the dates that a text can mean, with their zones."""
    if _IN_FILE_NAME.fullmatch(text):
        return [datetime.fromisoformat(text)]
    found = _DATE.fullmatch(text)
    if found is None:
        has_unit = text[-1:].isalpha()  # a plain number could also be a point's number or a Unix time
        return [now - timedelta(seconds=parse_duration(text))] if has_unit else []
    offset = (found["offset"] or "").replace("UTC", "Z")
    clock = time.fromisoformat(f"{found['hour']:0>2}{found['rest']}{offset}")
    day = datetime.fromisoformat(found["day"]) if found["day"] else now.astimezone(clock.tzinfo)
    date = datetime.combine(day, clock)
    if offset:
        return [date]
    local = [date.replace(fold=fold).astimezone() for fold in (0, 1)]
    return [each for each in local if found["zone"] in (None, each.tzname())]
