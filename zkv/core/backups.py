"""What the launcher, a backup process and the manager exchange about automatic backups.

A *backup* is here a verified dump or increment in a directory (`zkv.data.backups`), and not a replica of a shard.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from zkv.core.protocol import wire
from zkv.errors import SettingError

DEFAULT_EVERY_S: Final = 60.0
FULL_EVERY_S: Final = 3600.0
"""A schedule makes a full dump at least this often. With a shorter interval, it makes increments in between."""
DEFAULT_KEEP: Final = 24
"""Number of backups that a schedule without increments keeps."""
MIN_EVERY_S: Final = 0.1
MAX_EVERY_S: Final = 366 * 86400.0
LAUNCHER: Final = "launcher"
"""The name under which the backup process of a launcher reports."""
MANUAL: Final = "manual"
"""The name under which all backups without an interval are reported."""
INCREMENT_SUFFIX: Final = ".zkv-increment"
"""Ends the name of a backup that holds only the changes since the one before it."""
TEXT_LIMIT: Final = 500
"""Number of characters that the manager keeps of each text in a report."""


@dataclass(frozen=True, slots=True)
class BackupSchedule:
    """Where backups are written, how often, and how many are kept. Raises SettingError for an invalid value."""

    directory: str
    every_s: float | None = DEFAULT_EVERY_S
    """None for a backup that is not expected to be repeated."""
    keep: int | None = None
    """The number of restore points to keep, if the user has chosen one."""

    def __post_init__(self) -> None:
        every_s = self.every_s
        keep = self.keep
        if not self.directory or "\0" in self.directory:
            raise SettingError(f"backup_dir must name a directory, not {self.directory!r}")
        if every_s is not None and not (type(every_s) in (int, float) and MIN_EVERY_S <= every_s <= MAX_EVERY_S):
            raise SettingError(f"backup_every must be from {MIN_EVERY_S} seconds to a year, not {every_s!r} seconds")
        if keep is not None and not (type(keep) is int and keep >= 1):
            raise SettingError(f"backup_keep must be a whole number of at least 1, not {keep!r}")

    @property
    def is_manual(self) -> bool:
        """Whether its backups belong to no schedule, so that none is removed."""
        return self.every_s is None and self.keep is None

    @property
    def is_incremental(self) -> bool:
        """Whether it makes increments between its full dumps."""
        return self.every_s is not None and self.every_s < FULL_EVERY_S

    @property
    def kept_count(self) -> int | None:
        """The number of restore points to keep, or None for those of the last day and a few older ones."""
        if self.keep is None and not self.is_incremental:
            return DEFAULT_KEEP
        return self.keep


class GoodBackup(NamedTuple):
    """A backup that was verified."""

    file: str
    started_ms: int
    """The cluster time at which its dump began. It has every write that was acknowledged before."""
    keys: int
    bytes: int
    """The size of its restore point as a full dump."""
    duration_s: float = 0.0
    """How long it took to write and verify; 0 if another process wrote it."""


class BackupReport(NamedTuple):
    """The state of one schedule. A backup process repeats its report, so that a manager without state learns it."""

    name: str
    """Identifies the schedule. A report replaces the earlier one of the same name."""
    directory: str
    every_s: float | None
    good: GoodBackup | None = None
    """The newest good backup that the process knows."""
    error: str = ""
    """Why the last attempt failed, if it did."""
    protected: int = 0
    """Number of backups that are kept because the cluster has lost data since (`zkv.data.backups.retention`)."""
    newest_protected: str = ""
    foreign: int = 0
    """Number of backups of other clusters in the directory."""

    def to_wire(self) -> dict[str, Any]:
        """Return the report as plain values."""
        good = self.good._asdict() if self.good else None
        return self._asdict() | {"good": good}

    @classmethod
    def from_wire(cls, fields: Mapping[str, Any]) -> BackupReport:
        """Parse the output of `to_wire`, and ignore unknown fields. Raises one of `wire.UNPARSABLE`."""
        good = fields["good"]
        every_s = fields["every_s"]
        if good is not None:
            numbers = (wire.number(good[name], 2**62) for name in ("started_ms", "keys", "bytes"))
            good = GoodBackup._make((_text(good["file"]), *numbers, wire.real(good["duration_s"], MAX_EVERY_S)))
        return cls(
            _text(fields["name"]),
            _text(fields["directory"]),
            None if every_s is None else wire.real(every_s, MAX_EVERY_S),
            good,
            _text(fields["error"]),
            wire.number(fields["protected"]),
            _text(fields["newest_protected"]),
            wire.number(fields["foreign"]),
        )


def _text(item: object) -> str:
    return wire.text(item)[:TEXT_LIMIT]
