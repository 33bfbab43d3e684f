"""Describe the automatic backups in the manager's status."""

from __future__ import annotations

import re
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
        yield _describe_loss(schedule)
    if schedule["foreign"]:
        yield f"{directory} also holds {counted(schedule['foreign'], 'backup')} of other clusters; none is removed"


def _describe_loss(schedule: Mapping[str, Any]) -> str:
    name = schedule["newest_protected"]
    number = re.match(r"zkv-0*([0-9]+)-", name)
    point = number[1] if number else "NUMBER"
    preview = shlex.join(["zkv", "admin", "restore", schedule["directory"], "--point", point, "--dry-run"])
    earlier = schedule["protected"] - 1
    others = f", like {counted(earlier, 'earlier backup')}" if earlier else ""
    return (
        f"the cluster has LOST DATA or shrunk since the backup {name}, which is protected{others}: see what is missing "
        f"with `{preview}`. If the keys were deleted on purpose or by a restore, delete the backup's mark, whose name "
        "adds .protected"
    )
