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

from zkv.core.node.state import Local
from zkv.core.node.storage.entries import ABSENT, PACKED_MOST, expires_ms_of, version_of
from zkv.core.node.storage.wal_records import (
    AT_ONCE,
    Began,
    Changed,
    Entries,
    Forgot,
    Known,
    Note,
    Reached,
    Spoiled,
    Written,
    packed_notes,
    read_joined,
    read_notes,
)
from zkv.core.protocol.messages import AdoptPart, AnswersPart, FillPart, Join, Remembered, SessionsPart, WritesPart
from zkv.core.protocol.messages import Session as SessionRow
from zkv.core.shardmap import Delta, Shard, ShardMap

Record = tuple[int, int, bytes]
"""The notes of a turn in the log: segment, begin, notes."""
STARTS_KEPT: Final = 16
"""So many earlier starts are named to the manager, besides those that the map names."""


class Memoir:
    """The shards that a node has from former starts, and that nobody else serves yet."""

    def __init__(self) -> None:
        self.formers: set[int] = set()
        """Boot ids of the starts whose data this is."""
        self.kept: dict[int, Shard] = {}
        """Shard -> its entry in the map, which names one of the formers."""
        self.is_copy = False
        """Whether this may be a copy of their data, while they go on elsewhere. Then nobody is told of it."""
        self.is_incomplete = False
        """Whether the data may lack acknowledged writes. Then the manager prefers any complete copy."""
        self.spoiled: set[tuple[int, int]] = set()
        """(shard, former start) whose copy was not whole, and was cleared."""

    def belongs(self, entry: Shard) -> bool:
        """Whether the map gives a shard to one of the formers."""
        return not self.formers.isdisjoint((*entry.replicas, *entry.learners))

    def settle(self, local: Local, starts: Sequence[int], *, is_copy: bool, whole: bool) -> None:
        """Keep what the last known map gives to earlier `starts`, and clear the rest."""
        shards = local.map.shards
        named = {boot for entry in shards for boot in (*entry.replicas, *entry.learners)}
        self.formers = named.intersection(starts) | set(starts[-STARTS_KEPT:])
        self.is_copy = is_copy
        if not whole and starts:
            # A learner's copy has its position from the start, but a part of it was perhaps in what the log has lost.
            last = starts[-1]
            self.spoiled |= {(number, last) for number, entry in enumerate(shards) if last in entry.learners}
        self.spoiled = {
            (number, boot)
            for number, boot in self.spoiled
            if boot in shards[number].replicas or boot in shards[number].learners
        }
        self.kept = {
            number: entry
            for number, entry in enumerate(shards)
            if any(
                boot in self.formers and (number, boot) not in self.spoiled
                for boot in (*entry.replicas, *entry.learners)
            )
        }
        local.forget(set(range(len(shards))) - self.kept.keys())
        local.tails.forget(self.kept.keys())  # entries that were once adopted
        for shard in self.kept:
            local.store.committed[shard] = 0  # that is known again with the next activation (SAFETY 17)
            local.history.begin(shard, local.store.positions[shard])
            local.remnants.keep(shard, local.store.tables[shard].values())

    def given(self, shards: Sequence[Shard]) -> None:
        """This is the first map that any start has seen: what it gives to a former one is there, and empty."""
        self.kept = {number: entry for number, entry in enumerate(shards) if self.belongs(entry)}

    def follow(self, shard: int, entry: Shard, boot: int) -> bool:
        """Note a shard's new entry. Return whether its copy has to be cleared."""
        if shard not in self.kept:
            return False
        if boot not in entry.replicas and self.belongs(entry):
            self.kept[shard] = entry
            return False
        del self.kept[shard]
        return boot not in entry.replicas

    def offered(self, about: Join, positions: dict[int, int]) -> Join:
        """The JOIN of this node, with what it has."""
        if not self.formers or self.is_copy:
            return about._replace(formers=None, shards=None, positions=None)
        shards = sorted(self.kept)
        reached = [positions[shard] for shard in shards]
        if self.is_incomplete:
            # A shard that is listed again, at position 0, is incomplete. Managers of earlier releases use the last
            # position of a shard, so they prefer other copies too.
            shards, reached = shards * 2, reached + [0] * len(shards)
        return about._replace(formers=sorted(self.formers), shards=shards, positions=reached)


def read_back(written: Iterable[Record], newest: int) -> Iterator[tuple[Sequence[Note], Record]]:
    """The notes of a log, each with its record. Before segment `newest` records that are too short for a value that
    could leave memory are read together, and come with the last of them."""
    for is_short, records in groupby(written, lambda one: one[0] < newest and len(one[2]) < PACKED_MOST):
        while some := list(islice(records, AT_ONCE if is_short else 1)):
            segment, _, body = some[-1]
            yield read_joined([one[2] for one in some]) if segment < newest else read_notes(body), some[-1]


def replay(local: Local, note: Note, *, is_old: bool) -> None:
    """Do again what a note says. `is_old`: another summary follows, which has the clients' sessions."""
    match note:
        case Entries():
            local.restore(note)
        case AnswersPart() | SessionsPart() if is_old:
            pass
        case WritesPart():
            local.apply(note)
        case FillPart():
            local.fill(note)
        case AdoptPart():
            for shard, _, rows in note.lacking:
                local.adopt(shard, rows)
        case AnswersPart():
            local.tell(note)
        case SessionsPart():
            local.inherit(note, set(note.shards))
        case Forgot():
            local.forget(set(note.shards))
        case Known():
            local.map = ShardMap.from_wire(note.map)
        case Changed():
            delta = Delta.from_wire(note.delta)
            if delta.version > local.map.version:  # else the summary before it has it already
                local.map = local.map.with_changes(delta)
        case Reached():
            for shard, position in zip(*note, strict=True):
                local.reach(shard, position)


def summary(local: Local, memoir: Memoir) -> bytes:
    """All that a node has to remember, but for its entries."""
    shard_map = local.map
    notes: list[Note] = [Began(local.boot, shard_map.cluster, local.settings.to_wire(), sorted(memoir.formers))]
    if shard_map.version:
        notes.append(Known(shard_map.to_wire()))
        held = [shard for shard, position in local.store.positions.items() if position]
        if memoir.spoiled:
            notes.append(Spoiled(*zip(*sorted(memoir.spoiled), strict=True)))
        notes.append(Forgot(sorted(set(range(len(shard_map.shards))).difference(held))))
        notes.append(Reached(held, [local.store.positions[shard] for shard in held]))
        notes.append(SessionsPart(range(len(shard_map.shards)), [0] * len(shard_map.shards), _sessions(local)))
    return packed_notes(notes)


def _sessions(local: Local) -> list[SessionRow]:
    everything = range(len(local.map.shards))
    rows = []
    for client in local.sessions.clients():
        session = local.sessions.find(client)
        assert session is not None
        records = []
        for batch, record in session.records.items():
            part = record.of_shards(everything)
            if part is not None:
                results = False if record.forgetful else part.results
                told = list(record.told.values())
                records.append(Remembered(batch, part.indices or (), part.shards, part.versions, results, told))
        rows.append(SessionRow(client, session.watermark, records))
    return rows


def salvage(local: Local, old: Iterable[Written]) -> None:
    """Write those entries of an old part of the log down again that are still the newest of their keys."""
    tables = local.store.tables
    alive = [
        (shard, version, key, value, expires_ms_of(entry))
        for shard, key, version, value in old
        if version_of(entry := tables[shard].get(key, ABSENT)) == version
    ]
    if alive:
        assert local.notes is not None
        shards, versions, keys, values, expiries = zip(*alive, strict=True)
        local.notes.append(Entries(shards, versions, keys, values, expiries if any(expiries) else None))
