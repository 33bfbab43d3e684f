"""What a node writes down in each turn, so that its next start has the data (SAFETY 34).

The notes of a turn are the very parts by which it changed its data, and a few records of its own. The host appends them
to a log before any frame of that turn leaves. `RecoveredShards` reads them back at the next start, and rewrites what is still of
use when the log has grown too long.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, groupby, repeat
from operator import itemgetter
from typing import Any, Final, NamedTuple

from zkv.core.protocol import wire
from zkv.core.protocol.codegen import Items, Number, Numbers, U16s, U64s, as_array
from zkv.core.protocol.messages import CODECS, PARTS, AdoptPart, BackfillPart, Part, WritesPart
from zkv.core.protocol.wire import Malformed


class NodeStarted(NamedTuple):
    """A start of the node, or its entry into a cluster."""

    boot: Number
    cluster: Number
    settings: dict[str, Any]
    formers: Numbers
    """Earlier starts whose data it has."""


class MapInstalled(NamedTuple):
    """The node works by this map now."""

    map: Any


class MapChanged(NamedTuple):
    """The node works by its last map with this delta now."""

    delta: Any


class ShardsCleared(NamedTuple):
    """The copies of these shards were cleared."""

    shards: U64s


class CopiesDiscarded(NamedTuple):
    """Of these shards nothing is left that these earlier starts had: a part of it was lost."""

    shards: U64s
    starts: U64s


class Positions(NamedTuple):
    """The positions of shards. Writes move them further."""

    shards: U64s
    positions: U64s


class Entries(NamedTuple):
    """Entries that were the newest of their keys at this place of the log. They move no position."""

    shards: U16s
    versions: U64s
    keys: Items
    values: Items
    expiries: U64s | None


EntryRow = tuple[int, Any, int, Any]
"""Shard, key, version and value."""
AT_ONCE: Final = 512
AT_ONCE_BYTES: Final = 256 * 1024
"""Entries that are handled together."""
WalRecord = Part | NodeStarted | MapInstalled | ShardsCleared | Positions | CopiesDiscarded | Entries | MapChanged
RECORD_TYPES: Final = (
    *PARTS,
    NodeStarted,
    MapInstalled,
    ShardsCleared,
    Positions,
    CopiesDiscarded,
    Entries,
    MapChanged,
)
"""By number, which comes first in each. The first are those of `PARTS`."""
_NUMBER_OF: Final = {kind: number for number, kind in enumerate(RECORD_TYPES)}
CODECS.factories.update(dict.fromkeys(RECORD_TYPES[len(PARTS) :], as_array))


def pack_records(records: Iterable[WalRecord]) -> bytes:
    """The notes of a turn, as they are kept."""
    return wire.pack([[_NUMBER_OF[type(record)], *CODECS[type(record)].encode(record)] for record in records])


def unpack_records(body: bytes) -> Sequence[WalRecord]:
    """The inverse of `pack_records`. Raises one of `wire.UNPARSABLE`."""
    return list(map(_unpack_record, wire.unpack(body)))


def _unpack_record(packed: list[Any]) -> WalRecord:
    number, *fields = packed
    if type(number) is not int or not 0 <= number < len(RECORD_TYPES):
        raise Malformed(f"there is no note {number}")
    record: WalRecord = CODECS[RECORD_TYPES[number]].decode(fields)
    return record


def unpack_merged(bodies: Sequence[bytes]) -> list[WalRecord]:
    """The notes of many turns, where it does not matter any more who wrote what: writes that follow each other become
    one `Entries`. So a single write costs hardly more than one of a batch. Raises one of `wire.UNPARSABLE`."""
    records: list[WalRecord] = []
    for number, same in groupby(chain.from_iterable(map(wire.unpack, bodies)), itemgetter(0)):
        if number != _NUMBER_OF[WritesPart]:
            records += map(_unpack_record, same)
            continue
        *_, shards, versions, keys, values, _, expiries = zip(*same, strict=True)
        until = (one or bytes(len(other)) for one, other in zip(expiries, versions, strict=True))
        columns = b"".join(shards), b"".join(versions), list(chain(*keys)), list(chain(*values))
        records.append(_unpack_record([_NUMBER_OF[Entries], *columns, b"".join(until) if any(expiries) else None]))
    return records


def entry_rows(record: WalRecord) -> Iterable[EntryRow]:
    """The entries in a note."""
    if isinstance(record, WritesPart | Entries):
        return zip(record.shards, record.keys, record.versions, record.values, strict=True)
    if isinstance(record, BackfillPart):
        return zip(repeat(record.shard), record.keys, record.versions, record.values)
    if isinstance(record, AdoptPart):
        return ((shard, row.key, row.version, row.value) for shard, _, rows in record.missing for row in rows)
    return ()


def entries_in(bodies: Sequence[bytes]) -> Iterator[list[EntryRow]]:
    """The entries in the notes of some turns, a millisecond's work at a time. At first there are none: reading the
    notes is a step of its own."""
    yield []
    rows = list(chain.from_iterable(map(entry_rows, unpack_merged(bodies))))
    yield []
    step = max(1, min(AT_ONCE, len(rows) * AT_ONCE_BYTES // (1 + sum(map(len, bodies)))))
    for first in range(0, len(rows), step):
        yield rows[first : first + step]
