"""What a node writes down in each turn, so that its next start has the data (SAFETY 34).

The notes of a turn are the very parts by which it changed its data, and a few records of its own. The host appends them
to a log before any frame of that turn leaves. `Memoir` reads them back at the next start, and rewrites what is still of
use when the log has grown too long.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, groupby, repeat
from operator import itemgetter
from typing import Any, Final, NamedTuple

from zkv.core.protocol import wire
from zkv.core.protocol.codegen import Items, Number, Numbers, U16s, U64s, form_of
from zkv.core.protocol.messages import FORMS, PARTS, AdoptPart, FillPart, Part, WritesPart
from zkv.core.protocol.wire import Malformed


class Began(NamedTuple):
    """A start of the node, or its entry into a cluster."""

    boot: Number
    cluster: Number
    settings: dict[str, Any]
    formers: Numbers
    """Earlier starts whose data it has."""


class Known(NamedTuple):
    """The node works by this map now."""

    map: Any


class Changed(NamedTuple):
    """The node works by its last map with this delta now."""

    delta: Any


class Forgot(NamedTuple):
    """The copies of these shards were cleared."""

    shards: U64s


class Spoiled(NamedTuple):
    """Of these shards nothing is left that these earlier starts had: a part of it was lost."""

    shards: U64s
    starts: U64s


class Reached(NamedTuple):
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


Written = tuple[int, Any, int, Any]
"""Shard, key, version and value."""
AT_ONCE: Final = 512
AT_ONCE_BYTES: Final = 256 * 1024
"""Entries that are handled together."""
Note = Part | Began | Known | Forgot | Reached | Spoiled | Entries | Changed
NOTES: Final = (*PARTS, Began, Known, Forgot, Reached, Spoiled, Entries, Changed)
"""By number, which comes first in each. The first are those of `PARTS`."""
_NUMBER_OF: Final = {kind: number for number, kind in enumerate(NOTES)}
FORMS.makers.update(dict.fromkeys(NOTES[len(PARTS) :], form_of))


def packed_notes(notes: Iterable[Note]) -> bytes:
    """The notes of a turn, as they are kept."""
    return wire.pack([[_NUMBER_OF[type(note)], *FORMS[type(note)].fields_of(note)] for note in notes])


def read_notes(body: bytes) -> Sequence[Note]:
    """The inverse of `packed_notes`. Raises one of `wire.UNPARSABLE`."""
    return list(map(_note_of, wire.unpack(body)))


def _note_of(packed: list[Any]) -> Note:
    number, *fields = packed
    if type(number) is not int or not 0 <= number < len(NOTES):
        raise Malformed(f"there is no note {number}")
    note: Note = FORMS[NOTES[number]].record_of(fields)
    return note


def read_joined(bodies: Sequence[bytes]) -> list[Note]:
    """The notes of many turns, where it does not matter any more who wrote what: writes that follow each other become
    one `Entries`. So a single write costs hardly more than one of a batch. Raises one of `wire.UNPARSABLE`."""
    notes: list[Note] = []
    for number, same in groupby(chain.from_iterable(map(wire.unpack, bodies)), itemgetter(0)):
        if number != _NUMBER_OF[WritesPart]:
            notes += map(_note_of, same)
            continue
        *_, shards, versions, keys, values, _, expiries = zip(*same, strict=True)
        until = (one or bytes(len(other)) for one, other in zip(expiries, versions, strict=True))
        columns = b"".join(shards), b"".join(versions), list(chain(*keys)), list(chain(*values))
        notes.append(_note_of([_NUMBER_OF[Entries], *columns, b"".join(until) if any(expiries) else None]))
    return notes


def written_in(note: Note) -> Iterable[Written]:
    """The entries in a note."""
    if isinstance(note, WritesPart | Entries):
        return zip(note.shards, note.keys, note.versions, note.values, strict=True)
    if isinstance(note, FillPart):
        return zip(repeat(note.shard), note.keys, note.versions, note.values)
    if isinstance(note, AdoptPart):
        return ((shard, row.key, row.version, row.value) for shard, _, rows in note.lacking for row in rows)
    return ()


def entries_in(bodies: Sequence[bytes]) -> Iterator[list[Written]]:
    """The entries in the notes of some turns, a millisecond's work at a time. At first there are none: reading the
    notes is a step of its own."""
    yield []
    rows = list(chain.from_iterable(map(written_in, read_joined(bodies))))
    yield []
    step = max(1, min(AT_ONCE, len(rows) * AT_ONCE_BYTES // (1 + sum(map(len, bodies)))))
    for first in range(0, len(rows), step):
        yield rows[first : first + step]
