"""Converts the items of collections to JSON and back. docs/reference/transfer.md describes the fields."""

from __future__ import annotations

from typing import Any, Final

from zkv.client.internal.items import Item, checked_number, packed_element, unpacked_element
from zkv.client.internal.streams import id_text, packed_id
from zkv.core.protocol.collections import DEQUE, HASH, ID_BYTES, MAX_PRIORITY, QUEUE, SET, SORTED_SET, STREAM
from zkv.data.json.states import cause_from_json, cause_to_json, flag_in, ms_in, number_in
from zkv.data.json.types import from_json, to_json
from zkv.errors import UsageError
from zkv.values.codes import short
from zkv.values.keys import utf8_length

_TYPED_FIELDS: Final = {
    HASH: ("field", "value"),
    DEQUE: ("value",),
    SET: ("member",),
    SORTED_SET: ("member", "score"),
    QUEUE: ("id", "value"),
    STREAM: ("id", "value"),
}
"""The required fields of an item. Each may have a second field that names its type."""
_JOB_FIELDS: Final = ("priority", "delay", "tries", "last_try", "error")


def _type_field(name: str) -> str:
    return "type" if name == "value" else f"{name}_type"


def item_to_json(kind: int, item: Item) -> dict[str, Any]:
    """Return the JSON object of an item."""
    name, value, *job = item
    if kind == STREAM:
        name = str(id_text(name))
    values: tuple[Any, ...]
    if kind == DEQUE:
        values = (value,)
    elif kind in (QUEUE, STREAM):
        values = (name, value)
    else:
        values = (unpacked_element(name), value)
    fields: dict[str, Any] = {}
    for field, field_value in zip(_TYPED_FIELDS[kind], values, strict=False):  # a set has no value
        type_name, fields[field] = to_json(field_value)
        if type_name:
            fields[_type_field(field)] = type_name
    if job:
        job[1] /= 1000
        job[4:] = map(cause_to_json, job[4:])
        fields |= {field: field_value for field, field_value in zip(_JOB_FIELDS, job, strict=False) if field_value}
    return fields


def item_from_json(kind: int, fields: Any) -> Item:
    """Return the item of a JSON object. Raises UsageError."""
    required = _TYPED_FIELDS[kind]
    if not isinstance(fields, dict) or not all(name in fields for name in required):
        raise UsageError(f"the item {short(fields)} is invalid: write an object with {' and '.join(required)}")
    known = (*required, *map(_type_field, required))
    if kind == QUEUE:
        known = (*known, *_JOB_FIELDS)
    unknown = [name for name in fields if name not in known]
    if unknown:
        raise UsageError(f"the field {short(unknown[0])} of an item is not one of {', '.join(known)}: remove it")

    def plain(name: str) -> Any:
        type_name = fields.get(_type_field(name))
        return fields[name] if type_name is None else from_json(type_name, fields[name])

    if kind == SET:
        return packed_element(plain("member"), "member"), True
    if kind == SORTED_SET:
        return packed_element(plain("member"), "member"), checked_number(plain("score"), "a score", finite=False)
    value = from_json(fields.get("type"), fields["value"])
    if kind == STREAM:
        return packed_id(plain("id"), "the id of an entry"), value
    if kind == QUEUE:
        return _job_id(plain("id")), value, *_job_state(fields)
    return b"" if kind == DEQUE else packed_element(plain("field"), "field"), value


def _job_id(name: Any) -> bytes:
    if isinstance(name, str):
        length = utf8_length(name, "id")
    elif isinstance(name, bytes):
        length = len(name)
    else:
        length = 0
    if not 0 < length <= ID_BYTES:
        raise UsageError(f"the id {short(name)} of a job is invalid: give a string of 1 to {ID_BYTES} bytes")
    return name.encode() if isinstance(name, str) else bytes(name)


def _job_state(fields: dict[str, Any]) -> tuple[Any, ...]:
    priority = number_in(fields, "priority", "a job", -MAX_PRIORITY, MAX_PRIORITY)
    delay_ms = ms_in(fields, "delay", "a job")
    tries = number_in(fields, "tries", "a job", 0, 2**31)
    cause = cause_from_json(fields.get("error"))
    state = priority, delay_ms, tries, flag_in(fields, "last_try", "a job")
    return (*state, cause) if cause else state
