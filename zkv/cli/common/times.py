"""The type of every option whose value is a length of time."""

from __future__ import annotations

import math
import re
from contextlib import suppress
from typing import Any, Final

import click

from zkv.core.durations import parse_duration
from zkv.errors import SettingError

TIME_HELP: Final = "A time can have a unit, as in 500ms, 30s, 5m, 1h or 1d."

_UNITS: Final = {"ms": ("milliseconds", 0.001), "s": ("seconds", 1), "m": ("minutes", 60)}
"""The name and the length in seconds of each unit that a plain number can have."""


class Time(click.ParamType):  # type: ignore[type-arg]  # generic only since click 8.4
    """A time such as 30s or 1h30m, or a plain number in `unit`. The command receives a number in `unit`.

    Milliseconds are integers. `min_open` excludes `min` itself, and `finite` excludes "inf".
    """

    max_open = False

    def __init__(
        self,
        min: float | None = None,
        max: float | None = None,
        *,
        unit: str = "s",
        min_open: bool = False,
        finite: bool = False,
    ) -> None:
        self.min = min
        self.max = max
        self.unit = unit
        self.min_open = min_open
        self._finite = finite or unit == "ms"
        self._unit_name, self._unit_s = _UNITS[unit]
        self.name = "ms" if unit == "ms" else self._unit_name  # --help shows it in capitals after the flag

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Parse and check the value of a flag, an environment variable or a default."""
        try:
            number = self._parse(str(value))
            self._check(value, number)
        except SettingError as error:
            self.fail(str(error), param, ctx)
        return int(number) if self.unit == "ms" else number

    def _parse(self, text: str) -> float:
        with suppress(ValueError):
            number = float(text)
            if not math.isnan(number):
                return number
        with suppress(SettingError):
            return float(f"{parse_duration(text) / self._unit_s:.14g}")  # without the rounding error of the division
        raise SettingError(f"{text!r} is not a time: write 500ms, 30s, 5m, 1h, 1d or a number of {self._unit_name}")

    def _check(self, value: object, number: float) -> None:
        if self.min is not None and (number <= self.min if self.min_open else number < self.min):
            bound = "more than" if self.min_open else "at least"
            raise SettingError(f"{value} is too short: the time must be {bound} {self.min:.12g}{self.unit}")
        if self.max is not None and number > self.max:
            raise SettingError(f"{value} is too long: the time must be at most {self.max:.12g}{self.unit}")
        if self._finite and math.isinf(number):
            raise SettingError(f"{value} is not a finite number")
        if self.unit == "ms" and not number.is_integer():
            raise SettingError(f"{value} is not a whole number of milliseconds")


class SlurmTime(Time):
    """The time limit of a Slurm job. The command receives text for sbatch, whose own forms are left as they are."""

    def __init__(self) -> None:
        super().__init__(min=0, unit="m", finite=True)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        if re.fullmatch(r"(?i)[0-9:-]*|unlimited|infinite", value):
            return str(value)
        minutes, seconds = divmod(math.ceil(round(60 * super().convert(value, param, ctx), 6)), 60)
        return f"{minutes // 60}:{minutes % 60:02}:{seconds:02}"
