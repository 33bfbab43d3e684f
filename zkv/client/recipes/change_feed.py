"""All keys with a prefix, and then each change of them: what queues and mirrors keep their tables by.

It begins a watch, scans, and hands out the scan and then the events. Applied in this order they give the present state.
If the watch is lost it begins anew. Where the nodes' history is shorter than a scan takes, scans are all that it has.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from zkv.client.events import watch_plan
from zkv.client.operations import call_error
from zkv.client.plans import FetchMap, Pause, Step
from zkv.client.scan import Scan
from zkv.client.watch import WatchOperations
from zkv.core.client.calls import Call
from zkv.core.protocol import wire
from zkv.core.shardmap import ShardMap
from zkv.errors import WatchLost
from zkv.runtime.clock import now_s

COMPLETE_REPLY_BYTES: Final = 60_000
"""A shorter answer for a shard has left nothing out."""
MAX_CATCH_UP_ROUNDS: Final = 64
RESCAN_S: Final = 0.5
CHECK_S: Final = 0.5
IDLE_CHECK_S: Final = 2.0
"""Intervals at which it looks for requests that were answered in part: the second while all are patient."""


class Changes(NamedTuple):
    is_snapshot: bool
    """Whether they replace all that was known."""
    rows: list[tuple[Any, int, Any]]
    """(key, version, encoded value; None: it is gone)"""


class _FeedWatch(WatchOperations):
    def __init__(self, client: Any, prefix: str, shards: Callable[[int], range]) -> None:
        super().__init__(client, prefix, None)
        self._shards = shards
        self._allow_idle_polls = client._subscribe  # else only a timeout would tell of a node that has fallen silent

    def _watched_shards(self, shards: int) -> range:
        return self._shards(shards)

    def _max_wait_s(self) -> float:
        if self._backoff or self._unpolled:
            return super()._max_wait_s()
        return IDLE_CHECK_S if all(poll.is_idle_poll for poll in self._polls.values()) else CHECK_S

    def scan_steps(self) -> Generator[Step, Any, list[tuple[Any, int, Any]]]:
        yield from self._begin_steps()
        scan = Scan(wire.SCAN_ENTRIES, self.prefix)
        scan.unscanned = self._watched_shards(len(self._tokens))
        rows: list[tuple[Any, int, Any]] = []
        while not scan.done:
            for page in (yield from scan.steps(self._client.manager)):
                rows += zip(page.keys, page.versions, page.values, strict=True)
        return rows

    def catch_up_steps(self) -> Generator[Step, Any, None]:
        """Fetch all that was committed before now."""
        shards = list(self._watched_shards(len(self._tokens)))
        for _ in range(MAX_CATCH_UP_ROUNDS):
            if (yield FetchMap(None)).cluster != self._cluster:
                break
            tokens = [self._tokens[shard] for shard in shards]
            plan = watch_plan([self.prefix] * len(shards), tokens, shards, self._columns, None)
            plan.ack = wire.WATCH_NO_WAIT
            cluster, (versions, values, statuses, _) = yield plan
            if wire.GONE in statuses or cluster != self._cluster:
                break
            for answer in zip(shards, versions, values, strict=True):
                self._enqueue_events(*answer)
            shards = [
                one
                for one, events in zip(shards, values, strict=True)
                if events and len(wire.pack(events)) > COMPLETE_REPLY_BYTES
            ]
            if not shards:
                return
        raise WatchLost("these keys change faster than they can be followed: raise --watch-history")

    def _columns(self, call: Call, shard_map: ShardMap) -> tuple[int, Any]:
        if call.failures:
            raise call_error(call, self._client.manager)
        return shard_map.cluster, call.columns()

    def wait_steps(self, max_wait_s: float, other_feeds: Sequence[ChangeFeed]) -> Generator[Step, Any, None]:
        if not self._ready:
            others = [
                feed._watch for feed in other_feeds if feed._watch is not None and feed._watch._lost_shard is None
            ]
            yield from self._fetch_steps(
                max_wait_s if len(others) == len(other_feeds) else min(max_wait_s, RESCAN_S), others
            )

    def take_rows(self) -> list[tuple[Any, int, Any]]:
        rows = [(event[1], version, event[2]) for _, version, event in self._ready if event is not None]
        self._ready.clear()
        return rows


class ChangeFeed:
    """For one caller at a time. `shards(count)`: those in which the keys are."""

    def __init__(self, client: Any, prefix: str, shards: Callable[[int], range] = range) -> None:
        self._new_watch = partial(_FeedWatch, client, prefix, shards)
        self._watch: _FeedWatch | None = None
        self._next_scan_s = 0.0
        """Who only waits does not scan again before."""

    def update_steps(
        self, apply: Callable[[Changes], None], wait_s: float = 0.0, other_feeds: Sequence[ChangeFeed] = ()
    ) -> Generator[Step, Any, None]:
        """Apply all that was committed before now; or wait a while, `wait_s` at most, and apply what has come.
        News for a feed `beside` this one ends the wait, too."""
        if self._watch is not None:
            with suppress(WatchLost):
                yield from (self._watch.wait_steps(wait_s, other_feeds) if wait_s > 0 else self._watch.catch_up_steps())
                watch, self._watch = self._watch, None  # after an interrupt in between it begins anew
                apply(Changes(False, watch.take_rows()))
                self._watch = watch
                return
        self._watch = None
        if wait_s > 0 and (pause_s := self._next_scan_s - now_s()) > 0:
            yield Pause(min(wait_s, pause_s))
            return
        watch = self._new_watch()
        rows = yield from watch.scan_steps()
        self._next_scan_s = now_s() + RESCAN_S
        try:
            yield from watch.catch_up_steps()
        except WatchLost:
            apply(Changes(True, rows))
        else:
            apply(Changes(True, rows + watch.take_rows()))
            self._watch = watch
