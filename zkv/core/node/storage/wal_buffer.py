"""Buffer the WAL records of a step, and track how much of the WAL is durable (SAFETY 34)."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from operator import is_
from typing import NamedTuple

from zkv.core.node.storage.wal_records import WalRecord, pack_records


class DiskStatus(NamedTuple):
    """What the condition of the WAL means for writes. `DiskHealth` derives it from the runtime's reports."""

    trouble: str = ""
    """Empty if the WAL is healthy, otherwise one of the states in `zkv.core.disk_room`."""
    is_full: bool = False
    """Whether writes are refused as they are at the memory limit."""
    refuses_writes: bool = False
    """Whether writes must not be acknowledged, because this node cannot log them (SAFETY 70)."""
    holds_commits: bool = False
    """Whether nothing may commit here, because the WAL lacks records and would still pass for complete (SAFETY 34)."""
    is_short: bool = False
    """As in `DiskReport`."""
    delays_writes: bool = False
    """Whether new writes must wait, because the disk hangs or compaction is making room."""
    is_exempt: bool = False
    """Whether nothing waits for the WAL, because it lacks records and the map says so (SAFETY 34)."""


class WalBuffer:
    """The records that the runtime has not taken yet, and its progress with the earlier ones."""

    def __init__(self, *, exists: bool) -> None:
        self.exists = exists
        """Whether this node has a WAL."""
        self.is_recording = exists
        """Whether `add` keeps records. WAL replay turns this off, because its records are in the WAL already."""
        self.records: list[WalRecord] = []
        """Read-only for other classes."""
        self.disk = DiskStatus()
        self.refuses_since_ms = 0.0
        """When `disk.refuses_writes` last became true."""
        self.backfill_bytes: int | None = None
        """The room that the disk has for backfills, or None if there is plenty."""
        self.is_compaction_behind = False
        """Whether batches and large requests wait for the compaction of the WAL."""
        self.appends = 0
        """Number of WAL appends that the runtime has taken. Each has the records of one or more steps."""
        self.logged_appends: float = 0 if exists else inf
        """How many of them are as durable as the node's durability demands."""
        self.stored_users: int | None = None
        """The digest of the table of users that the runtime has stored, or None if it stores none."""
        self._packed = b""
        self._packed_count = 0
        """The packed form of the first records, and their number, if a batch has provided it."""
        self._synced = 0
        self._wants_sync = False

    def add(self, record: WalRecord) -> None:
        """Queue a record for the next append."""
        if self.is_recording:
            self.records.append(record)

    def replace_last(self, record: WalRecord) -> None:
        """Replace the record that was just added with another form of it."""
        self.records[-1] = record

    def share_packed(self, parts: Sequence[WalRecord], packed: bytes) -> None:
        """Keep the body of a batch if its parts are all the records so far. The WAL has the same encoding."""
        if len(parts) == len(self.records) and all(map(is_, parts, self.records)):
            self._packed = packed
            self._packed_count = len(parts)

    def take(self) -> tuple[list[WalRecord], bytes]:
        """Remove the records of the next append, and return them with their packed form. There must be some."""
        records = self.records
        packed = self._packed if self._packed_count == len(records) else pack_records(records)
        self.records = []
        self._packed = b""
        self._packed_count = 0
        self.appends += 1
        return records, packed

    @property
    def last_append(self) -> int:
        """The number of the append that has, or will have, the newest record."""
        return self.appends + 1 if self.records else self.appends

    def may_promise(self, append: int) -> bool:
        """Return whether the node may commit or acknowledge what the appends up to this one contain (SAFETY 34)."""
        disk = self.disk
        if disk.holds_commits:
            return False
        return append <= self.logged_appends or disk.is_exempt

    def request_sync(self) -> int:
        """Have the next append synced without delay, and return its number."""
        self._wants_sync = True
        return self.appends + 1

    def take_sync_request(self) -> bool:
        """Return whether a sync was requested since the last call."""
        wanted = self._wants_sync
        self._wants_sync = False
        return wanted

    def record_synced(self, appends: int) -> None:
        """Record that this many appends are on disk."""
        self._synced = appends

    def is_synced(self, append: int) -> bool:
        """Return whether the append with this number is on disk. Without a WAL there is nothing to wait for."""
        return not self.exists or append <= self._synced
