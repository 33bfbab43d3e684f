"""Define the WAL records, from which a restarted node rebuilds its data, and their encoding (SAFETY 34).

Most records are the replication parts by which the node changed its data, such as `WritesPart`. The methods of
`Storage` that apply a part also queue it in the `WalBuffer`. The record types defined here describe boots, shard maps,
positions and compacted entries.

After each step, the runtime fetches the records with `WalPort.take_records` and appends them to the WAL as one unit
(`zkv.runtime.wal`) before it sends any frame of that step. `recovery` replays them at the next start, and `rewrite`
produces the records that compaction needs.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, groupby, repeat
from operator import itemgetter
from typing import Any, Final, NamedTuple

from zkv.core.protocol import wire
from zkv.core.protocol.codegen import Flag, Items, Number, Numbers, U16s, U64s, as_array
from zkv.core.protocol.messages import (
    CODECS,
    PARTS,
    AdoptPart,
    BackfillPart,
    Part,
    SuffixesPart,
    UnwantedPart,
    WritesPart,
)
from zkv.core.protocol.wire import Malformed

RESTORED: Final = "restored"
"""An entry in `NodeStarted.settings`: the data of the earlier boots comes from a backup.

Its value is a `DiskAge`. Releases before 0.5 write True.
"""
COPIED: Final = "copied"
"""An entry in `NodeStarted.settings`: some of the earlier boots ran on a directory of which this one is a copy.

Its value is a pair: the ids of those boots, and the `DiskAge` of their data, or None if the store has none of it left.
Releases before 0.6 ignore it.
"""


class NodeStarted(NamedTuple):
    """The node has started, joined a cluster or begun a new WAL segment."""

    boot: Number
    cluster: Number
    settings: dict[str, Any]
    """The settings of the cluster, with further entries for the features in use, the policies, the stale copies,
    `RESTORED` and `COPIED`."""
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
    """Like `ShardsCleared`, except that the entries have stayed (`kept_entries`). It needs the feature `catch-up`."""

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
CODECS.factories.update(dict.fromkeys(RECORD_TYPES[len(PARTS) :], as_array))


def pack_records(records: Iterable[WalRecord]) -> bytes:
    """Return the records of one step in the form in which they are appended to the WAL."""
    return wire.pack([[_NUMBER_OF[type(record)], *CODECS[type(record)].encode(record)] for record in records])


def unpack_records(body: bytes) -> Sequence[WalRecord]:
    """Return the records of one append; the inverse of `pack_records`. Raises one of `wire.UNPARSABLE`."""
    return list(map(_unpack_record, wire.unpack(body)))


def _unpack_record(packed: list[Any]) -> WalRecord:
    number, *fields = packed
    if type(number) is not int or not 0 <= number < len(RECORD_TYPES):
        raise Malformed(f"unknown WAL record type {number}")
    record: WalRecord = CODECS[RECORD_TYPES[number]].decode(fields)
    return record


def unpack_merged(bodies: Sequence[bytes]) -> list[WalRecord]:
    """Return the records of many appends, with each run of consecutive writes merged into one `Entries`.

    Merging discards the identity of the writers, and makes a single write almost as cheap to replay as one of a batch.
    Raises one of `wire.UNPARSABLE`.
    """
    records: list[WalRecord] = []
    for number, same in groupby(chain.from_iterable(map(wire.unpack, bodies)), itemgetter(0)):
        if number != _NUMBER_OF[WritesPart]:
            records += map(_unpack_record, same)
            continue
        *_, shards, versions, keys, values, _, expiries = zip(*same, strict=True)
        until = (
            packed_expiries or bytes(len(other)) for packed_expiries, other in zip(expiries, versions, strict=True)
        )
        columns = b"".join(shards), b"".join(versions), list(chain(*keys)), list(chain(*values))
        records.append(_unpack_record([_NUMBER_OF[Entries], *columns, b"".join(until) if any(expiries) else None]))
    return records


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


def written_rows(record: WalRecord) -> Iterable[EntryRow]:
    """Return all entries that a record writes. Unlike in `entry_rows`, a value may be only a suffix."""
    if isinstance(record, SuffixesPart):
        return zip(record.shards, record.keys, record.versions, record.values, strict=True)
    return entry_rows(record)


def entries_in(bodies: Sequence[bytes]) -> Iterator[list[EntryRow]]:
    """Yield the entries of several appends, in portions of about a millisecond of work.

    The first two portions are empty, so that unpacking the records counts as a portion of its own.
    """
    yield []
    rows = list(chain.from_iterable(map(entry_rows, unpack_merged(bodies))))
    yield []
    step = max(1, min(AT_ONCE, len(rows) * AT_ONCE_BYTES // (1 + sum(map(len, bodies)))))
    for first in range(0, len(rows), step):
        yield rows[first : first + step]
