"""Converts the bounds and the groups of a stream to JSON and back. docs/reference/transfer.md describes the fields."""

from __future__ import annotations

from typing import Any, Final

from zkv.client.internal.streams import Bounds, GroupPart, id_text, packed_id
from zkv.core.limits import TTL_LIMIT_MS
from zkv.core.protocol.groups import WORKERS, PendingRun
from zkv.core.protocol.streams import ZERO_ID
from zkv.data.json.states import cause_from_json, cause_to_json, flag_in, ms_in, number_in
from zkv.data.json.types import TYPES, from_json
from zkv.errors import UsageError
from zkv.values.codes import short
from zkv.values.keys import utf8_length

BOUNDS_FIELDS: Final = (
    "last_id",
    "trimmed_id",
    "maybe_trimmed",
    "max_age",
    "entries_added",
    "max_deleted_id",
    "keep_unhandled",
)
STREAM_FIELDS: Final = (*BOUNDS_FIELDS, "groups")
"""The fields that a line has only if it is a part of a stream."""
_GROUP_FIELDS: Final = ("name", "position", "entries_read", "trimmed", "consumers", "pending")
_PENDING_FIELDS: Final = (
    "id",
    "last_id",
    "consumer",
    "tries",
    "last_try",
    "taken",
    "no_timeout",
    "delay",
    "idle",
    "error",
)
_LONGEST_IDLE_MS: Final = 2**62


def _without_defaults(names: tuple[str, ...], values: tuple[Any, ...]) -> dict[str, Any]:
    return {name: value for name, value in zip(names, values, strict=True) if value}


def _id_to_json(packed: bytes) -> str | None:
    return None if packed == ZERO_ID else str(id_text(packed))


def bounds_to_json(bounds: Bounds) -> dict[str, Any]:
    """Return the fields that describe a stream besides its entries and groups."""
    trimmed = _id_to_json(bounds.trimmed)
    state = str(id_text(bounds.last)), trimmed, trimmed and not bounds.is_exact, bounds.max_age_ms / 1000
    summary = bounds.added, _id_to_json(bounds.max_deleted), bounds.keeps_unhandled
    return _without_defaults(BOUNDS_FIELDS, (*state, *summary))


def bounds_from_json(fields: dict[str, Any]) -> Bounds:
    """Return the bounds in the fields of a line. Raises UsageError."""
    last, trimmed, deleted = (
        packed_id(fields.get(name, "0-0"), name) for name in ("last_id", "trimmed_id", "max_deleted_id")
    )
    is_bound, keeps = (flag_in(fields, name, "a stream") for name in ("maybe_trimmed", "keep_unhandled"))
    age = fields.get("max_age")
    most = TTL_LIMIT_MS // 1000
    if age is not None and (type(age) not in (int, float) or not 0.001 <= age <= most):
        raise UsageError(f"max_age is {short(age)}: give a number of seconds from 0.001 to {most}, or leave it out")
    added = number_in(fields, "entries_added", "a stream")
    return Bounds(last, trimmed, not is_bound, round(1000 * (age or 0)), added, deleted, keeps)


def group_to_json(part: GroupPart) -> dict[str, Any]:
    """Return the JSON object of a part of a group."""
    fields: dict[str, Any] = {"name": _name_to_json(part.name)}
    if part.position is not None:
        fields["position"] = str(id_text(part.position))
    if part.entries_read >= 0:
        fields["entries_read"] = part.entries_read
    rest = part.trimmed, list(map(_name_to_json, part.consumers)), list(map(_run_to_json, part.pending))
    return fields | _without_defaults(("trimmed", "consumers", "pending"), rest)


def groups_from_json(groups: Any) -> list[GroupPart]:
    """Return the parts of groups in the field `groups` of a line. Raises UsageError."""
    return [_group_from_json(_object(group, "group", _GROUP_FIELDS)) for group in _array(groups, "groups")]


def _group_from_json(fields: dict[str, Any]) -> GroupPart:
    return GroupPart(
        _name_from_json(fields["name"]),
        packed_id(fields["position"], "position") if "position" in fields else None,
        number_in(fields, "entries_read", "a group") if "entries_read" in fields else -1,
        number_in(fields, "trimmed", "a group"),
        list(map(_name_from_json, _array(fields.get("consumers", []), "consumers"))),
        list(map(_run_from_json, _array(fields.get("pending", []), "pending"))),
    )


def _run_to_json(run: PendingRun) -> dict[str, Any]:
    fields: dict[str, Any] = {"id": str(id_text(run.first))}
    if run.last != run.first:
        fields["last_id"] = str(id_text(run.last))
    if run.consumer != WORKERS:
        fields["consumer"] = _name_to_json(run.consumer)
    times = run.due_in_ms is None, (run.due_in_ms or 0) / 1000, run.idle_ms / 1000
    state = run.tries, run.is_last, run.is_taken, *times, cause_to_json(run.cause)
    return fields | _without_defaults(_PENDING_FIELDS[-len(state) :], state)


def _run_from_json(value: Any) -> PendingRun:
    fields = _object(value, "pending entry", _PENDING_FIELDS)
    owner = "a pending entry"
    first = packed_id(fields["id"], "the id of a pending entry")
    last = packed_id(fields["last_id"], "last_id") if "last_id" in fields else first
    if last < first:
        raise UsageError(f"the pending entry {fields['id']} has the lower last_id {fields['last_id']}: swap them")
    is_last, is_taken, is_held = (flag_in(fields, name, owner) for name in ("last_try", "taken", "no_timeout"))
    if is_held and "delay" in fields:
        raise UsageError(f"the pending entry {fields['id']} has both no_timeout and delay: remove one of them")
    return PendingRun(
        first,
        last,
        consumer=_name_from_json(fields["consumer"]) if "consumer" in fields else WORKERS,
        tries=number_in(fields, "tries", owner),
        is_last=is_last,
        is_taken=is_taken or is_held,
        due_in_ms=None if is_held else ms_in(fields, "delay", owner),
        idle_ms=ms_in(fields, "idle", owner, _LONGEST_IDLE_MS),
        cause=cause_from_json(fields.get("error")),
    )


def _name_to_json(name: bytes) -> str | dict[str, str]:
    try:
        return name.decode()
    except UnicodeDecodeError:
        return {"base64": TYPES["base64"].to_text(name)}


def _name_from_json(name: Any) -> bytes:
    if isinstance(name, dict) and list(name) == ["base64"]:
        return bytes(from_json("base64", name["base64"]))
    if not isinstance(name, str):
        raise UsageError(f"the name {short(name)} of a group or a consumer is not a string: put it in quotes")
    utf8_length(name, "name")  # refuses lone surrogates
    return name.encode()


def _array(value: Any, name: str) -> list[Any]:
    if not isinstance(value, list):
        raise UsageError(f"{name} is {short(value)}: give an array, or leave it out")
    return value


def _object(value: Any, what: str, known: tuple[str, ...]) -> dict[str, Any]:
    """Return an object that has the first of the `known` fields, and no other fields than these."""
    if not isinstance(value, dict) or known[0] not in value:
        raise UsageError(f"the {what} {short(value)} is invalid: write an object with the field {known[0]}")
    unknown = [name for name in value if name not in known]
    if unknown:
        raise UsageError(f"the field {short(unknown[0])} of a {what} is not one of {', '.join(known)}: remove it")
    return value
