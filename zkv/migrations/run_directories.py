"""Read the files that earlier releases have left in a run directory.

`last-start.json` and `cluster.json` are converted as they are read, because every successful start replaces them.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any


def current_last_start(stored: dict[str, Any]) -> dict[str, Any]:
    """Return the content of a `last-start.json` in the current form."""
    # Releases before 0.6 wrote only "data_dir", which was null for a cluster in memory.
    if stored.get("data_dir", "") is None:
        return {"in_memory": True}
    # Release 0.6 did not write "used_default".
    if not stored.get("data_dir") and not stored.get("in_memory"):
        return stored | {"used_default": True}
    return stored


def launcher_release(cluster: Mapping[str, Any]) -> str | None:
    """Return the release of the launcher that has written a `cluster.json`, or None if it is older than 0.8."""
    if "release" in cluster:
        return str(cluster["release"])
    return "0.8" if "unkept_flags" in cluster else None


def is_copied_without_origin(cluster: Mapping[str, Any], run_dir: str | os.PathLike[str]) -> bool:
    """Return whether a `cluster.json` of release 0.1, which has no "origin", comes from another run directory.

    That is known only for a remote cluster, whose "data_dir" is inside its run directory.
    """
    if not cluster.get("on"):
        return False
    original = os.path.dirname(str(cluster.get("data_dir")))
    return os.path.isdir(original) and os.path.isdir(run_dir) and not os.path.samefile(original, run_dir)
