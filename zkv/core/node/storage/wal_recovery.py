"""What a node has from its earlier starts, and how it reads and rewrites its log (SAFETY 34, 35).

A node that starts with a log is a new member, with a boot id of its own, that has the data of a *former* one. It tells
the manager which shards it has, and how far. It keeps each of them as long as the map still gives it to that former
member, and is its holder only once the map says so.

The log is rewritten segment by segment, oldest first. Each segment begins with a `summary`, so of older ones only
entries are still needed, and of these only the newest of each key: `salvage` writes them down again.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby, islice
from typing import Final

from zkv.core.node.state import NodeState
from zkv.core.node.storage.entries import ABSENT, MAX_PACKED_BYTES, expires_ms_of, version_of
from zkv.core.node.storage.wal_records import (
    AT_ONCE,
    CopiesDiscarded,
    Entries,
    EntryRow,
    MapChanged,
    MapInstalled,
    NodeStarted,
    Positions,
    ShardsCleared,
    WalRecord,
    pack_records,
    unpack_merged,
    unpack_records,
)
from zkv.core.protocol.messages import (
    AdoptPart,
    BackfillPart,
    BatchRecord,
    Join,
    NoOpResultsPart,
    SessionsPart,
    WritesPart,
)
from zkv.core.protocol.messages import Session as SessionRow
from zkv.core.shardmap import Delta, Shard, ShardMap

WalAppend = tuple[int, int, bytes]
"""The notes of a turn in the log: segment, begin, notes."""
MAX_FORMER_BOOTS: Final = 16
"""So many earlier starts are named to the manager, besides those that the map names."""


class RecoveredShards:
    """The shards that a node has from former starts, and that nobody else serves yet."""

    def __init__(self) -> None:
        self.former_boots: set[int] = set()
        """Boot ids of the starts whose data this is."""
        self.shards: dict[int, Shard] = {}
        """Shard -> its entry in the map, which names one of the formers."""
        self.is_copy = False
        """Whether this may be a copy of their data, while they go on elsewhere. Then nobody is told of it."""
        self.is_incomplete = False
        """Whether the data may lack acknowledged writes. Then the manager prefers any complete copy."""
        self.discarded: set[tuple[int, int]] = set()
        """(shard, former start) whose copy was not whole, and was cleared."""

    def is_assigned(self, entry: Shard) -> bool:
        """Whether the map gives a shard to one of the formers."""
        return not self.former_boots.isdisjoint((*entry.replicas, *entry.learners))

    def finish_recovery(self, state: NodeState, starts: Sequence[int], *, is_copy: bool, whole: bool) -> None:
        """Keep what the last known map gives to earlier `starts`, and clear the rest."""
        shards = state.map.shards
        named = {boot for entry in shards for boot in (*entry.replicas, *entry.learners)}
        self.former_boots = named.intersection(starts) | set(starts[-MAX_FORMER_BOOTS:])
        self.is_copy = is_copy
        if not whole and starts:
            # A learner's copy has its position from the start, but a part of it was perhaps in what the log has lost.
            last = starts[-1]
            self.discarded |= {(number, last) for number, entry in enumerate(shards) if last in entry.learners}
        self.discarded = {
            (number, boot)
            for number, boot in self.discarded
            if boot in shards[number].replicas or boot in shards[number].learners
        }
        self.shards = {
            number: entry
            for number, entry in enumerate(shards)
            if any(
                boot in self.former_boots and (number, boot) not in self.discarded
                for boot in (*entry.replicas, *entry.learners)
            )
        }
        state.clear_shards(set(range(len(shards))) - self.shards.keys())
        state.tails.forget(self.shards.keys())  # entries that were once adopted
        for shard in self.shards:
            state.store.committed[shard] = 0  # that is known again with the next activation (SAFETY 17)
            state.history.begin(shard, state.store.positions[shard])
            state.reusable.keep(shard, state.store.tables[shard].values())

    def on_first_map(self, shards: Sequence[Shard]) -> None:
        """This is the first map that any start has seen: what it gives to a former one is there, and empty."""
        self.shards = {number: entry for number, entry in enumerate(shards) if self.is_assigned(entry)}

    def on_shard_changed(self, shard: int, entry: Shard, boot: int) -> bool:
        """Note a shard's new entry. Return whether its copy has to be cleared."""
        if shard not in self.shards:
            return False
        if boot not in entry.replicas and self.is_assigned(entry):
            self.shards[shard] = entry
            return False
        del self.shards[shard]
        return boot not in entry.replicas

    def add_to_join(self, about: Join, positions: dict[int, int]) -> Join:
        """The JOIN of this node, with what it has."""
        if not self.former_boots or self.is_copy:
            return about._replace(formers=None, shards=None, positions=None)
        shards = sorted(self.shards)
        reached = [positions[shard] for shard in shards]
        if self.is_incomplete:
            # A shard that is listed again, at position 0, is incomplete. Managers of earlier releases use the last
            # position of a shard, so they prefer other copies too.
            shards, reached = shards * 2, reached + [0] * len(shards)
        return about._replace(formers=sorted(self.former_boots), shards=shards, positions=reached)


def read_appends(written: Iterable[WalAppend], newest: int) -> Iterator[tuple[Sequence[WalRecord], WalAppend]]:
    """The notes of a log, each with its record. Before segment `newest` records that are too short for a value that
    could leave memory are read together, and come with the last of them."""
    for is_short, appends in groupby(written, lambda one: one[0] < newest and len(one[2]) < MAX_PACKED_BYTES):
        while some := list(islice(appends, AT_ONCE if is_short else 1)):
            segment, _, body = some[-1]
            yield unpack_merged([one[2] for one in some]) if segment < newest else unpack_records(body), some[-1]


def replay(state: NodeState, record: WalRecord, *, is_old: bool) -> None:
    """Do again what a note says. `is_old`: another summary follows, which has the clients' sessions."""
    match record:
        case Entries():
            state.restore(record)
        case NoOpResultsPart() | SessionsPart() if is_old:
            pass
        case WritesPart():
            state.apply(record)
        case BackfillPart():
            state.apply_chunk(record)
        case AdoptPart():
            for shard, _, rows in record.missing:
                state.adopt(shard, rows)
        case NoOpResultsPart():
            state.record_results(record)
        case SessionsPart():
            state.import_sessions(record, set(record.shards))
        case ShardsCleared():
            state.clear_shards(set(record.shards))
        case MapInstalled():
            state.map = ShardMap.from_wire(record.map)
        case MapChanged():
            delta = Delta.from_wire(record.delta)
            if delta.version > state.map.version:  # else the summary before it has it already
                state.map = state.map.with_changes(delta)
        case Positions():
            for shard, position in zip(*record, strict=True):
                state.advance_position(shard, position)


def segment_header(state: NodeState, recovered: RecoveredShards) -> bytes:
    """All that a node has to remember, but for its entries."""
    shard_map = state.map
    records: list[WalRecord] = [
        NodeStarted(state.boot, shard_map.cluster, state.settings.to_wire(), sorted(recovered.former_boots))
    ]
    if shard_map.version:
        records.append(MapInstalled(shard_map.to_wire()))
        held = [shard for shard, position in state.store.positions.items() if position]
        if recovered.discarded:
            records.append(CopiesDiscarded(*zip(*sorted(recovered.discarded), strict=True)))
        records.append(ShardsCleared(sorted(set(range(len(shard_map.shards))).difference(held))))
        records.append(Positions(held, [state.store.positions[shard] for shard in held]))
        records.append(SessionsPart(range(len(shard_map.shards)), [0] * len(shard_map.shards), _sessions(state)))
    return pack_records(records)


def _sessions(state: NodeState) -> list[SessionRow]:
    everything = range(len(state.map.shards))
    rows = []
    for client in state.sessions.clients():
        session = state.sessions.find(client)
        assert session is not None
        records = []
        for batch, record in session.records.items():
            part = record.of_shards(everything)
            if part is not None:
                results = False if record.results_dropped else part.results
                told = list(record.noop_results.values())
                records.append(BatchRecord(batch, part.indices or (), part.shards, part.versions, results, told))
        rows.append(SessionRow(client, session.watermark, records))
    return rows


def compact(state: NodeState, old: Iterable[EntryRow]) -> None:
    """Write those entries of an old part of the log down again that are still the newest of their keys."""
    tables = state.store.tables
    alive = [
        (shard, version, key, value, expires_ms_of(entry))
        for shard, key, version, value in old
        if version_of(entry := tables[shard].get(key, ABSENT)) == version
    ]
    if alive:
        assert state.wal_records is not None
        shards, versions, keys, values, expiries = zip(*alive, strict=True)
        state.wal_records.append(Entries(shards, versions, keys, values, expiries if any(expiries) else None))
