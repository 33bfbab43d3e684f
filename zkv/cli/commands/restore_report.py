"""What `zkv admin restore` would change, as text and as JSON."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterable
from itertools import islice
from typing import Any, Final

from zkv.cli.commands.restore_source import Source
from zkv.core.key_names import name_of
from zkv.core.protocol.collections import KIND_NAMES, QUEUE, STREAM
from zkv.core.text import one_line
from zkv.data.restoring.changes import EFFECTS, Change, Changes
from zkv.text.cluster import local_time
from zkv.text.render import counted
from zkv.text.tuple_keys import key_to_json

EXAMPLES: Final = 5
NAMESPACES_SHOWN: Final = 20


def describe_plan(source: Source, changes: Changes, cluster: int) -> str:
    """Say which point is restored into a cluster, and what that changes."""
    dump = changes.point.dump
    date_ms = _date_of(source, changes)
    name = f"Point {source.point.number}" if source.point else "The undo file"
    zone = time.strftime("%Z", time.localtime(date_ms // 1000))
    namespace = dump.selection.namespace
    total = f", and has {counted(dump.contents.keys, 'key')}" if namespace is None else ""
    lines = [f"{name} is of {local_time(date_ms)} {zone}{total}."]
    if dump.contents.head.cluster != cluster:
        lines.append(f"It is a backup of another cluster, {dump.contents.head.cluster:016x}.")
    into = dump.selection.into
    if namespace is not None:
        where = "" if into is None else f", as {describe_scope(into)}"
        keys = counted(dump.contents.namespaces.get(namespace, 0), "key")
        lines.append(f"It is limited to {describe_scope(namespace)} ({keys}){where}. All other keys stay as they are.")
    for effect in EFFECTS:
        count = changes.counts[effect]
        examples = f": {describe_keys(changes, effect)}" if count else ""
        lines.append(f"  {effect} {counted(count, 'key')}{examples}")
    lines += _lines_of_namespaces(changes.namespaces())
    if changes.expired:
        lines.append(f"Expired since the point, and not restored: {counted(changes.expired, 'key')}.")
    if into is None and (changes.has_kind(QUEUE) or changes.has_kind(STREAM)):
        lines.append("Queues and streams go back too: newer items are deleted, and handled ones are delivered again.")
    return "\n".join(lines)


def describe_scope(namespace: str | None) -> str:
    """Name the keys of a namespace, or with None all keys."""
    if namespace is None:
        return "all keys"
    return f"the namespace {namespace!r}" if namespace else "the keys outside namespaces"


def describe_keys(changes: Changes, effect: str | None = None) -> str:
    """Name the first keys that have an effect, or by default any."""
    others = (len(changes) if effect is None else changes.counts[effect]) - EXAMPLES
    return describe_examples(changes.each(effect)) + (f" and {others} more" if others > 0 else "")


def describe_examples(changes: Iterable[Change]) -> str:
    """Name the keys of the first changes."""
    return ", ".join(name_of(change.key).describe() for change in islice(changes, EXAMPLES))


def plan_fields(source: Source, changes: Changes) -> dict[str, Any]:
    """Return the same as `describe_plan` for JSON output."""
    contents = changes.point.dump.contents
    namespaces = changes.namespaces()
    return {
        "point": {
            "number": source.point.number if source.point else None,
            "file": str(source.file),
            "date_ms": _date_of(source, changes),
            "cluster": f"{contents.head.cluster:016x}",
            "keys": contents.keys,
        },
        **_with_zeros(changes.counts),
        "expired": changes.expired,
        "namespaces": {name: _with_zeros(counts) for name, counts in namespaces.items()},
        "examples": {effect: key_fields(changes.each(effect)) for effect in EFFECTS},
    }


def key_fields(changes: Iterable[Change]) -> list[dict[str, Any]]:
    """Return the same as `describe_examples` for JSON output."""
    return list(map(_fields_of, islice(changes, EXAMPLES)))


def _fields_of(change: Change) -> dict[str, Any]:
    name = name_of(change.key)
    return {"key": key_to_json(name.key), "namespace": name.namespace, "kind": KIND_NAMES.get(change.kind, "value")}


def _with_zeros(counts: Counter[str]) -> dict[str, int]:
    return {effect: counts[effect] for effect in EFFECTS}


def _date_of(source: Source, changes: Changes) -> int:
    return source.point.date_ms if source.point else changes.point.dump.contents.head.date_ms


def _lines_of_namespaces(namespaces: dict[str, Counter[str]]) -> list[str]:
    if len(namespaces) < 2:
        return []
    largest = sorted(namespaces, key=lambda name: -namespaces[name].total())[:NAMESPACES_SHOWN]
    lines = ["By namespace:"]
    for name in sorted(largest):
        counts = ", ".join(f"{effect} {namespaces[name][effect]}" for effect in EFFECTS)
        lines.append(f"  {one_line(name) or '(none)'}: {counts}")
    if len(namespaces) > len(largest):
        lines.append(f"  and {len(namespaces) - len(largest)} more")
    return lines
