"""Describe what a load would do or has done."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from zkv.core.key_names import name_of
from zkv.core.protocol.collections import KIND_NAMES, QUEUE
from zkv.text.render import counted
from zkv.text.tuple_keys import key_to_json

if TYPE_CHECKING:
    from zkv.dump.preview import Preview, Rewound


def describe_effect(preview: Preview) -> str:
    """Return how many keys are created and overwritten."""
    return f"{preview.created} created and {preview.overwritten} overwritten"


def rewound_lines(preview: Preview, *, is_done: bool = False) -> list[str]:
    """Return a warning for each queue and stream that a load sets back, or has set back."""
    lines = [_describe_rewound(each, "were" if is_done else "would be") for each in preview.rewound]
    if others := preview.rewound_count - len(lines):
        lines.append(f"the same applies to {counted(others, 'more queue or stream', 'more queues or streams')}")
    return [f"Warning: {line}" for line in lines]


def _describe_rewound(rewound: Rewound, be: str) -> str:
    name = name_of(rewound.key)
    title = name.describe() if name.recipe else f"{KIND_NAMES[rewound.kind]} {name.describe()}"
    nouns = ("job", "jobs") if rewound.kind == QUEUE else ("entry", "entries")
    lengths = f"{title} ({counted(rewound.length, *nouns)} in the cluster, {rewound.dumped_length or 0} in the dump)"
    if rewound.dumped_length is None:
        return f"{lengths}: all its {nouns[1]} {be} deleted, because the dump has another kind of value"
    effects = [f"newer {nouns[1]} {be} deleted"] * rewound.exists
    effects += [f"jobs completed since the dump {be} queued again"] * (rewound.kind == QUEUE)
    return f"{lengths}: {', and '.join(effects)}"


def preview_fields(preview: Preview | None) -> dict[str, Any]:
    """Return a preview for JSON output. Without one, the fields are null."""
    names = "created", "overwritten", "queues_and_streams", "queues_and_streams_total"
    if preview is None:
        return dict.fromkeys(names)
    listed = [
        {
            "key": key_to_json(name_of(each.key).key),
            "namespace": name_of(each.key).namespace,
            "kind": KIND_NAMES[each.kind],
            "length": each.length,
            "length_in_file": each.dumped_length,
        }
        for each in preview.rewound
    ]
    return dict(zip(names, (preview.created, preview.overwritten, listed, preview.rewound_count), strict=True))
