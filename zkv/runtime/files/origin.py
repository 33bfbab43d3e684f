"""Distinguish a directory from a copy of it, using a record of where its files were written.

`zkv-client` imports this module for every operation, so it avoids the slow import of pathlib.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping
from typing import Any

from zkv.migrations.run_directories import is_copied_without_origin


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
    if "origin" in cluster:
        return is_copied(cluster["origin"], run_dir)
    return is_copied_without_origin(cluster, run_dir)
