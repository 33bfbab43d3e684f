"""A watch of a set of keys, which polls only their shards. `Client.wait` and Celery's result backend use it.

A poll has one prefix for each shard. The keys of a shard that have no common prefix are therefore watched in turn, each
from the token at which the watch has started. That suffices for a caller that needs all of them.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

from zkv.client.events import events_of, oldest_tokens_plan, tokens_plan
from zkv.client.namespaces import stored_key
from zkv.client.plans import FetchMap, FullClient, Procedure
from zkv.client.polling.polls import Row, RowWatch
from zkv.client.polling.tokens import Tokens, layout_of
from zkv.client.results import StoredKey
from zkv.core.keys import PARTITION_TYPES, is_tuple
from zkv.core.shardmap import ShardMap, shards_of

NO_KEYS: Final = "\0"
"""The prefix for a shard whose events are not needed."""


class KeyWatch(RowWatch):
    """The changes of some checked keys. Its procedures raise WatchLost if changes have been missed."""

    def __init__(self, client: FullClient, keys: Iterable[StoredKey]) -> None:
        super().__init__(client, "", None)
        self._shard_of = dict.fromkeys(keys, 0)
        self._watched: dict[int, set[StoredKey]] = {}
        """Shard -> the keys that its prefix covers. Shards without any are not listed."""
        self._later: dict[int, list[StoredKey]] = {}
        """Shard -> its other keys."""
        self._first_tokens: dict[int, int] = {}

    def start_steps(self, timeout_s: float | None = None, *, from_history: bool = False) -> Procedure[None]:
        """Start from now on, or with `from_history` from as far back as the nodes remember."""
        shard_map: ShardMap = yield FetchMap(timeout_s)
        stored = [stored_key(self._client.namespace, key) for key in self._shard_of]
        self._shard_of = dict(zip(self._shard_of, shards_of(stored, len(shard_map.shards)), strict=True))
        for key, shard in self._shard_of.items():
            self._later.setdefault(shard, []).append(key)
        shards, manager = list(self._later), self._client.manager
        plan = tokens_plan(manager, [NO_KEYS] * len(shards), shards, timeout_s)
        tokens = yield oldest_tokens_plan(manager, shards) if from_history else plan
        self._first_tokens = dict(zip(shards, tokens, strict=True))
        self._start_at(shard_map, Tokens.zeros(layout_of(shard_map)))
        for shard in shards:
            self._watch_next_keys(shard)

    def _watch_next_keys(self, shard: int) -> None:
        self._watched.pop(shard, None)
        if keys := [key for key in self._later.pop(shard, ()) if key in self._shard_of]:
            alike = [key for key in keys if _kind_of(key) == _kind_of(keys[0])]
            watched = set(alike if common_prefix(alike) else keys[:1])
            self._watched[shard], self._later[shard] = watched, [key for key in keys if key not in watched]
            if any(shard in poll.shards for poll in self._polls.values()):  # it has the prefix of other keys
                self._give_up_polls()
            self._tokens[shard] = self._first_tokens[shard]

    def discard(self, keys: Iterable[StoredKey]) -> None:
        """Stop watching these keys."""
        for key in keys:
            shard = self._shard_of.pop(key)
            self._watched[shard].discard(key)
            if not self._watched[shard]:
                self._watch_next_keys(shard)

    def changes_steps(self, wait_s: float) -> Procedure[list[Row]]:
        """Wait up to `wait_s` for a reply from a node, and return the changes that have arrived."""
        self._backoff = {shard: backoff for shard, backoff in self._backoff.items() if shard in self._watched}
        yield from self.wait_steps(wait_s)
        return self.take_rows()

    def _is_whole(self, shards: int) -> bool:
        return False

    def _watched_shards(self, shards: int) -> Sequence[int]:
        return list(self._watched)

    def _prefixes_of(self, shards: Sequence[int]) -> list[StoredKey]:
        return [common_prefix(self._watched.get(shard, [NO_KEYS])) for shard in shards]

    def _events_of(self, shard: int, value: Any) -> Sequence[tuple[int, int, Any, Any]]:
        if not (watched := self._watched.get(shard)):
            return ()
        events = events_of(value, stored_key(self._client.namespace, next(iter(watched))))
        return [event for event in events if event[2] in watched]


def _kind_of(key: StoredKey) -> StoredKey:
    """Return the shortest prefix that selects `key` in the client's namespace."""
    return key[: len(PARTITION_TYPES[0]) if is_tuple(key) else 0]


def common_prefix(keys: Any) -> StoredKey:
    """Return the longest common prefix of some keys, which must all have the same type."""
    first, last = min(keys), max(keys)
    pairs = enumerate(zip(first, last, strict=False))
    prefix: StoredKey = first[: next((index for index, (element, other) in pairs if element != other), len(first))]
    return prefix
