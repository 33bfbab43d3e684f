"""Define the WAL records, from which a restarted node rebuilds its data, and their encoding (SAFETY 34).

Most records are the replication parts by which the node changed its data, such as `WritesPart`. The methods of
`Storage` that apply a part also queue it in the `WalBuffer`. The record types defined here describe boots, shard maps,
positions and compacted entries.

The runtime fetches the records of one or more steps with `WalPort.take_append`, and appends them to the WAL as one unit
(`zkv.runtime.wal`). `recovery` replays them at the next start, and `rewrite` produces the records that compaction
needs.

The records include the identity of each write, so a node recognises a retry even after the whole cluster has stopped.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, groupby, repeat
from typing import Any, Final, NamedTuple

from zkv.core.protocol import wire
from zkv.core.protocol.codegen import Flag, Items, Number, Numbers, U16s, U64s, as_array
from zkv.core.protocol.messages import (
    CODECS,
    PARTS,
    SYSTEM,
    AdoptPart,
    BackfillPart,
    NoOpResultsPart,
    Part,
    SuffixesPart,
    UnwantedPart,
    WritesPart,
)
from zkv.core.protocol.wire import Malformed

RESTORED: Final = "restored"
"""An entry in `NodeStarted.settings`: the data of the earlier boots comes from a backup.

Its value is a `DiskAge`, or True if the age was not recorded.
"""
COPIED: Final = "copied"
"""An entry in `NodeStarted.settings`: some of the earlier boots ran on a directory of which this one is a copy.

Its value is a pair: the ids of those boots, and the `DiskAge` of their data, or None if the store has none of it left.
"""


class NodeStarted(NamedTuple):
    """The node has started, joined a cluster or begun a new WAL segment."""

    boot: Number
    cluster: Number
    settings: dict[str, Any]
    """The settings of the cluster, with further entries such as the policies, the stale copies, `RESTORED` and
    `COPIED`."""
    formers: Numbers
    """The boot ids of the earlier boots whose data it holds."""


class MapInstalled(NamedTuple):
    """The node has installed this shard map."""

    map: Any


class MapChanged(NamedTuple):
    """The node has applied this delta to its previous shard map."""

    delta: Any


class ShardsCleared(NamedTuple):
    """The copies of these shards were cleared."""

    shards: U64s


class ShardsKept(NamedTuple):
    """Like `ShardsCleared`, except that the entries have stayed (`kept_entries`)."""

    shards: U64s


class EntriesRemoved(NamedTuple):
    """These kept entries were removed without leaving tombstones."""

    shard: Number
    keys: Items
    is_last: Flag
    """Whether the primary has confirmed all the others, which are ordinary entries from here on."""


class CopiesDiscarded(NamedTuple):
    """The copy of each shard that the corresponding earlier boot held was discarded, because part of it was lost."""

    shards: U64s
    starts: U64s
    """The boot id of that earlier boot, for each shard."""


class Positions(NamedTuple):
    """The positions of these shards. Later writes advance them."""

    shards: U64s
    positions: U64s


class Entries(NamedTuple):
    """Entries that were current at this point of the WAL. Replaying them does not change any position."""

    shards: U16s
    versions: U64s
    keys: Items
    values: Items
    expiries: U64s | None


class Outcomes(NamedTuple):
    """What merged writes have changed besides their entries. `merge` produces this, and it is never logged."""

    positions: dict[int, int]
    retryable: Sequence[WalRecord]
    """The `WritesPart`s and `NoOpResultsPart`s that the sessions still need, in their order."""


PackedRecord = list[Any]
"""The number of a record's type, followed by its encoded fields."""
EntryRow = tuple[int, Any, int, Any]
"""(shard, key, version, value)"""
AT_ONCE: Final = 512
AT_ONCE_BYTES: Final = 256 * 1024
"""Limits on the entries that compaction, rewriting and replay process at once."""
WalRecord = (
    Part
    | NodeStarted
    | MapInstalled
    | ShardsCleared
    | Positions
    | CopiesDiscarded
    | Entries
    | MapChanged
    | ShardsKept
    | EntriesRemoved
    | Outcomes
)
RECORD_TYPES: Final = (
    *PARTS,
    NodeStarted,
    MapInstalled,
    ShardsCleared,
    Positions,
    CopiesDiscarded,
    Entries,
    MapChanged,
    SuffixesPart,
    ShardsKept,
    EntriesRemoved,
    UnwantedPart,
)
"""The record types by their number, which is the first field of a packed record. The list starts with `PARTS`."""
_NUMBER_OF: Final = {kind: number for number, kind in enumerate(RECORD_TYPES)}
_MERGED: Final = _NUMBER_OF[WritesPart], _NUMBER_OF[NoOpResultsPart]
"""The fields of both types begin with the client, the batch and the watermark."""
CODECS.factories.update(dict.fromkeys(RECORD_TYPES[len(PARTS) :], as_array))


def pack_records(records: Iterable[WalRecord]) -> bytes:
    """Return the records of one step in the form in which they are appended to the WAL."""
    return wire.pack([[_NUMBER_OF[type(record)], *CODECS[type(record)].encode(record)] for record in records])


def unpack_records(body: bytes) -> Sequence[WalRecord]:
    """Return the records of one append; the inverse of `pack_records`. Raises one of `wire.UNPARSABLE`."""
    return list(map(_unpack_record, wire.unpack(body)))


def _unpack_record(packed: PackedRecord) -> WalRecord:
    number, *fields = packed
    if type(number) is not int or not 0 <= number < len(RECORD_TYPES):
        raise Malformed(f"unknown WAL record type {number}")
    record: WalRecord = CODECS[RECORD_TYPES[number]].decode(fields)
    return record


def has_header(packed: Iterable[PackedRecord]) -> bool:
    """Return whether one of the records is a `NodeStarted`."""
    return _NUMBER_OF[NodeStarted] in [record[0] for record in packed]


def merge(packed: Iterable[PackedRecord], *, with_outcomes: bool = False) -> list[WalRecord]:
    """Decode records, and merge each run of writes into one `Entries`. No write passes a record of another kind.

    This makes a single write almost as cheap to replay as one of a batch. The positions and the results of a run are
    discarded, unless `with_outcomes` asks for them. Raises one of `wire.UNPARSABLE`.
    """
    records: list[WalRecord] = []
    for is_run, same in groupby(packed, lambda record: record[0] in _MERGED):
        if not is_run:
            records += map(_unpack_record, same)
            continue
        run = list(same)
        reached: Iterable[tuple[int, int]] = ()
        writes = [record for record in run if record[0] == _NUMBER_OF[WritesPart]]
        if writes:
            entries = _entries_of(writes)
            records.append(entries)
            reached = zip(entries.shards, entries.versions, strict=True)
        if with_outcomes:
            records.append(Outcomes(dict(reached), _retryable(run)))
    return records


def _entries_of(writes: Sequence[PackedRecord]) -> Entries:
    """Join packed `WritesPart`s into one `Entries`. Columns of numbers are joined as bytes, and decoded once."""
    *_, shards, versions, keys, values, _, expiries = zip(*writes, strict=True)
    # A part without expiries gets zeros, which take as many bytes as its versions.
    until = (packed or bytes(len(other)) for packed, other in zip(expiries, versions, strict=True))
    columns = b"".join(shards), b"".join(versions), list(chain(*keys)), list(chain(*values))
    entries: Entries = CODECS[Entries].decode([*columns, b"".join(until) if any(expiries) else None])
    return entries


def _retryable(run: Sequence[PackedRecord]) -> list[WalRecord]:
    """Return the records that carry their client's highest watermark, or whose batch is not below it (SAFETY 24)."""
    # Sorting makes the highest watermark of each client the last, which the dict keeps.
    highest = dict(sorted((client, watermark) for _, client, _, watermark, *_ in run))
    return [
        _unpack_record([number, client, batch, watermark, *columns])
        for number, client, batch, watermark, *columns in run
        if client != SYSTEM and max(batch, watermark) >= highest[client]
    ]


def entry_rows(record: WalRecord) -> Iterable[EntryRow]:
    """Return the entries that a record contains with their whole values."""
    if isinstance(record, WritesPart | Entries):
        return zip(record.shards, record.keys, record.versions, record.values, strict=True)
    if isinstance(record, SuffixesPart):
        rows = zip(record.shards, record.keys, record.versions, record.values, strict=True)
        return (row for row, base in zip(rows, record.bases, strict=True) if not base)
    if isinstance(record, BackfillPart):
        return zip(repeat(record.shard), record.keys, record.versions, record.values)
    if isinstance(record, AdoptPart):
        return ((shard, row.key, row.version, row.value) for shard, _, rows in record.missing for row in rows)
    return ()


def entries_in(bodies: Sequence[bytes]) -> Iterator[list[EntryRow]]:
    """Yield the entries of several appends, in portions of about a millisecond of work.

    The first two portions are empty, so that unpacking the records counts as a portion of its own.
    """
    yield []
    rows = list(chain.from_iterable(map(entry_rows, merge(chain.from_iterable(map(wire.unpack, bodies))))))
    yield []
    step = max(1, min(AT_ONCE, len(rows) * AT_ONCE_BYTES // (1 + sum(map(len, bodies)))))
    for first in range(0, len(rows), step):
        yield rows[first : first + step]
