"""The on-disk format of a node's data directory, and `WalReader`, which reads a WAL without modifying it.

    lock              locked (flock) while a node uses the directory; identifies the directory and the machine's boot
    format            the version of this layout
    extent            the range of the WAL that is known to be on disk, and whether the WAL was closed cleanly
    incomplete        exists while the WAL may lack acknowledged writes (SAFETY 35)
    options.json      the options of the last run (`zkv.runtime.wal.node_options`)
    users             the table of users, once it has been changed (`zkv.runtime.node.users_file`)
    reserve           holds space for the next start, if the node was stopped on a nearly full disk
    00000001.wal …    the segments; only the last one is appended to
    damaged1/ …       segments that a node could not use

Integers are little-endian. `extent` is a record with the first and last segment and the last one's size (three u64), as
far as they are synced. A further byte 1 marks a clean stop.

A segment starts with the number and size of its predecessor (two u64). Records follow, each with the length and CRC-32
of its body (two u32) and the body. A body is a MessagePack array of the `[type, field, …]` items of one step, which
`zkv.core.node.storage.wal_records` defines; the first types are the parts of a BATCH (`zkv.core.protocol.messages`).
The first such body of a segment is the *segment header*: the node's state apart from its entries.

A body may instead be a `Checkpoint`: the byte `c1`, the oldest segment that a replay needs, and the WAL's creation time
in nanoseconds (two u64). Checkpoints let a copy be verified without `extent`. A node begins each new segment with one,
but the segments that `zkv.migrations.node_directories` has converted have none.

A segment that a node is writing, or was writing when it crashed or its WAL failed, may end with zeros
(`zkv.runtime.wal.zero_tail`).

An invalid record beyond the part of the WAL that is known to be synced is an unfinished write, which a starting node
cuts off. Any other invalid record is damage.
"""

from __future__ import annotations

import os
import re
import zlib
from collections.abc import Generator, Iterable, Iterator, Mapping
from pathlib import Path
from struct import Struct
from typing import Final, NamedTuple

from zkv.core.node.entries.stored import WalLocation
from zkv.core.protocol import wire
from zkv.errors import ZkvError

FORMAT: Final = 3
FORMAT_LINE: Final = "zkv 0.6 node log 3\n"
"""The content of the file `format`."""
SUFFIX: Final = ".wal"
COPY_MARK: Final = "copy-"
"""Precedes the inode in the file `lock` while a copied directory has inherited shards (SAFETY 36)."""
INCOMPLETE: Final = "incomplete"
RECORD_HEADER: Final = Struct("<II")
"""The length and CRC-32 of a record's body."""
PREDECESSOR: Final = Struct("<QQ")
"""The number and size of the preceding segment."""
ZERO_TAIL_BYTES: Final = 256 * 1024
"""The most zeros that a node writes after the records of a segment."""
_SECTOR_BYTES: Final = 512
"""A disk writes at least this much atomically."""
_EXTENT: Final = Struct("<QQQ")
_CLOSED: Final = b"\x01"
"""Follows the extent of a closed WAL."""
_CHECKPOINT: Final = Struct("<cQQ")
_CHECKPOINT_TAG: Final = b"\xc1"
"""MessagePack never uses this byte, so no body from the core starts with it."""
_BODY_START: Final = re.compile(rb"(?=[\x91-\x9f][\x92-\x9f]|\xdc..[\x92-\x9f])", re.DOTALL)
"""Matches the possible start of a body from the core, which is a MessagePack array of short arrays."""

Record = tuple[int, int, bytes]
"""The segment number, the offset of the body, and the body."""


class WalDamaged(ZkvError):
    """A part of the WAL is missing or unreadable."""


UNREADABLE: Final[tuple[type[Exception], ...]] = (WalDamaged, OSError, *wire.UNPARSABLE)
"""What reading and replaying segments can raise."""


class Extent(NamedTuple):
    """The range known to be on disk: from segment `first` up to `size` bytes of segment `last`. All 0 if unknown."""

    first: int = 0
    last: int = 0
    size: int = 0
    is_closed: bool = False
    """Whether the node stopped cleanly, so that the WAL ends exactly there."""

    @property
    def end(self) -> tuple[int, int]:
        """The last segment and its size."""
        return self.last, self.size

    def packed(self) -> bytes:
        """Return the content of the file `extent`."""
        body = _EXTENT.pack(self.first, *self.end)
        if self.is_closed:
            body += _CLOSED
        return framed(body)


class Checkpoint(NamedTuple):
    """A record that lets a copy of the segments be checked without `extent`, which is copied at another moment."""

    first: int
    """The oldest segment that a replay needs if it stops after this record."""
    created_ns: int
    """When the WAL was created. This separates two WALs whose segments were mixed by copying one over the other."""

    def packed(self) -> bytes:
        """Return the checkpoint as a framed record."""
        return framed(_CHECKPOINT.pack(_CHECKPOINT_TAG, *self))


def framed(body: bytes) -> bytes:
    """Return `body` with its record header."""
    return RECORD_HEADER.pack(len(body), zlib.crc32(body)) + body


def segment_name(number: int) -> str:
    """Return the file name of a segment."""
    return f"{number:08}{SUFFIX}"


def segment_files(directory: Path, suffix: str = SUFFIX) -> dict[int, Path]:
    """Return the segments in a directory by number, in order. Raises OSError."""
    try:
        names = sorted(os.listdir(directory))
    except (FileNotFoundError, NotADirectoryError):
        return {}
    pattern = re.compile("([0-9]{8})" + re.escape(suffix))
    return {int(match[1]): directory / name for name in names if (match := pattern.fullmatch(name))}


def open_segment(directory: Path, number: int) -> int:
    """Open a segment for reading, and return the descriptor."""
    return os.open(directory / segment_name(number), os.O_RDONLY | os.O_CLOEXEC)


def read_extent(directory: Path) -> Extent:
    """Return the extent of a directory; all 0 if the file is missing or invalid."""
    try:
        content = (directory / "extent").read_bytes()
    except FileNotFoundError:
        return Extent()
    body = content[RECORD_HEADER.size : RECORD_HEADER.size + _EXTENT.size]
    for mark in (b"", _CLOSED):  # the file is overwritten in place, so a stale marker may follow the record
        if len(body) == _EXTENT.size and content.startswith(framed(body + mark)):
            return Extent(*_EXTENT.unpack(body))._replace(is_closed=bool(mark))
    return Extent()


def _bodies(file: Path) -> Generator[tuple[int, bytes], None, int]:
    """Yield (offset, body) up to the first invalid record. Return the offset of that record, or the file's size."""
    with file.open("rb") as stream:
        size = os.fstat(stream.fileno()).st_size
        end = len(stream.read(PREDECESSOR.size))
        while end + RECORD_HEADER.size < size:
            begin = end + RECORD_HEADER.size
            head = stream.read(RECORD_HEADER.size)
            if len(head) != RECORD_HEADER.size:
                break
            length, checksum = RECORD_HEADER.unpack(head)
            # Reject empty records: the zeros that a power failure leaves would otherwise have a valid checksum.
            if not 0 < length <= size - begin:
                break
            body = stream.read(length)
            if zlib.crc32(body) != checksum:
                break
            yield begin, body
            end = begin + length
    return end


def _is_checkpoint(body: bytes) -> bool:
    return len(body) == _CHECKPOINT.size and body.startswith(_CHECKPOINT_TAG)


def _checkpoint_in(body: bytes) -> Checkpoint:
    _, first, created_ns = _CHECKPOINT.unpack(body)
    return Checkpoint(first, created_ns)


def read_segment(number: int, file: Path) -> Generator[Record, None, int]:
    """Yield a segment's records, except checkpoints, up to the first invalid one. Return the number of valid bytes."""
    bodies = _bodies(file)
    while True:
        try:
            begin, body = next(bodies)
        except StopIteration as stop:
            return int(stop.value)
        if not _is_checkpoint(body):
            yield number, begin, body


def readable_records(number: int, file: Path) -> Iterator[Record]:
    """Yield all valid records of a segment, except checkpoints, skipping over invalid ones."""
    content = file.read_bytes()
    at = PREDECESSOR.size
    while at + RECORD_HEADER.size < len(content):
        begin = at + RECORD_HEADER.size
        length, checksum = RECORD_HEADER.unpack_from(content, at)
        if 0 < length <= len(content) - begin:
            body = content[begin : begin + length]
            if zlib.crc32(body) == checksum:
                if not _is_checkpoint(body):
                    yield number, begin, body
                at = begin + length
                continue
        # The record is invalid, so its length does not say where the next one starts.
        candidate = _BODY_START.search(content, begin + 1)
        if candidate is None:
            return
        at = candidate.start() - RECORD_HEADER.size


def read_segments(
    directory: Path, numbers: range, skips_damage: bool, files: Mapping[int, Path] | None = None
) -> Iterator[Record]:
    """Yield the records of the segments of a stale copy. Raises OSError, and WalDamaged unless `skips_damage`.

    `files` replaces the `segment_files` of the directory.
    """
    if files is None:
        files = segment_files(directory)
    for number in numbers:
        file = files.get(number)
        if skips_damage:
            if file is not None and file.exists():
                yield from readable_records(number, file)
            continue
        if file is None:
            raise WalDamaged(f"segment {number} of {directory} is missing")
        # The last segment may be the active one. The loader checks that it reaches the end of the copy.
        size = file.stat().st_size if number + 1 in numbers else _size_without_zeros(file)
        end = yield from read_segment(number, file)
        if end < size:
            raise WalDamaged(f"{file} is damaged at byte {end:,} of {size:,}")
        following = files.get(number + 1) if number + 1 in numbers else None
        if following is not None and _predecessor(following) != PREDECESSOR.pack(number, size):
            raise WalDamaged(f"{file} was truncated")


def _size_without_zeros(file: Path) -> int:
    """Return the size of a segment without the zeros at its end, some of which may belong to its last record."""
    with file.open("rb") as stream:
        size = stream.seek(0, os.SEEK_END)
        begin = stream.seek(max(0, size - ZERO_TAIL_BYTES))
        return begin + len(stream.read(size - begin).rstrip(b"\0"))


def _predecessor(file: Path) -> bytes:
    with file.open("rb") as stream:
        return stream.read(PREDECESSOR.size)


def read_location(directory: Path, location: WalLocation) -> bytes:
    """Return the bytes at a location in a segment. Raises OSError."""
    with open(open_segment(directory, location.segment), "rb") as stream:
        stream.seek(location.begin)
        return stream.read(location.length)


class _Scan(NamedTuple):
    end: int
    """Number of valid bytes."""
    has_header: bool
    checkpoint: Checkpoint | None
    """The last checkpoint in the segment."""


def _scan(file: Path) -> _Scan:
    end = 0
    has_header = False
    checkpoint = None
    for begin, body in _bodies(file):
        end = begin + len(body)
        if _is_checkpoint(body):
            checkpoint = _checkpoint_in(body)
        else:
            has_header = True
    return _Scan(end, has_header, checkpoint)


def _written_size(file: Path) -> int:
    """Return the size of a segment's records if only zeros follow them, and otherwise the size of the file."""
    size = file.stat().st_size
    least = _size_without_zeros(file)
    if least == size:
        return size
    end = _scan(file).end
    return end if end >= least else size


def created_ns_of(file: Path) -> int:
    """Return when the WAL of this segment was created, or 0 if the segment does not record it."""
    for _, body in _bodies(file):
        return _checkpoint_in(body).created_ns if _is_checkpoint(body) else 0
    return 0


class WalReader:
    """Selects and reads the segments that a starting node replays. Raises OSError.

    `is_original` says that a node wrote these very files, so that `extent` describes them. Invalid data beyond the
    extent was then never synced and is ignored, whereas invalid data within the extent is damage.

    In a file copy, `extent` may be older or newer than the segments. A copy is complete if it has an unbroken sequence
    of segments from the one that its last checkpoint names, and only its last record may be truncated. The extent of a
    closed WAL is valid for copies too.
    """

    def __init__(
        self,
        directory: Path,
        *,
        is_original: bool,
        is_incomplete: bool = False,
        files: Mapping[int, Path] | None = None,
    ) -> None:
        """`files` replaces the `segment_files` of the directory."""
        self.path = directory
        self.extent = read_extent(directory)
        self.files = segment_files(directory) if files is None else dict(files)
        self.is_incomplete = is_incomplete or (directory / INCOMPLETE).exists()
        """Whether gaps are expected, in which case every valid record is read."""
        self.foreign: list[Path] = []
        """Segments that belong to a different WAL, left behind when a copy was made over other data."""
        self.created_ns = 0
        self.sizes: dict[int, int] = {}
        """The number of bytes to read from each segment, oldest first."""
        self.gap = ""
        """A description of damage that is known before the replay starts; empty if there is none."""
        if self.extent.is_closed:
            self.foreign += [self.files.pop(number) for number in list(self.files) if number > self.extent.last]
        elif self.files and not is_original:
            self._exclude_foreign()
        has_own_extent = is_original and bool(self.extent.last)
        self._select(trusts_extent=self.extent.is_closed or has_own_extent)

    def _exclude_foreign(self) -> None:
        created = {number: created_ns_of(file) for number, file in self.files.items()}
        latest = max(created.values())
        for number in created:
            if 0 < created[number] < latest:
                self.foreign.append(self.files.pop(number))

    def _select(self, trusts_extent: bool) -> None:
        """Set `sizes`, `gap` and `created_ns`. `trusts_extent` says whether `extent` describes these very segments."""
        extent = self.extent
        sizes = {number: file.stat().st_size for number, file in self.files.items()}
        if self.is_incomplete:
            checkpoints = (_scan(self.files[number]).checkpoint for number in reversed(sizes))
            newest = next(filter(None, checkpoints), None)
            if newest is not None:
                first = newest.first
                self.created_ns = newest.created_ns
            else:
                first = extent.first if trusts_extent else 0
            self.sizes = {number: _written_size(self.files[number]) for number in sizes if number >= first}
            return
        last, tail = self._synced_end(sizes) if trusts_extent else self._copied_end(sizes)
        if tail.checkpoint is not None:
            self.created_ns = tail.checkpoint.created_ns
        if trusts_extent:
            first = extent.first
            if (last, tail.end) < (extent.last, extent.size):
                self.gap = self._describe(extent.last, tail.end)
        elif tail.checkpoint is not None:
            first = tail.checkpoint.first
        else:
            # There is no checkpoint. An extent that is newer than the copy may omit segments whose entries moved
            # beyond the copy's end.
            is_within_copy = extent.last != 0 and extent.end <= (last, tail.end)
            first = extent.first if is_within_copy else 1
        self.sizes = {number: size for number, size in sizes.items() if first <= number < last}
        if tail.has_header:
            self.sizes[last] = tail.end
        elif extent.last and not self.gap:
            self.gap = self._describe(extent.last, 0)
        if not self.gap:
            missing = next((number for number in range(first, last) if number not in sizes), 0)
            if missing:
                self.gap = self._describe(missing, 0)

    def _synced_end(self, sizes: dict[int, int]) -> tuple[int, _Scan]:
        """Return the number and scan of an original's last segment that continues its predecessors without a gap."""
        last = self.extent.last
        tail = _scan(self.files[last]) if last in sizes else _Scan(0, False, None)
        while last + 1 in sizes and tail.end == sizes.get(last) and self._continues(last + 1, tail.end):
            following = _scan(self.files[last + 1])
            if not following.has_header:
                break
            last = last + 1
            tail = following
        return last, tail

    def _copied_end(self, sizes: dict[int, int]) -> tuple[int, _Scan]:
        """Return the number and scan of a copy's last segment. The newest file may have been copied while still
        empty.
        """
        for last in list(reversed(sizes))[:2]:
            tail = _scan(self.files[last])
            if not self._is_torn(last, tail.end, sizes[last]):
                self.gap = self._describe(last, tail.end)
            if tail.has_header:
                return last, tail
        if len(sizes) > 1 or any(number > 1 for number in sizes):
            self.gap = self._describe(max(sizes), 0)
        return 0, _Scan(0, False, None)

    def _is_torn(self, number: int, end: int, size: int) -> bool:
        """Return whether the bytes after `end` are at most one unfinished record, and not a corrupted one."""
        with self.files[number].open("rb") as stream:
            begin = stream.seek(max(end, PREDECESSOR.size))
            rest = stream.read()
        written = len(rest.rstrip(b"\0"))
        if not written and len(rest) <= ZERO_TAIL_BYTES:  # the file was once like this, even if the extent is newer
            return True
        if (number, end) < self.extent.end <= (number, size):  # the invalid bytes had been synced
            return False
        if not written:  # a power failure can leave zeros
            return True
        if len(rest) < RECORD_HEADER.size:  # the record's header is unfinished
            return True
        # A write over zeros can stop only at the end of a sector. Zeros before that may be a part of the record.
        rest_of_sector = -(begin + written) % _SECTOR_BYTES
        length: int = RECORD_HEADER.unpack_from(rest)[0]
        return RECORD_HEADER.size + length > min(written + rest_of_sector, len(rest))  # its body is unfinished

    def _continues(self, number: int, size_before: int) -> bool:
        """Return whether a segment confirms the size of its predecessor, which detects truncation at a record
        boundary.
        """
        return _predecessor(self.files[number]) == PREDECESSOR.pack(number - 1, size_before)

    def _describe(self, number: int, end: int) -> str:
        if number not in self.files:
            return f"segment {number} of {self.path} is missing"
        return f"{self.files[number]} is damaged at byte {end:,}"

    def records(self) -> Iterator[Record]:
        """Yield all records, oldest first. Raises WalDamaged, unless the WAL is marked as incomplete."""
        if self.gap:
            raise WalDamaged(self.gap)
        for number, size in self.sizes.items():
            if self.is_incomplete:
                yield from readable_records(number, self.files[number])
                continue
            end = yield from read_segment(number, self.files[number])
            if end < size:
                raise WalDamaged(self._describe(number, end))
            if number + 1 in self.sizes and not self._continues(number + 1, size):
                raise WalDamaged(self._describe(number, end))

    def read_value(self, location: WalLocation) -> bytes:
        """Return the bytes at a location in one of the segments."""
        with self.files[location.segment].open("rb") as stream:
            stream.seek(location.begin)
            return stream.read(location.length)

    def newest_header(self) -> tuple[int, bytes] | None:
        """Return the last segment whose header is valid, and that header."""
        for number in reversed(self.sizes):
            for _, _, header in read_segment(number, self.files[number]):
                return number, header
        return None


def new_aside(directory: Path) -> Path:
    """Create the next unused `damagedN` directory, and return its path."""
    number = 1
    while (directory / f"damaged{number}").exists():
        number += 1
    aside = directory / f"damaged{number}"
    aside.mkdir()
    return aside


def move_aside(directory: Path, files: Iterable[Path]) -> Path:
    """Move files into a new `damagedN` directory, and return its path."""
    aside = new_aside(directory)
    for file in files:
        file.rename(aside / file.name)
    return aside


def set_aside(directory: Path) -> Path:
    """Move the whole WAL into a new `damagedN` directory, and return its path."""
    aside = move_aside(directory, segment_files(directory).values())
    for name in ("extent", INCOMPLETE):
        (directory / name).unlink(missing_ok=True)
    return aside
