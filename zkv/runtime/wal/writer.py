"""Write and sync a node's WAL, so that the node can recover its data after a restart.

`WalWriter.append` writes the records of one step, and `WalWriter._sync` flushes them to disk. Written records survive a
process crash at once, and a power failure after they are synced. With durability "disk", the node syncs after each
append. In addition, a background thread syncs every second, checks that the files still exist, and records the
*extent*: the first segment that is needed and the point up to which the WAL is synced (like Kafka's recovery point).

The WAL is append-only and its index is in memory, as in Bitcask (Sheehy and Smith, 2010). `zkv.runtime.wal.segments`
defines the files. Each segment starts with a header, so older segments are needed only for their entries, and
`zkv.runtime.wal.compaction` can retire them. A retired segment is kept for a while, because a file backup in progress
may still need it, and for as long as it holds a stale copy (SAFETY 67).

A sync that hangs raises no error, so a `DiskWatchdog` times the appends and the background syncs.

A write that finds no room, even in the reserves (`zkv.runtime.wal.space`), is undone and can be repeated. After any
other I/O error, the writer sets `failure` and discards all records until `zkv.runtime.wal.maintenance` starts a
rewrite.
"""

from __future__ import annotations

import errno
import logging
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

from zkv.core.disk_room import LEAVE_FREE, Room
from zkv.core.node.entries import WalLocation
from zkv.errors import UsageError, ZkvError
from zkv.runtime.files.atomic import sync_path, write_atomically
from zkv.runtime.files.disk_watchdog import DiskWatchdog
from zkv.runtime.files.reserve import NO_SPACE, UNRESERVED_BYTES, free_bytes, release_kept_space
from zkv.runtime.system import sync_file
from zkv.runtime.wal import node_options
from zkv.runtime.wal import segments as layout
from zkv.runtime.wal.directory_lock import DirectoryLock, check_format, close_all, is_same
from zkv.runtime.wal.segments import (
    FORMAT,
    INCOMPLETE,
    PREDECESSOR,
    RECORD_HEADER,
    Checkpoint,
    Extent,
    Record,
    WalReader,
    framed,
    segment_name,
)
from zkv.runtime.wal.space import NoRoom, WalReserves

logger = logging.getLogger("zkv.node")

SEGMENT_BYTES: Final = 16 * 1024 * 1024
MEASURE_BYTES: Final = 1024 * 1024
"""The free space is measured after this many appended bytes, and with each background sync."""
RELEASE_ATTEMPTS: Final = 16
"""How often a write is repeated if other processes take the space that a reserve has released for it."""
SYNC_S: Final = 1.0
"""Interval between background syncs."""
PROBE_S: Final = 5.0
"""Interval at which the disk is tested with a synced write, so that an idle node notices its failure."""
RETIRED_S: Final = 600.0
"""How long a retired segment is kept for file backups in progress."""
RETIRED_PART: Final = 0.1
"""Retired segments may use at most this fraction of the free space that copies may take."""
RETIRED_BYTES: Final = 64 * SEGMENT_BYTES
"""Retired segments are also limited to this total size, or to the size of the WAL if that is larger."""
_IF_SLOW: Final = {
    "process": "a power failure can lose more than the last second of writes, and a stop waits for the disk",
    "disk": "the node serves nothing while it waits for a sync, and cannot stop after SIGTERM or a drain until then",
}
"""What a slow disk means, by durability."""


class WalWriter:
    """The WAL of one node, which holds the lock on its data directory. Raises UsageError if the directory is
    unusable.
    """

    def __init__(self, directory: str | Path, *, durability: str = "process", options: str = "") -> None:
        """Lock and scan the directory. `options` is the text to store next to the WAL
        (`zkv.runtime.wal.node_options`).
        """
        self._options = options
        self.path = Path(directory)
        self.durability = durability
        self._lock = DirectoryLock(self.path, durability)
        self._fd = -1
        try:
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            self.format = check_format(self.path)
            self._is_marked = (self.path / "format").read_text() == layout.MARKED_FORMAT_LINE
            self._lock.take()
            inode, machine, _ = self._lock.identity()
            words = self._lock.signature()
            self.is_copy = bool(words) and words[0] != inode
            """Whether this directory has data that was copied from another one, whose node may still be running."""
            is_original = self.has_run_here = words[:1] in ([inode], [layout.COPY_MARK + inode])
            self._existing = WalReader(self.path, is_original=is_original)
        except OSError as error:
            self._lock.release()
            raise UsageError(
                f"cannot use the data directory {directory}: {_reason(error)}; choose another one with --data-dir"
            ) from error
        self.is_incomplete = self._existing.is_incomplete
        """Whether the directory is marked as incomplete, so that no later run treats it as up to date (SAFETY 35)."""
        self.is_restored = bool(self._existing.files) and not (is_original or self.is_copy)
        """Whether the directory is a copy that has been adopted since its last use."""
        is_known = is_original and self.format == FORMAT and bool(self._existing.extent.last)
        self.has_crashed = not self._existing.extent.is_closed if is_known else None
        """Whether the previous run ended without closing the WAL, or None if the directory does not show that."""
        is_synced = words[1:2] == [machine] or words[2:] == ["disk"]
        self.is_intact = not self._existing.files or (
            is_original and is_synced and bool(self._existing.extent.last) and not self.is_incomplete
        )
        """Whether every write of earlier runs is present: the machine has not rebooted, or every write was synced."""
        self.segments = deque(self._existing.sizes.items())
        """(number, bytes) of each finished segment that is still needed, oldest first."""
        self.number = 0
        """Number of the active segment, to which records are appended."""
        self._size = 0
        """Size of the active segment in bytes."""
        self._roll_at = 0
        """The size at which the active segment is finished. It allows for the header, which may be long."""
        self._overgrown = 0
        """The last segment that could not be finished for lack of room."""
        self._created_ns = self._existing.created_ns or time.time_ns()
        self._extent = Extent()
        """The extent that this run last wrote to the file `extent`."""
        self._synced = 0, 0
        """(segment, bytes) up to which the WAL is on disk."""
        self._unsynced: list[int] = []
        """Descriptors of finished segments that are not synced yet."""
        self._retired: deque[tuple[int, int, float]] = deque()
        """(number, bytes, when it may be deleted) of segments that are no longer needed, oldest first."""
        self.held: frozenset[range] = frozenset()
        """The segments of stale copies, as of the last append. They are not deleted."""
        self._synced_held: frozenset[range] = frozenset()
        """The same as of the last sync, to which a power failure would return."""
        self._pinned: dict[int, int] | None = None
        """A read descriptor for each needed segment, or None until `pin` is called."""
        self._appended = self.synced_appends = 0
        """Number of calls to `append`, and how many of them have been synced."""
        self.failure: str | None = None
        """Why the WAL cannot be written at present, or None if it can."""
        self.reserves = WalReserves(self.path)
        self.room = Room()
        """What the free space allowed when it was last measured."""
        self._unmeasured_bytes = 0
        self._rewritten_from = 0
        """The segment with which the last rewrite began."""
        self._lacks_entries = False
        """Whether that rewrite is unfinished. `synced_appends` does not advance until it is finished."""
        self._probe_s = 0.0
        """When the disk is next tested with a synced write; see `PROBE_S`."""
        self._files_lock = threading.Lock()
        """Held while files are checked, renamed or deleted."""
        self._sync_lock = threading.Lock()
        self._segments_lock = threading.Lock()
        """Held while the list of segments changes."""
        self._is_closing = False
        self._wake = threading.Event()
        """Set to make the background thread sync immediately."""
        self._syncer = threading.Thread(target=self._sync_loop, name="wal-sync", daemon=True)
        self.watchdog = DiskWatchdog(logger, f"the WAL in {self.path}", _IF_SLOW[durability])

    def unmark_copy(self) -> None:
        """Record that the node has no inherited shards left (SAFETY 36). An I/O error sets `failure`."""
        self.is_copy = False
        with self.watchdog.event_loop, self._catch_io_errors():
            self._lock.sign(is_copy=self.is_copy)

    def upgrade_format(self) -> None:
        """Migrate the directory to the newest format, which earlier releases cannot open. An I/O error sets `failure`.

        This may be called at any time after `begin`, and does nothing once it has succeeded.
        """
        if self.format == FORMAT or self.failure is not None or self.room.is_full:
            return
        with self._files_lock, self._catch_io_errors():
            self._move_aside(
                [file for file in layout.all_segment_files(self.path) if file != self._file(int(file.stem))]
            )
            # Write `format` first: an earlier release must reject the directory before any segment is renamed.
            write_atomically(self.path / "format", layout.format_line(FORMAT))
            self.format = FORMAT
            self._rename_segments()
            self._write(self._checkpoint(), both_reserves=True)

    def mark_format(self) -> None:
        """Make releases before 0.6 refuse the directory. This may be called like `upgrade_format`, and follows it."""
        if self._is_marked or self.format < FORMAT or self.failure is not None or self.room.is_full:
            return
        with self._files_lock, self._catch_io_errors():
            write_atomically(self.path / "format", layout.MARKED_FORMAT_LINE)
            self._is_marked = True

    def _rename_segments(self) -> None:
        """Give all segments the suffix of format 3. After a crash in between, the next run finishes the renaming."""
        for file in sorted(self.path.glob("[0-9]" * 8 + layout.SUFFIXES[2])):
            file.rename(self._file(int(file.stem)))
        sync_path(self.path)

    def _move_aside(self, files: list[Path]) -> None:
        if files:
            aside = layout.move_aside(self.path, files)
            sync_path(self.path)
            logger.warning("segments that do not belong to the WAL in %s were moved to %s", self.path, aside)

    def size(self) -> int:
        """Return the total size of the segments that are still needed."""
        return self._size + sum(size for _, size in self.segments)

    def free_bytes(self) -> int:
        """Return the free space of the disk, or 0 if a quota is used up. An I/O error sets `failure`."""
        try:
            return 0 if self.reserves.appends.is_refused else free_bytes(self._lock.fd)
        except OSError as error:
            self.fail(_reason(error))
            return 0

    def measure(self, leave_bytes: int = UNRESERVED_BYTES) -> None:
        """Refill the reserves from the free space beyond `leave_bytes`, and update `room`."""
        with self._segments_lock:
            largest = max([self._size, *(size for _, size in self.segments)])
        self._unmeasured_bytes = 0
        self.reserves.refill(largest, leave_bytes)
        self.room = LEAVE_FREE.room(self.free_bytes(), self.reserves.appends.bytes)

    def has_room(self, size: int, *, both_reserves: bool) -> bool:
        """Return whether an append of this size would fit now."""
        lacking_bytes = size - self.reserves.size(both=both_reserves)
        return lacking_bytes <= 0 or lacking_bytes <= self.free_bytes()

    # --- reading -----------------------------------------------------------------------------------------------------

    def records(self) -> Iterator[Record]:
        """Yield the records of earlier runs, oldest first. Raises WalDamaged or OSError."""
        return self._existing.records()

    def newest_header(self) -> tuple[int, bytes] | None:
        """Return the last existing segment whose header is valid, and that header."""
        return self._existing.newest_header()

    def read_value(self, location: WalLocation) -> bytes:
        """Return the bytes at a location in the segments of earlier runs. Raises OSError."""
        return self._existing.read_value(location)

    def read(self, number: int) -> Generator[Record, None, int]:
        """Yield the records of a segment up to the first invalid one. Return the number of valid bytes."""
        file = self._file(number)
        return layout.read_segment(number, file if file.exists() else self._existing.files.get(number, file))

    def prefetch(self, number: int) -> threading.Thread:
        """Start and return a thread that loads a segment into the page cache, so that `read` does not wait for the
        disk.
        """

        def fetch() -> None:
            with suppress(OSError), self._file(number).open("rb", buffering=0) as file:
                buffer = bytearray(SEGMENT_BYTES // 8)
                while file.readinto(buffer):
                    pass

        thread = threading.Thread(target=fetch, name="wal-prefetch", daemon=True)
        thread.start()
        return thread

    def pin(self) -> None:
        """Keep every needed segment open from now on, so that its values stay readable if its file is deleted."""
        if self._pinned is None:
            self._pinned = {}
            for number in (*(number for number, _ in self.segments), self.number):
                self._pin(number)

    def _pin(self, number: int) -> None:
        if self._pinned is not None:
            with suppress(OSError):  # on failure, `open_segment` opens it by name
                self._pinned[number] = layout.open_segment(self.path, number)

    def open_segment(self, number: int) -> int:
        """Return a new descriptor for reading a segment. May be called from any thread. Raises OSError."""
        with self._segments_lock:
            if self._pinned is not None and number in self._pinned:
                return os.dup(self._pinned[number])
        return layout.open_segment(self.path, number)

    def _file(self, number: int) -> Path:
        return self.path / segment_name(number, self.format)

    def set_aside(self) -> Path:
        """Move all segments into a new subdirectory, so that the node can start empty. Return that directory."""
        aside = layout.set_aside(self.path)
        self._existing = WalReader(self.path, is_original=True)
        self.segments.clear()
        self.is_incomplete, self._created_ns = False, time.time_ns()
        return aside

    # --- writing -----------------------------------------------------------------------------------------------------

    def begin(self, header: bytes) -> None:
        """Open a new segment that starts with `header`, and start the background sync. Raises ZkvError."""
        self.watchdog.start()
        leave_bytes = min(UNRESERVED_BYTES, self.free_bytes())
        release_kept_space(self.path)
        with self.watchdog.event_loop, self._catch_io_errors():
            self._clean_up()
            self._record_options()
            self._roll(header)
            self._sync_and_record()  # otherwise the next run would not know about this one
            self._lock.sign(is_copy=self.is_copy)  # last: the header records that a WAL was not intact
        if self.failure is not None:
            self.watchdog.close()
            raise ZkvError(f"the node cannot write to its data directory {self.path}: {self.failure}")
        self.measure(leave_bytes)
        self._syncer.start()

    def _record_options(self) -> None:
        file = self.path / node_options.FILE_NAME
        if self._options and not (file.exists() and file.read_bytes() == self._options.encode()):
            write_atomically(file, self._options)

    def _clean_up(self) -> None:
        """Make the files match what was replayed: truncate a torn write, and retire the segments that are not
        needed.
        """
        found = self._existing
        if found.ends_early:
            logger.warning(
                "%s is a copy that ends before its recorded extent; this is normal if it was taken during writes",
                self.path,
            )
        self.number, self._size = self.segments[-1] if self.segments else (0, 0)
        # Later segments were never synced, or a backup was unpacked over them. They are kept if they hold anything.
        later = [file for number, file in found.files.items() if number > self.number and any(self.read(number))]
        self._move_aside(found.foreign + later)
        if self.format == FORMAT:
            self._rename_segments()
        for number in (number for number in found.files if found.files[number] not in later):
            file = self._file(number)
            size = file.stat().st_size
            if number > self.number:
                logger.info("deleting %s, which was never synced", file)
                file.unlink()
            elif number not in found.sizes:
                self._retired.append((number, size, time.monotonic() + RETIRED_S))
            else:
                if size > found.sizes[number]:
                    logger.info("truncating the unfinished end of %s at byte %d", file, found.sizes[number])
                    os.truncate(file, found.sizes[number])
                if number >= found.extent.last or not self.is_intact:
                    sync_path(file)  # a killed process or a copy may have left it in the page cache

    def append(
        self, records: bytes, header: Callable[[], bytes], *, both_reserves: bool = False
    ) -> tuple[int, int] | None:
        """Write the records of one step, and return their location as (segment, offset), or None if the WAL has failed.

        `header` is called if a new segment must be started.
        Raises NoRoom. Only with `both_reserves` may the records use the reserve for compaction.
        """
        location = self.number, self._size + RECORD_HEADER.size
        if self.failure is None:
            try:
                with self.watchdog.writes:
                    self._write(framed(records), both_reserves=both_reserves)
                    if self._unmeasured_bytes >= MEASURE_BYTES:
                        self.measure()
            except NoRoom:
                raise
            except OSError as error:
                self.fail(_reason(error))
        self._appended += 1
        if self._size >= self._roll_at and self.failure is None:
            self.roll(header())
        return location if self.failure is None else None

    def sync(self) -> None:
        """Flush all appends to disk before returning. An I/O error sets `failure`."""
        if self.failure is None:
            with self.watchdog.event_loop, self._catch_io_errors():
                self._sync()

    def request_sync(self) -> None:
        """Make the background thread sync immediately."""
        self._wake.set()

    def roll(self, header: bytes) -> None:
        """Start a new segment with this header, unless there is no room for it. An I/O error sets `failure`."""
        self._roll_at = self._size + MEASURE_BYTES  # the next attempt, if this one finds no room
        with self.watchdog.writes, self._catch_io_errors():
            try:
                self._roll(header)
            except NoRoom:
                self.measure()
                if self._overgrown != self.number:
                    self._overgrown = self.number
                    logger.warning("cannot start a new segment in %s: the disk has no space or no inodes", self.path)

    def _roll(self, header: bytes) -> None:
        file = self._file(self.number + 1)
        start = PREDECESSOR.pack(self.number, self._size) + self._checkpoint() + framed(header)
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_APPEND | os.O_CLOEXEC
        fd = self._with_reserves(partial(os.open, file, flags, 0o600), len(start), both=True)
        try:
            self._write_to(fd, start, both_reserves=True)
        except OSError:
            close_all(fd)
            file.unlink()
            raise
        with self._segments_lock:
            if self._fd >= 0:
                self.segments.append((self.number, self._size))
                self._unsynced.append(self._fd)
            self._fd = fd
            self.number = self.number + 1
            self._size = len(start)
            self._pin(self.number)
        self._roll_at = self._size + SEGMENT_BYTES
        self._wake.set()

    def _checkpoint(self) -> bytes:
        if self.format < FORMAT:
            return b""
        first = self.segments[0][0] if self.segments else self.number + (self._fd < 0)
        return Checkpoint(first, self._created_ns).packed()

    def retire(self, before: int, *, keep: bool = True) -> None:
        """Retire the segments below `before`, whose live entries have all been appended again.

        They are deleted after `RETIRED_S`, or after the next background sync if `keep` is false. An I/O error sets
        `failure`.
        """
        if self.failure is not None:
            return
        with self._segments_lock, self._catch_io_errors():
            while self.segments and self.segments[0][0] < before:
                number, size = self.segments.popleft()
                self._retired.append((number, size, time.monotonic() + RETIRED_S * keep))
                if self._pinned is not None:
                    close_all(self._pinned.pop(number, -1))
            with suppress(NoRoom):  # deleting the segments makes room, and the next roll or retirement writes it
                self._write(self._checkpoint(), both_reserves=True)
        self._wake.set()

    def _write(self, record: bytes, *, both_reserves: bool) -> None:
        """Append a record to the active segment. Raises NoRoom, or another OSError."""
        try:
            self._write_to(self._fd, record, both_reserves=both_reserves)
        except NoRoom:
            os.ftruncate(self._fd, self._size)
            raise
        self._size += len(record)
        self._unmeasured_bytes += len(record)

    def _write_to(self, fd: int, content: bytes, *, both_reserves: bool) -> None:
        while content:
            content = content[self._with_reserves(partial(os.write, fd, content), len(content), both=both_reserves) :]

    def _with_reserves(self, call: Callable[[], int], size: int, *, both: bool) -> int:
        """Return the result of a system call that needs `size` bytes, making room until it finds them."""
        for _ in range(RELEASE_ATTEMPTS):
            try:
                return call()
            except OSError as error:
                if error.errno not in NO_SPACE:
                    raise
            self.reserves.on_refusal()
            if self._unlink_retired() or self.reserves.spare.release(size):
                continue
            has_released = self.reserves.release(size, both=both)
            self.room = LEAVE_FREE.room(0, self.reserves.appends.bytes)
            if not has_released:
                break
        raise NoRoom(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def _sync(self) -> None:
        """Flush everything that was written so far to disk, and advance `synced_appends`. Raises OSError."""
        with self._sync_lock:
            with self._segments_lock:
                appended = self._appended
                finished = self._unsynced
                self._unsynced = []
                fd = self._fd
                upto = (self.number, self._size)
            with self._catch_io_errors():
                try:
                    for former in finished:
                        sync_file(former, data_only=True)
                finally:
                    close_all(*finished)
                if upto > self._synced:
                    sync_file(fd, data_only=True)
                    if not os.fstat(fd).st_nlink:
                        raise FileNotFoundError(errno.ENOENT, f"{self._file(upto[0]).name} was deleted")
                if upto[0] > self._synced[0]:
                    sync_path(self.path)  # a new file is durable only once its directory entry is
            if self.failure is not None:
                # The kernel reports a failed sync once and drops the data, so a later success proves nothing.
                raise OSError(errno.EIO, self.failure)
            self._synced = upto
            if not self._lacks_entries:
                self.synced_appends = appended

    def _sync_and_record(self, *, is_closed: bool = False) -> None:
        """Sync, record the extent, and then delete the retired segments that are due. Raises OSError."""
        with self._segments_lock:
            first = self.segments[0][0] if self.segments else self.number
        held = self.held
        self._sync()
        self._synced_held = held
        before = self._extent
        extent = Extent(first, *self._synced, is_closed)
        is_probe = time.monotonic() >= self._probe_s
        if extent != before or is_probe:
            fd = os.open(self.path / "extent", os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
            try:
                _write_all(fd, extent.packed())
                if first != before.first or is_probe:  # otherwise the old extent remains valid if this write is lost
                    sync_file(fd, data_only=True)
                    self._probe_s = time.monotonic() + PROBE_S
            finally:
                os.close(fd)
            if not before.last:
                sync_path(self.path)
            self._extent = extent
        self._delete_retired()

    def _deletable(self) -> list[tuple[int, int, float]]:
        """Return the retired segments that neither a restart nor a stale copy needs. This takes no lock."""
        retired = [segment for segment in self._retired.copy() if segment[0] < self._extent.first]
        held = self.held | self._synced_held
        return [segment for segment in retired if not any(segment[0] in numbers for numbers in held)]

    def _unlink_retired(self) -> bool:
        """Delete the files that are kept only for file backups, and return whether there were any. Raises OSError.

        The caller may hold any lock, so the segments stay in `_retired` until `_delete_retired` removes them.
        """
        if not self._lock.is_held():  # the path may now lead to the files of another node
            return False
        has_deleted = False
        for number, _, _ in self._deletable():
            with suppress(FileNotFoundError):
                self._file(number).unlink()
                has_deleted = True
        return has_deleted

    def _delete_retired(self, *, everything: bool = False) -> None:
        retired = self._deletable()
        if not retired:
            return
        with self._segments_lock:
            most_bytes = max(RETIRED_BYTES, self.size())
        self.reserves.look_for_hidden_limit()
        if self.reserves.has_hidden_limit:
            most_bytes = 0
        kept_bytes = sum(size for _, size, _ in retired)
        most_bytes = min(most_bytes, int(RETIRED_PART * (self.free_bytes() - LEAVE_FREE.copies_bytes)))
        for segment in retired:
            number, size, until_s = segment
            if everything or kept_bytes > most_bytes or time.monotonic() >= until_s:
                self._file(number).unlink(missing_ok=True)
                kept_bytes -= size
                with self._segments_lock:
                    self._retired.remove(segment)
                self.measure(leave_bytes=0)  # compaction takes back all that it has spent

    def _check_files(self) -> None:
        """Raise OSError if a file of the WAL was deleted, replaced or truncated, or the disk became read-only."""
        with self._segments_lock:
            needed = [(self.number, self._size), *self.segments]
            written = os.fstat(self._fd)
        with self.watchdog.checks:
            if os.statvfs(self._lock.fd).f_flag & os.ST_RDONLY:
                raise OSError(errno.EROFS, os.strerror(errno.EROFS))
            # An idle node does little else, so build the paths as text, which takes half the time.
            active = f"{self.path}/{segment_name(needed[0][0], self.format)}"
            if not self._lock.is_held() or not is_same(written, active):
                raise FileNotFoundError(errno.ENOENT, "its files were deleted or replaced")
            for name in ("format", "extent"):
                os.stat(f"{self.path}/{name}")
        for number, size in needed:
            name = segment_name(number, self.format)
            with self.watchdog.checks:  # one by one, because in a busy node each call waits for the interpreter's lock
                if number >= self._rewritten_from and os.stat(f"{self.path}/{name}").st_size < size:
                    raise OSError(errno.EIO, f"{name} was truncated")

    def check(self) -> None:
        """Check the files and sync now, as the background thread does every second. An error sets `failure`."""
        with self.watchdog.event_loop, self._files_lock, self._catch_io_errors():
            if self.failure is None:
                self._check_files()
                self._sync_and_record()

    def _sync_loop(self) -> None:
        """Check the files and sync every `SYNC_S` or on request. This is the body of the background thread."""
        while True:
            self._wake.wait(SYNC_S)
            self._wake.clear()
            if self._is_closing:
                return
            with self._files_lock, self._catch_io_errors():
                if self.failure is None:
                    self._check_files()
                    with self.watchdog.background:
                        self._sync_and_record()
                elif self._lock.is_held():
                    self._delete_retired(everything=True)
                self.measure()

    # --- failures ----------------------------------------------------------------------------------------------------

    def fail(self, reason: str) -> None:
        """Stop writing, and record the reason unless the WAL has already failed."""
        self.failure = self.failure or reason

    @contextmanager
    def _catch_io_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            self.fail(_reason(error))

    def mark_incomplete(self) -> None:
        """Try to record on disk that the WAL lacks writes. `is_incomplete` then says whether that has succeeded."""
        self.is_incomplete = False
        with suppress(OSError):
            self._lock.mark_incomplete()
            self.is_incomplete = True

    def mark_complete(self) -> None:
        """Remove the `incomplete` marker. An I/O error sets `failure`."""
        self.is_incomplete = False
        with self._catch_io_errors():
            (self.path / INCOMPLETE).unlink(missing_ok=True)
            sync_path(self.path)

    def start_rewrite(self, header: bytes, needed_bytes: int) -> None:
        """Start the segment from which all entries will be written again, and clear `failure`.

        `finish_rewrite` retires the older segments. Raises OSError or UsageError if the directory is still not
        writable.
        """
        with self._files_lock, self._sync_lock:
            if not self._lock.is_held():
                self._lock.take_again()
                self.reserves.close()  # the new directory may be on another disk
            self.mark_incomplete()
            if not self.is_incomplete:
                raise OSError(errno.EIO, self.failure or f"cannot create {INCOMPLETE}")
            if not self.has_room(needed_bytes, both_reserves=False):
                raise OSError(errno.ENOSPC, f"the disk is full, and {needed_bytes:,} bytes are needed")
            self.reserves.release(1, both=True)  # for the small files
            line = layout.MARKED_FORMAT_LINE if self._is_marked else layout.format_line(self.format)
            write_atomically(self.path / "format", line)
            self._record_options()
            self._lock.sign(is_copy=self.is_copy)
            with self._segments_lock:
                if self._fd >= 0:
                    self.segments.append((self.number, self._size))
                close_all(self._fd, *self._unsynced)
                for number in layout.segment_files(self.path):
                    if number > self.number:
                        self.segments.append((number, 0))
                        self.number = number
                # Record the predecessor's size as 0, which no segment has. A copy that lacks the marker is then not
                # mistaken for a complete WAL either.
                self._fd = -1
                self._unsynced = []
                self._size = 0
            self._roll(header)
            self._rewritten_from = self.number
            self._lacks_entries = True
            self._extent = Extent()
            self.failure = None
        with self._files_lock, self._catch_io_errors():
            self._sync_and_record()

    def finish_rewrite(self) -> None:
        """Declare that all entries have been written again. `is_rewritten` becomes true once they are on disk."""
        self.retire(self._rewritten_from, keep=False)
        self._lacks_entries = False

    @property
    def is_rewritten(self) -> bool:
        """Whether the synced part of the WAL needs no segment from before the last rewrite."""
        return self.failure is None and self._extent.first >= self._rewritten_from

    # --- closing ------------------------------------------------------------------------------------------------------

    def close(self, *, remove: bool = False) -> None:
        """Sync, and release the directory. With `remove`, delete the WAL, because the node no longer holds any data."""
        if self._is_closing:
            return
        self._is_closing = True
        self._wake.set()
        if self._syncer.ident is not None:
            self._syncer.join()
            if self.failure is None:
                with self.watchdog.event_loop, self._catch_io_errors():
                    self._check_files()
                    self._sync_and_record(is_closed=self.format == FORMAT)
            if self.failure is not None:
                logger.error("the WAL in %s is not up to date: %s", self.path, self.failure)
        self.watchdog.close()
        if not remove and self._lock.is_held():
            self.reserves.keep_if_needed()
        self.reserves.close()
        close_all(self._fd, *self._unsynced, *(self._pinned or {}).values())
        self._fd = -1
        self._unsynced = []
        self._pinned = None
        if remove and self._lock.is_held():
            with suppress(OSError):
                for file in (*layout.segment_files(self.path).values(), self.path / "extent", self.path / INCOMPLETE):
                    file.unlink(missing_ok=True)
        self._lock.release()


def _write_all(fd: int, content: bytes) -> None:
    while content:  # after a short write, the next one reports the error
        content = content[os.write(fd, content) :]


def _reason(error: OSError) -> str:
    if isinstance(error, FileNotFoundError) and error.filename:
        return f"{Path(error.filename).name} was deleted"
    if error.errno in NO_SPACE:
        return f"the disk is full ({error.strerror})"
    return error.strerror or str(error)
