"""Describe what a load would do or has done."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from zkv.cli.common.output import echo
from zkv.core.key_names import name_of
from zkv.core.protocol.collections import KIND_NAMES, QUEUE, STREAM
from zkv.text.render import counted
from zkv.text.tuple_keys import key_to_json

if TYPE_CHECKING:
    from zkv.core.namespaces import Key
    from zkv.dump.preview import KeptCollection, Preview, Rewound
    from zkv.dump.room import Evictions


def describe_effect(preview: Preview) -> str:
    """Return how many keys are created and overwritten."""
    return f"{preview.created} created and {preview.overwritten} overwritten"


def warning_lines(preview: Preview, *, is_done: bool = False) -> list[str]:
    """Return a warning for each queue and stream that a load sets back, and for each collection that it skips."""
    lines = [_describe_rewound(each, "were" if is_done else "would be") for each in preview.rewound]
    others = preview.rewound_count - len(lines)
    if others:
        lines.append(f"the same applies to {counted(others, 'more queue or stream', 'more queues or streams')}")
    lines += _describe_kept(preview, "not restored" if is_done else "would not be restored")
    return [f"Warning: {line}" for line in lines]


def describe_in_place(key: Key, be: str = "would be") -> str:
    """Return the warning for a key that is deleted before its replacement is written."""
    return (
        f"{name_of(key).describe()} {be} replaced in place, because its node has no room for a second copy: "
        "it is missing until it has been written, and stays missing if the command stops before that"
    )


def warn_in_place(key: Key) -> None:
    """Say on standard error that a key is about to be deleted, so that even a killed command has named it."""
    echo(f"Warning: {describe_in_place(key, 'is being')}", err=True)


def eviction_lines(evictions: Evictions) -> list[str]:
    """Return a line that says what the cluster has evicted during a load or an import, if there is anything."""
    evicted, missing = evictions
    if missing is None:
        return ["the cluster may have evicted keys, but has not answered when asked: check `zkv status`"]
    if not (evicted or missing):
        return []
    what = f"evicted {counted(evicted, 'key')}" if evicted else "may have evicted keys"
    return [
        f"the cluster {what} meanwhile, and now lacks {counted(missing, 'key')} of the source: "
        "to keep all keys, raise the quota or the memory limit"
    ]


def _describe_kept(preview: Preview, outcome: str) -> list[str]:
    lines = [
        f"{_title(each.key, each.kind)} already exists: {counted(each.dumped_length, *_nouns(each.kind))} {outcome}"
        for each in preview.kept_collections
    ]
    others = preview.kept_collections_count - len(lines)
    if others:
        items = preview.kept_items - sum(each.dumped_length for each in preview.kept_collections)
        lines.append(f"{counted(items, 'item')} of {counted(others, 'more collection')} {outcome}")
    advice = (
        "--if-absent adds nothing to an existing key. If an earlier load restored these items, or they were never "
        "deleted, copying them would duplicate them. Only if they are missing, load the dump with --into NAME, and "
        "copy them from that unused namespace"
    )
    return [*lines, advice] if lines else []


def _title(key: Key, kind: int) -> str:
    name = name_of(key)
    return name.describe() if name.recipe else f"{KIND_NAMES[kind]} {name.describe()}"


def _nouns(kind: int) -> tuple[str, str]:
    return {QUEUE: ("job", "jobs"), STREAM: ("entry", "entries")}.get(kind, ("item", "items"))


def _describe_rewound(rewound: Rewound, be: str) -> str:
    title = _title(rewound.key, rewound.kind)
    nouns = _nouns(rewound.kind)
    lengths = f"{title} ({counted(rewound.length, *nouns)} in the cluster, {rewound.dumped_length or 0} in the dump)"
    if rewound.dumped_length is None:
        return f"{lengths}: all its {nouns[1]} {be} deleted, because the dump has another kind of value"
    effects = [f"newer {nouns[1]} {be} deleted"] if rewound.exists else []
    if rewound.kind == QUEUE:
        effects.append(f"jobs completed since the dump {be} queued again")
    return f"{lengths}: {', and '.join(effects)}"


def preview_fields(preview: Preview | None) -> dict[str, Any]:
    """Return a preview for JSON output. Without one, the fields are null."""
    names = ["created", "overwritten", "queues_and_streams", "queues_and_streams_total"]
    names += ["kept_collections", "kept_collections_total", "items_not_loaded"]
    if preview is None:
        return dict.fromkeys(names)
    rewound = [_fields_of(each) | {"length": each.length} for each in preview.rewound]
    kept = list(map(_fields_of, preview.kept_collections))
    values = [preview.created, preview.overwritten, rewound, preview.rewound_count]
    return dict(zip(names, [*values, kept, preview.kept_collections_count, preview.kept_items], strict=True))


def _fields_of(collection: Rewound | KeptCollection) -> dict[str, Any]:
    name = name_of(collection.key)
    return {
        "key": key_to_json(name.key),
        "namespace": name.namespace,
        "kind": KIND_NAMES[collection.kind],
        "length_in_file": collection.dumped_length,
    }
