"""Evaluate an instalment of REPLACE (`zkv.core.protocol.replacements`, SAFETY 51).

Each instalment writes members of a new generation ahead, and only the last one writes the header. Unlike a transaction,
a replacement takes no lock and has no limit on its size, because it does not depend on the value that it replaces.

The node needs room for both collections until the last instalment. A quota admits only their difference, and only
then, so it evicts nothing for a collection that is never finished.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from zkv.core import operations
from zkv.core.keys import member_prefix
from zkv.core.namespaces import owner_of
from zkv.core.node.collections.collection import Collection
from zkv.core.node.collections.streams import ended_streams
from zkv.core.node.collections.streams import verbs as streams
from zkv.core.node.collections.streams.group_runs import summary_of
from zkv.core.node.execution import room
from zkv.core.node.execution.staging import Failed, Row, Staging
from zkv.core.node.memory.budgets import Budgets
from zkv.core.node.replication.primary import Primary
from zkv.core.node.storage.locks import Key
from zkv.core.node.storage.unfinished import PER_NAMESPACE, Unfinished
from zkv.core.protocol import wire
from zkv.core.protocol.collections import STREAM, VERBS, Header, Verb, header_of
from zkv.core.protocol.groups import GROUP, SCOPE, SWAP_VERSION, GroupRecord
from zkv.core.protocol.replacements import INVALID, KEPT, LOST, Instalment, has_failed
from zkv.core.protocol.steps import Op
from zkv.core.protocol.streams import STATE, ZERO_ID, unpack_id


class Replacement(Staging):
    """One instalment. Its calls see the unfinished collection in place of the key's value."""

    def __init__(self, primary: Primary, budgets: Budgets, shard: int, key: Key) -> None:
        super().__init__(primary, budgets, shard)
        self._key = key
        self._unfinished = self._store.collections.unfinished

    def prepare(self, instalment: Instalment, expires_ms: int) -> tuple[list[Row], int]:
        """Return the admitted rows, which the caller must apply at once, and their generation. Raises `Failed`."""
        self.may_inline = instalment.is_last
        self._resume(instalment)
        try:
            collection = self._build(instalment)
            rows = self._swap(collection, expires_ms) if instalment.is_last else self._set_aside(collection, instalment)
        except Failed as failure:
            if failure.status in wire.FAILED:  # otherwise the client sends this instalment again
                self._forget()
            raise
        return rows, collection.generation

    def _forget(self) -> None:
        """Stop listing the unfinished collection. Its members are then garbage, unless a header names them."""
        if self._unfinished.pop((self._shard, self._key), None):
            self.state.timer.request()

    def _resume(self, instalment: Instalment) -> None:
        """Continue after the earlier instalments. A first one supersedes what a killed loader has left."""
        self._unfinished.drop_stale(self.state.map, self.state.now_ms)
        if not instalment.number:
            self._forget()
            self._entries[self._key] = 0, None, 0  # the calls see a missing key, and so create a new generation
            return
        earlier = self._unfinished.get((self._shard, self._key))
        expected = (instalment.generation, instalment.number)
        if earlier is None or (earlier.header.generation, earlier.instalments) != expected:
            self.state.counters["replacements lost"] += 1
            raise Failed(wire.UNMET, wire.pack(LOST))
        self._unfinished[self._shard, self._key] = earlier._replace(used_ms=self.state.now_ms)
        self._entries[self._key] = 0, earlier.header.packed(), 0
        collection = Collection(self.state, self._shard, earlier.header, self._key)
        self._collections[self._shard, collection.generation] = collection
        self._short_lived_growth = self._store.collections.whole_size(self._shard, collection.prefix)
        if earlier.stream_state is not None:
            collection.put(STATE, earlier.stream_state)

    def _open(self, verb: Verb, header: Header | None, key: Key) -> Collection:
        """Let no call omit optional data for lack of room, because the collection is admitted or refused whole."""
        collection = super()._open(verb, header, key)
        collection.take_spare_room = collection.has_room_for_workers = None
        return collection

    def _build(self, instalment: Instalment) -> Collection:
        """Stage the calls, and return the new collection."""
        calls = list(instalment.calls)
        first_verb = calls[0][0]
        kind = VERBS[first_verb].kind
        exists = self._store.value(self._shard, self._key) is not None
        if instalment.if_absent and exists and not self._is_named_by(instalment.replaces):
            # A stream that has never had an entry counts as absent, and passes its groups on to the new one.
            unused = self._stream_ending_at(ZERO_ID) if kind == STREAM else None
            if unused is None:
                raise Failed(wire.UNMET, wire.pack(KEPT))
            if instalment.is_last:
                calls += _inheriting_calls(unused)
        for call in calls:
            _, _, result = self.evaluate(Op(operations.COLLECTION, self._key, call))
            _, header, _ = self._entries[self._key]
            if header is None:  # the call has left no collection
                raise Failed(wire.UNMET, wire.pack(INVALID))
            if kind == STREAM and has_failed(call[0], result):
                raise Failed(wire.UNMET, wire.pack(INVALID))
        assert self._called is not None
        return self._called

    def _is_named_by(self, replaces: int | bytes) -> bool:
        """Return whether the stored value, which exists, is the one that the instalment may replace."""
        if isinstance(replaces, bytes):
            return self._stream_ending_at(replaces) is not None
        return replaces == self.stored_version(self._key)

    def _stream_ending_at(self, last: bytes) -> Collection | None:
        """Return the stored stream if it has this last id. That is `ZERO_ID` if it has never had an entry."""
        header = header_of(self._store.value(self._shard, self._key))
        if header is None or header.kind != STREAM:
            return None
        stream = Collection(self.state, self._shard, header, self._key)
        return stream if streams.state_of(stream).own_last == last else None

    def _members(self, collection: Collection) -> list[Row]:
        """Return the last staged row of each member, except for the state of a stream."""
        rows = {row[0]: row for row in self.rows}
        rows.pop(self._key, None)
        rows.pop(streams.state_key(self._shard, collection.header) or self._key, None)
        return list(rows.values())

    def _set_aside(self, collection: Collection, instalment: Instalment) -> list[Row]:
        """Return the admitted rows of an instalment other than the last, and list its collection as unfinished."""
        rows = self._members(collection) or [(collection.prefix, self._key, 0)]  # a retry needs a result (SAFETY 24)
        registry = self._store.collections
        namespace = owner_of(self._key)
        siblings = {name: each for name, each in self._unfinished.items() if owner_of(name[1]) == namespace}
        if not instalment.number and len(siblings) >= PER_NAMESPACE:
            raise Failed(wire.BUSY)
        aside_bytes = sum(
            registry.quota_size(shard, member_prefix(shard, each.header.generation))
            for (shard, _), each in siblings.items()
        )
        room.admit_aside(self._budgets, self, rows, self._key, aside_bytes)
        stream_state = collection.get(STATE) if collection.kind == STREAM else None
        self._unfinished[self._shard, self._key] = Unfinished(
            collection.header,
            stream_state,
            instalment.number + 1,
            self.state.map.shards[self._shard].epoch,
            self.state.now_ms,
        )
        self.state.counters["instalments written aside"] += 1
        return rows

    def _swap(self, collection: Collection, expires_ms: int) -> list[Row]:
        """Return the admitted rows of the last instalment. They end with the header, which replaces the key's value."""
        rows = self._members(collection)
        if collection.kind == STREAM:
            rows += self._last_rows_of(collection)
        _, header, _ = self._entries[self._key]
        rows.append((self._key, header, expires_ms))
        if not self._short_lived:
            self.may_grow = self._adds_data = True  # the earlier instalments count now, even if this one adds nothing
        room.admit_writes(self._budgets, self, rows, [self._key])
        self._forget()
        return rows

    def _last_rows_of(self, stream: Collection) -> list[Row]:
        """Return the members of a stream that depend on what has happened to its predecessor meanwhile."""
        state = streams.state_of(stream)
        end, is_exact = ended_streams.end_of(self._store, self._shard, self._key)
        if is_exact and unpack_id(end)[0] >= self.state.cluster_ms:  # the clock would assign these ids again
            state = state._replace(clock_ms=max(state.clock_ms, unpack_id(end)[0] + 1))
        if state.trimmed == ZERO_ID and end != ZERO_ID:  # the copy does not tell where its predecessors have ended
            state = state._replace(is_exact=True)
        rows: list[Row] = [(stream.prefix + STATE, state.packed(), 0)]
        # Workers need a number above the versions of all earlier streams (`streams.first_version`). The generation
        # is not enough if another stream may have been written under the key since the first instalment.
        if not stream.is_new and not 0 < self.stored_version(self._key) < stream.generation:
            rows.append((stream.prefix + SWAP_VERSION, self._new_generation(), 0))
        return rows


def _inheriting_calls(stream: Collection) -> list[Sequence[Any]]:
    """Return the calls that give another stream the groups of this one, and its promise to keep unhandled entries."""
    calls: list[Sequence[Any]] = []
    if summary_of(stream).keeps_unhandled:
        calls.append(("stream.keep", True))
    for suffix in stream.select(GROUP, SCOPE):
        record = GroupRecord.unpacked(stream.get(suffix))
        calls.append(("group.create", suffix[len(GROUP) :], record.position, record.entries_read, True))
    return calls
