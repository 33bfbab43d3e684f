"""A node's log: what `Node.take_notes` returns, in files of a directory, so that the next start has the data.

    lock              locked (flock) while a node uses the directory; says which directory and start of the machine
    format            the number of this format
    extent            from where to where the log is certainly on the disk
    00000001.log …    segments, the last of which is appended to

A record is its length, a checksum, and the notes of one turn. Each segment begins with a summary, so an older one is
needed for its entries only, and `zkv.net.cleaning` can do away with it. (An append-only log with its index in memory,
as in Bitcask: Sheehy & Smith, 2010.)

What is written survives the death of the process at once, and that of the machine once it was synced. A second thread
does that every second, and then notes the *extent* (as Kafka notes its recovery point). So at the next start what does
not read is either beyond the extent, the torn end of what was never synced, and is cut off; or the disk has lost what
it had. Then the node says so, puts the log aside and starts empty: others have the data, or an operator has to look.
"""

from __future__ import annotations

import fcntl
import logging
import os
import threading
import time
import zlib
from collections import deque
from collections.abc import Callable, Generator, Iterator
from contextlib import suppress
from pathlib import Path
from struct import Struct
from typing import Final, NamedTuple

from zkv.errors import UsageError, ZkvError
from zkv.net.reading import segment_name

logger = logging.getLogger("zkv.node")

FORMAT: Final = "zkv node log 2\n"
SEGMENTS: Final = "[0-9]" * 8 + ".log"
SEGMENT_BYTES: Final = 16 * 1024 * 1024
SPARE_BYTES: Final = 4 * SEGMENT_BYTES
"""Free space below which a disk counts as full."""
SYNC_S: Final = 1.0
"""How long written data may wait to be on the disk."""
_HEAD: Final = Struct("<II")
"""Length and checksum of a record."""
_BEFORE: Final = Struct("<QQ")
"""The beginning of a segment: number and size of the one before."""
_EXTENT: Final = Struct("<QQQ")


class Extent(NamedTuple):
    """What is certainly on the disk: from segment `first` up to `size` bytes of segment `last`. All 0: not known."""

    first: int = 0
    last: int = 0
    size: int = 0


class Log:
    """The log of one node. Raises UsageError if the directory cannot be used."""

    def __init__(self, directory: str | Path, *, durability: str = "process") -> None:
        self.path = Path(directory)
        self._durability = durability
        try:
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._check_format()
            self.is_copy, self.whole = self._take_lock()
            self._extent = self._read_extent()
            found = sorted((int(file.stem), file.stat().st_size) for file in self.path.glob(SEGMENTS))
            for number, _ in found:
                if number < self._extent.first:  # it was cleaned, and the process ended before it could delete it
                    self._file(number).unlink()
        except OSError as error:
            raise UsageError(
                f"the data directory {directory} cannot be used: {error.strerror}; name another one with --data-dir"
            ) from error
        self.segments = deque(one for one in found if one[0] >= self._extent.first)
        """(number, bytes) of the segments that are complete, oldest first."""
        self.whole &= bool(self._extent.last or not found)
        self._fd = -1
        self.number = 0
        self._size = 0
        """The segment that is written: its descriptor, number and bytes."""
        self._roll_at = 0
        """At how many bytes it is complete: a summary may be long."""
        self._synced = 0, 0
        """(segment, bytes) up to which all is on the disk."""
        self._unsynced: list[int] = []
        """Descriptors of complete segments that are not synced yet."""
        self._appended = self.kept = 0
        """How many notes were written, and how many of them are on the disk."""
        self._syncing = threading.Lock()
        self._changing = threading.Lock()
        """Held while another segment is begun."""
        self.is_full = self._free_bytes() < SPARE_BYTES
        """Whether writes have to be refused: what is left is for what others send, and for cleaning."""
        self._failure: OSError | None = None
        self._is_closing = False
        self._wake = threading.Event()
        """Set to have the second thread sync now."""
        self._syncer = threading.Thread(target=self._sync_regularly, name="log-sync", daemon=True)

    def _take_lock(self) -> tuple[bool, bool]:
        """Lock the directory. Returns whether it is a copy of the one that earlier starts have used, which may still
        run; and whether nothing is missing that they wrote, as the machine has not ended since, or all was synced."""
        self._lock = os.open(self.path / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(self._lock)
            raise UsageError(
                f"another node uses the data directory {self.path}: end it, or name another with --data-dir"
            ) from None
        inode, machine, _ = ours = self._identity()
        words = os.read(self._lock, 200).decode(errors="replace").split() or ours
        is_copy = words[0] != inode
        return is_copy, not is_copy and (words[1:2] == [machine] or words[2:] == ["disk"])

    def _identity(self) -> list[str]:
        return [str(os.fstat(self._lock).st_ino), _machine_start(), self._durability]

    def _check_format(self) -> None:
        file = self.path / "format"
        found = file.read_text(errors="replace") if file.exists() else ""
        if not found:
            names = {one.name for one in self.path.iterdir()} - {"format", "lock", "lost+found"}
            if names and "extent" not in names:
                raise UsageError(
                    f"{self.path} holds {min(names)}, and is no data directory of zkv: name another with --data-dir"
                )
            file.write_text(FORMAT)
            _sync_path(file)
            with suppress(PermissionError):
                _sync_path(self.path.parent)
        elif found != FORMAT:
            raise UsageError(
                f"{self.path} was written by another version of zkv: {found.strip()[:40]!r}, this one knows "
                f"{FORMAT.strip()!r}; start that version, or name another directory with --data-dir"
            )

    def _read_extent(self) -> Extent:
        file = self.path / "extent"
        content = file.read_bytes() if file.exists() else b""
        body = content[_HEAD.size :]
        return Extent(*_EXTENT.unpack(body)) if len(body) == _EXTENT.size and _record(body) == content else Extent()

    def size(self) -> int:
        """What it takes on the disk."""
        return self._size + sum(size for _, size in self.segments)

    # --- reading -----------------------------------------------------------------------------------------------------

    def records(self) -> Iterator[tuple[int, int, bytes]]:
        """All records, oldest first: (segment, begin, notes). What follows on a torn one is cut off.

        Raises Damaged, and Shortened if whole segments were cut off: then the rest has to be read again.
        """
        extent, numbers = self._extent, [number for number, _ in self.segments]
        # Without an extent nothing says that a segment was cleaned, or that an end was never synced.
        first, last = (extent.first, extent.last) if extent.last else (1, max(numbers, default=0))
        if missing := set(range(first, last + 1)).difference(numbers):
            raise Damaged(f"{self._file(min(missing))} is missing")
        for place, (number, size) in enumerate(self.segments):
            end = yield from self.read(number)
            following = numbers[place + 1 : place + 2]
            is_sealed = end == size and following in ([], [number + 1]) and self._leads_on(number, size)
            was_synced = not extent.last or (number, end) < (extent.last, extent.size)
            if was_synced and (number == extent.last or not is_sealed):
                raise Damaged(f"{self._file(number)} is damaged at byte {end:,}: the disk has lost what it had")
            if is_sealed:
                continue
            logger.info("%s was not finished: what follows on byte %d is cut off", self._file(number), end)
            while len(self.segments) > place + 1:
                self._file(self.segments.pop()[0]).unlink()
            if end <= _BEFORE.size:
                self._file(self.segments.pop()[0]).unlink()
                raise Shortened(f"{self._file(number)} was hardly begun")
            os.truncate(self._file(number), end)
            self.segments[place] = number, end
            if following:
                raise Shortened(f"{self._file(number)} is the last that is whole")
            return

    def _leads_on(self, number: int, size: int) -> bool:
        """Whether a segment has the size that the next one says: it may have lost its end between two records."""
        if number == self.segments[-1][0]:
            return True
        with self._file(number + 1).open("rb") as file:
            return file.read(_BEFORE.size) == _BEFORE.pack(number, size)

    def newest(self) -> tuple[int, bytes] | None:
        """The last segment whose summary is whole, and that summary."""
        for number, _ in reversed(self.segments):
            for _, _, summary in self.read(number):
                return number, summary
        return None

    def read(self, number: int) -> Generator[tuple[int, int, bytes], None, int]:
        """The records of a segment, as far as they can be read. Returns up to which byte that is."""
        with self._file(number).open("rb") as file:
            size, end = os.fstat(file.fileno()).st_size, len(file.read(_BEFORE.size))
            while (begin := end + _HEAD.size) < size:
                length, checksum = _HEAD.unpack(file.read(_HEAD.size))
                # No record is empty: zeros, as a power cut leaves them, would have the right checksum.
                if not 0 < length <= size - begin or zlib.crc32(body := file.read(length)) != checksum:
                    break
                yield number, begin, body
                end = begin + length
        return end

    def prefetch(self, number: int) -> threading.Thread:
        """Have a thread bring a segment into the page cache, so that `read` need not wait for the disk."""

        def fetch() -> None:
            with suppress(OSError), self._file(number).open("rb", buffering=0) as file:
                piece = bytearray(SEGMENT_BYTES // 8)
                while file.readinto(piece):
                    pass

        thread = threading.Thread(target=fetch, name="log-prefetch", daemon=True)
        thread.start()
        return thread

    def _file(self, number: int) -> Path:
        return self.path / segment_name(number)

    def set_aside(self) -> Path:
        """Move all segments into a directory of their own, so that the node can start empty; returns that."""
        number = 1
        while (aside := self.path / f"damaged{number}").exists():
            number += 1
        aside.mkdir()
        for segment, _ in self.segments:
            self._file(segment).rename(aside / self._file(segment).name)
        self.segments.clear()
        (self.path / "extent").unlink(missing_ok=True)
        self._extent = Extent()
        return aside

    # --- writing -----------------------------------------------------------------------------------------------------

    def begin(self, summary: bytes) -> None:
        """Begin to write, with this summary. Raises ZkvError."""
        try:
            for number, _ in self.segments:
                if number >= self._extent.last:  # a process that was killed has left it to the system
                    _sync_path(self._file(number))
            self.number, self._size = self.segments[-1] if self.segments else (0, 0)
            self.roll(summary)
            self._settle()  # without it the next start would not know this one
            if not self.is_copy:  # only now: the summary says what followed from a log that was not whole
                os.pwrite(self._lock, " ".join(self._identity()).ljust(100).encode(), 0)
                os.fsync(self._lock)
        except OSError as error:
            raise self._unwritable(error.strerror) from error
        self._syncer.start()

    def append(self, notes: bytes, summary: Callable[[], bytes], *, is_awaited: bool = True) -> tuple[int, int]:
        """Write the notes of a turn. Return their place: (segment, begin). `summary` makes the beginning of another
        segment. `is_awaited`: somebody is told of them next.

        Raises ZkvError if they cannot be written: then the node must stop, and say nothing of this turn.
        """
        if self._failure is not None:
            raise self._unwritable(self._failure.strerror)
        place = self.number, self._size + _HEAD.size
        self._write(_record(notes))
        self._appended += 1
        if is_awaited and self._durability == "disk":
            try:
                self._sync()
            except OSError as error:
                raise self._unwritable(error.strerror) from error
        if self._size >= self._roll_at:
            self.roll(summary())
        return place

    def hurry(self) -> None:
        """Have the second thread sync now: a peer waits for it."""
        self._wake.set()

    def roll(self, summary: bytes) -> None:
        """Begin another segment. Raises ZkvError."""
        flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND | os.O_CLOEXEC
        try:
            fd = os.open(self._file(self.number + 1), flags, 0o600)
        except OSError as error:
            raise self._unwritable(error.strerror) from error
        before = _BEFORE.pack(self.number, self._size)
        with self._changing:
            if self._fd >= 0:
                self.segments.append((self.number, self._size))
                self._unsynced.append(self._fd)
            self._fd, self.number, self._size = fd, self.number + 1, 0
            self._write(before + _record(summary))
        self._roll_at = self._size + SEGMENT_BYTES
        self.is_full = self._free_bytes() < SPARE_BYTES  # more than that can be written between two regular looks
        self._wake.set()

    def drop_oldest(self) -> None:
        """Have the oldest segment deleted, as soon as all that was written up to now is on the disk."""
        with self._changing:
            self.segments.popleft()
        self._wake.set()

    def _unwritable(self, why: str | None) -> ZkvError:
        return ZkvError(f"the node cannot write to its data directory {self.path}: {why}")

    def _write(self, record: bytes) -> None:
        try:
            written, why = os.write(self._fd, record), "the disk is full"
        except OSError as error:
            written, why = 0, error.strerror or str(error)
        if written < len(record):
            if written:
                os.ftruncate(self._fd, self._size)
            raise self._unwritable(why)
        self._size += len(record)

    def _sync(self) -> None:
        """Return when all that was written before is on the disk."""
        with self._syncing:
            with self._changing:
                appended = self._appended
                complete, self._unsynced = self._unsynced, []
                fd, upto = self._fd, (self.number, self._size)
            try:
                for former in complete:
                    os.fdatasync(former)
                    os.close(former)
                if upto > self._synced:
                    os.fdatasync(fd)
                if upto[0] > self._synced[0]:
                    _sync_path(self.path)  # a new file is on the disk only with its name
            except OSError as error:
                self._failure = error
            if self._failure is not None:
                raise self._failure  # for good: the system says it once, and drops what it could not write
            self._synced, self.kept = upto, appended

    def _settle(self) -> None:
        """Sync, note the extent, and then delete the segments before it."""
        with self._changing:
            first = self.segments[0][0] if self.segments else self.number
        self._sync()
        before, self._extent = self._extent, Extent(first, *self._synced)
        if self._extent == before:
            return
        fd = os.open(self.path / "extent", os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            os.write(fd, _record(_EXTENT.pack(*self._extent)))
            if first != before.first:  # else an older extent is true as well
                os.fdatasync(fd)
        finally:
            os.close(fd)
        if not before.last:
            _sync_path(self.path)
        for number in range(before.first or first, first):
            self._file(number).unlink(missing_ok=True)

    def _sync_regularly(self) -> None:
        """The work of the second thread."""
        while True:
            self._wake.wait(SYNC_S)
            self._wake.clear()
            if self._is_closing:
                return
            try:
                self._settle()
                self.is_full = self._free_bytes() < SPARE_BYTES
            except OSError as error:
                self._failure = error
                return

    def _free_bytes(self) -> int:
        found = os.statvfs(self._lock)
        return found.f_bavail * found.f_frsize

    # --- the end -----------------------------------------------------------------------------------------------------

    def close(self, *, remove: bool = False) -> None:
        """Sync, and give the directory free. `remove`: delete the log, as the node holds nothing any more."""
        self._is_closing = True
        self._wake.set()
        if self._syncer.ident is not None:
            self._syncer.join()
            try:
                self._settle()
            except OSError as error:
                logger.error("%s", self._unwritable(error.strerror))
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1
        if remove:
            for file in (*sorted(self.path.glob(SEGMENTS)), self.path / "extent"):
                file.unlink(missing_ok=True)
        os.close(self._lock)


class Damaged(ZkvError):
    """The disk has lost what was synced to it."""


class Shortened(ZkvError):
    """There are fewer segments than there were."""


def _record(body: bytes) -> bytes:
    return _HEAD.pack(len(body), zlib.crc32(body)) + body


def _sync_path(path: Path) -> None:
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def _machine_start() -> str:
    """Identifies the time since this machine was started; where the system does not say it, nothing is certain."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return f"unknown-{time.time_ns()}"
