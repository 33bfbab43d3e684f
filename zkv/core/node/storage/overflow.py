"""Lets values that were not used lately leave memory, as the node's log has them anyway (`--overflow disk`).

Keys, versions and expiries stay, so only reading a value ever needs the disk. Values of up to 256 bytes stay too: where
they are would take as much. When the notes of a turn are written, `placed` learns where each value lies; from then on
`shrink` may replace it by that place. Values that clients have asked for here go last: so copies that are held for
others go first.

A request for a value that is away waits until the host has read it, and holds up nobody else. Then the value is in
memory again. Fills and scans look at most values once: what is read for them is kept `aside` for a moment, and
displaces nothing.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import xxhash

from zkv.core.node.serving.fair_queue import FairQueue, QueuedFrame
from zkv.core.node.serving.replies import MAX_REPLY_BYTES
from zkv.core.node.storage.entries import (
    ABSENT,
    StoredEntry,
    WalLocation,
    expires_ms_of,
    is_large,
    location_of,
    size_of_all_stored,
    size_of_stored,
    spilled_entry,
    spilled_length,
    version_of,
)
from zkv.core.node.storage.sizes import size_of
from zkv.core.node.storage.store import Store
from zkv.core.node.storage.wal_records import WalRecord, entry_rows
from zkv.core.protocol import wire
from zkv.core.protocol.messages import WritesPart

SPILL_THRESHOLD: Final = 0.85
"""Values leave beyond this part of the memory limit."""
HELD_BYTES: Final = 280
"""Memory of what is known here of a value that may leave."""
READ_ONCE_BYTES: Final = 64 * 1024 * 1024
"""Values kept aside. It is more than all pages under way have together, or none of them might ever be complete."""
WAITING_BYTES: Final = 64 * 1024 * 1024
"""Requests that wait for the disk. Others are answered BUSY."""
READING_BYTES: Final = 64 * 1024 * 1024
"""Values that are read at a time for requests, unless a single one needs more. They may exceed the memory limit."""
SEARCH_PREFIX_BYTES: Final = 32
"""So many bytes of a value are looked for in the notes; then the rest is compared."""

Name = tuple[int, str | bytes]
"""Shard and key."""


class _Request:
    """A request that waits for values."""

    __slots__ = ("bytes", "lacking", "left", "names", "queued")

    def __init__(self, queued: QueuedFrame, names: list[Name]) -> None:
        self.queued = queued
        self.names = names
        """The keys whose values it needs. Once it is begun none of these leaves memory before it was executed."""
        self.lacking: dict[bytes, Name] = {}
        """The entries whose values are read for it."""
        self.bytes = 0
        self.left = 0
        """How many of them are still being read."""


class _Reading:
    """A value that is being read."""

    __slots__ = ("is_read_once", "requests")

    def __init__(self) -> None:
        self.is_read_once = False
        self.requests: list[_Request] = []


class Overflow:
    """The values of one node that are in memory and may leave it, and those that are away."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self.max_bytes = 0.0
        """Values leave beyond this; 0: none does."""
        self.was_on = False
        """Whether some value may have left."""
        self.lacks_locations = False
        """Whether there are values from before that. They can leave once the host has had them written again."""
        self._spillable: OrderedDict[Name, bytes] = OrderedDict()
        """Values in memory, least recently used first, each with the entry that takes its place. Some may be gone."""
        self.spillable_bytes = 0
        """Length of these values."""
        self._pinned: Counter[Name] = Counter()
        """How many requests need a value to stay."""
        self._checked = 0
        """Length of `_held` when the last ones that were gone were removed."""
        self.oldest_segment = 0
        """The oldest segment of the log that still exists."""
        self.damage: WalLocation | None = None
        """A value that the disk has lost. The host must stop."""
        self.fetched = 0
        """Values read from the disk, counted."""
        self._readings: defaultdict[bytes, _Reading] = defaultdict(_Reading)
        self._wanted: list[bytes] = []
        self._queue: deque[_Request] = deque()
        """Requests whose values are not being read yet."""
        self._waiting_bytes = self._reading_bytes = 0
        self._ready: deque[_Request] = deque()
        self._read_once: OrderedDict[bytes, StoredEntry] = OrderedDict()
        self._read_once_bytes = 0

    # --- leaving -----------------------------------------------------------------------------------------------------

    def set_limit(self, limit_bytes: int) -> None:
        """Set the node's memory limit; 0: no value leaves."""
        self.max_bytes = SPILL_THRESHOLD * limit_bytes
        self.lacks_locations |= limit_bytes > 0 and not self.was_on and self.store.bytes > 0
        self.was_on |= limit_bytes > 0

    @property
    def overhead_bytes(self) -> int:
        """Memory that this takes besides the entries."""
        return HELD_BYTES * len(self._spillable)

    def record_locations(self, records: Iterable[WalRecord], body: bytes, segment: int, begin: int) -> None:
        """Learn where the values of written notes are: `body` lies at `begin` of this segment."""
        if not self.was_on:
            return
        tables, spillable, at = self.store.tables, self._spillable, 0
        for record in records:
            for shard, key, version, value in entry_rows(record):
                if not is_large(value):
                    continue
                entry = tables[shard].get(key, ABSENT)
                if version_of(entry) != version:
                    continue
                packed = wire.pack(value)
                at = _find(packed, body, at)
                location = WalLocation(segment, begin + at, len(packed), _checksum(packed))
                at += len(packed)
                stub = spilled_entry(version, expires_ms_of(entry), location)
                if isinstance(entry, tuple):
                    self._mark_spillable((shard, key), stub)
                    if type(record) is WritesPart:
                        spillable.move_to_end((shard, key))
                else:
                    self.store.exchange(shard, key, stub)  # the log is being cleaned, and this is its new place
        if len(spillable) > 2 * self._checked + 1024:
            for name in [name for name in spillable if not isinstance(tables[name[0]].get(name[1]), tuple)]:
                self.spillable_bytes -= spilled_length(spillable.pop(name))
            self._checked = len(spillable)
        self.spill()

    def _mark_spillable(self, name: Name, stub: bytes) -> None:
        """This value may leave from now on, and `other` take its place."""
        known = self._spillable.get(name)
        self.spillable_bytes += spilled_length(stub) - (spilled_length(known) if known is not None else 0)
        self._spillable[name] = stub

    def spill(self) -> None:
        """Let values leave until there is room, or none is left that may."""
        store, spillable, max_bytes = self.store, self._spillable, self.max_bytes
        pinned: list[tuple[Name, bytes]] = []
        while self.max_bytes and spillable and store.bytes + HELD_BYTES * len(spillable) > max_bytes:
            name, stub = spillable.popitem(last=False)
            if name in self._pinned:
                pinned.append((name, stub))
                continue
            self.spillable_bytes -= spilled_length(stub)
            entry = store.tables[name[0]].get(name[1])
            if isinstance(entry, tuple) and entry[0] == version_of(stub):
                store.exchange(*name, stub)
        spillable.update(pinned)

    def forget_locations(self) -> None:
        """Keep the values that are in memory there: the segments that hold them may be lost."""
        self._spillable.clear()
        self.spillable_bytes = self._checked = 0

    def record_access(self, names: Iterable[Name]) -> None:
        """Note that clients have named these keys."""
        spillable = self._spillable
        for name in names:
            if name in spillable:
                spillable.move_to_end(name)

    # --- coming back -------------------------------------------------------------------------------------------------

    def wait(self, names: Iterable[Name], request: QueuedFrame) -> bool:
        """Have a request wait if values of these keys are away. Return False if it need not, or cannot."""
        names = self._needed(names)
        if not self._lacking(names) or self._waiting_bytes + len(request.frame) > WAITING_BYTES:
            return False
        self._waiting_bytes += len(request.frame)
        self._queue.append(_Request(request, names))
        self._start_reads()
        return True

    def _needed(self, names: Iterable[Name]) -> list[Name]:
        """Those keys for whose values an answer has room."""
        needed: list[Name] = []
        left = MAX_REPLY_BYTES
        for name in names:
            needed.append(name)
            entry = self.store.tables[name[0]].get(name[1], ABSENT)
            left -= spilled_length(entry) or size_of_stored(entry)
            if left < 0:
                break
        return needed

    def _lacking(self, names: Iterable[Name]) -> dict[bytes, Name]:
        """The entries of these keys whose values are away."""
        found = ((self.store.tables[name[0]].get(name[1], ABSENT), name) for name in names)
        return {entry: name for entry, name in found if isinstance(entry, bytes) and location_of(entry) is not None}

    def _start_reads(self) -> None:
        """Read values for the next requests."""
        while self._queue and self._reading_bytes < READING_BYTES:
            request = self._queue.popleft()
            request.lacking = self._lacking(request.names)
            request.left = len(request.lacking)
            request.bytes = sum(map(spilled_length, request.lacking))
            self._reading_bytes += request.bytes
            self._pinned.update(request.names)
            for entry in request.lacking:
                self._read(entry).requests.append(request)
            if not request.left:
                self._ready.append(request)

    def load_values(self, entries: Sequence[StoredEntry]) -> Sequence[StoredEntry] | None:
        """These entries with their values, for somebody who looks at each once. None: some are being read, and the
        caller has to ask again in a later turn."""
        if not self.was_on:
            return entries
        missing = [entry for entry in entries if isinstance(entry, bytes) and location_of(entry) is not None]
        lacking = [entry for entry in missing if entry not in self._read_once]
        for entry in lacking:
            self._read(entry).is_read_once = True
        if lacking:
            return None
        found = {entry: self._read_once.pop(entry) for entry in missing}
        self._read_once_bytes -= size_of_all_stored(list(found.values()))
        return [found.get(entry, entry) if isinstance(entry, bytes) else entry for entry in entries]

    def size_of_all(self, entries: Sequence[StoredEntry]) -> int:
        """Bytes of entries with their values, wherever these are."""
        size = size_of_all_stored(entries)
        return size + sum(map(spilled_length, entries)) if self.store.spilled_bytes else size

    def is_gone(self, entries: Iterable[StoredEntry]) -> bool:
        """Whether the log has dropped some of these values since the entries were looked up."""
        return any(
            (location := location_of(entry)) is not None and location.segment < self.oldest_segment for entry in entries
        )

    def _read(self, entry: bytes) -> _Reading:
        if entry not in self._readings:
            self._wanted.append(entry)
        return self._readings[entry]

    def take_reads(self) -> list[tuple[bytes, WalLocation]]:
        """The values that the host has to read, each with a name for `found`."""
        wanted, self._wanted = self._wanted, []
        return [(entry, location) for entry in wanted if (location := location_of(entry)) is not None]

    def on_value_read(self, entry: bytes, content: bytes | None) -> None:
        """Take a value that was read; None: it could not be."""
        reading, location = self._readings.pop(entry, None), location_of(entry)
        if reading is None or location is None:
            return  # the node has begun anew since
        if content is not None and _checksum(content) == location.check:
            self._store_value(entry, (version_of(entry), wire.unpack(content), expires_ms_of(entry)), reading)
        elif location.segment >= self.oldest_segment:
            self.damage = location
        for request in reading.requests:
            request.left -= 1
            if not request.left:
                self._ready.append(request)

    def _store_value(self, entry: bytes, whole: StoredEntry, reading: _Reading) -> None:
        self.fetched += 1
        for shard, key in {request.lacking[entry] for request in reading.requests}:
            if self.store.tables[shard].get(key) == entry:
                self.store.exchange(shard, key, whole)
                self._mark_spillable((shard, key), entry)
                self._spillable.move_to_end((shard, key))
        if reading.is_read_once:
            self._read_once[entry] = whole
            self._read_once_bytes += size_of_stored(whole)
            while self._read_once_bytes > READ_ONCE_BYTES and len(self._read_once) > 1:
                self._read_once_bytes -= size_of_stored(self._read_once.popitem(last=False)[1])

    @property
    def is_ready(self) -> bool:
        """Whether some request need not wait any more."""
        return bool(self._ready)

    def ready(self, work_queue: FairQueue) -> Iterator[QueuedFrame]:
        """Yield requests that need not wait any more, while the turn has time."""
        while self._ready and work_queue.has_time:
            one = self._ready.popleft()
            yield one.queued
            self._waiting_bytes -= len(one.queued.frame)
            self._reading_bytes -= one.bytes
            for name in one.names:
                self._pinned[name] -= 1
                if not self._pinned[name]:
                    del self._pinned[name]
        self._start_reads()
        self.spill()


def spillable_bytes_in(records: Iterable[WalRecord]) -> int:
    """Memory of the values that may leave as soon as these notes are written."""
    return sum(size_of(value) for record in records for *_, value in entry_rows(record) if is_large(value))


def _find(packed: bytes, body: bytes, begin: int) -> int:
    """Where a value is in packed notes. Any place with the same bytes is as good."""
    at = body.index(packed[:SEARCH_PREFIX_BYTES], begin)
    while not body.startswith(packed, at):
        at = body.index(packed[:SEARCH_PREFIX_BYTES], at + 1)
    return at


def _checksum(packed: bytes) -> int:
    return xxhash.xxh3_64_intdigest(packed) & 0xFFFFFFFF
