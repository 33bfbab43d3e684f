"""Distinguish a directory from a copy of it, using a record of where its files were written.

`zkv-client` imports this module for every operation, so it avoids the slow import of pathlib.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping
from typing import Any


def origin_of(directory: str | os.PathLike[str]) -> dict[str, Any]:
    """Return the record that identifies the directory. Raises OSError."""
    return {"path": os.path.realpath(directory), "inode": os.stat(directory).st_ino, "host": socket.gethostname()}


def is_copied(origin: object, directory: str | os.PathLike[str]) -> bool:
    """Return whether `directory` is a copy of the one that `origin` records; False if there is no record.

    A directory that was renamed, or restored in its original place, is not a copy.
    """
    try:
        here = origin_of(directory)
        if not isinstance(origin, dict):
            return False
        if origin["path"] == here["path"]:
            return bool(origin["inode"] != here["inode"] and origin["host"] != here["host"])
        if os.path.exists(origin["path"]):
            return not os.path.samefile(origin["path"], directory)
        return bool(origin["inode"] != here["inode"])
    except (OSError, KeyError, TypeError):
        return False


def is_copied_cluster(cluster: Mapping[str, Any], run_dir: str | os.PathLike[str]) -> bool:
    """Return whether the content of a `cluster.json` describes the cluster of another run directory."""
    if "origin" in cluster or not cluster.get("on"):
        return is_copied(cluster.get("origin"), run_dir)
    # Release 0.1 recorded no origin, but the `data_dir` of a remote cluster is inside its run directory.
    original = os.path.dirname(str(cluster.get("data_dir")))
    return os.path.isdir(original) and os.path.isdir(run_dir) and not os.path.samefile(original, run_dir)
