"""Inspect and repair a node's data directory from outside the node, for launchers and offline commands.

A directory may be one that no node has converted yet, so its files are found through `zkv.migrations`.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from zkv.core.protocol import wire
from zkv.errors import UsageError
from zkv.migrations.node_directories import convert_node_directory, has_old_segments, stored_format, stored_segments
from zkv.runtime.files.atomic import sync_path, write_atomically
from zkv.runtime.files.lock import LocksUnsupported, open_locked
from zkv.runtime.system import sync_file
from zkv.runtime.wal.segments import (
    COPY_MARK,
    INCOMPLETE,
    UNREADABLE,
    Extent,
    WalDamaged,
    WalReader,
    move_aside,
    read_extent,
    read_segment,
    read_segments,
    segment_files,
    set_aside,
)

if TYPE_CHECKING:
    from zkv.core.node.wal.port import WalPort
    from zkv.core.protocol.messages import Load
    from zkv.core.shardmap import ShardMap


class Inspection(NamedTuple):
    """The result of checking the files of a node directory."""

    problem: str = ""
    """Why a node could not read all of its WAL; "" if it can."""
    is_copy: bool = False
    is_incomplete: bool = False
    """Whether the WAL is marked as lacking writes. It can be opened, but any complete replica of a shard is
    preferred.
    """
    format: int | None = None
    segments: int = 0
    bytes: int = 0
    set_aside: tuple[Path, ...] = ()
    """Directories with WALs that earlier runs could not use, oldest first."""


class ReplayedData(NamedTuple):
    """What a node started on a directory would offer to the manager."""

    map: ShardMap
    former_boots: frozenset[int]
    """The boot ids of the node's earlier runs, under which the shard map may list this data."""
    positions: Mapping[int, int]
    keys: Mapping[int, int]
    """`positions` and `keys` (the number of live keys) are indexed by shard."""
    load: Load
    stale_keys: Mapping[int, int]
    """By shard, the number of keys in its stale copy (SAFETY 67)."""
    stale_problem: str
    """Why some stale copies cannot be read, or "". The node starts nevertheless."""


def has_segments(directory: Path) -> bool:
    """Return whether the directory holds any WAL segment."""
    return bool(segment_files(directory)) or has_old_segments(directory)


def link_problem(*directories: Path) -> str:
    """Return a message about the first of these paths that is a symbolic link without a target, or ""."""
    for link in directories:
        if os.path.islink(link) and not os.path.exists(link):
            return f"{link} is a link to {link.readlink()}, which cannot be found: mount its disk, or correct the link"
    return ""


def _lock_matches(directory: Path, *, ignored: str = COPY_MARK) -> bool | None:
    """Return whether the lock file records its own inode, after any `ignored` mark; None if it is missing or empty."""
    lock = directory / "lock"
    try:
        recorded = lock.read_text(errors="replace").split()
        if not recorded:
            return None
        recorded_inode = recorded[0].removeprefix(ignored)
        return recorded_inode == str(lock.stat().st_ino)
    except FileNotFoundError:
        return None


def is_copy(directory: Path) -> bool:
    """Return whether the directory has copied data that a node would not claim until `adopt_copy` is called."""
    return _lock_matches(directory, ignored="") is False


def has_run_in(directory: Path) -> bool:
    """Return whether the directory's last node ran on these very files; False if that cannot be read."""
    try:
        return bool(_lock_matches(directory))
    except OSError:
        return False


@contextmanager
def _locked(directory: Path) -> Iterator[int]:
    """Keep nodes out of the directory, and yield the lock's descriptor. Raises UsageError if a node uses it."""
    try:
        lock = open_locked(directory / "lock")
    except BlockingIOError:
        raise UsageError(f"a node is running on {directory}: stop it first") from None
    except LocksUnsupported as error:
        raise UsageError(f"cannot use the data directory {directory}: {error.strerror}") from error
    try:
        yield lock
    finally:
        os.close(lock)


def check_unused(directory: Path) -> None:
    """Raise UsageError if a node is running on the directory."""
    with _locked(directory):
        pass


def adopt_copy(directory: Path) -> None:
    """Declare that this copy replaces its original, so that the next node started on it serves its data.

    Raises UsageError if a node is running on it.
    """
    if directory.is_dir():
        with _locked(directory) as lock:
            os.ftruncate(lock, 0)
            sync_file(lock)


def doubt_about_copy(directory: Path) -> str:
    """Return why a copied directory is no backup, or "" if it is one or is no copy. Raises OSError.

    Only the copy of a stopped node shows where it must end. Any other may be truncated, and may be from another moment
    than the copies of the other nodes. `recover` records that an operator accepts this.
    """
    extent = read_extent(directory)
    if extent.is_closed or _lock_matches(directory, ignored="") or not has_segments(directory):
        return ""
    if _is_unfinished_first_start(directory):
        return ""
    if not extent.last:
        return "its file `extent` is missing or invalid, so it may be truncated"
    return "it was not copied after a clean stop, so it may lack writes or hold only parts of transactions"


def flaw_of_copy(directory: Path) -> str:
    """Return the damage or the doubt that an operator must accept before a copy is used, or "". Raises OSError."""
    if _lock_matches(directory, ignored="") or not has_segments(directory):
        return ""
    return inspect(directory).problem or doubt_about_copy(directory)


def _is_unfinished_first_start(directory: Path) -> bool:
    """Return whether no node has signed the lock file, and the segments hold nothing but their headers."""
    if _lock_matches(directory) is not None:
        return False
    segments = (read_segment(number, file) for number, file in stored_segments(directory).items())
    return not any(any(islice(records, 1, None)) for records in segments)


def accept_advice(path: Path) -> str:
    """Return the way forward from a copy that is refused."""
    return (
        "use a dump or a complete copy of a stopped cluster, or accept this copy as it is with "
        f"`zkv admin recover {shlex.quote(str(path))}`"
    )


def open_wal(directory: Path, *, is_original: bool) -> WalReader:
    """Return the reader of a directory's WAL. `is_original` says that a node wrote these very files."""
    wal = WalReader(directory, is_original=is_original, files=stored_segments(directory))
    # A node signs its lock file only after it has written `extent`. Without that file, a lost end would go unnoticed.
    has_lost_extent = is_original and bool(wal.files) and not wal.extent.last
    if has_lost_extent and not wal.is_incomplete and not wal.gap:
        wal.gap = f"{directory / 'extent'} is missing or invalid"
    return wal


def _open_wal(directory: Path) -> WalReader:
    return open_wal(directory, is_original=bool(_lock_matches(directory)))


def _set_asides(directory: Path) -> tuple[Path, ...]:
    found = {}
    for file in directory.glob("damaged*"):
        number = file.name[len("damaged") :]
        if number.isdecimal():
            found[int(number)] = file
    return tuple(found[number] for number in sorted(found) if has_segments(found[number]))


def inspect(directory: Path) -> Inspection:
    """Check every record of a node directory, without changing anything. A missing directory has no problem."""
    found = Inspection()
    try:
        found = found._replace(format=stored_format(directory), is_copy=is_copy(directory))
        wal = _open_wal(directory)
        found = found._replace(
            is_incomplete=wal.is_incomplete,
            segments=len(wal.sizes),
            bytes=sum(wal.sizes.values()),
            set_aside=_set_asides(directory),
        )
        for _ in wal.records():
            pass
    except (WalDamaged, UsageError) as error:
        return found._replace(problem=str(error))
    except OSError as error:
        return found._replace(problem=f"cannot read {error.filename or directory}: {error.strerror}")
    return found


def recorded_starts(directory: Path) -> Iterator[tuple[int, dict[str, Any]]]:
    """Yield the cluster id and the settings of each start recorded in a WAL, from the newest segment to the oldest."""
    from zkv.core.node.storage.wal_records import NodeStarted, unpack_records

    for number, file in reversed(stored_segments(directory).items()):
        for _, _, body in read_segment(number, file):
            for record in unpack_records(body):
                if isinstance(record, NodeStarted):
                    yield record.cluster, record.settings


def replay(directory: Path) -> ReplayedData:
    """Replay a directory without changing it. This needs as much memory as the node. Raises WalDamaged or OSError."""
    return _replay(_open_wal(directory))


def _replay(wal: WalReader) -> ReplayedData:
    from zkv.core.node.node import Node  # imported late: the launcher uses this module, and needs no node

    core = Node("offline", 2**32, "tcp://127.0.0.1:1", disk=True)
    whole = bool(_lock_matches(wal.path)) and not wal.is_incomplete
    try:
        core.wal.recover(
            wal.records(),
            0.0,
            newest=wal.newest_header(),
            whole=whole,
            is_incomplete=wal.is_incomplete,
            read=wal.read_value,
        )
    except wire.UNPARSABLE as error:
        raise WalDamaged(f"the WAL in {wal.path} is invalid: {error}") from error
    former_boots = frozenset(core.wal.recovered.former_boots)
    positions = core.wal.recovered_positions()
    keys = core.wal.count_keys(positions)
    load = core.wal.recovered_load()
    return ReplayedData(core.map, former_boots, positions, keys, load, *_count_stale_keys(core.wal, wal))


def _count_stale_keys(port: WalPort, wal: WalReader) -> tuple[dict[int, int], str]:
    """Load the stale copies in place of the node's other data. Return their numbers of keys, and any problem."""
    storage = port.state.storage
    port.check_held_segments(wal.files)
    shards = set(storage.stale.copies)
    if not shards:
        return {}, ""
    port.state.wal.is_recording = False
    storage.clear_shards(port.recovered.shards.keys())
    storage.store.chores.finish()
    storage.stale.loading |= shards
    try:
        while loader := port.load_from_segments(partial(read_segments, wal.path, files=wal.files), wal.read_value):
            for _ in loader:
                pass
    except UNREADABLE as error:
        return port.count_keys(shards), f"the stale copies in {wal.path} are damaged: {error}"
    return port.count_keys(shards), ""


def recover(directory: Path) -> list[str]:
    """Make a directory usable with all of its readable data. Return a description of each action taken.

    No segment is deleted or modified. A damaged WAL is marked as incomplete, so that a node reads past its gaps and
    complete replicas on other nodes are preferred. A doubtful copy becomes that of a node that has stopped where the
    copy ends. Raises UsageError if a node is running on the directory or its format is unsupported, and OSError.
    """
    stored_format(directory)
    done = []
    with _locked(directory) as lock:
        aside = _restorable(directory)
        if aside:
            convert_node_directory(directory)
            if has_segments(directory):
                set_aside(directory)
            (directory / "extent").unlink(missing_ok=True)
            os.ftruncate(lock, 0)
            # Write the marker first, in case this process crashes while it moves the files.
            write_atomically(directory / INCOMPLETE, "")
            for file in stored_segments(aside).values():
                file.rename(directory / file.name)
            sync_path(directory)
            _record_end(directory)
            return [f"restored the WAL that was set aside in {aside}"]
        problem = _problem(directory)
        if problem:
            write_atomically(directory / INCOMPLETE, "")
            done.append(f"{problem}; the readable records will be used")
        if doubt_about_copy(directory):
            _record_end(directory)
            done.append("accepted the data as far as it reaches")
    return done


def _record_end(directory: Path) -> None:
    """Write the extent of a node that has stopped after the last readable record."""
    wal = _open_wal(directory)
    if wal.foreign:  # they are recognized only in a WAL that is not closed
        move_aside(directory, wal.foreign)
    last, size = max(wal.sizes.items(), default=(0, 0))
    for number in wal.sizes:
        sync_path(wal.files[number])
    write_atomically(directory / "extent", Extent(min(wal.sizes, default=0), last, size, is_closed=True).packed())


def _problem(directory: Path) -> str:
    try:
        replay(directory)
    except WalDamaged as error:
        return str(error)
    return ""


def _restorable(directory: Path) -> Path | None:
    """Return the newest set-aside WAL with data, if the current WAL has no data and belongs to no other cluster."""
    asides = _set_asides(directory)
    if not asides:
        return None
    try:
        present = replay(directory)
    except WalDamaged:
        return None
    if any(present.positions.values()) or any(present.stale_keys.values()):
        return None
    for aside in reversed(asides):
        try:
            earlier = _replay(WalReader(aside, is_original=False, is_incomplete=True, files=stored_segments(aside)))
        except WalDamaged:
            continue
        has_data = any(earlier.positions.values()) or any(earlier.stale_keys.values())
        if has_data and present.map.cluster in (0, earlier.map.cluster):
            return aside
    return None
