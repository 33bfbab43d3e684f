"""Converts the fields that describe the state of a job or a pending entry to JSON and back.

`owner` names the JSON object in messages, as in "a job". A missing field is 0 or false. Invalid ones raise UsageError.
"""

from __future__ import annotations

from typing import Any

from zkv.client.internal.queues import EXPIRED, JobError, error_of
from zkv.core.limits import TTL_LIMIT_MS
from zkv.core.protocol.collections import CAUSE_BYTES, EXPIRED_CAUSE
from zkv.errors import UsageError
from zkv.values.codes import short


def number_in(fields: dict[str, Any], name: str, owner: str, low: int = 0, high: int = 2**63 - 1) -> int:
    """Return an integer field."""
    value = fields.get(name, 0)
    if type(value) is not int or not low <= value <= high:
        raise UsageError(f"the field {name} of {owner} is {short(value)}: give an integer from {low} to {high}")
    return value


def ms_in(fields: dict[str, Any], name: str, owner: str, most_ms: int = TTL_LIMIT_MS) -> int:
    """Return a field that has a number of seconds, in milliseconds."""
    value = fields.get(name, 0)
    if type(value) not in (int, float) or not 0 <= value <= most_ms // 1000:
        raise UsageError(f"the field {name} of {owner} is {short(value)}: give a number from 0 to {most_ms // 1000}")
    return round(1000 * float(value))


def flag_in(fields: dict[str, Any], name: str, owner: str) -> bool:
    """Return a boolean field."""
    value = fields.get(name, False)
    if type(value) is not bool:
        raise UsageError(f"the field {name} of {owner} is {short(value)}: give true or false")
    return value


def cause_to_json(cause: bytes) -> dict[str, str] | None:
    """Return the object that describes the cause of a failure, or None if there is none."""
    error = error_of(cause)
    return None if error is None else {name: text for name, text in error._asdict().items() if text}


def cause_from_json(fields: Any) -> bytes:
    """Return the cause that an object describes, or b"" for None. The end of a long one is cut off."""
    if fields is None:
        return b""
    is_valid = isinstance(fields, dict) and fields.get("type") and fields.keys() <= set(JobError._fields)
    if not (is_valid and all(isinstance(text, str) for text in fields.values())):
        raise UsageError(
            f"the error {short(fields)} is invalid: write an object with the string type, and optionally the strings "
            "message and traceback"
        )
    error = JobError._make(fields.get(name, "") for name in JobError._fields)
    if error == EXPIRED:
        return EXPIRED_CAUSE
    text = "\0".join(part.replace("\0", "\\x00") for part in error)
    return text.encode(errors="backslashreplace")[:CAUSE_BYTES].decode(errors="ignore").encode()
