"""The interface between a node and the runtime that keeps its WAL.

The node does no I/O. It hands out packed records and read requests here, and is told where the records were written.
The runtime must write each result of `take_append` to the WAL, in order, and report its location to `on_appended`. It
may step the node meanwhile, and sends the frames of each step at once. The node holds back whatever depends on an
append until the event `Logged` covers it (SAFETY 34).

Between steps, compaction produces further records, which are appended in the same way. No method here sends a frame
or executes an operation.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from typing import NamedTuple

from zkv.core import cluster_version, quotas
from zkv.core.keys import is_internal
from zkv.core.node.cluster.manager_link import ManagerLink
from zkv.core.node.entries.stored import WalLocation, is_tombstone
from zkv.core.node.environment.pacing import UpkeepPace
from zkv.core.node.state import NodeState
from zkv.core.node.storage.overflow import spillable_bytes_in
from zkv.core.node.storage.stale_copies import StaleCopy
from zkv.core.node.storage.wal_records import (
    COPIED,
    RESTORED,
    CopiesDiscarded,
    EntryRow,
    NodeStarted,
    WalRecord,
    pack_records,
    unpack_records,
)
from zkv.core.node.wal.copy_loader import ReadSegments, load_from_memory, load_from_wal
from zkv.core.node.wal.recovery import DiskAge, ReadValue, RecoveredShards, WalAppend, read_appends, replay
from zkv.core.node.wal.replayed_tombstones import DROP_AFTER_BYTES, drop_replayed_tombstones
from zkv.core.node.wal.rewrite import compact, header_records, rewrite
from zkv.core.protocol import wire
from zkv.core.protocol.messages import Load
from zkv.core.protocol.wire import Malformed
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import UP, ShardMap


class Append(NamedTuple):
    """Records that the runtime has taken, to write them to the WAL."""

    body: bytes
    """The packed records."""
    records: Sequence[WalRecord]
    ending: Sequence[StaleCopy]
    """The stale copies that end in this append, unless an earlier one has ended them."""
    spillable_bytes: int = 0
    """Its share of `Overflow.appending_bytes`."""


class WalPort:
    """The WAL of one node, as its runtime sees it."""

    def __init__(
        self, state: NodeState, manager_link: ManagerLink, reset: Callable[[ClusterSettings, int], None]
    ) -> None:
        """`reset` discards the node's data and prepares it for a cluster with the given settings and id."""
        self.state = state
        self._manager_link = manager_link
        self._reset = reset
        self.recovered = RecoveredShards()
        self.compaction_pace = UpkeepPace(state, state.client_load, state.timer)
        self.needs_header = False
        """Whether the settings have changed since the last `segment_header`, so that a new segment should be started.
        A restart replays the WAL under the settings in that header, and a manager without its state adopts them.
        """
        self.first_segment = 0
        """The oldest segment that a restart would replay. The runtime reports it to `on_segments_dropped`."""

    # --- recovery -----------------------------------------------------------------------------------------------------

    def recover(
        self,
        written: Iterable[WalAppend],
        now_ms: float,
        *,
        newest: tuple[int, bytes] | None = None,
        is_copy: bool = False,
        has_run_here: bool = False,
        is_restored: bool = False,
        whole: bool = True,
        is_incomplete: bool = False,
        read: ReadValue = lambda _: None,
    ) -> None:
        """Rebuild this node's data by replaying the WAL. Call this before the first step.

        `written` yields the appends of earlier boots as (segment, offset, packed records). `newest` is the number and
        header of the last segment. `is_copy` means that those boots may still be running with a WAL of their own.
        `has_run_here` means that a node has started on this very copy, and has recorded which boots those are.
        `is_restored` means that the WAL is a copy that has replaced its original. `whole` means that nothing they wrote
        is missing. `is_incomplete` means that the WAL may have gaps, or that they may have kept running after their
        last append. `read` fetches a value that was spilled during this replay. Raises one of `wire.UNPARSABLE` if the
        WAL is invalid.
        """
        formers: dict[int, None] = {}  # the boots that have written the WAL, as an ordered set
        copied = None
        is_adopted = is_restored
        self.state.wal.is_recording = False  # replayed changes must not be logged again
        self.state.now_ms = now_ms
        last = 0
        latest = None
        if newest:
            last = newest[0]
            latest = unpack_records(newest[1])[0]
        if is_incomplete and isinstance(latest, NodeStarted):  # the first segment header may be unreadable
            self._reset(ClusterSettings.from_wire(latest.settings), latest.cluster)
        lowest_bytes = 0  # of the entries, since the last drop of tombstones
        for records, (segment, begin, body) in read_appends(written, last, lambda: self.reads_values):
            for record in records:
                if isinstance(record, NodeStarted):
                    # Each header must come from the boot of the previous one, or name that boot as a former one.
                    if formers and not is_incomplete and next(reversed(formers)) not in (record.boot, *record.formers):
                        raise Malformed(f"the WAL segments up to number {segment} were written by different nodes")
                    if record.cluster != self.state.map.cluster:
                        # Use the newest settings throughout: older ones may allow more memory than is available.
                        began = record
                        if isinstance(latest, NodeStarted) and latest.cluster == record.cluster:
                            began = latest
                        self._reset(ClusterSettings.from_wire(began.settings), record.cluster)
                        formers.clear()
                        self.recovered.discarded.clear()
                    recorded = cluster_version.in_settings(record.settings)
                    self.state.cluster_version = max(self.state.cluster_version, recorded)
                    if quotas.SETTING in record.settings:
                        self.state.quotas.merge(quotas.PolicyTable.unpacked(record.settings[quotas.SETTING]))
                    formers.update(dict.fromkeys((*record.formers, record.boot)))
                    copied = record.settings.get(COPIED)
                    self.state.storage.stale.read_header(record.settings)
                    self.state.storage.sessions.clear()  # the segment header lists all sessions again
                elif isinstance(record, CopiesDiscarded):
                    self.recovered.discarded.update(zip(*record, strict=True))
                else:
                    try:
                        replay(self.state, record, read, is_old=segment < last)
                    except wire.UNPARSABLE:
                        if not is_incomplete:  # otherwise the record may refer to a map lost in a gap
                            raise
            if self.state.storage.store.ledger.optional_bytes:
                self.state.storage.fit_lists()
            self.state.storage.store.chores.finish()  # a cleared shard must be freed before replay fills it again
            self.on_appended(Append(body, records, self._open_ends()), (segment, begin))
            if self.state.storage.store.bytes > lowest_bytes + DROP_AFTER_BYTES:
                drop_replayed_tombstones(self.state.storage)
                lowest_bytes = self.state.storage.store.bytes
            lowest_bytes = min(lowest_bytes, self.state.storage.store.bytes)
        drop_replayed_tombstones(self.state.storage)
        up = sum(member.state == UP for member in self.state.map.members.values())
        self.recovered.disk_age = DiskAge(self.state.map.version, up)
        if isinstance(latest, NodeStarted) and _is_still_restored(latest, self.state.map):
            is_restored = True
            age = latest.settings[RESTORED]
            self.recovered.disk_age = DiskAge() if age is True else DiskAge(*age)  # True means that the age is unknown
        self.recovered.is_restored = is_restored
        self.recovered.is_incomplete = is_incomplete
        is_new_copy = is_copy and not (has_run_here and copied)  # the header may lack the record
        self.recovered.find_originals(formers, copied, is_new_copy=is_new_copy, is_adopted=is_adopted)
        self.recovered.finish_recovery(self.state, list(formers), whole=whole and not is_new_copy)
        self.state.storage.store.chores.finish()
        broken = self.state.storage.chains.take_broken()
        if broken and not is_incomplete:
            raise Malformed(f"the WAL has appends to {len(broken)} keys but lacks the values that they extend")
        self.state.wal.is_recording = True
        self.recovered.advertise(self.state, self._manager_link)

    def recovered_positions(self) -> dict[int, int]:
        """Return the position of each recovered shard."""
        return {shard: self.state.storage.store.positions[shard] for shard in self.recovered.shards}

    def recovered_entries(self) -> int:
        """Return the number of entries that `recover` has loaded, including tombstones."""
        return self.state.storage.count_keys()

    def recovered_load(self) -> Load:
        """Return the sizes of the recovered data, as a heartbeat would report them."""
        return self.state.stats.load(self.state, self.state.storage)

    def count_keys(self, shards: Iterable[int]) -> dict[int, int]:
        """Return the number of keys in each of these shards. This visits every entry."""
        store = self.state.storage.store
        return {
            shard: sum(not is_tombstone(entry) and not is_internal(key) for key, entry in store.view(shard).items())
            for shard in shards
        }

    # --- stale copies (SAFETY 67) -------------------------------------------------------------------------------------

    def held_segments(self) -> frozenset[range]:
        """Return the segments of stale copies. The runtime may retire them, but must not delete them."""
        return self.state.storage.stale.held_segments()

    @property
    def has_unended_copies(self) -> bool:
        """Whether `held_segments` lacks a copy, because the append in which that ends has not been reported yet."""
        return bool(self._open_ends())

    def check_held_segments(self, existing: Container[int]) -> None:
        """Tell which segments exist. Call this after `recover`."""
        self.state.storage.stale.check_segments(existing)

    def load_from_segments(self, read_segments: ReadSegments, read: ReadValue) -> Iterator[None] | None:
        """Return a generator that loads some adopted copies, or None if none is waiting for its segments.

        After each yield and at the end, the runtime must append the records. If the generator raises, the runtime must
        call `on_load_failed`, append the records and stop the node.
        """
        adopted = [copy for copy in self._adopted() if copy.segments]
        if not adopted:
            return None
        # Copies with the same source are loaded in one pass.
        source = adopted[0].segments, adopted[0].report.is_incomplete
        copies = [copy for copy in adopted if (copy.segments, copy.report.is_incomplete) == source]
        return self._load(copies, load_from_wal(self.state, copies, read_segments(*source), read))

    def on_load_failed(self) -> None:
        """Mark the adopted copies as incomplete, so that a later boot offers what is readable of them."""
        for copy in self._adopted():
            copy.report = copy.report._replace(is_incomplete=True)
        self.repeat_header()

    def load_from_memory(self) -> Iterator[None] | None:
        """Return a generator that loads the adopted copies which need no segments, or None if there are none."""
        # A copy at position 0 is empty.
        copies = [copy for copy in self._adopted() if copy.memory or not copy.report.position]
        return self._load(copies, load_from_memory(self.state, copies)) if copies else None

    def _adopted(self) -> list[StaleCopy]:
        stale = self.state.storage.stale
        return [stale.copies[shard] for shard in sorted(stale.loading)]

    def _load(self, copies: Sequence[StaleCopy], work: Iterator[None]) -> Iterator[None]:
        """Run `work`, which loads `copies`, and then record that they are this node's data and no longer stale."""
        state = self.state
        storage = self.state.storage
        shards = {copy.report.shard for copy in copies}
        for _ in work:
            yield
            if not shards <= storage.stale.loading:
                return  # a newer map has taken a shard away, and the others start again
        for shard in sorted(shards):
            storage.history.begin(shard, max(storage.store.positions[shard], storage.incarnation_floor(shard)))
            storage.history.restored.add(shard)
            storage.drop_stale(shard)
        self.repeat_header()
        state.timer.request()
        state.counters["stale copies loaded"] += len(shards)

    # --- appends ------------------------------------------------------------------------------------------------------

    @property
    def has_records(self) -> bool:
        """Whether `take_append` would return something."""
        return bool(self.state.wal.records)

    def take_append(self) -> Append | None:
        """Remove and return the records that the node has produced since the last call, if there are any."""
        if not self.state.wal.records:
            return None
        records, body = self.state.wal.take()
        overflow = self.state.storage.overflow
        spillable_bytes = spillable_bytes_in(records) if overflow.max_bytes else 0
        overflow.appending_bytes += spillable_bytes
        return Append(body, records, self._open_ends(), spillable_bytes)

    def _open_ends(self) -> Sequence[StaleCopy]:
        stale = self.state.storage.stale
        return stale.open_ends() if stale.has_open_ends else ()

    def on_appended(self, append: Append, location: tuple[int, int]) -> None:
        """Record the (segment, offset) of an append. Report the appends in their order."""
        storage = self.state.storage
        storage.overflow.appending_bytes -= append.spillable_bytes
        segment, begin = location
        storage.overflow.record_locations(append.records, append.body, segment, begin)
        if append.ending:
            storage.stale.on_appended(segment, append.ending)

    @property
    def is_disqualified(self) -> bool:
        """Whether the map lists this node without its disk, so that it must exit (SAFETY 70).

        Only a manager below cluster version 9 does that. It expects the node to go on without logging.
        """
        member = self.state.map.members.get(self.state.boot)
        return member is not None and not member.disk

    def take_sync_request(self) -> bool:
        """Return whether a peer is waiting for the append that was just taken to be synced."""
        return self.state.wal.take_sync_request()

    def on_users_stored(self, digest: int) -> None:
        """Record the table of users that the runtime has stored, so that the node confirms it (SAFETY 57)."""
        before = self.state.wal.stored_users
        self.state.wal.stored_users = digest
        if before not in (None, digest):
            self._manager_link.announcer.request()
            self.state.timer.request()

    # --- compaction ---------------------------------------------------------------------------------------------------

    def segment_header(self) -> bytes:
        """Return the first append of a new WAL segment. After it, older segments are needed only for their entries."""
        self.needs_header = False
        return pack_records(header_records(self.state, self.recovered))

    def record_cluster_version(self, version: int) -> None:
        """Remember the cluster version across restarts, for a manager that loses its state (SAFETY 30)."""
        if version > self.state.cluster_version:
            self.state.cluster_version = version
            self.repeat_header()

    def repeat_header(self) -> None:
        """Repeat the segment header within the segment, because something that it records has changed."""
        for record in header_records(self.state, self.recovered) if self.state.wal.exists else ():
            self.state.wal.add(record)

    def compact(self, old: Iterable[EntryRow]) -> None:
        """Queue WAL records for those of the `old` entries that are current, so that their segment can be deleted."""
        compact(self.state, old)

    def has_any(self, old: Iterable[EntryRow]) -> bool:
        """Return whether the key of some `old` entry still has a value. If not, `compact` needs hardly any room."""
        store = self.state.storage.store
        return not all(is_tombstone(store.entry(shard, key)) for shard, key, _, _ in old)

    @property
    def has_chains(self) -> bool:
        """Whether some appends to values were logged as suffixes, and have not been compacted (SAFETY 41)."""
        return bool(self.state.storage.chains)

    def rewrite(self) -> Iterator[None]:
        """Queue WAL records for all entries, yielding after each portion, so that all older segments can be deleted."""
        storage = self.state.storage
        for _ in rewrite(self.state):
            yield
            if self.state.storage is not storage:
                return  # the node has joined another cluster and has no entries left

    def live_bytes(self) -> int:
        """Estimate the size of a fully compacted WAL."""
        return self.state.storage.store.estimate_wal_bytes()

    def on_segments_dropped(self, oldest: int) -> None:
        """Record that the segments before number `oldest` are retired. Call this after `recover`, too."""
        self.first_segment = self.state.storage.overflow.oldest_segment = oldest

    # --- values on disk (see `storage.overflow`) ----------------------------------------------------------------------

    @property
    def reads_values(self) -> bool:
        """Whether the node may have dropped values from memory, so that it depends on the WAL's segments."""
        return self.state.storage.overflow.was_on

    @property
    def has_spilled(self) -> bool:
        """Whether some values are only on disk, so that a `rewrite` is impossible."""
        return self.state.storage.store.spilled_bytes > 0

    @property
    def lacks_locations(self) -> bool:
        """Whether some values cannot leave memory until compaction has appended them again."""
        return self.state.storage.overflow.lacks_locations

    def on_locations_known(self) -> None:
        """Record that every segment has been compacted since `lacks_locations` became true."""
        self.state.storage.overflow.lacks_locations = False

    def take_reads(self) -> list[tuple[bytes, WalLocation]]:
        """Remove and return the reads to perform. Their results go to `Node.step` as `ValuesRead`."""
        return self.state.storage.overflow.take_reads()

    @property
    def damage(self) -> WalLocation | None:
        """The location of a value that could not be read back. The runtime must stop the node if there is one."""
        return self.state.storage.overflow.damage


def _is_still_restored(start: NodeStarted, map: ShardMap) -> bool:
    """Return whether a boot that started from a backup has ended before the manager decided on all of its copies."""
    formers = set(start.formers)
    return RESTORED in start.settings and any(not formers.isdisjoint(shard.replicas) for shard in map.shards)
