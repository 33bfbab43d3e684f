"""Declare a setting as a field of a dataclass, read its metadata, and check its value."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import MISSING, field, fields
from functools import cache
from typing import Any, Final, NamedTuple

from zkv.errors import SettingError

# Maps the text of a field's annotation to the type that parses it.
_KINDS: Final[dict[str, type]] = {
    "int": int,
    "int | None": int,
    "float": float,
    "str": str,
    "str | None": str,
    "bool": bool,
}


class Setting(NamedTuple):
    """The metadata of one setting; see `settings_of`."""

    name: str
    """The field name, such as `lease_ms`."""
    kind: type
    """int, float, str or bool."""
    default: Any
    """The default value, or `...` if the setting is required."""
    optional: bool
    """Whether None is a valid value."""
    help: str
    unit: str
    low: float | None
    high: float | None
    env: str | None
    """The environment variable. None for settings that identify one process, which child processes must not inherit."""
    choices: tuple[str, ...]
    """The allowed values of a string setting; empty if any value is allowed."""
    flag: str
    """The command-line flag, such as `--lease-ms`."""

    def check(self, value: object) -> None:
        """Raise SettingError unless `value` has the right type and lies within the bounds."""
        if value is None and self.optional:
            return
        # isinstance() would accept a bool as an int, but `--shards true` is a mistake.
        if type(value) is not self.kind and not (self.kind is float and type(value) is int):
            raise SettingError(f"{self.name} must be {_TYPE_NAMES[self.kind]}, not {value!r}")
        if self.choices and value not in self.choices:
            raise SettingError(f"{self.name} must be one of {', '.join(self.choices)}, not {value!r}")
        if isinstance(value, int | float) and self.kind is not bool:
            if not math.isfinite(value):
                raise SettingError(f"{self.name} must be a finite number, not {value}")
            if self.low is not None and value < self.low:
                raise SettingError(
                    f"{self.name} is {value} but must be at least {format_number(self.low)} {self.unit}".rstrip()
                )
            if self.high is not None and value > self.high:
                raise SettingError(
                    f"{self.name} is {value} but must be at most {format_number(self.high)} {self.unit}".rstrip()
                )


_TYPE_NAMES: Final[dict[type, str]] = {int: "an integer", float: "a number", str: "a string", bool: "true or false"}


def format_number(value: float) -> str:
    """Return a number as text, without a fraction if it is whole."""
    return str(int(value)) if value == int(value) else str(value)


def setting(
    help: str,
    default: Any = MISSING,
    *,
    unit: str = "",
    low: float | None = None,
    high: float | None = None,
    env: str | None = "",
    choices: tuple[str, ...] = (),
    flag: str = "",
) -> Any:
    """Return a dataclass field with the metadata of a setting.

    `env` and `flag` are derived from the field name unless given. With `env=None` there is no environment variable.
    """
    metadata = {"help": help, "unit": unit, "low": low, "high": high, "env": env, "choices": choices, "flag": flag}
    return field(default=default, metadata=metadata)


@cache
def settings_of(cls: type) -> tuple[Setting, ...]:
    """Return the settings of the dataclass `cls` in order, skipping fields without metadata."""
    return tuple(_read_settings(cls))


def _read_settings(cls: type) -> Iterator[Setting]:
    for entry in fields(cls):
        meta = entry.metadata
        if "help" not in meta:
            continue
        kind = str(entry.type)
        yield Setting(
            name=entry.name,
            kind=_KINDS[kind],
            default=... if entry.default is MISSING else entry.default,
            optional=kind.endswith("None"),
            help=meta["help"],
            unit=meta["unit"],
            low=meta["low"],
            high=meta["high"],
            env="ZKV_" + entry.name.upper() if meta["env"] == "" else meta["env"],
            choices=meta["choices"],
            flag=meta["flag"] or "--" + entry.name.replace("_", "-"),
        )


def check_bounds(config: object) -> None:
    """Raise SettingError unless every setting of a dataclass instance has a valid value."""
    cls: type = type(config)
    for entry in settings_of(cls):
        entry.check(getattr(config, entry.name))
