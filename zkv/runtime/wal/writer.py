"""Write and sync a node's WAL, so that the node can recover its data after a restart.

`WalWriter.append` writes the records of one step, and `WalWriter._sync` flushes them to disk. Written records survive a
process crash at once, and a power failure after they are synced. With durability "disk", each round of appends ends
with a sync. In addition, a background thread syncs every second, checks that the files still exist, and records the
*extent*: the first segment that is needed and the point up to which the WAL is synced (like Kafka's recovery point).

The WAL is append-only and its index is in memory, as in Bitcask (Sheehy and Smith, 2010). `zkv.runtime.wal.segments`
defines the files. Each segment starts with a header, so older segments are needed only for their entries, and
`zkv.runtime.wal.compaction` can retire them. `zkv.runtime.wal.retired_segments` keeps those that hold stale copies
(SAFETY 67).

Only the *writing thread* appends, rolls and retires. While the node runs, that is the thread of
`zkv.runtime.wal.write_queue`. Both it and the background thread sync, measure and set `failure`. A thread that needs
several locks takes `_files_lock`, `_sync_lock` and `segments.lock` in that order. The event loop takes none of them.

A sync that hangs raises no error, so a `DiskWatchdog` times the appends and the background syncs.

A write that finds no room, even in the reserves (`zkv.runtime.wal.space`), is undone and can be repeated. After any
other I/O error, the writer sets `failure` and writes nothing more, and the node exits (SAFETY 70).
"""

from __future__ import annotations

import errno
import logging
import os
import threading
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

from zkv.core.disk_room import LEAVE_FREE, Room
from zkv.core.node.entries.stored import WalLocation
from zkv.errors import UsageError, ZkvError
from zkv.runtime.files.atomic import sync_path
from zkv.runtime.files.disk_watchdog import DiskWatchdog
from zkv.runtime.files.reserve import NO_SPACE, UNRESERVED_BYTES, free_bytes, release_kept_space
from zkv.runtime.parent_process import DiskFailed
from zkv.runtime.system import sync_file
from zkv.runtime.wal import segments as layout
from zkv.runtime.wal.directory import WalDirectory
from zkv.runtime.wal.directory_lock import DirectoryLock, close_all
from zkv.runtime.wal.extent_file import ExtentFile
from zkv.runtime.wal.needed_segments import NeededSegments
from zkv.runtime.wal.previous_run import PreviousRun
from zkv.runtime.wal.retired_segments import RetiredSegments
from zkv.runtime.wal.segments import (
    INCOMPLETE,
    PREDECESSOR,
    RECORD_HEADER,
    Checkpoint,
    Extent,
    Record,
    WalReader,
    framed,
)
from zkv.runtime.wal.space import NoRoom, WalReserves
from zkv.runtime.wal.sync_thread import SyncThread
from zkv.runtime.wal.zero_tail import SMALL_BYTES, ZeroTail

logger = logging.getLogger("zkv.node")

SEGMENT_BYTES: Final = 16 * 1024 * 1024
MEASURE_BYTES: Final = 1024 * 1024
"""The free space is measured after this many appended bytes, and with each background sync."""
RELEASE_ATTEMPTS: Final = 16
"""How often a write is repeated if other processes take the space that a reserve has released for it."""
SYNC_S: Final = 1.0
"""Interval between background syncs."""
_DISK_ERRORS: Final = frozenset((errno.EIO, errno.EROFS, *NO_SPACE))
_IF_SLOW: Final = {
    "process": "a power failure can lose more than the last second of writes, and a stop waits for the disk",
    "disk": "writes wait until other replicas continue without this disk, and a stop waits for it",
}
"""What a slow disk means, by durability."""


class WalWriter:
    """The WAL of one node, which holds the lock on its data directory. Raises DiskFailed if the disk is broken
    or full, and UsageError if the directory is unusable for another reason.
    """

    def __init__(self, directory: str | Path, *, durability: str = "process", options: str = "") -> None:
        """Lock and scan the directory. `options` is the text to store next to the WAL
        (`zkv.runtime.wal.node_options`).
        """
        self.path = Path(directory)
        self.durability = durability
        self._lock = DirectoryLock(self.path, durability)
        try:
            self.directory = WalDirectory(self.path, self._lock, options)
            self.previous = PreviousRun(self.directory)
        except OSError as error:
            self._lock.release()
            if error.errno in _DISK_ERRORS:
                raise DiskFailed(f"cannot use the data directory {directory}: {_reason(error)}") from error
            raise UsageError(
                f"cannot use the data directory {directory}: {_reason(error)}; choose another one with --data-dir"
            ) from error
        except ZkvError:
            self._lock.release()
            raise
        found = self.previous.reader
        self.is_copy = self.previous.is_copy
        """Whether the directory still has data that was copied from another node (SAFETY 36)."""
        self.is_incomplete = found.is_incomplete
        """Whether the directory is marked as incomplete, so that no later run treats it as up to date (SAFETY 35)."""
        self.segments = NeededSegments(self.path, found.sizes)
        self._last_with_gaps = max(found.sizes, default=0) if found.is_incomplete else 0
        """The segments up to this one were found with that mark."""
        self._zeros = ZeroTail()
        self._extent = ExtentFile(self.path)
        self.retired = RetiredSegments(self.directory, self._extent, self.segments.lock)
        self._roll_at = 0
        """The size at which the active segment is finished. It allows for the header, which may be long."""
        self._overgrown = 0
        """The last segment that could not be finished for lack of room."""
        self._created_ns = found.created_ns or time.time_ns()
        self._synced = 0, 0
        """(segment, bytes) up to which the WAL is on disk."""
        self._appended = self.synced_appends = 0
        """Number of calls to `append`, and how many of them have been synced."""
        self._written_appends = 0
        """How many of them have been written."""
        self._is_roll_claimed = False
        self.failure: str | None = None
        """The error that has ended the WAL, or None if it can be written."""
        self.reserves = WalReserves(self.path)
        self.room = Room()
        """What the free space allowed when it was last measured."""
        self._unmeasured_bytes = 0
        self._files_lock = threading.Lock()
        """Held while files are checked or deleted."""
        self._sync_lock = threading.Lock()
        self._syncer = SyncThread(self.check, SYNC_S)
        self.watchdog = DiskWatchdog(logger, f"the WAL in {self.path}", _IF_SLOW[durability])

    def unmark_copy(self) -> None:
        """Record that the node has no inherited shards left (SAFETY 36). An I/O error sets `failure`."""
        self.is_copy = False
        with self._catch_io_errors():
            self._lock.sign(is_copy=self.is_copy)

    @property
    def logged_appends(self) -> int:
        """The number of appends that are as durable as `durability` demands (SAFETY 34)."""
        if self.durability == "disk":
            return self.synced_appends
        return max(self._written_appends, self.synced_appends)

    def free_bytes(self) -> int:
        """Return the free space of the disk, or 0 if a quota is used up. An I/O error sets `failure`."""
        try:
            return 0 if self.reserves.appends.is_refused else free_bytes(self._lock.fd)
        except OSError as error:
            self.fail(_reason(error))
            return 0

    def measure(self, leave_bytes: int = UNRESERVED_BYTES) -> None:
        """Refill the reserves from the free space beyond `leave_bytes`, and update `room`."""
        largest = self.segments.largest_bytes()
        self._unmeasured_bytes = 0
        self.reserves.refill(largest, leave_bytes)
        self.update_room()

    def update_room(self) -> None:
        """Update `room` without writing anything."""
        self.room = LEAVE_FREE.room(self.free_bytes(), self.reserves.appends.bytes)

    def has_room(self, size: int, *, both_reserves: bool) -> bool:
        """Return whether an append of this size would fit now."""
        lacking_bytes = size - self.reserves.size(both=both_reserves)
        return lacking_bytes <= 0 or lacking_bytes <= self.free_bytes()

    # --- reading -----------------------------------------------------------------------------------------------------

    def records(self) -> Iterator[Record]:
        """Yield the records of earlier runs, oldest first. Raises WalDamaged or OSError."""
        return self.previous.reader.records()

    def newest_header(self) -> tuple[int, bytes] | None:
        """Return the last existing segment whose header is valid, and that header."""
        return self.previous.reader.newest_header()

    def read_value(self, location: WalLocation) -> bytes:
        """Return the bytes at a location in the segments of earlier runs. Raises OSError."""
        return self.previous.reader.read_value(location)

    def read(self, number: int) -> Generator[Record, None, int]:
        """Yield the records of a segment up to the first invalid one. Return the number of valid bytes."""
        return layout.read_segment(number, self.directory.file(number))

    @property
    def has_gaps(self) -> bool:
        """Whether the oldest segment is from an incomplete WAL, so that it may have invalid records (SAFETY 35)."""
        return self.segments.oldest() <= self._last_with_gaps

    def prefetch(self, number: int) -> threading.Thread:
        """Start and return a thread that loads a segment into the page cache, so that `read` does not wait for the
        disk.
        """

        def fetch() -> None:
            with suppress(OSError), self.directory.file(number).open("rb", buffering=0) as file:
                buffer = bytearray(SEGMENT_BYTES // 8)
                while file.readinto(buffer):
                    pass

        thread = threading.Thread(target=fetch, name="wal-prefetch", daemon=True)
        thread.start()
        return thread

    def set_aside(self) -> Path:
        """Move all segments into a new subdirectory, so that the node can start empty. Return that directory."""
        aside = layout.set_aside(self.path)
        self.previous.reader = WalReader(self.path, is_original=True)
        self.segments.finished.clear()
        self.is_incomplete = False
        self._last_with_gaps = 0
        self._created_ns = time.time_ns()
        return aside

    # --- writing -----------------------------------------------------------------------------------------------------

    def begin(self, header: bytes) -> None:
        """Open a new segment that starts with `header`, and start the background sync. Raises DiskFailed."""
        self.watchdog.start()
        leave_bytes = min(UNRESERVED_BYTES, self.free_bytes())
        release_kept_space(self.path)
        with self.watchdog.event_loop, self._catch_io_errors():
            self.segments.follow_finished()
            self.previous.clean_up(self.segments.active, self.read, self.retired)
            self.directory.record_options()
            self._roll(header)
            self._sync_and_record()  # otherwise the next run would not know about this one
            self._lock.sign(is_copy=self.is_copy)  # last: the header records that a WAL was not intact
        if self.failure is not None:
            self.watchdog.close()
            raise DiskFailed(f"the node cannot write to its data directory {self.path}: {self.failure}")
        self.measure(leave_bytes)
        self._syncer.start()

    def append(
        self, records: bytes, header: Callable[[], bytes] | None = None, *, both_reserves: bool = False
    ) -> tuple[int, int] | None:
        """Write some records, and return their location as (segment, offset), or None if the WAL has failed.

        `header` is called if a new segment must be started. Without it, the caller does that; see `claim_roll`.
        Raises NoRoom. Only with `both_reserves` may the records use the reserve for compaction.
        """
        location = self.segments.active, self.segments.active_bytes + RECORD_HEADER.size
        if self.failure is None:
            try:
                self._write(framed(records), both_reserves=both_reserves)
                if self._unmeasured_bytes >= MEASURE_BYTES:
                    self.measure()
            except NoRoom:
                raise
            except OSError as error:
                self.fail(_reason(error))
        self._appended += 1
        if self.failure is None:
            self._written_appends = self._appended
        if header is not None and self.claim_roll(0):
            self.roll(header())
        return location if self.failure is None else None

    def claim_roll(self, queued_bytes: int) -> bool:
        """Return whether the active segment will be full after `queued_bytes`. If so, a `roll` must follow."""
        if self._is_roll_claimed or self.failure is not None:
            return False
        is_full = self.segments.active_bytes + queued_bytes >= self._roll_at
        if is_full:
            self._is_roll_claimed = True
        return is_full

    def sync(self) -> None:
        """Flush all appends to disk before returning. An I/O error sets `failure`."""
        if self.failure is None:
            try:
                self._sync()
            except OSError as error:
                self.fail(_reason(error))

    def request_sync(self) -> None:
        """Make the background thread sync immediately."""
        self._syncer.wake()

    def roll(self, header: bytes) -> None:
        """Start a new segment with this header, unless there is no room for it. An I/O error sets `failure`."""
        if self.failure is not None:
            return
        self._roll_at = self.segments.active_bytes + MEASURE_BYTES  # the next attempt, if this one finds no room
        with self._catch_io_errors():
            try:
                self._roll(header)
            except NoRoom:
                self.measure()
                if self._overgrown != self.segments.active:
                    self._overgrown = self.segments.active
                    logger.warning("cannot start a new segment in %s: the disk has no space or no inodes", self.path)
        self._is_roll_claimed = False

    def _roll(self, header: bytes) -> None:
        self._zeros.remove(self.segments.active_bytes)
        file = self.directory.file(self.segments.active + 1)
        start = PREDECESSOR.pack(self.segments.active, self.segments.active_bytes) + self._checkpoint() + framed(header)
        flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_APPEND | os.O_CLOEXEC
        fd = self._with_reserves(partial(os.open, file, flags, 0o600), len(start), both=True)
        try:
            self._write_to(fd, start, both_reserves=True)
        except OSError:
            close_all(fd)
            file.unlink()
            raise
        self.segments.start_next(fd, len(start))
        self._roll_at = self.segments.active_bytes + SEGMENT_BYTES
        self._syncer.wake()

    def _checkpoint(self) -> bytes:
        first = self.segments.oldest()
        if not self.segments.finished and self.segments.fd < 0:
            first += 1  # the WAL begins with the segment that is being created
        return Checkpoint(first, self._created_ns).packed()

    def retire(self, before: int) -> None:
        """Retire the segments below `before`, whose live entries have all been appended again.

        They are deleted after the next background sync. An I/O error sets `failure`.
        """
        if self.failure is not None:
            return
        with self.segments.lock, self._catch_io_errors():
            for number, _ in self.segments.take_before(before):
                self.retired.add(number)
            with suppress(NoRoom):  # deleting the segments makes room, and the next roll or retirement writes it
                self._write(self._checkpoint(), both_reserves=True)
        self._syncer.wake()

    def _write(self, record: bytes, *, both_reserves: bool) -> None:
        """Append a record to the active segment. Raises NoRoom, or another OSError."""
        fd = self.segments.fd
        begin = self.segments.active_bytes
        end = begin + len(record)
        if end >= self._zeros.end:
            self._zeros.remove(begin)
            if self.durability == "disk" and len(record) <= SMALL_BYTES and not self.room.is_short:
                self._zeros.add(fd, begin)
        try:
            self._write_to(fd, record, both_reserves=both_reserves)
        except NoRoom:
            self._zeros.remove(begin)
            os.ftruncate(fd, begin)
            raise
        if end < self._zeros.end:
            self._zeros.records += record
        self.segments.active_bytes = end
        self._unmeasured_bytes += len(record)

    def _write_to(self, fd: int, content: bytes, *, both_reserves: bool) -> None:
        while content:
            written = self._with_reserves(partial(os.write, fd, content), len(content), both=both_reserves)
            content = content[written:]

    def _with_reserves(self, call: Callable[[], int], size: int, *, both: bool) -> int:
        """Return the result of a system call that needs `size` bytes, making room until it finds them."""
        for _ in range(RELEASE_ATTEMPTS):
            try:
                return call()
            except OSError as error:
                if error.errno not in NO_SPACE:
                    raise
            self.reserves.on_refusal()
            if self.reserves.spare.release(size):
                continue
            has_released = self.reserves.release(size, both=both)
            self.room = LEAVE_FREE.room(0, self.reserves.appends.bytes)
            if not has_released:
                break
        raise NoRoom(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def _sync(self) -> None:
        """Flush everything that was written so far to disk, and advance `synced_appends`. Raises OSError."""
        with self._sync_lock:
            with self.segments.lock:
                appended = self._appended
                finished = self.segments.unsynced
                self.segments.unsynced = []
                fd = self.segments.fd
                number = self.segments.active
                upto = (number, self.segments.active_bytes)
            synced_number, _ = self._synced
            try:
                if finished:
                    _sync_and_close(finished)
                if upto > self._synced:
                    sync_file(fd, data_only=True)
                    self.directory.check_linked(number, fd)
                if number > synced_number:
                    sync_path(self.path)  # a new file is durable only once its directory entry is
            except OSError as error:
                self.fail(_reason(error))
            if self.failure is not None:
                # The kernel reports a failed sync once and drops the data, so a later success proves nothing.
                raise OSError(errno.EIO, self.failure)
            self._synced = upto
            self.synced_appends = appended

    def _sync_and_record(self, *, is_closed: bool = False) -> None:
        """Sync, record the extent, and then delete the retired segments that are not needed. Raises OSError."""
        with self.segments.lock:
            first = self.segments.oldest()
        held = self.retired.held
        self._sync()
        self.retired.synced_held = held
        self._extent.record(Extent(first, *self._synced, is_closed))
        self._delete_retired()

    def _delete_retired(self) -> None:
        refill = partial(self.measure, leave_bytes=0)  # compaction takes back all that it has spent
        self.retired.delete_unneeded(refill)

    def _check_files(self) -> None:
        """Raise OSError if a file of the WAL was deleted, replaced or truncated, or the disk became read-only."""
        with self.segments.lock:
            active = self.segments.active
            needed = [(active, self.segments.active_bytes), *self.segments.finished]
            written = os.fstat(self.segments.fd)
        with self.watchdog.checks:
            self.directory.check_files(active, written)
            self._zeros.check()
        self.directory.check_sizes(needed, self.watchdog)

    def check(self) -> None:
        """Check the files, sync, and measure the free space. An error sets `failure`."""
        with self._files_lock, self._catch_io_errors():
            if self.failure is None:
                self._check_files()
                with self.watchdog.background:
                    self._sync_and_record()
                self.measure()

    # --- failures ----------------------------------------------------------------------------------------------------

    def fail(self, reason: str) -> None:
        """Stop writing, and record the reason unless the WAL has already failed."""
        self.failure = self.failure or reason

    def raise_if_failed(self) -> None:
        """Raise DiskFailed if `failure` is set."""
        if self.failure is not None:
            raise DiskFailed(f"cannot write the WAL in {self.path}: {self.failure}")

    @contextmanager
    def _catch_io_errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            self.fail(_reason(error))

    def mark_complete(self) -> None:
        """Sync, and remove the `incomplete` marker of a WAL that no longer `has_gaps`. An error sets `failure`."""
        with self._files_lock, self._catch_io_errors():
            self._sync_and_record()
            if self._extent.recorded.first > self._last_with_gaps:  # otherwise a replay would begin before a gap
                (self.path / INCOMPLETE).unlink(missing_ok=True)
                sync_path(self.path)
                self.is_incomplete = False

    # --- closing ------------------------------------------------------------------------------------------------------

    def close(self, *, remove: bool = False) -> None:
        """Sync, and release the directory. With `remove`, delete the WAL, because the node no longer holds any data."""
        if self._syncer.is_stopped:
            return
        has_begun = self._syncer.stop()
        if has_begun and self.failure is None:
            with self.watchdog.event_loop, self._catch_io_errors():
                self._check_files()
                self._zeros.remove(self.segments.active_bytes)
                self._sync_and_record(is_closed=True)
        self.watchdog.close()
        if not remove and self._lock.is_held():
            self.reserves.keep_if_needed()
        self.reserves.close()
        self.segments.close()
        if remove and self._lock.is_held():
            with suppress(OSError):
                self.directory.remove_wal()
        self._lock.release()


def _sync_and_close(descriptors: list[int]) -> None:
    try:
        for fd in descriptors:
            sync_file(fd, data_only=True)
    finally:
        close_all(*descriptors)


def _reason(error: OSError) -> str:
    if isinstance(error, FileNotFoundError) and error.filename:
        return f"{Path(error.filename).name} was deleted"
    if error.errno in NO_SPACE:
        return f"the disk is full ({error.strerror})"
    return error.strerror or str(error)
