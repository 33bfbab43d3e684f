"""A watch for a set of keys, which polls only their shards."""

from __future__ import annotations

from collections.abc import Generator, Iterable, Sequence
from typing import Any

from zkv.client import Client, Event
from zkv.client.events import oldest_tokens_plan, tokens_plan
from zkv.client.namespaces import stored_key
from zkv.client.plans import FetchMap, Step
from zkv.client.recipes.change_feed import FeedWatch
from zkv.client.recipes.waits import common_prefix
from zkv.client.results import StoredKey
from zkv.core.shardmap import ShardMap, shards_of


class KeyWatch(FeedWatch):
    """The changes of some keys from now on, or with `from_history` from as far back as the nodes remember.

    Its methods raise WatchLost if changes have been missed.
    """

    def __init__(self, kv: Client, keys: Sequence[str], *, from_history: bool) -> None:
        super().__init__(kv, "")
        self._keys: dict[int, set[str]] = {}
        """Shard -> its keys. Shards without any are not listed."""
        self._shards: dict[str, int] = {}
        kv._run(self._start_steps(keys, from_history=from_history))

    def _start_steps(self, keys: Sequence[str], *, from_history: bool) -> Generator[Step, Any, None]:
        shard_map: ShardMap = yield FetchMap(None)
        stored = [stored_key(self._client.namespace, key) for key in keys]
        self._shards = dict(zip(keys, shards_of(stored, len(shard_map.shards)), strict=True))
        for key, shard in self._shards.items():
            self._keys.setdefault(shard, set()).add(key)
        shards = list(self._keys)
        tokens = [0] * len(shard_map.shards)
        plan = tokens_plan(self._client.manager, self._prefixes_of(shards), shards)
        if from_history:
            plan = oldest_tokens_plan(self._client.manager, shards)
        for shard, token in zip(shards, (yield plan), strict=True):
            tokens[shard] = token
        self._tokens, self._delivered_up_to = tokens, list(tokens)
        self._cluster, self._map, self._unpolled = shard_map.cluster, shard_map, set(shards)

    def _watched_shards(self, shards: int) -> Sequence[int]:
        return list(self._keys)

    def _prefixes_of(self, shards: Sequence[int]) -> list[StoredKey]:
        # The shard of a replaced idle poll may have lost its keys. "\0" matches none of Celery's.
        return [common_prefix(list(self._keys.get(shard, "\0"))) for shard in shards]

    def changes(self, wait_s: float) -> list[Event]:
        """Wait up to `wait_s` for a reply from a node, and return the changes of the keys that have arrived."""
        self._unpolled.intersection_update(self._keys)
        self._backoff = {shard: backoff for shard, backoff in self._backoff.items() if shard in self._keys}
        self._client._run(self._fetch_steps(wait_s))
        return self._fetched()

    def catch_up(self) -> list[Event]:
        """Return the changes that were committed before this call."""
        self._client._run(self.catch_up_steps())
        return self._fetched()

    def _fetched(self) -> list[Event]:
        return [event for event in iter(self._pop_event, None) if event.key in self._shards]

    def discard(self, keys: Iterable[str]) -> None:
        """Stop watching these keys."""
        for key in keys:
            shard = self._shards.pop(key)
            self._keys[shard].remove(key)
            if not self._keys[shard]:
                del self._keys[shard]

    def stop(self) -> None:
        """Cancel the polls in flight."""
        self._client._run(self._close_steps())
