"""Names the files of backups, and decides which of them may be removed. This module is pure.

A name says all that the decision needs, so there is no index that could be lost or disagree with the directory:

    zkv-000017-20261229T095200Z-3f2a9c0d11e45b67-9be01c72-1234keys.zkv
        number time (UTC)       cluster          lineage

Backups are ordered by their numbers. The time is only for people, because a clock can jump.

A backup is *protected* if the cluster has lost data since, so that backups of the damaged cluster cannot displace it:

- It is the last one before shards were reset. The *lineage* changes with each reset.
- It has more than `SHRINK_FACTOR` times the keys or bytes of the newest backup. Of several such backups, an older one
  is protected only if it exceeds the newer protected ones by `STEP_FACTOR`, which bounds their total size. This
  protection ends when the data is back.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

SHRINK_FACTOR: Final = 2
STEP_FACTOR: Final = 1.25
_NAME: Final = re.compile(r"zkv-([0-9]{6,})-[0-9]{8}T[0-9]{6}Z-([0-9a-f]{16})-([0-9a-f]{8})-([0-9]+)keys\.zkv")


class Backup(NamedTuple):
    """The file of a backup. Backups sort from the oldest to the newest."""

    number: int
    name: str
    cluster: int
    lineage: int
    keys: int
    bytes: int


def name_of(number: int, utc: str, cluster: int, lineage: int, keys: int) -> str:
    """Return the name of a backup. `utc` is a time such as 20261229T095200Z."""
    return f"zkv-{number:06}-{utc}-{cluster:016x}-{lineage:08x}-{keys}keys.zkv"


def parse_name(name: str, size: int) -> Backup | None:
    """Return the backup in a file of `size` bytes, or None if `name_of` has not produced its name."""
    found = _NAME.fullmatch(name)
    return found and Backup(int(found[1]), name, int(found[2], 16), int(found[3], 16), int(found[4]), size)


def protected(backups: Sequence[Backup]) -> list[Backup]:
    """Return those of one cluster's sorted backups that are protected, from the oldest to the newest."""
    if not backups:
        return []
    found = []
    newer = backups[-1]
    keys_limit: float = SHRINK_FACTOR * newer.keys
    bytes_limit: float = SHRINK_FACTOR * newer.bytes
    for backup in reversed(backups[:-1]):
        if backup.lineage != newer.lineage or backup.keys > keys_limit or backup.bytes > bytes_limit:
            found.append(backup)
            keys_limit = max(keys_limit, STEP_FACTOR * backup.keys)
            bytes_limit = max(bytes_limit, STEP_FACTOR * backup.bytes)
        newer = backup
    return found[::-1]


def removable(backups: Sequence[Backup], keep: int) -> list[Backup]:
    """Return those of one cluster's sorted backups that are neither among the newest `keep` nor protected."""
    assert keep >= 1
    spared = set(protected(backups))
    return [backup for backup in backups[:-keep] if backup not in spared]
