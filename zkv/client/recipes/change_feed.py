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
from zkv.client.plans import LearnMap, Pause, Step
from zkv.client.scan import Walk
from zkv.client.watch import WatchOperations
from zkv.core.client.calls import Call
from zkv.core.protocol import wire
from zkv.core.shardmap import ShardMap
from zkv.errors import WatchLost
from zkv.runtime.clock import now_s

FULL_BYTES: Final = 60_000
"""A shorter answer for a shard has left nothing out."""
ROUNDS: Final = 64
RESCAN_S: Final = 0.5
WAIT_S: Final = 0.5
REST_S: Final = 2.0
"""Intervals at which it looks for requests that were answered in part: the second while all are patient."""


class Changes(NamedTuple):
    anew: bool
    """Whether they replace all that was known."""
    rows: list[tuple[Any, int, Any]]
    """(key, version, encoded value; None: it is gone)"""


class _Watch(WatchOperations):
    def __init__(self, client: Any, prefix: str, shards: Callable[[int], range]) -> None:
        super().__init__(client, prefix, None)
        self._shards = shards
        self._may_rest = client._subscribe  # else only a timeout would tell of a node that has fallen silent

    def _watched(self, shards: int) -> range:
        return self._shards(shards)

    def _rest_s(self) -> float:
        if self._trouble or self._idle:
            return super()._rest_s()
        return REST_S if all(poll.is_patient for poll in self._polls.values()) else WAIT_S

    def scan_steps(self) -> Generator[Step, Any, list[tuple[Any, int, Any]]]:
        yield from self._begin_steps()
        walk = Walk(wire.SCAN_ENTRIES, self.prefix)
        walk.unseen = self._watched(len(self._tokens))
        rows: list[tuple[Any, int, Any]] = []
        while not walk.over:
            for page in (yield from walk.steps(self._client.manager)):
                rows += zip(page.keys, page.versions, page.values, strict=True)
        return rows

    def catch_up_steps(self) -> Generator[Step, Any, None]:
        """Fetch all that was committed before now."""
        shards = list(self._watched(len(self._tokens)))
        for _ in range(ROUNDS):
            if (yield LearnMap(None)).cluster != self._cluster:
                break
            tokens = [self._tokens[shard] for shard in shards]
            plan = watch_plan([self.prefix] * len(shards), tokens, shards, self._columns, None)
            plan.ack = wire.AT_ONCE
            cluster, (versions, values, statuses, _) = yield plan
            if wire.GONE in statuses or cluster != self._cluster:
                break
            for answer in zip(shards, versions, values, strict=True):
                self._take_events(*answer)
            shards = [
                one for one, news in zip(shards, values, strict=True) if news and len(wire.pack(news)) > FULL_BYTES
            ]
            if not shards:
                return
        raise WatchLost("these keys change faster than they can be followed: raise --watch-history")

    def _columns(self, call: Call, shard_map: ShardMap) -> tuple[int, Any]:
        if call.failures:
            raise call_error(call, self._client.manager)
        return shard_map.cluster, call.columns()

    def wait_steps(self, most_s: float, beside: Sequence[Feed]) -> Generator[Step, Any, None]:
        if not self._ready:
            others = [feed._watch for feed in beside if feed._watch is not None and feed._watch._lost is None]
            yield from self._fetch_steps(most_s if len(others) == len(beside) else min(most_s, RESCAN_S), others)

    def rows(self) -> list[tuple[Any, int, Any]]:
        rows = [(event[1], version, event[2]) for _, version, event in self._ready if event is not None]
        self._ready.clear()
        return rows


class Feed:
    """For one caller at a time. `shards(count)`: those in which the keys are."""

    def __init__(self, client: Any, prefix: str, shards: Callable[[int], range] = range) -> None:
        self._new = partial(_Watch, client, prefix, shards)
        self._watch: _Watch | None = None
        self._scan_s = 0.0
        """Who only waits does not scan again before."""

    def steps(
        self, apply: Callable[[Changes], None], wait_s: float = 0.0, beside: Sequence[Feed] = ()
    ) -> Generator[Step, Any, None]:
        """Apply all that was committed before now; or wait a while, `wait_s` at most, and apply what has come.
        News for a feed `beside` this one ends the wait, too."""
        if self._watch is not None:
            with suppress(WatchLost):
                yield from (self._watch.wait_steps(wait_s, beside) if wait_s > 0 else self._watch.catch_up_steps())
                watch, self._watch = self._watch, None  # after an interrupt in between it begins anew
                apply(Changes(False, watch.rows()))
                self._watch = watch
                return
        self._watch = None
        if wait_s > 0 and (pause_s := self._scan_s - now_s()) > 0:
            yield Pause(min(wait_s, pause_s))
            return
        watch = self._new()
        rows = yield from watch.scan_steps()
        self._scan_s = now_s() + RESCAN_S
        try:
            yield from watch.catch_up_steps()
        except WatchLost:
            apply(Changes(True, rows))
        else:
            apply(Changes(True, rows + watch.rows()))
            self._watch = watch
