"""Names the files of backups. This module is pure.

A name says all that the decisions need, so there is no index that could be lost or disagree with the directory:

    zkv-000016-20261229T095100Z-3f2a9c0d11e45b67-9be01c72-51c7e0a4-1234keys-56789bytes.zkv
    zkv-000017-20261229T095200.120Z-3f2a9c0d11e45b67-9be01c72-51c7e0a4-1234keys-56789bytes.zkv
    zkv-000018-20261229T095300.085Z-3f2a9c0d11e45b67-9be01c72-51c7e0a4-1240keys-57012bytes-after000017.zkv-increment
        number date (UTC)           cluster          lineage  schedule

The first is a full dump that stands alone, the second a full dump that begins a chain, and the third an increment. The
links of a chain have milliseconds in their dates. A program that does not know increments therefore does not take the
start of a chain for one of its own backups, which it might remove.

Backups are ordered by their numbers, because a clock can jump. The date is that of the cut. The keys and bytes are
those of the whole restore point, without the attempts that a dump has abandoned. The name of a *manual* backup ends
with `-manual.zkv`. Such a backup belongs to no schedule, so it is neither counted, compared nor removed. A name that
lacks both the schedule and that ending is of a scheduled backup whose schedule is unknown. A backup that has the mark
of an unfinished restore has `-halfrestored` after its bytes.
"""

from __future__ import annotations

import re
import zlib
from datetime import UTC, datetime, timedelta
from typing import Final, NamedTuple

from zkv.core.backups import INCREMENT_SUFFIX

_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_MILLISECOND: Final = timedelta(milliseconds=1)
_NAME: Final = re.compile(
    r"zkv-(?P<number>[0-9]{6,})-(?P<utc>[0-9]{8}T[0-9]{6}(?P<fraction>\.[0-9]{3})?Z)"
    r"-(?P<cluster>[0-9a-f]{16})-(?P<lineage>[0-9a-f]{8})(?:-(?P<schedule>[0-9a-f]{8}))?"
    r"-(?P<keys>[0-9]+)keys-(?P<bytes>[0-9]+)bytes(?P<half_restored>-halfrestored)?"
    rf"(?:(?P<manual>-manual)?\.zkv|-after(?P<parent>[0-9]{{6,}}){re.escape(INCREMENT_SUFFIX)})"
)


class Backup(NamedTuple):
    """The file of a backup. Backups sort from the oldest to the newest."""

    number: int
    name: str
    date_ms: int
    """The date in the name, which has only whole seconds unless `is_link` is set."""
    cluster: int
    lineage: int
    """Changes with each reset or adoption of shards."""
    keys: int
    data_bytes: int
    is_manual: bool
    schedule: str
    """The `schedule_id` of its schedule, or "" for a manual backup and for one whose schedule is unknown."""
    is_link: bool
    """Whether it is an increment, or a full dump that increments may follow."""
    parent: int | None
    """The number of the link that an increment continues, or None for a full dump."""
    is_protected: bool = False
    is_half_restored: bool = False

    @property
    def is_full(self) -> bool:
        """Whether the file is an ordinary dump."""
        return self.parent is None


def schedule_id(given_name: str | None, every_s: float | None) -> str:
    """Return what identifies a schedule in a directory: the name that it was given, or else its interval.

    The default name would not do, because it has the host's name, which changes with each start of a container.
    """
    return f"{zlib.crc32(ascii(given_name or float(every_s or 0)).encode()):08x}"


def utc_of(date_ms: int, *, is_link: bool) -> str:
    """Return a date as it appears in a name."""
    seconds = (_EPOCH + date_ms * _MILLISECOND).strftime("%Y%m%dT%H%M%S")
    return f"{seconds}.{date_ms % 1000:03}Z" if is_link else f"{seconds}Z"


def name_of(
    number: int,
    utc: str,
    cluster: int,
    lineage: int,
    keys: int,
    data_bytes: int,
    schedule: str = "",
    *,
    parent: int | None = None,
    is_half_restored: bool = False,
) -> str:
    """Return the name of a backup, which is manual if it has no `schedule`. `utc` is from `utc_of`."""
    start = f"zkv-{number:06}-{utc}-{cluster:016x}-{lineage:08x}"
    size = f"{keys}keys-{data_bytes}bytes"
    if is_half_restored:
        size += "-halfrestored"
    if not schedule:
        return f"{start}-{size}-manual.zkv"
    if parent is None:
        return f"{start}-{schedule}-{size}.zkv"
    return f"{start}-{schedule}-{size}-after{parent:06}{INCREMENT_SUFFIX}"


def parse_name(name: str) -> Backup | None:
    """Return the backup in a file, or None if `name_of` has not produced its name."""
    found = _NAME.fullmatch(name)
    if not found:
        return None
    try:
        date = datetime.fromisoformat(found["utc"])
    except ValueError:
        return None
    return Backup(
        number=int(found["number"]),
        name=name,
        date_ms=(date - _EPOCH) // _MILLISECOND,
        cluster=int(found["cluster"], 16),
        lineage=int(found["lineage"], 16),
        keys=int(found["keys"]),
        data_bytes=int(found["bytes"]),
        is_manual=bool(found["manual"]),
        schedule=found["schedule"] or "",
        is_link=bool(found["fraction"]),
        parent=int(found["parent"]) if found["parent"] else None,
        is_half_restored=bool(found["half_restored"]),
    )
