"""What `zkv admin load` would do or has done, as text and as JSON."""

from __future__ import annotations

from typing import Any, NamedTuple

from zkv.cli.commands.load_selection import describe_search
from zkv.cli.common.dump_context import dump_fields
from zkv.cli.common.loads import describe_late_keys, describe_skipped, eviction_lines
from zkv.core.key_names import name_of
from zkv.core.namespaces import Key
from zkv.core.protocol.collections import KIND_NAMES, QUEUE, STREAM
from zkv.data.backups.points import date_of_point
from zkv.data.dump_source.preview import KeptCollection, Preview, Rewound
from zkv.data.dump_source.source import DumpSource
from zkv.data.loading.room import Evictions
from zkv.data.tally import Loaded
from zkv.text.cluster import local_time
from zkv.text.render import byte_count, counted
from zkv.text.tuple_keys import key_to_json


class Outcome(NamedTuple):
    """The result of a load or of a dry run."""

    loaded: Loaded
    preview: Preview | None
    """None only if a dry run could not compare the keys with a cluster."""
    evictions: Evictions = Evictions()
    obstacle: str = ""
    """Why a dry run has no preview."""
    lack_of_room: str | None = None
    """The warning of a dry run whose load would be refused."""

    @property
    def late(self) -> int:
        """The number of keys that programs have created after the preview, and that the load has spared."""
        return max(0, self.loaded.kept - self.preview.outcome.kept) if self.preview else 0


class LoadReport(NamedTuple):
    """Describes the outcome of loading `file`."""

    file: str
    dump: DumpSource
    outcome: Outcome
    seconds: float
    if_absent: bool
    dry_run: bool

    def warning(self) -> str | None:
        """Return the most important warning, if there is one."""
        contents = self.dump.contents
        late = self.outcome.late
        if self.dump.selection.is_partial and self.outcome.loaded.left_out == contents.keys:
            return f"the selection matches nothing: {describe_search(self.file, self.dump)}"
        if late and self.if_absent and contents.has_collections:
            return (
                f"programs created {counted(late, 'key')} during the load, so the items that the dump may have in "
                "them were not restored: to get those, load the dump into an unused namespace with --into NAME"
            )
        return self.outcome.lack_of_room

    def shortfall(self) -> str | None:
        """Say what was asked for and is not back, or return None."""
        if self.dry_run:
            return None
        if self.outcome.late and not self.if_absent:
            return describe_late_keys(self.outcome.late)
        skipped = self.outcome.loaded.expired + self.outcome.loaded.coordination
        if self.dump.selection.keys and skipped:
            return f"it has skipped {counted(skipped, 'key')} of those that you named"
        missing = self.outcome.evictions.missing
        if missing:
            return f"the cluster lacks {counted(missing, 'key')} of those that were loaded"
        return None

    def fields(self) -> dict[str, Any]:
        """Return the output of --json."""
        return {
            "file": self.file,
            "dry_run": self.dry_run,
            **self.outcome.loaded._asdict(),
            **_preview_fields(self.outcome.preview),
            "warning": self.warning(),
            "bytes": self.dump.contents.bytes,
            "seconds": round(self.seconds, 3),
            "in_file": dump_fields(self.dump.contents),
            **self.outcome.evictions._asdict(),
            "incomplete": self.shortfall(),
        }

    def text(self) -> str:
        """Return the output for people."""
        return "\n".join(self._lines_of_dry_run() if self.dry_run else self._lines_of_load())

    def _lines_of_load(self) -> list[str]:
        preview = self.outcome.preview
        assert preview is not None
        keys = counted(self.outcome.loaded.keys, "key")
        size = byte_count(self.dump.contents.bytes)
        effect = "" if self.if_absent else f", {_describe_effect(preview)}"
        return [
            f"{keys} loaded from {self.file} ({size}) in {self.seconds:.1f} s{effect}{self._skipped()}",
            *_warning_lines(preview, is_done=True),
            *(f"Warning: {line}" for line in eviction_lines(self.outcome.evictions)),
        ]

    def _lines_of_dry_run(self) -> list[str]:
        contents = self.dump.contents
        head = contents.head
        preview = self.outcome.preview
        dumped_ms = date_of_point(self.file) or head.date_ms or head.cluster_ms
        when = f", dumped at {local_time(dumped_ms)}" if dumped_ms else ""
        effect = f", {_describe_effect(preview)}" if preview else ""
        lines = [
            f"{self.file} is valid: {counted(contents.keys, 'key')} in {counted(head.shards, 'shard')}, "
            f"{contents.expiring} with a TTL, {byte_count(contents.bytes)}{when}, written by {head.writer}",
            f"{counted(self.outcome.loaded.keys, 'key')} would be loaded{effect}{self._skipped()}",
        ]
        if preview is None:
            return [*lines, f"The keys were not compared with a cluster, because {self.outcome.obstacle}"]
        return lines + _warning_lines(preview)

    def _skipped(self) -> str:
        selection = self.dump.selection
        loaded = self.outcome.loaded
        if selection.keys:
            outside = "not selected"
        elif selection.prefix:
            outside = "outside the prefix"
        else:
            outside = "in other namespaces"
        return describe_skipped(
            {
                "expired": loaded.expired,
                "already present": loaded.kept,
                outside: loaded.left_out,
                "of locks or ephemeral": loaded.coordination,
            }
        )


def describe_preview(preview: Preview) -> str:
    """Say what a load would do, before the user is asked to confirm it."""
    effect = f"{counted(preview.outcome.keys, 'key')} would be loaded, {_describe_effect(preview)}"
    return "\n".join([effect, *_warning_lines(preview)])


def _describe_effect(preview: Preview) -> str:
    """Return how many keys are created and overwritten."""
    return f"{preview.created} created and {preview.overwritten} overwritten"


def _warning_lines(preview: Preview, *, is_done: bool = False) -> list[str]:
    """Return a warning for each queue and stream that a load sets back, and for each collection that it skips."""
    lines = [_describe_rewound(each, "were" if is_done else "would be") for each in preview.rewound]
    others = preview.rewound_count - len(lines)
    if others:
        lines.append(f"the same applies to {counted(others, 'more queue or stream', 'more queues or streams')}")
    lines += _describe_kept(preview, "not restored" if is_done else "would not be restored")
    return [f"Warning: {line}" for line in lines]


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
    if not rewound.exists:
        return f"{lengths}: its jobs {be} queued, even if a worker has run them since the dump"
    effects = [f"newer {nouns[1]} {be} deleted"]
    if rewound.kind == QUEUE:
        effects.append(f"jobs completed since the dump {be} queued again")
    return f"{lengths}: {', and '.join(effects)}"


def _preview_fields(preview: Preview | None) -> dict[str, Any]:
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
