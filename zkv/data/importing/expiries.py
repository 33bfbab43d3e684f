"""Reads the expiries in the cells of a CSV file and in the fields of a JSON file, as durations or as dates."""

from __future__ import annotations

import math
import re
import shlex
import time
from collections import Counter
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, tzinfo
from functools import lru_cache
from typing import Final, NamedTuple

from zkv.client.internal.keys import TTL_LIMIT_S
from zkv.data.importing.records import BadInput, ReadOptions, ttl_to_ms
from zkv.errors import UsageError
from zkv.values.codes import short

EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
MILLISECOND: Final = timedelta(milliseconds=1)

_DAY_S: Final = 86_400
_UNITS_S: Final = {"milliseconds": 0.001, "seconds": 1, "minutes": 60, "hours": 3600, "days": _DAY_S}
_UNIT_WORDS: Final = {
    **dict.fromkeys(("pttl", "pexpire", "ttlms", "ms", "msec", "millis", "milliseconds"), "milliseconds"),
    **dict.fromkeys(("mins", "minute", "minutes"), "minutes"),
    **dict.fromkeys(("hr", "hrs", "hour", "hours"), "hours"),
    **dict.fromkeys(("day", "days"), "days"),
}
_OTHER_UNIT: Final = re.compile(r"\b(m|min|h|d|us|ns|(micro|nano)(second)?s?|(week|month|year)s?)\b")
"""Units that are ambiguous, or that --ttl-format does not offer."""
_DURATION_NAME: Final = re.compile(
    r"\b((?<!absolute )p?ttl|ttlms|time to live|lifetime$|max age|expires? (in|after))\b"
)
_DATE_NAME: Final = re.compile(r"\b(p?expir\w*|exp|valid (until|to)|absolute ttl)\b")
_NEVER_WORDS: Final = frozenset(
    {"", "-", "null", "nil", "(nil)", "\\n", "none", "nan", "nat", "na", "n/a", "#n/a", "<na>", "false"}
    | {"never", "inf", "+inf", "infinity", "forever", "persistent", "no expiry", "no limit"}
)
_NEVER_DATE: Final = re.compile(r"0000-00-00|0001-01-01|9999-12-31")
"""The dates that MySQL, Go and many databases write for "no date"."""
_EPOCH_DATE: Final = re.compile(r"1970-01-01|1969-12-31")
"""The dates that result from converting 0 and -1, in any time zone."""
_TIMEDELTA: Final = re.compile(r"([0-9]{1,9}) days?,?(?: ([0-9]{1,2}):([0-9]{2}):([0-9]{2}(?:\.[0-9]{1,9})?))?")
_ISO_DURATION: Final = re.compile(
    r"P(?=T?[0-9])(?:([0-9]{1,9})D)?(?:T(?:([0-9]{1,9})H)?(?:([0-9]{1,9})M)?(?:([0-9]{1,10}(?:\.[0-9]{1,9})?)S)?)?"
)
"""Like `_TIMEDELTA`, it has groups for the days, the hours, the minutes and the seconds."""
_NUMBER: Final = re.compile(r"-?[0-9]{1,20}(\.[0-9]{1,20})?(e[-+]?[0-9]{1,2})?")
"""R writes 1e+05. A spreadsheet's 1.8E+12 is not accepted, because it has been rounded."""
_GROUPED_NUMBER: Final = re.compile(r"[1-9][0-9]{0,2}\.[0-9]{3}")
"""1.500 means different numbers in different countries."""
_COMPACT_DATE: Final = re.compile(r"20[0-9]{2}(0[1-9]|1[0-2])(0[1-9]|[12][0-9]|3[01])")
_FIRST_UNIX_S: Final = 10**9
"""A smaller number would be a date before September 2001, so it is not a Unix time."""
_FIRST_UNIX_MS: Final = 260 * 10**9
"""In seconds, this would be a date after the year 9999. In milliseconds, it is one in 1978."""
_NUMBER_LIMIT: Final = 10**15
_VERY_LONG_S: Final = frozenset(
    {10**9, 2**31 - 1} | {years * days * _DAY_S for years in (50, 100) for days in (365, 365.25)}
)
"""The durations that programs use for "very long". They are not taken for Unix times."""
_LAST_UNIX_S: Final = 253_402_300_799
"""The end of the year 9999."""
_IGNORE: Final = "or pass --ttl-format ignore to import the keys without their expiries"
_REMARKS: Final = {
    "missing": "the TTL -2, which Redis reports for a missing key, was read as expired {}",
    "distant": "a date that is over 100 years away was read as no expiry {}",
    "short": "a number was read as a duration from the time of the import {}; --ttl-format selects its unit",
}


class Expiry(NamedTuple):
    """The fields of a `Record` that have the same names."""

    expires_ms: int = 0
    ttl_ms: int = 0


NEVER: Final = Expiry()
_EXPIRED: Final = Expiry(expires_ms=1)


class _Name(NamedTuple):
    """What the name of a column or a field says about its content."""

    is_expiry: bool
    suggests_date: bool
    unit: str
    has_other_unit: bool


@lru_cache(maxsize=256)
def _meaning(name: str) -> _Name:
    words = re.sub(r"[\W_]+|(?<=[a-z])(?=[A-Z])", " ", name).lower()
    is_duration = bool(_DURATION_NAME.search(words))
    is_date = bool(_DATE_NAME.search(words))
    units = [_UNIT_WORDS[word] for word in words.split() if word in _UNIT_WORDS]
    unit = units[0] if units else "seconds"
    has_other_unit = not units and bool(_OTHER_UNIT.search(words))
    return _Name(is_duration or is_date, is_date and not is_duration, unit, has_other_unit)


def is_expiry_name(name: str) -> bool:
    """Return whether a column or a field has a name such as "TTL", "ttl_ms" or "expiresAt"."""
    return len(name) <= 40 and _meaning(name).is_expiry


def as_argument(name: str) -> str:
    """Return a name as it is typed in a shell. A name that is not safe to print is escaped instead."""
    return shlex.quote(name) if name.isprintable() and len(name) <= 60 else short(name)


def describe_unused_expiry(subject: str, argument: str) -> str:
    """Return the error for a column or a field that seems to hold expiries, and that no option has selected."""
    return f"{subject} seems to hold expiries: pass --ttl-column {argument} if the keys should expire, {_IGNORE}"


class ExpiryReader:
    """Converts the expiries of one file, and counts those whose meaning it had to assume. Raises BadInput."""

    def __init__(self, options: ReadOptions) -> None:
        self._format = options.ttl_format
        self._zone = _find_zone(options.time_zone) if options.time_zone else None
        self._now_s = time.time()
        self._counts: Counter[str] = Counter()
        self._first_lines: dict[str, int] = {}
        self._shortest_ms = math.inf
        self._longest_ms = 0

    def read(self, value: object, name: str, line: int, *, is_date: bool = False) -> Expiry:
        """Return the expiry that `value` stands for in the column or field `name`. Raises UsageError.

        `is_date` says that the field is known to hold dates.
        """
        if self._format == "ignore" or value is None or value is False:
            return NEVER
        if isinstance(value, str):
            return self._read_text(value.strip(), name, line, is_date)
        if isinstance(value, int | float) and not isinstance(value, bool):
            return self._read_number(value, name, line, is_date)
        raise UsageError(f"the expiry {short(value)} is not a number or a date: correct it, {_IGNORE}")

    def notes(self) -> Iterator[str]:
        """Yield what was assumed."""
        if self._format == "ignore":
            yield "the expiries in the file were ignored"
        for kind, count in self._counts.items():
            line = self._first_lines[kind]
            where = f"in line {line}" if count == 1 else f"in {count:,} entries, the first in line {line}"
            yield _REMARKS[kind].format(where)
        if self._longest_ms == self._shortest_ms:
            yield f"every TTL in the file is {_describe(self._longest_ms)}"
        elif self._longest_ms:
            yield f"the TTLs in the file range from {_describe(self._shortest_ms)} to {_describe(self._longest_ms)}"

    def _remark(self, kind: str, line: int) -> None:
        self._counts[kind] += 1
        self._first_lines.setdefault(kind, line)

    def _read_text(self, text: str, name: str, line: int, is_date: bool) -> Expiry:
        if text.lower() in _NEVER_WORDS or _NEVER_DATE.match(text):
            return NEVER
        if _GROUPED_NUMBER.fullmatch(text):
            raise UsageError(f"the TTL {short(text)} could have decimals or thousands: write a whole number")
        if _NUMBER.fullmatch(text):
            return self._read_number(int(text) if text.isdecimal() else float(text), name, line, is_date)
        duration = _TIMEDELTA.fullmatch(text) or _ISO_DURATION.fullmatch(text)
        if duration and not is_date:
            days, hours, minutes, seconds = map(float, duration.groups("0"))
            total_s = days * _DAY_S + hours * 3600 + minutes * 60 + seconds
            return self._duration(total_s, "seconds") if total_s else self._read_number(0, name, line, is_date)
        return self._read_date(text, line)

    def _read_number(self, number: float, name: str, line: int, is_date: bool) -> Expiry:
        if number in (-1, math.inf, _LAST_UNIX_S) or (isinstance(number, float) and math.isnan(number)):
            return NEVER
        if number == 0:
            if not self._format:
                raise UsageError(
                    "the expiry 0 can mean that the key never expires, or in Redis that it is about to: write -1 or "
                    "remove the entry, or pass --ttl-format with the format of the other expiries to read 0 as never"
                )
            return NEVER
        if number == -2:
            self._remark("missing", line)
            return _EXPIRED
        if not 0 < number < _NUMBER_LIMIT:
            raise UsageError(f"the expiry {short(number)} is out of range: write -1 for no expiry, {_IGNORE}")
        if is_date or self._format == "date":
            return self._read_numeric_date(number, line)
        if self._format:
            return self._duration(number, self._format)
        return self._read_by_name(number, _meaning(name), line)

    def _read_by_name(self, number: float, name: _Name, line: int) -> Expiry:
        """Read a positive number whose meaning no option has given."""
        seconds = number * _UNITS_S[name.unit]
        could_be_unix = min(seconds, number) >= _FIRST_UNIX_S
        is_unix = could_be_unix and seconds not in _VERY_LONG_S
        is_compact = name.unit == "seconds" and _is_compact_date(number)
        if name.suggests_date and (is_unix or is_compact):
            return self._read_numeric_date(number, line)
        if could_be_unix:
            advice = "pass --ttl-format date if it is a date"
            if seconds <= TTL_LIMIT_S:
                advice += f", or --ttl-format {name.unit} if it is a duration"
            raise UsageError(f"the TTL {short(number)} could be a Unix time: {advice}")
        if name.has_other_unit:
            raise UsageError(
                f"the name of the TTL {short(number)} leaves its unit in doubt: pass --ttl-format with one of "
                f"{', '.join(_UNITS_S)}"
            )
        if name.suggests_date:
            self._remark("short", line)
        return self._duration(number, name.unit)

    def _read_numeric_date(self, number: float, line: int) -> Expiry:
        if _is_compact_date(number):
            return self._read_date(str(int(number)), line)
        if number < _FIRST_UNIX_S:
            raise UsageError(
                f"the date {short(number)} is too small for a Unix time: if it is a duration, select it with "
                "--ttl-column and pass --ttl-format seconds"
            )
        return self._date(_unix_ms(number), line)

    def _read_date(self, text: str, line: int) -> Expiry:
        try:
            date = datetime.fromisoformat(re.sub(r" ?(UTC|GMT)$", "Z", text))
        except ValueError:
            raise UsageError(
                f"the expiry {short(text)} is not a plain number or a date such as 2030-01-31T12:00:00Z: correct it, "
                f"{_IGNORE}"
            ) from None
        expires_ms = (date.replace(tzinfo=date.tzinfo or self._zone or UTC) - EPOCH) // MILLISECOND
        has_zone = date.tzinfo is not None or self._zone is not None
        if not has_zone and not self._is_distant(expires_ms):
            raise UsageError(f"the date {short(text)} has no time zone: pass --time-zone with UTC or a zone's name")
        if _EPOCH_DATE.match(text) and self._format != "date":
            raise UsageError(
                f"the date {short(text)} may be a converted 0 or -1: write -1 if the key does not expire, or pass "
                "--ttl-format date to skip it as expired"
            )
        return self._date(expires_ms, line)

    def _is_distant(self, expires_ms: int) -> bool:
        return expires_ms / 1000 > self._now_s + TTL_LIMIT_S

    def _date(self, expires_ms: int, line: int) -> Expiry:
        if self._is_distant(expires_ms):
            self._remark("distant", line)
            return NEVER
        return Expiry(expires_ms=max(1, expires_ms))  # 0 would mean no expiry

    def _duration(self, number: float, unit: str) -> Expiry:
        seconds = number * _UNITS_S[unit]
        if not 0.001 <= seconds <= TTL_LIMIT_S:
            raise UsageError(
                f"a TTL of {short(number)} {unit} is not between a millisecond and 100 years: write -1 for no expiry, "
                "or pass --ttl-format with another unit or with date"
            )
        ttl_ms = ttl_to_ms(seconds)
        self._shortest_ms = min(self._shortest_ms, ttl_ms)
        self._longest_ms = max(self._longest_ms, ttl_ms)
        return Expiry(ttl_ms=ttl_ms)


def _describe(ttl_ms: float) -> str:
    """Return a duration in the largest unit of which it has at least two, such as "41.7 days"."""
    seconds = ttl_ms / 1000
    unit = next((unit for unit in reversed(_UNITS_S) if seconds >= 2 * _UNITS_S[unit]), "milliseconds")
    number = f"{seconds / _UNITS_S[unit]:,.1f}".removesuffix(".0")
    return f"{number} {unit}"


def _unix_ms(number: float) -> int:
    """Convert a Unix time in seconds or in milliseconds."""
    return round(number if number >= _FIRST_UNIX_MS else 1000 * number)


def _is_compact_date(number: float) -> bool:
    """Return whether a number is like 20300131."""
    return number == int(number) and bool(_COMPACT_DATE.fullmatch(str(int(number))))


def _find_zone(name: str) -> tzinfo:
    if name.upper() == "UTC":  # needs no database of time zones
        return UTC
    from zoneinfo import ZoneInfo

    try:
        return ZoneInfo(name)
    except (LookupError, ValueError, OSError):
        raise BadInput(f"--time-zone {short(name)} is unknown: use UTC, or a name such as Europe/Paris") from None
