"""Remember, for each name that has followers, the last stream that the garbage collector has deleted (SAFETY 54).

The notes are not replicated, so a follower writes nothing. A node that deletes a stream's state first writes the
shard's record of ended streams. The version of that record therefore shows whether another primary has deleted any.

A note only spares a follower an error. Without one, it raises EntriesLost unless the record rules out a loss.

Invariant: a note covers every stream of its name that was collected after the position `since` of its shard.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from dataclasses import dataclass
from hashlib import blake2b
from typing import Final

from zkv.core.namespaces import Key
from zkv.core.protocol.streams import NONE_ENDED, EndedStream

NAMES: Final = 32_768
"""A node keeps this many notes. It drops the one that followers have not asked for longest."""


@dataclass(slots=True)
class Note:
    """What a primary knows about one name."""

    since: int
    ended: EndedStream = NONE_ENDED


class FollowedStreams:
    """The notes of one node."""

    def __init__(self) -> None:
        self._notes: OrderedDict[bytes, Note] = OrderedDict()
        self._record_versions: dict[int, int] = {}
        """Shard -> the version of its record that the notes agree with."""
        self._gaps: Counter[int] = Counter()
        """Shard -> how often its record had another version. Notes from before a gap are never found again."""

    def follow(self, shard: int, name: Key, record_version: int, position: int) -> Note:
        """Return the note of a name. If there is none, begin one at the shard's present `position`."""
        self._compare(shard, record_version)
        key = self._key(shard, name)
        note = self._notes.setdefault(key, Note(position))
        self._notes.move_to_end(key)
        if len(self._notes) > NAMES:
            self._notes.popitem(last=False)
        return note

    def on_collected(self, shard: int, name: Key, ended: EndedStream) -> None:
        """Note a stream whose state is about to be deleted, if its name has followers."""
        note = self._notes.get(self._key(shard, name))
        if note is not None:
            note.ended = max(note.ended, ended)

    def on_recorded(self, shard: int, old_version: int, new_version: int) -> None:
        """Note that this node has written the record of a shard."""
        self._compare(shard, old_version)
        self._record_versions[shard] = new_version

    def _compare(self, shard: int, record_version: int) -> None:
        """Invalidate a shard's notes if its record has an unexpected version, as after a write by another primary."""
        if self._record_versions.get(shard) != record_version:
            self._record_versions[shard] = record_version
            self._gaps[shard] += 1

    def _key(self, shard: int, name: Key) -> bytes:
        """Return a hash, because names can be long."""
        return blake2b(repr((shard, self._gaps[shard], name)).encode(), digest_size=16).digest()
