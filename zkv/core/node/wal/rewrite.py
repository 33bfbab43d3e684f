"""Produce the WAL records that make old segments unnecessary: segment headers, and the entries of compaction.

The WAL is compacted segment by segment, oldest first. Each segment starts with a `segment_header`, so older segments
are needed only for their entries, and only for the newest entry of each key. `compact` appends those again, after which
the old segment can be deleted. A node with little data instead appends every entry with `rewrite`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import compress
from operator import eq

from zkv.core import quotas
from zkv.core.node.entries.stored import columns_of, expires_ms_of, versions_of
from zkv.core.node.state import NodeState
from zkv.core.node.storage.wal_records import (
    AT_ONCE,
    AT_ONCE_BYTES,
    CopiesDiscarded,
    Entries,
    EntryRow,
    MapInstalled,
    NodeStarted,
    Positions,
    ShardsCleared,
    ShardsKept,
    WalRecord,
)
from zkv.core.node.wal.recovery import RecoveredShards
from zkv.core.protocol.messages import Session as SessionRow
from zkv.core.protocol.messages import SessionsPart


def header_records(state: NodeState, recovered: RecoveredShards) -> list[WalRecord]:
    """Return the records that start a WAL segment: all of the node's durable state except its entries."""
    shard_map = state.map
    settings = state.recorded_settings() | state.storage.stale.as_settings() | recovered.as_settings()
    if state.quotas.table.digest:
        settings[quotas.SETTING] = state.quotas.table.packed
    records: list[WalRecord] = [NodeStarted(state.boot, shard_map.cluster, settings, sorted(recovered.former_boots))]
    if shard_map.version:  # otherwise the node has had no map, and so has no shards
        records.append(MapInstalled(shard_map.to_wire()))
        sealed = state.storage.stale.sealed
        kept = state.storage.kept
        # An empty shard has position 0, but still counts as held if its backfill is complete.
        held = [shard for shard, position in state.storage.store.positions.items() if position or shard in sealed]
        if recovered.discarded:
            records.append(CopiesDiscarded(*zip(*sorted(recovered.discarded), strict=True)))
        records.append(ShardsCleared(sorted(set(range(len(shard_map.shards))).difference(held, kept))))
        if kept:
            records.append(ShardsKept(sorted(kept)))
        records.append(Positions(held, [state.storage.store.positions[shard] for shard in held]))
        records.append(SessionsPart(range(len(shard_map.shards)), [0] * len(shard_map.shards), session_rows(state)))
    return records


def session_rows(state: NodeState) -> list[SessionRow]:
    """Return all sessions of a node."""
    everything = range(len(state.map.shards))
    rows = []
    for client in state.storage.sessions.clients():
        session = state.storage.sessions.find(client)
        assert session is not None
        records = [row for batch, record in session.records.items() for row in record.export(batch, everything)]
        rows.append(SessionRow(client, session.watermark, records))
    return rows


def compact(state: NodeState, old: Iterable[EntryRow]) -> None:
    """Queue a WAL record with those entries of an old segment that are still the newest of their keys.

    An entry that later suffixes may extend is replaced by the current value of its key (SAFETY 41).
    """
    store = state.storage.store
    chains = state.storage.chains
    old = list(old)
    entries = store.entries([row[0] for row in old], [row[1] for row in old])
    are_newest = map(eq, versions_of(entries), [row[2] for row in old])
    alive = [
        (shard, version, key, value, expires_ms_of(entry))
        for (shard, key, version, value), entry in compress(zip(old, entries, strict=True), are_newest)
    ]
    if chains:  # the keys whose current values were logged as suffixes
        for shard, key, version, _ in old:
            whole = chains.take(shard, key)
            if whole is not None and whole[0] != version:
                alive.append((shard, whole[0], key, whole[1], whole[2]))
                state.counters["chains compacted"] += 1
    if alive:
        shards, versions, keys, values, expiries = zip(*alive, strict=True)
        state.wal.add(Entries(shards, versions, keys, values, expiries if any(expiries) else None))


def rewrite(state: NodeState) -> Iterator[None]:
    """Queue WAL records for the current value of every entry, yielding after each bounded portion.

    No value may be spilled. After each yield, the caller must append the records before the node's next step.
    """
    store = state.storage.store
    overflow = state.storage.overflow
    for shard in range(len(store.positions)):
        copy = store.copier.copy_keys(shard)
        if not copy.is_complete:  # chores list the keys of a large table
            yield from store.chores.catch_up()
        for keys in copy.take_portions():
            done = 0
            while done < len(keys):
                table = store.view(shard)
                chosen = {}
                size = 0
                end = min(len(keys), done + AT_ONCE)
                while done < end and size < AT_ONCE_BYTES:
                    entry = table.get(keys[done])
                    if entry is not None:
                        chosen[keys[done]] = entry
                        size += overflow.size_of_all([entry])
                    done += 1
                entries = overflow.load_values(list(chosen.values()))
                assert entries is not None, "a rewrite needs every value in memory"
                if entries:
                    versions, values, expiries = columns_of(entries)
                    until = expiries if any(expiries) else None
                    state.wal.add(Entries([shard] * len(chosen), versions, list(chosen), values, until))
                yield
