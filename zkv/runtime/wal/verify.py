"""Check offline whether the node directories under a path hold a complete replica of every shard.

Each node records in its file `extent` how far its WAL reaches. The copy of a stopped node must reach that far. The copy
of a running or crashed node cannot be checked, and is a fault.
"""

from __future__ import annotations

import os
import shutil
import sqlite3
import tempfile
from collections import Counter
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from zkv.core.manager.effects import StoredState
from zkv.core.manager.state.pages import StatePages
from zkv.core.placement.initial import natural_order
from zkv.errors import UsageError, ZkvError
from zkv.migrations.node_directories import stored_format
from zkv.runtime.manager.stores.sqlite import FILE_NAME, Sqlite
from zkv.runtime.node.users_file import read_users
from zkv.runtime.wal.node_directory import (
    Inspection,
    ReplayedData,
    doubt_about_copy,
    has_segments,
    inspect,
    link_problem,
    replay,
)
from zkv.runtime.wal.segments import WalDamaged, read_extent


class NodeReport(NamedTuple):
    """The result for one node directory. `held` is the data in its WAL, or None if that cannot be replayed."""

    path: Path
    files: Inspection
    held: ReplayedData | None
    doubt: str = ""
    """Why the directory is not known to be a finished copy of a stopped node, or ""."""

    @property
    def may_lack_writes(self) -> bool:
        """Whether the directory is marked as incomplete or is a doubtful copy."""
        return self.files.is_incomplete or bool(self.doubt)


class Coverage(NamedTuple):
    """A summary of the best replica of each shard. If no shard map was found, `shards` is 0."""

    shards: int = 0
    keys: int = 0
    """Number of live keys, counting only the best replica of each shard."""
    incomplete: Sequence[int] = ()
    """Shards whose only replicas may lack acknowledged writes."""
    missing: Sequence[int] = ()
    """Shards without a usable replica."""
    absent: Sequence[str] = ()
    """Nodes that hold shards according to the map, but whose data is in no readable directory."""


def is_node_directory(path: Path) -> bool:
    """Return whether a node has used this directory."""
    return (path / "format").is_file() or has_segments(path)


def node_directories(path: Path) -> list[Path]:
    """Return the node directories at `path`: a run directory, a cluster's data directory, or that of one node.

    Raises UsageError if there is none, and OSError.
    """
    if is_node_directory(path):
        return [path]
    for parent in (path, path / "data"):
        if not parent.is_dir():
            continue
        found = [directory for directory in parent.glob("*/") if _is_readable_node(directory)]
        if found:
            return sorted(found, key=lambda directory: natural_order(directory.name))
    dangling = link_problem(*sorted([*path.glob("server*"), *path.glob("data/server*")]))
    if dangling:
        raise UsageError(dangling)
    dumps = sorted(path.glob("*.zkv"))
    if dumps:
        raise UsageError(f"{path} holds dumps and no node's data: specify one of the dumps, such as {dumps[-1]}")
    raise UsageError(
        f"{path} holds no zkv data: specify a run directory, a data directory or the directory of one node"
    )


def _is_readable_node(path: Path) -> bool:
    return path.name != "lost+found" and is_node_directory(path)


def check_node(directory: Path) -> NodeReport:
    """Check and replay one node directory."""
    files = inspect(directory)
    held = None
    doubt = ""
    if not files.problem:
        try:
            held = replay(directory)
            doubt = doubt_about_copy(directory) if files.is_incomplete else _doubt(directory)
            read_users(directory)  # a node does not start with a damaged table, although its keys are whole
        except (WalDamaged, UsageError, OSError) as error:
            files = files._replace(problem=str(error))
    return NodeReport(directory, files, held, doubt)


def _doubt(directory: Path) -> str:
    """Return why a readable directory is not known to be a finished copy, or "". Raises OSError."""
    if not has_segments(directory):
        return ""  # a drained node deletes its WAL, and `coverage` notices if the map still needs this one
    if not read_extent(directory).last:
        return "its file `extent` is missing or invalid"
    if stored_format(directory) is None:
        return "its file `format` is missing or empty"
    return doubt_about_copy(directory)


def coverage(nodes: Sequence[NodeReport], state_dir: Path) -> Coverage:
    """Determine what a restart would serve for each shard, using the newest map that was found (SAFETY 35)."""
    opened = [(node.held, node.may_lack_writes) for node in nodes if node.held and node.held.map.version]
    maps = [held.map for held, _ in opened]
    stored = stored_state(state_dir)
    if stored is not None and stored.map.version:
        cluster = stored.map.cluster
        maps.append(stored.map)
    elif maps:
        cluster = Counter(shard_map.cluster for shard_map in maps).most_common(1)[0][0]
    else:
        return Coverage()
    newest = max(
        (shard_map for shard_map in maps if shard_map.cluster == cluster), key=lambda shard_map: shard_map.version
    )
    keys = 0
    incomplete = []
    missing = []
    for number, shard in enumerate(newest.shards):
        # One (is complete, position, number of keys) for each directory that holds the data of a listed replica. It is
        # complete unless it may lack writes or the map says that its member had no working WAL. `max` therefore
        # prefers a complete copy, and then the highest position.
        copies = []
        for held, may_lack_writes in opened:
            if number not in held.positions:
                continue
            boots = held.former_boots.intersection(shard.replicas)
            if boots:
                is_complete = not may_lack_writes and all(newest.members[boot].disk for boot in boots)
                copies.append((is_complete, held.positions[number], held.keys[number]))
        if not copies:
            missing.append(number)
            continue
        is_complete, _, count = max(copies)
        keys += count
        if not is_complete:
            incomplete.append(number)
    replicas = {boot for shard in newest.shards for boot in shard.replicas}
    absent = {newest.name_of(boot) for boot in replicas.difference(*(held.former_boots for held, _ in opened))}
    return Coverage(len(newest.shards), keys, incomplete, missing, sorted(absent, key=natural_order))


def _scratch_directory(fallback: Path) -> tempfile.TemporaryDirectory[str]:
    try:
        return tempfile.TemporaryDirectory(prefix="zkv-verify-")
    except OSError:  # a container with a read-only root may have no temporary directory
        return tempfile.TemporaryDirectory(prefix="zkv-verify-", dir=fallback)


def stored_state(state_dir: Path) -> StoredState | None:
    """Return the manager's state, or None if it is missing or damaged, in which case a restart uses the nodes' map."""
    if not os.path.exists(state_dir / FILE_NAME):
        return None
    with _scratch_directory(state_dir) as scratch:
        try:
            # Work on a copy, because SQLite writes to the files that it opens.
            for file in state_dir.glob(f"{FILE_NAME}*"):
                shutil.copyfile(file, Path(scratch, file.name))
            with closing(Sqlite(scratch)) as store:
                return StatePages(store.read()[1]).stored
        except (OSError, sqlite3.Error, ZkvError):
            return None
