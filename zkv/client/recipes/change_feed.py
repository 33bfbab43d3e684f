"""A feed of all keys with a prefix, followed by their changes. Mirrors use it to maintain local copies.

The feed starts a watch, scans the keys, and delivers the scan followed by the events. Applying them in this order gives
the current state. If the watch is lost, the feed starts again. If the nodes' history covers less time than a scan
takes, the feed falls back to repeated scans.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from zkv.client.events import watch_plan
from zkv.client.plans import FetchMap, FullClient, Pause, Step
from zkv.client.scan import Scan
from zkv.client.translate import call_error
from zkv.client.watch import WatchOperations
from zkv.core.client.calls import Call
from zkv.core.protocol import wire
from zkv.core.shardmap import ShardMap
from zkv.errors import WatchLost
from zkv.runtime.clock import now_s

COMPLETE_REPLY_BYTES: Final = 60_000
"""A watch reply for a shard that is shorter than this was not truncated."""
MAX_CATCH_UP_ROUNDS: Final = 64
RESCAN_S: Final = 0.5
CHECK_S: Final = 0.5
IDLE_CHECK_S: Final = 2.0
"""The interval at which to check for partial replies while all polls are idle long polls.

Otherwise `CHECK_S` applies.
"""


class Changes(NamedTuple):
    is_snapshot: bool
    """True if the rows replace the whole previous state."""
    rows: list[tuple[Any, int, Any]]
    """(key, version, encoded value) for each change. The value is None if the key was removed."""


class FeedWatch(WatchOperations):
    """A watch that uses idle long polls, and that can catch up without waiting."""

    def __init__(self, client: FullClient, prefix: str) -> None:
        super().__init__(client, prefix, None)
        self._allow_idle_polls = client._subscribe  # without map updates, only a timeout reveals a failed node

    def _max_wait_s(self) -> float:
        if self._backoff or self._unpolled or self._only_shares_waits():
            return super()._max_wait_s()
        return IDLE_CHECK_S if all(poll.is_idle_poll for poll in self._polls.values()) else CHECK_S

    def scan_steps(self) -> Generator[Step, Any, list[tuple[Any, int, Any]]]:
        yield from self._begin_steps()
        scan = Scan(wire.SCAN_ENTRIES, self._prefix)
        rows: list[tuple[Any, int, Any]] = []
        while not scan.done:
            for page in (yield from scan.steps(self._client)):
                rows += zip(page.keys, page.versions, page.values, strict=True)
        return rows

    def catch_up_steps(self) -> Generator[Step, Any, None]:
        """Fetch all events that were committed before this call. Raise WatchLost if that is not possible."""
        for poll in list(self._polls.values()):
            self._advance_silently(poll)
        shards = list(self._watched_shards(len(self._tokens)))
        for _ in range(MAX_CATCH_UP_ROUNDS):
            if (yield FetchMap(None)).cluster != self._cluster:
                break
            tokens = [self._tokens[shard] for shard in shards]
            plan = watch_plan(self._prefixes_of(shards), tokens, shards, self._columns, None)
            plan.ack = wire.WATCH_NO_WAIT
            cluster, (versions, values, statuses, _) = yield plan
            if wire.GONE in statuses or cluster != self._cluster:
                break
            for reply in zip(shards, versions, values, strict=True):
                self._enqueue_events(*reply)
            shards = [
                shard
                for shard, events in zip(shards, values, strict=True)
                if events and len(wire.pack(events)) > COMPLETE_REPLY_BYTES
            ]
            if not shards:
                return
        raise WatchLost("the keys change faster than the watch can follow: raise --watch-history")

    def _columns(self, call: Call, shard_map: ShardMap) -> tuple[int, Any]:
        if call.failures:
            raise call_error(call, self._client.manager)
        return shard_map.cluster, call.columns()

    def wait_steps(self, max_wait_s: float) -> Generator[Step, Any, None]:
        if not self._ready:
            yield from self._fetch_steps(max_wait_s)

    def take_rows(self) -> list[tuple[Any, int, Any]]:
        rows = [(event[1], version, event[2]) for _, version, event in self._ready if event is not None]
        self._ready.clear()
        return rows


class ChangeFeed:
    """A change feed for one caller at a time."""

    def __init__(self, client: FullClient, prefix: str) -> None:
        self._new_watch = partial(FeedWatch, client, prefix)
        self._watch: FeedWatch | None = None
        self._next_scan_s = 0.0
        """The earliest time at which a call with `wait_s` > 0 may scan again."""

    def update_steps(self, apply: Callable[[Changes], None], wait_s: float = 0.0) -> Generator[Step, Any, None]:
        """Pass new changes to `apply`.

        If `wait_s` is 0, fetch everything that was committed before this call. Otherwise wait up to `wait_s` seconds
        and apply what has arrived.
        """
        if self._watch is not None:
            with suppress(WatchLost):
                yield from (self._watch.wait_steps(wait_s) if wait_s > 0 else self._watch.catch_up_steps())
                watch, self._watch = self._watch, None  # if `apply` is interrupted, the next call scans again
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
