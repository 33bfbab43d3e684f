"""Print the counts of queues and consumer groups, and their jobs, as tables or as JSON."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from zkv.cli.common.client_context import ClientContext
from zkv.cli.common.output import echo
from zkv.core.protocol.collections import STATES
from zkv.errors import ZkvError
from zkv.text.key_lines import key_text
from zkv.text.render import as_json, table
from zkv.text.tuple_keys import key_to_json

TYPE_CHECKING = False
if TYPE_CHECKING:
    from zkv.client.internal.inspection import JobInfo
    from zkv.client.internal.listing import GroupSummaries, Summaries
    from zkv.text.key_lines import Key

VALUE_CHARS: Final = 100
JOB_COLUMNS: Final = "ID", "STATE", "TIME", "TRIES", "PRIORITY", "VALUE"


def _seconds(time_ms: int | None) -> float | None:
    return None if time_ms is None else time_ms / 1000


def print_queues(context: ClientContext, queues: Summaries) -> None:
    """Print a row for each queue."""
    from zkv.monitor.job_text import age_text

    if context.json:
        for (namespace, name), row in queues.items():
            counts = dict(zip(STATES, row, strict=False), oldest_ready_s=_seconds(row.oldest_ready_ms))
            echo(as_json({"queue": name, "namespace": namespace or None, **counts}))
    elif queues:
        rows = [
            (key_text(name), namespace or "-", *row[:4], age_text(row)) for (namespace, name), row in queues.items()
        ]
        echo(table(("QUEUE", "NAMESPACE", *map(str.upper, STATES), "OLDEST READY"), rows))


def group_fields(stream: Key, group: str) -> dict[str, Any]:
    """Return the JSON fields that name a group. They include "queue", which scripts expect in every object."""
    return {"queue": stream if isinstance(stream, str) else repr(stream), "stream": key_to_json(stream), "group": group}


def print_groups(context: ClientContext, groups: GroupSummaries) -> None:
    """Print a row for each consumer group. Its JSON has all the fields of a queue's."""
    if context.json:
        for (namespace, stream, name), row in groups.items():
            counts = row._asdict() | {"oldest_ready_s": None}
            echo(as_json({**group_fields(stream, name), "namespace": namespace or None, **counts}))
    elif groups:
        rows = [(key_text(key), key_text(name), space or "-", *row) for (space, key, name), row in groups.items()]
        echo(table(("STREAM", "GROUP", "NAMESPACE", *map(str.upper, STATES), "LAG", "TRIMMED"), rows))


def job_row(job: JobInfo) -> tuple[Any, ...]:
    """Return the cells of a job for `jobs_table`."""
    from zkv.monitor.job_text import error_preview, time_text, value_preview

    previews = value_preview(job, VALUE_CHARS), error_preview(job, VALUE_CHARS)
    return key_text(job.id), job.state, time_text(job), job.tries, job.priority, *previews


def jobs_table(rows: Sequence[tuple[Any, ...]]) -> str:
    """Return a table of jobs. It has the column ERROR only if one of them has failed."""
    head = (*JOB_COLUMNS, "ERROR") if any(row[-1] for row in rows) else JOB_COLUMNS
    return table(head, [row[: len(head)] for row in rows])


def job_fields(job: JobInfo) -> dict[str, Any]:
    """Return the JSON fields of a job. None is called "error", because that field marks a failure of the command."""
    from zkv.monitor.job_text import job_value

    fields: dict[str, Any] = {"id": job.id, "state": job.state, "tries": job.tries, "priority": job.priority}
    is_past = job.state in ("ready", "dead")
    due_in_ms = job.due_in_ms
    fields["age_s"] = _seconds(max(0, -due_in_ms)) if is_past and due_in_ms is not None else None
    fields["due_in_s"] = None if is_past else _seconds(due_in_ms)
    fields["last_error"] = None if job.error is None else job.error._asdict()
    try:
        return fields | {"value": job_value(job)}
    except ZkvError as error:
        return fields | {"value_error": str(error)}
