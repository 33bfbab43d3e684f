"""Find out what earlier runs have left in a data directory, and prepare those files for the run that starts."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from zkv.runtime.files.atomic import sync_path
from zkv.runtime.system import sync_file
from zkv.runtime.wal.directory import WalDirectory
from zkv.runtime.wal.node_directory import open_wal
from zkv.runtime.wal.retired_segments import RetiredSegments
from zkv.runtime.wal.segments import COPY_MARK, Record, read_extent, segment_files

logger = logging.getLogger("zkv.node")

_CHUNK_BYTES: Final = 1024 * 1024


class PreviousRun:
    """The state in which a starting node has found its locked directory. Raises OSError."""

    def __init__(self, directory: WalDirectory) -> None:
        self._directory = directory
        inode, machine, _ = directory.lock.identity()
        signature = directory.lock.signature()
        # A part that the last run has not written is empty here, and equals nothing below.
        signed_inode = signature[0] if signature else ""
        signed_machine = signature[1] if len(signature) > 1 else ""
        signed_durability = signature[2] if len(signature) == 3 else ""

        self.is_copy = bool(signature) and signed_inode != inode
        """Whether this directory has data that was copied from another one, whose node may still be running."""
        self.has_run_here = signed_inode in (inode, COPY_MARK + inode)
        """Whether a node wrote these very files."""
        if self.has_run_here:
            _write_tail_again(directory.path)
        self.reader = open_wal(directory.path, is_original=self.has_run_here)
        """The segments to replay."""
        self.is_restored = bool(self.reader.files) and not self.has_run_here and not self.is_copy
        """Whether the directory is a copy that has been adopted since its last use."""

        has_own_extent = self.has_run_here and bool(self.reader.extent.last)
        self.has_crashed: bool | None = None
        """Whether the previous run ended without closing the WAL, or None if the directory does not show that."""
        if has_own_extent and self.reader.extent.is_closed:
            self.has_crashed = False
        elif has_own_extent and self.reader.created_ns:  # a WAL without checkpoints does not mark a clean stop either
            self.has_crashed = True

        self.is_intact = True
        """Whether every write of earlier runs is present: the machine has not rebooted, or every write was synced.

        A disk that has failed may still have dropped writes that were not synced. That does no harm here: this only
        decides whether a backfill can be trusted, and the manager counts one only when it is synced (SAFETY 34).
        """
        if self.reader.files:
            is_synced = signed_machine == machine or signed_durability == "disk"
            self.is_intact = has_own_extent and is_synced and not self.reader.is_incomplete

    def clean_up(self, last: int, read: Callable[[int], Iterator[Record]], retired: RetiredSegments) -> None:
        """Make the files match what was replayed: truncate a torn write, and retire the segments that are not needed.

        `last` is the last segment that was replayed, and `read` yields the records of a segment.
        """
        directory = self._directory
        found = self.reader
        # Later segments were never synced, or a backup was unpacked over them. They are kept if they hold anything.
        later = [file for number, file in found.files.items() if number > last and any(read(number))]
        directory.move_aside(found.foreign + later)
        sync_path(directory.path)  # the names of the segments must be on disk before another one follows them
        for number, file in found.files.items():
            if file in later:
                continue
            size = file.stat().st_size
            if number > last:
                logger.info("deleting %s, which was never synced", file)
                file.unlink()
            elif number not in found.sizes:
                retired.add(number)
            else:
                if size > found.sizes[number]:
                    logger.info("truncating the unfinished end of %s at byte %d", file, found.sizes[number])
                    os.truncate(file, found.sizes[number])
                if number >= found.extent.last or not self.is_intact:
                    sync_path(file)  # a killed process or a copy may have left it in the page cache


def _write_tail_again(directory: Path) -> None:
    """Write and sync the bytes beyond the extent once more, so that a replay reads only what is on disk (SAFETY 34).

    After a failed sync, the kernel may keep the pages that it could not write, and treat them as written. A read then
    returns them, and another sync succeeds without writing them. They cannot simply be cut off, because the extent is
    recorded only once a second, and acknowledged writes follow it.
    """
    extent = read_extent(directory)
    if extent.is_closed:
        return
    for number, file in segment_files(directory).items():
        if number < extent.last:
            continue
        with file.open("r+b") as stream:
            begin = stream.seek(extent.size if number == extent.last else 0)
            while chunk := stream.read(_CHUNK_BYTES):
                stream.seek(begin)
                begin += stream.write(chunk)
                stream.flush()
            sync_file(stream.fileno(), data_only=True)
