"""Refuses a start that would serve none of the data in its directory, or a doubtful copy. It modifies no file."""

from __future__ import annotations

import re
import shlex
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final

from zkv.core.placement.initial import natural_order
from zkv.errors import LaunchError, ZkvError
from zkv.launcher.spec import MANAGER, ClusterSpec
from zkv.runtime.wal import node_directory

_NODE_NAME: Final = re.compile(r"server[0-9]+")
_EMPTY_WAL_BYTES: Final = 16 * 2**20
"""A larger WAL is assumed to hold data, without replaying it."""
_ENTRIES_LIMIT: Final = 1000
"""Maximum number of directory entries that are searched for misplaced data."""


def node_directories(data_dir: Path) -> list[Path]:
    """Return the directories `server1`, `server2` and so on that exist in a data directory."""
    found = [
        directory
        for directory in data_dir.glob("server*")
        if _NODE_NAME.fullmatch(directory.name) and directory.is_dir()
    ]
    return sorted(found, key=lambda directory: natural_order(directory.name))


def has_node_data(data_dir: Path) -> bool:
    """Return whether any node directory holds a WAL segment."""
    return any(map(node_directory.has_segments, node_directories(data_dir)))


def dangling_link(data_dir: Path) -> str:
    """Return a message about a node's symbolic link whose target is missing, or "" if there is none."""
    nodes = (node for node in data_dir.glob("server*") if _NODE_NAME.fullmatch(node.name))
    return node_directory.link_problem(*sorted(nodes))


def recovery_advice(data_dir: object) -> str:
    """Return the advice for a data directory that no node can use."""
    return f"run `zkv admin recover {shlex.quote(str(data_dir))}` to recover what is readable"


def check_data(spec: ClusterSpec, data_dir: Path, *, had_cluster: bool) -> None:
    """Raise LaunchError unless a node can use its data, or the directory is meant for a new cluster.

    Of a backup, every node's data must be usable.

    `had_cluster` tells whether files other than the WALs show that a cluster has stored data here.
    """
    nodes = node_directories(data_dir)
    stored = [node for node in nodes if node_directory.has_segments(node)]
    copies = [] if spec.restore else [node for node in stored if node_directory.is_copy(node)]
    for node in stored:
        if node not in copies:
            _check_backup(node, data_dir)
    problems = []
    for node in (directory for directory in stored if directory not in copies):
        problem = _problem(node)
        if not problem:
            return
        problems.append(f"{node.name}: {problem}")
    dangling = dangling_link(data_dir)
    if dangling:
        why = dangling
    elif copies:
        why = (
            f"{data_dir} is a copy of another cluster's data: to start a cluster from it, repeat this command as "
            "`zkv start --restore` (in Python: LocalCluster(restore=True))"
        )
    elif problems:
        why = f"no node can use its data in {data_dir} ({problems[0]}): {recovery_advice(data_dir)}"
    elif any(map(node_directory.has_segments, (aside for node in nodes for aside in node.glob("damaged*")))):
        why = f"all data in {data_dir} was set aside as damaged: {recovery_advice(data_dir)}"
    elif had_cluster:
        why = (
            f"a cluster stored its data in {data_dir}, but all WAL files are missing: put a backup there and use "
            "--restore, or use --fresh to start an empty cluster"
        )
    elif (nearby := _data_nearby(data_dir)) is not None:
        why = (
            f"{data_dir} is not the data directory of a cluster, but there is data in {nearby}: set --data-dir to the "
            "directory that holds server1, server2 and so on, or use --fresh to start an empty cluster here"
        )
    elif spec.restore:
        why = f"there is no data to restore in {data_dir}: select the copy with --data-dir or --run-dir"
    else:
        return
    raise LaunchError(why, exit_status=2)


def _check_backup(node: Path, data_dir: Path) -> None:
    """Raise LaunchError if a node would start on a copy that is truncated, damaged or not from a stopped node."""
    flaw = node_directory.flaw_of_copy(node)
    if flaw:
        why = f"{data_dir} is not a usable backup ({node.name}: {flaw})"
        raise LaunchError(f"{why}: {node_directory.accept_advice(data_dir)}", exit_status=2)


def _problem(node: Path) -> str:
    """Return why a node could not use its directory, or ""."""
    found = node_directory.inspect(node)
    if found.set_aside and not found.problem and found.bytes <= _EMPTY_WAL_BYTES:
        with suppress(ZkvError, OSError):  # the node reports such errors itself
            if not any(node_directory.replay(node).positions.values()):
                return f"its WAL was set aside in {found.set_aside[-1]}"
    return found.problem


def _data_nearby(data_dir: Path) -> Path | None:
    """Return the directory that was probably meant, if `data_dir` is too high or too low in the tree."""
    is_part = data_dir.name in ("data", MANAGER) or _NODE_NAME.fullmatch(data_dir.name)
    if is_part and has_node_data(data_dir.parent):
        return data_dir.parent
    if node_directory.has_segments(data_dir):
        return data_dir
    for child in islice(data_dir.iterdir(), _ENTRIES_LIMIT):
        with suppress(OSError):
            for candidate in (child, child / "data"):
                if has_node_data(candidate) or node_directory.has_segments(candidate):
                    return candidate
    return None
