"""Converts records to lines of JSON, and JSON objects to records. docs/reference/transfer.md describes the fields."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from zkv.client.recipes.queues.layout import QueueKeys, queue_name
from zkv.client.streams.copies import Bounds, GroupPart
from zkv.core.locations import checked_namespace
from zkv.core.protocol.collections import KIND_NAMES, QUEUE, STREAM
from zkv.core.text import CONTROLS
from zkv.errors import UsageError
from zkv.text.tuple_keys import key_to_json, parse_tuple, tuple_from_json
from zkv.transfer.json_items import item_from_json, item_to_json
from zkv.transfer.json_objects import JsonObject, located, objects_of_arrays, objects_of_lines
from zkv.transfer.json_streams import (
    BOUNDS_FIELDS,
    STREAM_FIELDS,
    bounds_from_json,
    bounds_to_json,
    group_to_json,
    groups_from_json,
)
from zkv.transfer.json_types import from_json, to_json
from zkv.transfer.records import BadInput, CollectionPart, ReadOptions, Record, check_roles, ttl_to_ms
from zkv.transfer.text_input import Line, TextInput
from zkv.values.codes import short
from zkv.values.keys import utf8_length

FIELDS: Final = ("key", "value", "key_type", "type", "namespace", "ttl", "expires_at")
COLLECTION_FIELDS: Final = ("key", "collection", "items", "part", "more", "key_type", "namespace", "ttl", "expires_at")
_KINDS: Final = {name: kind for kind, name in KIND_NAMES.items()}
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND: Final = timedelta(milliseconds=1)


def format_line(record: Record) -> bytes:
    """Return the line of a record in UTF-8. Control characters are escaped, so it is safe to print."""
    key_type, key = (None, key_to_json(record.key)) if isinstance(record.key, tuple) else to_json(record.key)
    if isinstance(record.value, CollectionPart):
        value_type, content = None, _part_to_json(record.value)
    else:
        value_type, value = to_json(record.value)
        content = {"value": value}
    expiry = record.expires_ms and (_EPOCH + record.expires_ms * _MILLISECOND).isoformat(timespec="milliseconds")
    optional = {
        "key_type": key_type,
        "type": value_type,
        "namespace": record.namespace,
        "ttl": record.ttl_ms / 1000,
        "expires_at": expiry,
    }
    fields = {"key": key} | content | {name: item for name, item in optional.items() if item}
    text = CONTROLS.sub(lambda found: f"\\u{ord(found[0]):04x}", json.dumps(fields, ensure_ascii=False))
    return text.encode() + b"\n"


def _part_to_json(part: CollectionPart) -> dict[str, Any]:
    fields: dict[str, Any] = {"collection": KIND_NAMES[part.kind]}
    if part.has_more or part.number > 1:
        fields |= {"part": part.number, "more": part.has_more}
    items = part.items
    if part.kind == STREAM and (bounds := Bounds.of(items[0])):
        fields, items = fields | bounds_to_json(bounds), items[1:]
    if part.kind == STREAM and (groups := list(filter(None, map(GroupPart.of, items)))):
        fields["groups"], items = list(map(group_to_json, groups)), [item for item in items if item[0]]
    return fields | {"items": [item_to_json(part.kind, item) for item in items]}


def _part_from_json(fields: dict[str, Any]) -> CollectionPart:
    name, items = fields.get("collection"), fields.get("items")
    if not isinstance(name, str) or name not in _KINDS:
        raise UsageError(f"the collection {short(name)} is unknown: use one of {', '.join(_KINDS)}, or a newer zkv")
    is_stream = _KINDS[name] == STREAM
    known = COLLECTION_FIELDS + STREAM_FIELDS * is_stream
    if unknown := [field for field in fields if field not in known]:
        raise UsageError(f"the field {short(unknown[0])} of a collection is not one of {', '.join(known)}: remove it")
    number, has_more = fields.get("part", 1), fields.get("more", False)
    if not isinstance(items, list) or not (items or is_stream):
        raise UsageError(f"items is {short(items)}: give an array with at least one item, or remove the line")
    if type(number) is not int or number < 1 or type(has_more) is not bool:
        raise UsageError(f"part is {short(number)} and more is {short(has_more)}: give a number from 1 and a boolean")
    stored = [item_from_json(_KINDS[name], item) for item in items]
    if is_stream and (number == 1 or any(field in fields for field in BOUNDS_FIELDS)):
        stored.insert(0, bounds_from_json(fields).item())
    stored += [group.item() for group in groups_from_json(fields.get("groups", []))]
    if not stored:
        raise UsageError(f"part {number} has no items: give at least one")
    return CollectionPart(_KINDS[name], stored, number, has_more)


def read_json(text: TextInput, options: ReadOptions) -> Iterator[Record]:
    """Yield the record of each line that is not empty, or of each item if the file is an array. Raises BadInput."""
    if text.starts_with_array:
        return _records(objects_of_arrays(text.pieces(), _valid_fields(options)), options)
    return read_jsonl(text.lines(), options)


def read_jsonl(lines: Iterable[Line], options: ReadOptions) -> Iterator[Record]:
    """Yield the record of each line that is not empty. Raises BadInput."""
    return _records(objects_of_lines(lines, _valid_fields(options)), options)


def _valid_fields(options: ReadOptions) -> frozenset[str] | None:
    """Return the fields that an object may have, or None if the options select some from arbitrary objects."""
    selects_fields = options.key_column or options.value_column or options.ttl_column or options.as_dict
    return None if selects_fields else frozenset((*FIELDS, *COLLECTION_FIELDS, *STREAM_FIELDS))


def _records(objects: Iterable[JsonObject], options: ReadOptions) -> Iterator[Record]:
    if options.delimiter or options.quoting or options.header is not None:
        raise BadInput("--delimiter, --quoting and --header apply only to CSV: remove them, or pass --format csv")
    value = None if options.as_dict else options.value_column or "value"
    roles = {"key": options.key_column or "key", "value": value, "ttl": options.ttl_column}
    check_roles(roles, "the field {!r}".format, options)
    selects_fields = _valid_fields(options) is None
    for line, item, fields in objects:
        try:
            record = _record(_select(fields, options) if selects_fields else fields, line)
            if options.tuple_keys and isinstance(record.key, str):
                record = record._replace(key=parse_tuple(record.key))
        except UsageError as error:
            raise located(error, line, item) from None
        yield record


def _select(fields: dict[str, Any], options: ReadOptions) -> dict[str, Any]:
    """Convert an object with arbitrary fields to a line with the standard fields."""
    key = _required(fields, options.key_column or "key")
    return {
        "key": str(key) if type(key) is int else key,
        "value": fields if options.as_dict else _required(fields, options.value_column or "value"),
        "ttl": _required(fields, options.ttl_column) if options.ttl_column else None,
    }


def _required(fields: dict[str, Any], name: str) -> Any:
    if name not in fields:
        raise UsageError(
            f"the field {name!r} is missing, and the line has {short(list(fields))}: select fields with --key-column, "
            "and --value-column or --as-dict"
        )
    return fields[name]


def _record(fields: dict[str, Any], line: int) -> Record:
    is_collection = ("collection" in fields or "items" in fields) and "value" not in fields
    key = _required(fields, "key")
    value = _part_from_json(fields) if is_collection else _required(fields, "value")
    if not is_collection and (unknown := [name for name in fields if name not in FIELDS]):
        raise UsageError(
            f"the field {short(unknown[0])} is not one of {', '.join(FIELDS)}: remove it, or pass --value-column "
            "value to ignore other fields, or --as-dict to store whole objects"
        )
    if isinstance(key, str):
        utf8_length(key, "key")  # refuses lone surrogates
        key = from_json(fields.get("key_type"), key)
    elif isinstance(key, list):
        if fields.get("key_type") is not None:
            raise UsageError(f"the key {short(key)} is an array, which is a tuple key: remove key_type")
        key = tuple_from_json(key)
    if not isinstance(key, str | bytes | tuple):
        raise UsageError(f"the key {short(key)} is not a string or an array: put it in quotes")
    if is_collection and value.kind == QUEUE:
        _check_queue(key, value)
    namespace, ttl, expiry = fields.get("namespace"), fields.get("ttl"), fields.get("expires_at")
    if ttl is not None and expiry is not None:
        raise UsageError("the line has both ttl and expires_at: remove one of them")
    return Record(
        key,
        value if is_collection else from_json(fields.get("type"), value),
        None if namespace is None else checked_namespace(namespace),
        0 if expiry is None else _parse_expiry(expiry),
        0 if ttl is None else ttl_to_ms(ttl),
        line,
    )


def _check_queue(key: Any, part: CollectionPart) -> None:
    """Raise UsageError if workers would not receive all of these jobs."""
    if (its_key := QueueKeys(queue_name(str(key))).collection) != key:
        raise UsageError(f"no queue is stored under {short(key)}: write the queue's key, such as {short(its_key)}")
    ((name, count),) = Counter(item[0] for item in part.items).most_common(1)
    if count > 1:
        raise UsageError(f"{count} jobs have the id {short(name)}: give each job an id of its own")


def _parse_expiry(text: Any) -> int:
    try:
        return max(1, (datetime.fromisoformat(text) - _EPOCH) // _MILLISECOND)  # 0 would mean no expiry
    except (TypeError, ValueError):
        raise UsageError(
            f"expires_at is {short(text)}: give a time with its zone, as in 2030-01-31T12:00:00Z"
        ) from None
