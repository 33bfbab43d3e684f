"""Tell clients about the events under the prefixes that they watch (SAFETY 55).

A silent watch has no tokens here. Each write is compared with the prefixes before it is applied, and a match makes its
shard *suspect* for that watch, from the shard's present position on. So is a shard whose token is behind when the watch
is added. Invariant: in a shard that is not suspect, the watch has no event up to the shard's position.

The client's tokens advance by *marks*, which are committed positions, and which all watches of a client share.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any, Final

from zkv.core.namespaces import hidden_from
from zkv.core.node.serving.watch import Watches
from zkv.core.node.storage.locks import Key
from zkv.core.node.waits.interests import SILENT, UNCOMMITTED, Interest, Subscription
from zkv.core.operations import RENEWED
from zkv.core.protocol.messages import WritesPart

HEAD_LENGTH: Final = 64
"""Prefixes are indexed by this much of their beginning, which bounds the lookups for a write."""


class PrefixInterests:
    """The watches of all clients."""

    def __init__(self, watches: Watches) -> None:
        self.state, self.watches = watches.state, watches
        self._by_head: dict[Key, dict[PrefixInterest, None]] = {}
        self.lengths: Counter[int] = Counter()
        """The lengths of the keys of `_by_head`. Read-only for other classes."""
        self._samples: dict[int, int] = {}
        """Shard -> a position that was not committed when a mark was wanted. A busy shard's last one never is."""

    def add(self, interest: PrefixInterest) -> None:
        """Index a watch."""
        head = interest.key[:HEAD_LENGTH]
        self.lengths[len(head)] += head not in self._by_head
        self._by_head.setdefault(head, {})[interest] = None

    def remove(self, interest: PrefixInterest) -> None:
        """Remove a watch from the index."""
        head = interest.key[:HEAD_LENGTH]
        del self._by_head[head][interest]
        if not self._by_head[head]:
            del self._by_head[head]
            self.lengths -= Counter((len(head),))

    def before_write(self, part: WritesPart) -> None:
        """Make the shards of those writes suspect that match a watch."""
        by_head = self._by_head
        for length in self.lengths:
            for row, key in enumerate(part.keys):
                if key[:length] in by_head and not (part.results and part.results[row] == RENEWED):
                    for interest in by_head[key[:length]]:
                        interest.before_write(part.shards[row], key, part.versions[row])

    def token_of(self, shard: int) -> int:
        """Return the token of a watch that has seen every write to a shard."""
        storage = self.state.storage
        return max(storage.store.positions[shard], storage.history.floor(shard))

    def track(self, shard: int, token: int) -> None:
        """Have the history index the events of a shard from `token` on."""
        storage = self.state.storage
        storage.history.track({shard: token}, self.state.now_ms, storage.store.positions)

    def marks_after(self, known: dict[int, int]) -> tuple[list[tuple[int, int]], bool]:
        """Return (shard, mark) for the marks beyond the `known` ones, and whether these cover all writes."""
        positions, active = self.state.storage.store.positions, self.watches.primary.active
        marks, is_complete = [], True
        for shard in [shard for shard, mark in known.items() if positions[shard] > mark and shard in active]:
            committed = self.watches.committed(shard)
            if positions[shard] <= committed:
                marks.append((shard, self.token_of(shard)))
                continue
            is_complete = False
            if (sample := self._samples.get(shard, 0)) <= committed:
                self._samples[shard] = positions[shard]
                if sample > known[shard]:
                    marks.append((shard, sample))
        return marks, is_complete

    def forget(self, shards: Iterable[int]) -> None:
        """Forget the samples of shards that are no longer served here. They may never be committed."""
        for shard in shards:
            self._samples.pop(shard, None)


class PrefixInterest(Interest):
    """A watch of one prefix in some shards."""

    __slots__ = ("_hidden", "_index", "_shards", "_suspects")

    def __init__(
        self, subscription: Subscription, row: tuple[int, Key, Sequence[int], Sequence[int]], index: PrefixInterests
    ) -> None:
        name, prefix, shards, tokens = row
        super().__init__(subscription, name, prefix)
        self._index, self._hidden = index, hidden_from(prefix)
        self._shards = sum(1 << shard for shard in set(shards))
        """A bit for each."""
        self.size += max(shards) // 8
        self._suspects = {
            shard: [token, current]
            for shard, token in zip(shards, tokens, strict=True)
            if token != (current := index.token_of(shard))
        }
        """Shard -> [the version up to which it has no event, the version up to which it may have one]."""
        index.add(self)
        subscription.marks = dict.fromkeys(shards, 0) | subscription.marks
        if self._suspects:
            subscription.marked_writes = -1  # the client's tokens are behind
            subscription.wake(self)

    def is_in(self, shard_bits: int) -> bool:
        return bool(self._shards & shard_bits)

    def before_write(self, shard: int, key: Any, version: int) -> None:
        """Make a shard suspect if the write is an event of this watch."""
        if not (self._shards >> shard & 1 and key.startswith(self.key)) or key.startswith(self._hidden):
            return
        if shard not in self._suspects:
            self._suspects[shard] = [self._index.token_of(shard), version]
            self._index.track(shard, self._suspects[shard][0])  # afterwards, this would need a search of the history
            self.subscription.wake(self)
        self._suspects[shard][1] = version

    def examine(self, room_bytes: int) -> tuple[Any, int]:
        watches, storage = self._index.watches, self._index.state.storage
        tokens = {shard: token for shard, (token, _) in self._suspects.items() if token <= watches.committed(shard)}
        if any(token > self._index.token_of(shard) for shard, (token, _) in self._suspects.items()):
            return None, 0
        storage.history.track(tokens, self._index.state.now_ms, storage.store.positions)
        rows, size = [], 0
        for shard, token in tokens.items():
            found = watches.events_after(shard, self.key, token) if size < room_bytes else (token, None, 0)
            if found is None:
                return None, 0  # an ordinary watch finds out whether the history or this node is at fault
            rows.append((shard, *found[:2]))
            size += found[2]
        if size:
            return rows, size
        for shard, token, _ in rows:
            self._suspects[shard][0] = token
            if token >= self._suspects[shard][1]:
                del self._suspects[shard]
        return UNCOMMITTED if self._suspects else SILENT, 0

    def remove(self) -> None:
        self._index.remove(self)
