"""Buffer the WAL records of a step, and track how much of the WAL is durable (SAFETY 34)."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from operator import is_
from typing import NamedTuple

from zkv.core.disk_room import HUNG, PAUSED
from zkv.core.node.environment.events import DiskReport
from zkv.core.node.storage.wal_records import WalRecord, pack_records


class DiskStatus(NamedTuple):
    """What the condition of the WAL means for writes."""

    trouble: str = ""
    """Empty if the WAL is healthy, otherwise one of the states in `zkv.core.disk_room`."""
    is_full: bool = False
    """Whether writes are refused as they are at the memory limit."""
    refuses_writes: bool = False
    """Whether deletes are refused too, because this node cannot log them (SAFETY 70)."""
    holds_commits: bool = False
    """Whether the node takes no batches and activates no shard, so that no further records wait for room."""
    is_short: bool = False
    """As in `DiskReport`."""
    delays_writes: bool = False
    """Whether new writes must wait, because the disk hangs or compaction is making room."""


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
        return append <= self.logged_appends

    def request_sync(self) -> int:
        """Have the next append synced without delay, and return its number."""
        self._wants_sync = True
        return self.appends + 1

    def take_sync_request(self) -> bool:
        """Return whether a sync was requested since the last call."""
        wanted = self._wants_sync
        self._wants_sync = False
        return wanted

    def on_report(self, report: DiskReport, now_ms: float) -> bool:
        """Follow the runtime's report on the WAL. Return whether `disk` has changed."""
        self._synced = report.synced_appends
        self.backfill_bytes = report.backfill_bytes
        is_paused = report.trouble == PAUSED
        if is_paused and not self.disk.refuses_writes:
            self.refuses_since_ms = now_ms
        is_full = report.is_full or is_paused
        delays_writes = report.awaits_compaction or report.trouble == HUNG
        status = report.trouble, is_full, is_paused, is_paused, report.is_short, delays_writes
        if status == self.disk:
            return False
        self.disk = DiskStatus(*status)
        return True

    def is_synced(self, append: int) -> bool:
        """Return whether the append with this number is on disk. Without a WAL there is nothing to wait for."""
        return not self.exists or append <= self._synced
