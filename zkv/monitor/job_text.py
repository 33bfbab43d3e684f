"""Describe queues and jobs for people. Values are decoded without running or importing any code of the application."""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Any, Final

from zkv.client.internal.inspection import JobInfo
from zkv.client.internal.keys import Key
from zkv.client.internal.listing import QueueSummary
from zkv.client.internal.queues import MISSING_VALUE
from zkv.core.protocol import wire
from zkv.errors import ZkvError
from zkv.monitor.summaries import format_duration
from zkv.text.opaque_values import DISPLAY_ENCODING
from zkv.text.render import as_text, byte_count

DECODED_BYTES: Final = 2**18
"""A larger value is not decoded for a preview, because its objects could take a hundred times its size."""
_TIMES: Final = {"ready": "for {}", "delayed": "due in {}", "taken": "times out in {}", "dead": "for {}"}


def age_text(summary: QueueSummary) -> str:
    """Return the age of a queue's oldest ready job."""
    if summary.oldest_ready_ms is None:
        return "unknown" if summary.ready else "-"
    return format_duration(summary.oldest_ready_ms)


def time_text(job: JobInfo) -> str:
    """Return how long a job has been in its state, or how long it will remain in it."""
    if job.due_in_ms is None:
        return "-"
    return _TIMES[job.state].format(
        format_duration(-job.due_in_ms if job.state in ("ready", "dead") else job.due_in_ms)
    )


def job_value(job: JobInfo) -> Any:
    """Return the value of a job for display. Raises ZkvError if it is missing or cannot be decoded."""
    if job.stored is None or job.stored == MISSING_VALUE:
        raise ZkvError("the value was evicted or deleted")
    return DISPLAY_ENCODING.decode(job.stored)


def value_preview(job: JobInfo, chars: int) -> str:
    """Return the value of a job as one printable line of at most `chars` characters."""
    try:
        if isinstance(job.stored, str | bytes):
            text = as_text(_celery_call(job.stored) or job.stored[: chars + 1])
        elif (size := len(wire.pack(job.stored))) > DECODED_BYTES:
            text = f"(a value of {byte_count(size)})"
        else:
            text = as_text(job_value(job))
    except (ZkvError, RecursionError) as error:
        text = as_text(f"({error})")
    return _shortened(text, chars)


def error_preview(job: JobInfo, chars: int) -> str:
    """Return the type and message of a job's last error as one printable line of at most `chars` characters, or ""."""
    return "" if job.error is None else _shortened(as_text(str(job.error)), chars)


def error_report(job: JobInfo) -> str:
    """Return the type, message and traceback of a job's last error as printable lines, or ""."""
    error = job.error
    if error is None:
        return ""
    lines = error.traceback.rstrip("\n").split("\n") if error.traceback else []
    if not error.traceback.endswith(f"{error}\n"):  # the traceback has shortened it, or ends with something else
        lines = [str(error), *lines]
    return "\n".join(map(as_text, lines))


def key_label(key: Key) -> str:
    """Return the key of a stream or the name of a group as valid Unicode, which may have control characters."""
    if isinstance(key, tuple):
        return repr(key)
    return (key.encode(errors="surrogateescape") if isinstance(key, str) else key).decode(errors="backslashreplace")


def _shortened(text: str, chars: int) -> str:
    return text if len(text) <= chars else text[: chars - 1] + "…"


def _celery_call(value: str | bytes) -> str | None:
    """Return the task and its arguments from the headers of a Celery message. Its body may be a pickle."""
    if isinstance(value, str) and len(value) <= DECODED_BYTES and '"argsrepr"' in value:
        with suppress(ValueError, KeyError, TypeError, RecursionError):
            headers = json.loads(value)["headers"]
            keywords = "" if headers["kwargsrepr"] == "{}" else f" {headers['kwargsrepr']}"
            return f"task {headers['task']} {headers['argsrepr']}{keywords}"
    return None
