"""The times at which a periodic job is due. All times are Unix times in seconds."""

from __future__ import annotations

import math
from dataclasses import dataclass
from datetime import UTC, datetime, tzinfo
from typing import Final
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from zkv.errors import UsageError

CRON_FIELDS: Final = 5


@dataclass(frozen=True)
class Interval:
    """The multiples of a number of seconds, so that all workers agree on them whenever they have started."""

    length_s: int
    zone: tzinfo = UTC

    def __str__(self) -> str:
        return f"every {self.length_s} s"

    def first_after(self, time_s: float) -> int:
        """Return the first period that is later than a time."""
        return (math.floor(time_s) // self.length_s + 1) * self.length_s


@dataclass(frozen=True)
class Cron:
    """The times that match a cron line. When the clocks change, cronsim follows the rules of Debian's cron."""

    line: str
    zone: tzinfo

    def __str__(self) -> str:
        return f"{self.line} in {self.zone}"

    def first_after(self, time_s: float) -> int:
        """Return the first period that is later than a time. Raises UsageError if there is none."""
        from cronsim import CronSim

        for match in CronSim(self.line, datetime.fromtimestamp(time_s, self.zone)):
            # In an hour that is repeated, a fixed time refers to its first occurrence, which may have passed.
            if match.timestamp() > time_s:
                return round(match.timestamp())
        raise UsageError(f"the cron line {self.line!r} matches no date")


Schedule = Interval | Cron


def parse_interval(length_s: float) -> Interval:
    """Return the schedule of `--every`. Raises UsageError."""
    if length_s != round(length_s):
        raise UsageError(f"--every must be a whole number of seconds, not {length_s:g}")
    return Interval(round(length_s))


def parse_cron(line: str, zone_name: str | None, time_s: float) -> Cron:
    """Return the schedule of `--cron` and `--timezone`. Raises UsageError unless it has a period after `time_s`."""
    from cronsim import CronSimError

    fields = line.split()
    if len(fields) != CRON_FIELDS:
        raise UsageError(
            f"the cron line {line!r} must have five fields: the minute, hour, day of the month, month and day of the "
            'week, as in --cron "0 3 * * *"'
        )
    schedule = Cron(" ".join(fields), _zone(zone_name))
    try:
        schedule.first_after(time_s)
    except CronSimError as error:
        raise UsageError(f"the cron line {line!r} is invalid: {str(error).lower()}") from None
    return schedule


def _zone(name: str | None) -> tzinfo:
    if name is None or name == "UTC":  # this needs no database of time zones
        return UTC
    try:
        return ZoneInfo(name)
    except (ZoneInfoNotFoundError, ValueError, OSError):
        raise UsageError(
            f"the time zone {name!r} is unknown: write a name such as Europe/Berlin, or run `pip install tzdata` if "
            "this machine has no time zones"
        ) from None
