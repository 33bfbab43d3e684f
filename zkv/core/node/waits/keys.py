"""Tell clients that a key has changed, together with the result of a call that reads it (SAFETY 55).

The call is evaluated when the key has changed, and its result is sent once that state is committed. It therefore needs
no lease: the reply does not claim that there is no newer state.

Every call of a consumer group's workers changes the version of its stream. A *reader*, whose call reads the entries of
a stream, ignores these changes. Invariant: it fires for every write that changes the state of its stream or ends it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from zkv.core import operations
from zkv.core.node.collections.collection import Collection
from zkv.core.node.collections.streams import ended_streams
from zkv.core.node.collections.streams import verbs as streams
from zkv.core.node.execution.staging import Failed, Staging
from zkv.core.node.memory.budgets import Budgets
from zkv.core.node.replication.primary import Primary
from zkv.core.node.storage.locks import Key
from zkv.core.node.waits.interests import UNCOMMITTED, Interest, Subscription
from zkv.core.node.waits.watch import BYTES_PER_WORK, Watches
from zkv.core.protocol import wire
from zkv.core.protocol.collections import header_of, read_call
from zkv.core.protocol.messages import WritesPart
from zkv.core.protocol.steps import Op

LATE_MS: Final = 1000.0
"""A call is not evaluated if its client had no poll for this long after the change. A client that waits with
`stream.read` takes the result for the first change, but a stream may have vanished and been forgotten by then
(SAFETY 54).
"""
CALL_WORK: Final = 64
READ_WORK: Final = 16
"""The work of evaluating a call, and how many times as much it costs to read its result as to pack it."""


def work_of_call(packed: bytes | None) -> int:
    """Return the work of evaluating a call with this result, in the unit of `watch.STEP_WORK`."""
    return CALL_WORK + READ_WORK * len(packed or b"") // BYTES_PER_WORK


def _is_reader(call: bytes | None) -> bool:
    return call is not None and read_call(call)[0] in ("stream.read", "stream.follow", "stream.has_after")


class KeyInterests:
    """The interests of all clients in single keys."""

    def __init__(self, primary: Primary, budgets: Budgets, watches: Watches) -> None:
        self.state = primary.state
        self.watches = watches
        self._primary = primary
        self._budgets = budgets
        self._storage = self.state.storage
        self._store = self.state.storage.store
        self.by_key: dict[Key, dict[KeyInterest, None]] = {}
        self.readers: dict[Key, dict[KeyInterest, None]] = {}
        """The readers of streams, which are not in `by_key`."""
        self.results: dict[tuple[Key, int, bytes], bytes | None] = {}
        """(key, version, call) -> its result in the current step, so that it is evaluated once for all clients."""

    def before_write(self, part: WritesPart) -> None:
        """Wake the interests in the keys of `part`."""
        for key in self.by_key.keys() & part.keys:
            self._wake(self.by_key.pop(key))
        if not self.readers:
            return
        keys = self.readers.keys() & part.keys
        if keys:
            rows = dict(zip(part.keys, zip(part.shards, part.values, strict=True), strict=True))
            for key in filter(keys.__contains__, rows):
                if not self._leaves_entries(key, rows):
                    self._wake(self.readers.pop(key))

    def _wake(self, interests: Iterable[KeyInterest]) -> None:
        for interest in interests:
            interest.changed_ms = self.state.now_ms
            interest.subscription.wake(interest)

    def _leaves_entries(self, key: Key, rows: Mapping[Key, tuple[int, Any]]) -> bool:
        """Return whether a stream keeps its entries and its state in a write. `rows` maps keys to (shard, value)."""
        store = self._store
        shard, value = rows[key]
        state_key = streams.state_key(shard, header_of(value))
        if state_key is None or state_key in rows:  # the new value is no stream, or this write changes its state
            return False
        if state_key != streams.state_key(shard, header_of(store.value(shard, key))):  # it replaces another value
            return False
        return store.version(shard, state_key) <= store.version(shard, key)  # an earlier part may have written it

    def read(self, shard: int, key: Key, call: bytes | None) -> tuple[int, bytes | None] | None:
        """Return the version of a key and the packed result of `call`, or None if that needs an ordinary request."""
        version = self._store.version(shard, key)
        if call is None:
            return version, None
        if (key, version, call) not in self.results:
            packed = self.results[key, version, call] = self._evaluate(shard, key, call)
            self.watches.work += work_of_call(packed)
        packed = self.results[key, version, call]
        return None if packed is None else (version, packed)

    def has_changed(self, shard: int, key: Key, version: int, call: bytes | None) -> bool:
        """Return whether a key has changed. A stream that came and went has the version 0 again, but a later end."""
        if version != self._store.version(shard, key):
            return call is None or not self._has_nothing_to_read(shard, key, version, call)
        if version or call is None:
            return False
        verb, *arguments = read_call(call)
        if verb == "stream.follow":
            return bool(ended_streams.lineage_of(self._storage, shard, key).mark != arguments[-1])
        return bool(verb == "stream.read" and ended_streams.end_of(self._store, shard, key)[0] > arguments[0])

    def _has_nothing_to_read(self, shard: int, key: Key, version: int, call: bytes) -> bool:
        """Return whether a call is that of a reader, finds no entry, and only workers have written since `version`."""
        store = self._store
        header = header_of(store.value(shard, key))
        present = store.version(shard, key)
        if header is None:
            return False
        state_key = streams.state_key(shard, header)
        if state_key is None:  # the collection is no stream
            return False
        if not store.version(shard, state_key) <= version <= present:
            return False
        if wire.epoch_of(version) != wire.epoch_of(present):  # the shard may have been restored from a backup
            return False
        if not _is_reader(call):
            return False
        verb, after, *others = read_call(call)
        before = others[0] if verb == "stream.read" else None
        return not streams.has_after(Collection(self.state, shard, header), after, before)

    def _evaluate(self, shard: int, key: Key, call: bytes) -> bytes | None:
        cluster_ms = self.state.cluster_ms
        if not cluster_ms or 0 < self._store.expires_ms(shard, key) <= cluster_ms:
            return None  # the key may have expired (SAFETY 28)
        staging = Staging(self._primary, self._budgets, shard, is_dry=True)
        try:
            return wire.pack(staging.evaluate(Op(operations.COLLECTION, key, read_call(call)))[2])
        except Failed:
            return None


class KeyInterest(Interest):
    """Waits until a key no longer has a version."""

    __slots__ = ("_by_key", "_call", "_index", "_position", "_result", "_shard", "changed_ms")

    def __init__(
        self, subscription: Subscription, row: tuple[int, Key, int, bytes | None], shard: int, index: KeyInterests
    ) -> None:
        name, key, version, self._call = row
        super().__init__(subscription, name, key)
        self.size += len(self._call or b"")
        self._shard = shard
        self._index = index
        self._by_key = index.readers if _is_reader(self._call) else index.by_key
        self._position: int | None = None
        """The position of the shard at which `_result` was read, or None if it has not been."""
        self._result: tuple[int, bytes | None] | None = None
        self.changed_ms = index.state.now_ms
        # A version from a later epoch shows that this node has been replaced, or restored from a backup.
        self.is_lost = wire.epoch_of(version) > index.state.map.shards[shard].epoch
        if self.is_lost or index.has_changed(shard, key, version, self._call):
            subscription.wake(self)
        else:
            self._by_key.setdefault(key, {})[self] = None

    def is_in(self, shard_bits: int) -> bool:
        return bool(shard_bits >> self._shard & 1)

    def examine(self, room_bytes: int) -> tuple[Any, int]:
        index = self._index
        if self._position is None:
            self._position = index.state.storage.store.positions[self._shard]
            is_late = self._call is not None and index.state.now_ms > self.changed_ms + LATE_MS
            self._result = None if is_late else index.read(self._shard, self.key, self._call)
        size = 0
        if self._result is not None:
            _, packed = self._result
            size = len(packed or b"")
        if not self._is_committed(self._position):
            return UNCOMMITTED, size
        return self._result, size

    def _is_committed(self, position: int) -> bool:
        """Return whether the state that was read at this position of the shard is committed (SAFETY 55)."""
        return position <= self._index.watches.committed(self._shard)

    def remove(self) -> None:
        others = self._by_key.get(self.key)
        if others is not None:
            others.pop(self, None)
            if not others:
                del self._by_key[self.key]
