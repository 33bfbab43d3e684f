"""Describe the automatic backups in the manager's status."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping
from typing import Any

from zkv.core.durations import exact_duration
from zkv.text.render import byte_count, counted, rough_duration


def backup_lines(status: Mapping[str, Any]) -> list[str]:
    """Return the lines about all schedules."""
    return [line for schedule in status["backups"] for line in _lines(schedule)]


def _lines(schedule: Mapping[str, Any]) -> Iterator[str]:
    directory = schedule["directory"]
    last = "there is no good one yet"
    if schedule["file"]:
        size = f"{counted(schedule['keys'], 'key')}, {byte_count(schedule['bytes'])}"
        age = rough_duration(schedule["age_s"])
        last = f"the last good one {f'is {age} old' if schedule['every_s'] else f'was made {age} ago'} ({size})"
    if schedule["every_s"]:
        yield f"backups every {exact_duration(schedule['every_s'])} to {directory}: {last}"
    else:
        forget = shlex.join(["zkv", "admin", "backup", "--forget", "--name", schedule["name"]])
        yield f"single backups to {directory}: {last}; `{forget}` removes this line"
    if schedule["error"]:
        yield f"the last backup FAILED: {schedule['error']}"
    elif schedule["overdue"]:
        yield (
            f"the next backup is OVERDUE: check that its process ({schedule['name']}) runs and that its disk responds, "
            "or run `zkv admin backup --forget` if these backups were ended on purpose"
        )
    if schedule["protected"]:
        earlier = schedule["protected"] - 1
        others = f", like {counted(earlier, 'earlier backup')}," if earlier else ""
        yield (
            f"the cluster has LOST DATA or shrunk since the backup {schedule['newest_protected']}, which{others} "
            "stays until you delete its mark, FILE.protected: see what is missing with `zkv admin load FILE "
            "--dry-run`, and load only those keys with --key, --prefix or --if-absent"
        )
    if schedule["foreign"]:
        yield f"{directory} also holds {counted(schedule['foreign'], 'backup')} of other clusters; none is removed"
