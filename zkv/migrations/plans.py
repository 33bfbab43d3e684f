"""Read and convert a `plan.json` that release 0.1 has written.

Such a plan has no "version", "formed", "options", "origin" or "run_dir". The last three cannot be derived, and stay
absent until the cluster has served and the launcher writes its own plan.

Release 0.1 may also have been started on the data of a later release. It saw no segments there, so it overwrote the
plan with its defaults and created directories for its default nodes, before its processes refused to start. Such a
plan is recognised by its nodes, which are all converted. A true plan of 0.1 must therefore be converted before they
are.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from zkv.errors import UsageError, ZkvError
from zkv.migrations.node_directories import has_old_segments
from zkv.runtime.files.atomic import write_atomically
from zkv.runtime.files.reserve import NO_SPACE
from zkv.runtime.wal.node_directory import recorded_starts
from zkv.runtime.wal.node_options import read_options

ListNodes = Callable[[], Sequence[Path]]
"""Returns the node directories with data, without the stray ones. It is called only for an old plan."""
_ADDED_FIELDS: Final = {"version": 2, "formed": True}


def without_stray_nodes(nodes: Sequence[Path]) -> list[Path]:
    """Return those of the node directories with segments that no refused start of release 0.1 has created."""
    if all(map(has_old_segments, nodes)):
        return list(nodes)
    return [node for node in nodes if not _is_stray(node)]


def _is_stray(node: Path) -> bool:
    with suppress(ZkvError, OSError, ValueError):
        if has_old_segments(node) and read_options(node) is None:
            return not any(cluster for cluster, _ in recorded_starts(node))
    return False


def current_plan(stored: dict[str, Any], list_nodes: ListNodes) -> dict[str, Any]:
    """Return the content of a plan in the current form.

    Of a plan that a refused start has overwritten, only "secure" is left, so that no start turns encryption off. The
    launcher rebuilds the rest, as it does for a damaged plan.
    """
    if not _is_old(stored):
        return stored
    if _was_overwritten(list_nodes()):
        return _ADDED_FIELDS | {"secure": stored.get("secure")}
    return _ADDED_FIELDS | stored


def convert_plan(file: Path, list_nodes: ListNodes) -> None:
    """Store a plan in the current form, before its nodes start. Raises UsageError if it cannot be written.

    The caller must hold the lock of the data directory, and must have accepted the start.
    """
    try:
        stored = json.loads(file.read_bytes())
    except (OSError, ValueError):
        return  # the launcher rebuilds an unreadable plan
    if not _is_old(stored):
        return
    nodes = list_nodes()
    if not nodes or _was_overwritten(nodes):
        return  # no node will be converted here
    try:
        write_atomically(file, json.dumps(_ADDED_FIELDS | stored))
    except OSError as error:
        remedy = "free some space on its disk" if error.errno in NO_SPACE else "make its directory writable"
        raise UsageError(
            f"cannot convert {file} to the current format ({error.strerror}). No data was lost: {remedy}, and start "
            "the cluster again"
        ) from error


def _is_old(stored: object) -> bool:
    return isinstance(stored, dict) and bool(stored) and "version" not in stored


def _was_overwritten(nodes: Sequence[Path]) -> bool:
    return bool(nodes) and not any(map(has_old_segments, nodes))
