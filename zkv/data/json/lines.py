"""Converts records to lines of JSON, and JSON objects to records. docs/reference/transfer.md describes the fields."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any, Final

from zkv.client.internal.queues import QueueKeys, queue_name
from zkv.client.internal.streams import Bounds, GroupPart
from zkv.core.locations import checked_namespace
from zkv.core.protocol.collections import KIND_NAMES, QUEUE, STREAM
from zkv.core.text import CONTROLS
from zkv.data.importing.expiries import EPOCH, MILLISECOND, NEVER, Expiry, ExpiryReader
from zkv.data.importing.records import BadInput, CollectionPart, ReadOptions, Record, check_roles
from zkv.data.importing.text_input import TextInput
from zkv.data.json.items import item_from_json, item_to_json
from zkv.data.json.objects import (
    JsonObject,
    indented_objects,
    located,
    members_of_object,
    objects_of_arrays,
    objects_of_lines,
)
from zkv.data.json.selection import (
    AS_RECORDS,
    REDIS_TYPES,
    FieldSelection,
    describe_single_object,
    required,
    selects_fields,
)
from zkv.data.json.streams import (
    BOUNDS_FIELDS,
    STREAM_FIELDS,
    bounds_from_json,
    bounds_to_json,
    group_to_json,
    groups_from_json,
)
from zkv.data.json.types import from_json, to_json
from zkv.errors import UsageError
from zkv.text.tuple_keys import key_to_json, parse_tuple, tuple_from_json
from zkv.values.codes import short
from zkv.values.keys import utf8_length

FIELDS: Final = ("key", "value", "key_type", "type", "namespace", "ttl", "expires_at")
COLLECTION_FIELDS: Final = ("key", "collection", "items", "part", "more", "key_type", "namespace", "ttl", "expires_at")
_KINDS: Final = {name: kind for kind, name in KIND_NAMES.items()}


def format_line(record: Record) -> bytes:
    """Return the line of a record in UTF-8. Control characters are escaped, so it is safe to print."""
    key_type, key = (None, key_to_json(record.key)) if isinstance(record.key, tuple) else to_json(record.key)
    if isinstance(record.value, CollectionPart):
        value_type = None
        content = _part_to_json(record.value)
    else:
        value_type, value = to_json(record.value)
        content = {"value": value}
    expiry = None
    if record.expires_ms:
        expiry = (EPOCH + record.expires_ms * MILLISECOND).isoformat(timespec="milliseconds")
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
    if part.kind == STREAM:
        bounds = Bounds.of(items[0])
        if bounds:
            fields = fields | bounds_to_json(bounds)
            items = items[1:]
        groups = list(filter(None, map(GroupPart.of, items)))
        if groups:
            fields["groups"] = list(map(group_to_json, groups))
            items = [item for item in items if item[0]]
    return fields | {"items": [item_to_json(part.kind, item) for item in items]}


def _part_from_json(fields: dict[str, Any]) -> CollectionPart:
    name = fields.get("collection")
    items = fields.get("items")
    if not isinstance(name, str) or name not in _KINDS:
        raise UsageError(f"the collection {short(name)} is unknown: use one of {', '.join(_KINDS)}, or a newer zkv")
    is_stream = _KINDS[name] == STREAM
    known = COLLECTION_FIELDS + STREAM_FIELDS if is_stream else COLLECTION_FIELDS
    unknown = [field for field in fields if field not in known]
    if unknown:
        raise UsageError(f"the field {short(unknown[0])} of a collection is not one of {', '.join(known)}: remove it")
    number = fields.get("part", 1)
    has_more = fields.get("more", False)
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


def read_json(text: TextInput, options: ReadOptions, notes: list[str]) -> Iterator[Record]:
    """Yield the records of a file, and append to `notes` what was assumed and left out. Raises BadInput."""
    if options.delimiter or options.quoting or options.header is not None:
        raise BadInput("--delimiter, --quoting and --header apply only to CSV: remove them, or pass --format csv")
    value = None if options.as_dict else options.value_column or "value"
    roles = {"key": options.key_column or "key", "value": value, "ttl": options.ttl_column}
    check_roles(roles, "the field {!r}".format, options)
    expiries = ExpiryReader(options)
    selection = FieldSelection(options, expiries)
    if text.format == "json-map":
        yield from _records_of_map(text, options, selection)
    else:
        yield from _records_of_objects(_objects(text, options), options, selection, expiries)
    notes += selection.finish()
    notes += expiries.notes()


def _objects(text: TextInput, options: ReadOptions) -> Iterator[JsonObject]:
    names = None if selects_fields(options) else frozenset((*FIELDS, *COLLECTION_FIELDS, *STREAM_FIELDS))
    if text.starts_with_array:
        return objects_of_arrays(text.pieces(), names)
    if text.starts_with_open_object:
        return indented_objects(text.pieces(), names)
    return objects_of_lines(text.lines(), names)


def _records_of_map(text: TextInput, options: ReadOptions, selection: FieldSelection) -> Iterator[Record]:
    for line, name, value in members_of_object(text.pieces()):
        try:
            fields, expiry = selection.select_member(name, value, line)
            record = _record(fields, expiry, line, options)
        except UsageError as error:
            raise BadInput(f"field {short(name)}: {error}", line) from None
        yield record


def _records_of_objects(
    objects: Iterator[JsonObject], options: ReadOptions, selection: FieldSelection, expiries: ExpiryReader
) -> Iterator[Record]:
    is_selecting = selects_fields(options)
    for number, (line, item, fields) in enumerate(objects):
        try:
            if is_selecting:
                standard, expiry = selection.select(fields, line)
                record = _record(standard, expiry, line, options)
            else:
                record = _record(fields, NEVER, line, options)
                record = _with_standard_expiry(record, fields, expiries)
                if "value" in fields:  # a collection has other fields, and refuses unknown ones
                    unknown = {name: value for name, value in fields.items() if name not in FIELDS}
                    selection.note_unknown(unknown, has_expiry=bool(record.expires_ms or record.ttl_ms))
        except UsageError as error:
            key_field = options.key_column or "key"
            is_first_object = number == 0 and not item
            may_be_map = is_first_object and bool(fields) and key_field not in fields
            if may_be_map and _is_exhausted(objects):
                raise BadInput(describe_single_object(fields, key_field), line) from None
            raise located(error, line, item) from None
        yield record


def _is_exhausted(objects: Iterable[JsonObject]) -> bool:
    try:
        return not any(objects)
    except BadInput:
        return False


def _with_standard_expiry(record: Record, fields: dict[str, Any], expiries: ExpiryReader) -> Record:
    duration = expiries.read(fields.get("ttl"), "ttl", record.line)
    date = expiries.read(fields.get("expires_at"), "expires_at", record.line, is_date=True)
    if NEVER not in (duration, date):
        raise UsageError("the line has both ttl and expires_at: remove one of them, or select one with --ttl-column")
    expiry = duration if date == NEVER else date
    return record._replace(expires_ms=expiry.expires_ms, ttl_ms=expiry.ttl_ms)


def _record(fields: dict[str, Any], expiry: Expiry, line: int, options: ReadOptions) -> Record:
    is_collection = ("collection" in fields or "items" in fields) and "value" not in fields
    key = required(fields, "key")
    value = _part_from_json(fields) if is_collection else required(fields, "value")
    if "value" in fields and {"collection", "items"} <= fields.keys():
        raise UsageError("the line has both a value and a collection: remove one of them")
    if fields.get("type") in REDIS_TYPES:
        raise UsageError(f"the type {fields['type']!r} is one of Redis: pass --value-column value to leave it out")
    if isinstance(key, str):
        utf8_length(key, "key")  # refuses lone surrogates
        key = from_json(fields.get("key_type"), key)
    elif isinstance(key, list):
        if fields.get("key_type") is not None:
            raise UsageError(f"the key {short(key)} is an array, which is a tuple key: remove key_type")
        key = tuple_from_json(key)
    if isinstance(key, dict):
        raise UsageError(f"the key {short(key)} is an object: {AS_RECORDS}")
    if not isinstance(key, str | bytes | tuple):
        raise UsageError(f"the key {short(key)} is not a string or an array: put it in quotes")
    if is_collection and value.kind == QUEUE:
        _check_queue(key, value)
    if options.tuple_keys and isinstance(key, str):
        key = parse_tuple(key)
    namespace = fields.get("namespace")
    return Record(
        key,
        value if is_collection else from_json(fields.get("type"), value),
        None if namespace is None else checked_namespace(namespace),
        expiry.expires_ms,
        expiry.ttl_ms,
        line,
    )


def _check_queue(key: Any, part: CollectionPart) -> None:
    """Raise UsageError if workers would not receive all of these jobs."""
    its_key = QueueKeys(queue_name(str(key))).collection
    if its_key != key:
        raise UsageError(f"no queue is stored under {short(key)}: write the queue's key, such as {short(its_key)}")
    ((name, count),) = Counter(item[0] for item in part.items).most_common(1)
    if count > 1:
        raise UsageError(f"{count} jobs have the id {short(name)}: give each job an id of its own")
