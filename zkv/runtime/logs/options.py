"""The level and the format of a log."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from zkv.errors import SettingError

LEVELS: Final = ("debug", "info", "warning", "error")
FORMATS: Final = ("text", "json")
LEVEL_ENV: Final = "ZKV_LOG_LEVEL"
FORMAT_ENV: Final = "ZKV_LOG_FORMAT"


@dataclass(frozen=True, slots=True)
class LogOptions:
    """The values of --log-level and --log-format. Raises SettingError if one is invalid."""

    level: str = "info"
    format: str = "text"

    def __post_init__(self) -> None:
        for name, value, choices in (("log_level", self.level, LEVELS), ("log_format", self.format, FORMATS)):
            if value not in choices:
                raise SettingError(f"{name} must be one of {', '.join(choices)}, not {value!r}")

    @property
    def is_json(self) -> bool:
        return self.format == "json"

    def environment(self) -> dict[str, str]:
        """Return the variables for a child process."""
        return {LEVEL_ENV: self.level, FORMAT_ENV: self.format}


DEFAULT_LOGS: Final = LogOptions()
