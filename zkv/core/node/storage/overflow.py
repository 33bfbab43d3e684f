"""Spill cold values from memory and read them back from the WAL, which holds them anyway (`--overflow disk`).

Keys, versions and expiries stay in memory, so only reading a value needs the disk. Values of up to 256 bytes also stay,
because tracking their location would take as much memory. After a step's WAL records are appended, `record_locations`
finds each value in them, and from then on `spill` may replace the value with its location. Values that clients have
accessed at this node are spilled last, so backup copies are usually spilled first.

A request for a spilled value waits until the runtime has read it, without blocking other requests, and the value
returns to memory. Backfills and scans need most values only once. Their values go into a short-lived *read-once* buffer
and displace nothing.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from struct import Struct
from typing import Final

import xxhash

from zkv.core.keys import is_anchor, is_internal, is_member
from zkv.core.node.entries.sizes import size_of
from zkv.core.node.entries.stored import (
    StoredEntry,
    WalLocation,
    expires_ms_of,
    is_spillable,
    location_of,
    size_of_all_stored,
    size_of_stored,
    spilled_entry,
    spilled_length,
    version_of,
)
from zkv.core.node.requests.fair_queue import FairQueue, QueuedFrame
from zkv.core.node.requests.replies import MAX_REPLY_BYTES
from zkv.core.node.storage.store import Store
from zkv.core.node.storage.suffixes import Name
from zkv.core.node.storage.wal_records import WalRecord, entry_rows
from zkv.core.protocol import wire
from zkv.core.protocol.messages import WritesPart

SPILL_THRESHOLD: Final = 0.85
"""Values are spilled above this fraction of the memory limit."""
HELD_BYTES: Final = 280
"""Memory used to track one spillable value."""
READ_ONCE_BYTES: Final = 64 * 1024 * 1024
"""Size of the read-once buffer. It must exceed the total size of all pages in progress, or none might ever complete."""
WAITING_BYTES: Final = 64 * 1024 * 1024
"""Maximum total size of the requests that wait for the disk. Further requests are refused as BUSY."""
READING_BYTES: Final = 64 * 1024 * 1024
"""Maximum bytes being read for requests at a time, unless one request needs more. They may exceed the memory limit."""
SPILLED_AT_ONCE: Final = 2048
"""Maximum number of values that one call spills, in addition to as many as have just become spillable."""
SEARCH_PREFIX_BYTES: Final = 32
"""A value is located in packed WAL records by searching for a prefix of this length and comparing the rest."""
_FREED: Final = Struct("<Q")


class _Request:
    """A request that is waiting for spilled values."""

    __slots__ = ("bytes", "lacking", "left", "names", "queued")

    def __init__(self, queued: QueuedFrame, names: list[Name]) -> None:
        self.queued = queued
        self.names = names
        """The keys whose values it needs. Once its reads have started, none of them is spilled until it has
        executed.
        """
        self.lacking: dict[bytes, Name] = {}
        """The spilled entries that are being read for it, with their keys."""
        self.bytes = 0
        self.left = 0
        """The number of those reads that are still in progress."""


class _Reading:
    """A read in progress, and the consumers of its value."""

    __slots__ = ("is_read_once", "requests")

    def __init__(self) -> None:
        self.is_read_once = False
        self.requests: list[_Request] = []


class Overflow:
    """Tracks one node's spillable values and the reads of its spilled values."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self.max_bytes = 0.0
        """The memory use above which values are spilled, or 0 if spilling is off."""
        self.was_on = False
        """Whether spilling has ever been on, so that spilled values may exist."""
        self.lacks_locations = False
        """Whether some values predate spilling. They become spillable when the runtime has rewritten them to the
        WAL.
        """
        self._spillable: OrderedDict[Name, bytes] = OrderedDict()
        """Key -> the stub that replaces its value when spilled, followed by the memory that this frees (`_FREED`).

        The least recently used come first. Some items may be stale.
        """
        self.spillable_bytes = 0
        """The memory that spilling all of them would free."""
        self.appending_bytes = 0
        """The memory of the values that become spillable when the appends in progress have been written."""
        self._pinned: Counter[Name] = Counter()
        """Key -> the number of requests that need its value to stay in memory."""
        self.is_behind = False
        """Whether the last call of `spill` has left values that it should have spilled."""
        self.oldest_segment = 0
        """The oldest WAL segment that must still exist. The runtime keeps older ones for a while."""
        self._deleted_segment = -1
        """The newest of those older segments from which a read has failed."""
        self.damage: WalLocation | None = None
        """The location of a value that could not be read back intact. If this is set, the runtime must stop."""
        self.fetched = 0
        """The number of values read from disk."""
        self._readings: defaultdict[bytes, _Reading] = defaultdict(_Reading)
        self._wanted: list[bytes] = []
        self._queue: deque[_Request] = deque()
        """The requests whose reads have not started yet."""
        self._waiting_bytes = self._reading_bytes = 0
        self.loaded: deque[_Request] = deque()
        """The requests that have all of their values. Read-only for other classes."""
        self._read_once: OrderedDict[bytes, StoredEntry] = OrderedDict()
        self._read_once_bytes = 0

    @property
    def is_reading(self) -> bool:
        """Whether some value is being read from disk."""
        return bool(self._readings)

    # --- spilling -----------------------------------------------------------------------------------------------------

    def set_limit(self, limit_bytes: int) -> None:
        """Set the node's memory limit. A limit of 0 turns spilling off."""
        self.max_bytes = SPILL_THRESHOLD * limit_bytes
        if limit_bytes > 0 and not self.was_on:
            if self.store.bytes > 0:
                self.lacks_locations = True
            self.was_on = True

    @property
    def overhead_bytes(self) -> int:
        """The memory used to track the spillable values."""
        return HELD_BYTES * len(self._spillable)

    def record_locations(self, records: Iterable[WalRecord], body: bytes, segment: int, begin: int) -> None:
        """Record the WAL locations of the values in `records`, whose packed `body` is at `begin` in `segment`."""
        if not self.was_on:
            return
        store = self.store
        spillable = self._spillable
        at = 0
        count = 0
        for record in records:
            for shard, key, version, value in entry_rows(record):
                if not _may_spill(key, value):
                    self._forget_if_stale(shard, key)
                    continue
                entry = store.entry(shard, key)
                count += 1
                if version_of(entry) != version:  # the value has been overwritten since
                    continue
                packed = wire.pack(value)
                at = _find(packed, body, at)
                location = WalLocation(segment, begin + at, len(packed), checksum(packed))
                at += len(packed)
                stub = spilled_entry(version, expires_ms_of(entry), location)
                if isinstance(entry, tuple):  # the value is in memory
                    self._mark_spillable((shard, key), stub)
                    if type(record) is WritesPart:  # a new write counts as an access, but compaction does not
                        spillable.move_to_end((shard, key))
                else:
                    self.store.exchange(shard, key, stub)  # compaction has moved the spilled value
        self.spill(count)

    def forget_cleared(self, shard: int, keys: Iterable[str | bytes]) -> None:
        """Forget the values that these keys had before their shard was cleared, or their range was deleted."""
        if not self._spillable:
            return
        for key in keys:
            self._forget_if_stale(shard, key)

    def _forget_if_stale(self, shard: int, key: str | bytes) -> None:
        stub = self._spillable.get((shard, key))
        if stub is not None and version_of(stub) != version_of(self.store.entry(shard, key)):
            self.spillable_bytes -= _freed_by(self._spillable.pop((shard, key)))

    def _mark_spillable(self, name: Name, stub: bytes) -> None:
        """Allow the value of key `name` to be spilled and replaced with `stub`."""
        known = self._spillable.get(name)
        freed_bytes = size_of_stored(self.store.entry(*name)) - size_of_stored(stub)
        self.spillable_bytes += freed_bytes
        if known is not None:
            self.spillable_bytes -= _freed_by(known)
        self._spillable[name] = stub + _FREED.pack(freed_bytes)

    def spill(self, added: int = 0) -> None:
        """Spill some values if memory use is above the threshold. `added` values have just become spillable."""
        store = self.store
        spillable = self._spillable
        max_bytes = self.max_bytes
        pinned: list[tuple[Name, bytes]] = []
        left = SPILLED_AT_ONCE + added
        while left and max_bytes and spillable:
            if store.bytes + HELD_BYTES * len(spillable) <= max_bytes:
                break  # enough has been spilled
            name, stub = spillable.popitem(last=False)
            if name in self._pinned:  # a waiting request needs this value
                pinned.append((name, stub))
                continue
            left -= 1
            self.spillable_bytes -= _freed_by(stub)
            entry = store.entry(*name)
            if isinstance(entry, tuple) and entry[0] == version_of(stub):  # otherwise the item is stale
                store.exchange(*name, stub[: -_FREED.size])
        spillable.update(pinned)
        self.is_behind = not left

    def record_access(self, names: Iterable[Name]) -> None:
        """Record that clients have accessed these keys."""
        spillable = self._spillable
        for name in names:
            if name in spillable:
                spillable.move_to_end(name)

    # --- reading back -------------------------------------------------------------------------------------------------

    def values_to_wait_for(self, names: Iterable[Name], request: QueuedFrame) -> list[Name]:
        """Return the keys whose values a request needs, if any of these is spilled and there is room for it to wait."""
        needed = self._needed(names)
        if not self._lacking(needed) or self._waiting_bytes + len(request.frame) > WAITING_BYTES:
            return []
        return needed

    def wait(self, names: list[Name], request: QueuedFrame) -> None:
        """Read the values that `values_to_wait_for` has returned. `ready` then yields the request."""
        self._waiting_bytes += len(request.frame)
        self._queue.append(_Request(request, names))
        self._start_reads()

    def _needed(self, names: Iterable[Name]) -> list[Name]:
        """Return the leading keys whose values fit into one reply."""
        needed: list[Name] = []
        left = MAX_REPLY_BYTES
        for name in names:
            needed.append(name)
            entry = self.store.entry(*name)
            left -= spilled_length(entry) or size_of_stored(entry)
            if left < 0:
                break
        return needed

    def _lacking(self, names: Iterable[Name]) -> dict[bytes, Name]:
        """Return the spilled entries among these keys."""
        found = ((self.store.entry(*name), name) for name in names)
        return {entry: name for entry, name in found if isinstance(entry, bytes) and location_of(entry) is not None}

    def _start_reads(self) -> None:
        """Start the reads of the next queued requests, up to `READING_BYTES`."""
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
                self.loaded.append(request)

    def load_values(self, entries: Sequence[StoredEntry], *, keep: bool = False) -> Sequence[StoredEntry] | None:
        """Return `entries` with their spilled values loaded, for a caller that needs each value only once.

        Return None if some values are still being read. The caller must then try again in a later step. With
        `keep`, the values stay in the buffer for a while, for a caller that may have to start again.
        """
        if not self.was_on:
            return entries
        missing = [entry for entry in entries if isinstance(entry, bytes) and location_of(entry) is not None]
        lacking = [entry for entry in missing if entry not in self._read_once]
        for entry in lacking:
            self._read(entry).is_read_once = True
        if lacking:
            return None
        found = {entry: self._read_once[entry] for entry in missing}
        if not keep:
            for entry in found:
                self._read_once_bytes -= size_of_stored(self._read_once.pop(entry))
        return [found.get(entry, entry) if isinstance(entry, bytes) else entry for entry in entries]

    def size_of_all(self, entries: Sequence[StoredEntry]) -> int:
        """Return the size of `entries`, including their spilled values."""
        size = size_of_all_stored(entries)
        return size + sum(map(spilled_length, entries)) if self.store.spilled_bytes else size

    def relocated(self, shard: int, keys: Sequence[str | bytes], entries: list[StoredEntry]) -> list[StoredEntry]:
        """Return entries of a snapshot, in their present form if they are current. Compaction may have moved them."""
        if not self.was_on:
            return entries
        pairs = zip(entries, self.store.entries_in(shard, keys), strict=True)
        return [new if spilled_length(old) and version_of(new) == version_of(old) else old for old, new in pairs]

    def is_gone(self, entries: Iterable[StoredEntry]) -> bool:
        """Return whether the segment of any of these entries is known to have been deleted since their lookup."""
        locations = filter(None, map(location_of, entries)) if self.was_on else ()
        return any(location.segment <= self._deleted_segment for location in locations)

    def _read(self, entry: bytes) -> _Reading:
        """Return the read of a spilled entry, and queue it for the runtime unless it is already in progress."""
        if entry not in self._readings:
            self._wanted.append(entry)
        return self._readings[entry]

    def take_reads(self) -> list[tuple[bytes, WalLocation]]:
        """Remove and return the reads for the runtime to perform, each as (entry for `on_value_read`, location)."""
        wanted = self._wanted
        self._wanted = []
        reads = []
        for entry in wanted:
            location = location_of(entry)
            if location is not None:
                reads.append((entry, location))
        return reads

    def on_value_read(self, entry: bytes, content: bytes | None) -> None:
        """Accept a value that the runtime has read. `content` is None if the read failed."""
        reading = self._readings.pop(entry, None)
        location = location_of(entry)
        if reading is None or location is None:
            return  # the node has been reset since the read started
        whole = with_content(entry, location, content)
        if whole is not None:
            self._store_value(entry, whole, reading)
        elif location.segment >= self.oldest_segment:  # the segment must still exist, so the WAL is damaged
            self.damage = location
        else:
            # The segment was retired after the lookup, and may have been deleted. That is no damage.
            self._deleted_segment = max(self._deleted_segment, location.segment)
        for request in reading.requests:
            request.left -= 1
            if not request.left:
                self.loaded.append(request)

    def _store_value(self, entry: bytes, whole: StoredEntry, reading: _Reading) -> None:
        """Give the value of the spilled `entry` to its readers. `whole` is that entry with its value."""
        self.fetched += 1
        for shard, key in {request.lacking[entry] for request in reading.requests}:
            if self.store.entry(shard, key) == entry:  # it was neither overwritten nor moved during the read
                self.store.exchange(shard, key, whole)
                self._mark_spillable((shard, key), entry)
                self._spillable.move_to_end((shard, key))
        if reading.is_read_once:
            self._read_once[entry] = whole
            self._read_once_bytes += size_of_stored(whole)
            while self._read_once_bytes > READ_ONCE_BYTES and len(self._read_once) > 1:
                self._read_once_bytes -= size_of_stored(self._read_once.popitem(last=False)[1])

    def ready(self, work_queue: FairQueue, *, is_first: bool = False) -> Iterator[QueuedFrame]:
        """Yield the requests that have all of their values, while the step has time left.

        With `is_first`, which one call in each step sets, one such request is yielded even if no time is left.
        """
        while self.loaded and work_queue.may_resume(is_first=is_first):
            is_first = False
            held = self.loaded.popleft()
            yield held.queued
            self._waiting_bytes -= len(held.queued.frame)  # the caller has handled the request by now
            self._reading_bytes -= held.bytes
            for name in held.names:
                self._pinned[name] -= 1
                if not self._pinned[name]:
                    del self._pinned[name]
        self._start_reads()
        self.spill()


def with_content(entry: StoredEntry, location: WalLocation, content: bytes | None) -> StoredEntry | None:
    """Return a spilled entry with the value that was read from `location`, or None if that is not intact."""
    if content is None or checksum(content) != location.check:
        return None
    return version_of(entry), wire.unpack(content), expires_ms_of(entry)


def spillable_bytes_in(records: Iterable[WalRecord]) -> int:
    """Return the memory of the values that become spillable once `records` are appended."""
    rows = (row for record in records for row in entry_rows(record))
    return sum(size_of(value) for _, key, _, value in rows if _may_spill(key, value))


def _freed_by(item: bytes) -> int:
    return int.from_bytes(item[-_FREED.size :], "little")


def _may_spill(key: object, value: object) -> bool:
    """Return whether a value may be spilled. Headers, records, intents and anchors never are."""
    if not is_spillable(value):
        return False
    if not is_internal(key):
        return True
    return isinstance(key, bytes) and is_member(key) and not is_anchor(key)


def _find(packed: bytes, body: bytes, begin: int) -> int:
    """Return the offset of a packed value in `body`. Any occurrence of the same bytes will do."""
    at = body.index(packed[:SEARCH_PREFIX_BYTES], begin)
    while not body.startswith(packed, at):
        at = body.index(packed[:SEARCH_PREFIX_BYTES], at + 1)
    return at


def checksum(packed: bytes) -> int:
    """Return `WalLocation.check` of a packed value."""
    return xxhash.xxh3_64_intdigest(packed) & 0xFFFFFFFF
