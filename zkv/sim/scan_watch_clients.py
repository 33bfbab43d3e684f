"""Simulated clients that scan and watch all keys, and record what they see in the history."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from typing import Any, Final

from zkv.checkers.linearizability import OK, Operation, Scan, WatchEvent, WatchSpan
from zkv.checkers.violations import Violation
from zkv.core import features, operations
from zkv.core.client.calls import REFUSED, Call
from zkv.core.keys import is_internal, is_member
from zkv.core.protocol import wire
from zkv.sim.cluster import SimCluster
from zkv.sim.processes import ClientProcess

PAGE_MS: Final = 2000.0
POLL_MS: Final = 1200.0
"""Timeouts of a scan's request for pages and of a watch's long poll."""
AFTER_POLL_MS: Final = 3000.0
"""Time limit for catching up after the timeout of a poll, by which a client notices that the poll is lost.

The timeout is `POLL_TIMEOUT_MS` until a client has learned that the simulated cluster allows only shorter ones.
"""
RETRY_MS: Final = 20.0
REPOLL_MS: Final = 5.0
"""Delays before a watch's next poll, after a failed poll and after a successful one."""
PREFIXES: Final = ("", "", "key", "key1", "key2", "silent")
SHARED_WAITS_MS: Final = (30.0, 600_000.0, 600_000.0, 600_000.0)
"""Lengths of a shared wait. A long one outlasts the run, so that it never recovers from a lost wake-up."""
SHARED_REPOLLS_MS: Final = (0.0, 0.0, 5.0, 60.0)
MARKS_MS: Final = 100.0


class Scanner:
    """One scan of all shards, page by page, optionally after a multi-shard scan of each node. An error aborts it."""

    def __init__(
        self,
        sim: SimCluster,
        client: ClientProcess,
        mode: int,
        number: int,
        may_continue: Callable[[], bool],
        on_done: Callable[[], None],
    ) -> None:
        """Prepare a scan. It is aborted once `may_continue()` is false, and calls `on_done` however it finishes."""
        self.sim = sim
        self.client = client
        self.mode = mode
        self.number = number << wire.SCAN_MODE_BITS | mode
        self.may_continue = may_continue
        self.on_done = on_done
        self.scan = Scan(sim.clock.now_ms)
        self.cursors: dict[int, int] = dict.fromkeys(range(sim.settings.shards), 0)
        """Each shard that is not finished -> the cursor of its next page."""
        self.positions: dict[int, int] = {}
        """Shard -> the position of its snapshot in a *frozen* scan, which reads each shard as of one instant."""

    def begin(self) -> None:
        """Start the scan. Every second scan starts with a multi-shard scan of each node, unless it is frozen."""
        by_node = list(self.client.core.map.by_primary.values())
        if self.mode == wire.SCAN_FROZEN or not by_node or self.number >> wire.SCAN_MODE_BITS & 1:
            self.request_pages()
            return
        began_ms = self.sim.clock.now_ms

        def on_replies() -> None:
            if call.failures or not self.client.alive or not self.may_continue():
                self.on_done()
                return
            for shards, (*columns, lacking, count) in zip(by_node, call.columns()[1], strict=True):
                left = () if lacking is None else wire.unpack_u16(lacking)
                self.sim.counters["shards read by multi-shard scans"] += len(shards) - len(left)
                for shard in set(shards).difference(left):
                    del self.cursors[shard]
                self._record_page([*columns, None, count], began_ms)
            self._continue_or_finish()

        call: Call = self.client.submit(
            operations.SURVEY,
            [""] * len(by_node),
            list(map(wire.pack_u16, by_node)),
            PAGE_MS,
            ([], on_replies),
            operands=[self.mode] * len(by_node),
            shards=[shards[0] for shards in by_node],
        )

    def request_pages(self) -> None:
        """Request the next page of each remaining shard."""
        shards = list(self.cursors)
        began_ms = self.sim.clock.now_ms

        def on_pages() -> None:
            if call.failures or not self.client.alive or not self.may_continue():
                self.on_done()
                return
            versions, values, _, _ = call.columns()
            for shard, version, page in zip(shards, versions, values, strict=True):
                if not self._take_page(shard, version, page, began_ms):
                    self.on_done()
                    return
            self._continue_or_finish()

        call: Call = self.client.submit(
            operations.SCAN,
            [""] * len(shards),
            [self.number | wire.FOR_DUMP * (self.mode == wire.SCAN_FROZEN)] * len(shards),
            PAGE_MS,
            ([], on_pages),
            operands=list(self.cursors.values()),
            shards=shards,
        )

    def _continue_or_finish(self) -> None:
        if self.cursors:
            self.request_pages()
            return
        self.scan.end_ms = self.sim.clock.now_ms
        if self.mode != wire.SCAN_COUNT:
            self.sim.history.scans.append(self.scan)
        self.sim.counters["scans"] += 1
        self.on_done()

    def _take_page(self, shard: int, version: int, page: list[Any], began_ms: float) -> bool:
        """Record a page. Return False if it belongs to a different snapshot, which aborts the scan."""
        keys, *_, cursor, _ = page
        if keys and self.mode == wire.SCAN_FROZEN and self.positions.setdefault(shard, version) != version:
            self.sim.counters["frozen scans restarted"] += 1
            return False
        self._record_page(page, self.scan.start_ms if self.mode == wire.SCAN_FROZEN else began_ms)
        if cursor is None:
            del self.cursors[shard]
        else:
            self.cursors[shard] = cursor
        return True

    def _record_page(self, page: list[Any], start_ms: float) -> None:
        keys, versions, values, *_ = page
        has_members = self.mode == wire.SCAN_FROZEN  # a dump needs them
        if any(is_internal(key) and not (has_members and is_member(key)) for key in keys or ()):
            raise Violation("wrong-scan", f"a scan returned an internal key: {keys}")
        # A frozen scan also returns the bytes keys of `zkv.sim.transactions`, which have a history of their own.
        self.scan.seen.extend(key for key in keys or () if isinstance(key, str))
        if values is not None:
            for key, shown, value in zip(keys, wire.unpack_u64(versions), values, strict=True):
                if isinstance(key, str):
                    self._read(key, shown, value, start_ms)

    def _read(self, key: str, version: int, value: Any, start_ms: float) -> None:
        """Record an entry of a page as a read."""
        now_ms = self.sim.clock.now_ms
        read = Operation(self.client.pid, "get", key, start_ms, value, now_ms, OK, version)
        self.sim.history.operations[key].append(read)


def start_watchers(sim: SimCluster, client: ClientProcess) -> list[Watcher]:
    """Start the watches of a client. Half of the clients use shared waits, and have several watches to share them."""
    rng = random.Random(f"{sim.seed} {client.pid} watches")
    if rng.random() < 0.5:
        return [Watcher(sim, client)]
    return [SharingWatcher(sim, client, prefix) for prefix in rng.sample(PREFIXES, rng.choice((1, 2, 3)))]


def lost_poll_ms(clients: Iterable[ClientProcess]) -> float:
    """Return how long these clients may need from now on to catch up, if their shared polls have been lost."""
    left_ms = [
        call.deadline_ms - client.now_ms()
        for client in clients
        for call in client.core.calls
        if call.op == operations.POLL
    ]
    return max(left_ms, default=0.0) + AFTER_POLL_MS


class Watcher:
    """Watches a prefix in all shards until the run finishes."""

    may_idle = True
    """Whether it uses idle long polls in some runs. The production watch never does so after a doubt."""

    def __init__(self, sim: SimCluster, client: ClientProcess, prefix: str = "") -> None:
        self.sim = sim
        self.client = client
        self.prefix = prefix
        self.tokens: dict[int, int] = {}
        """Shard -> the token from which the next poll continues."""
        self.open: dict[int, WatchSpan] = {}
        """Shard -> the span in the history to which its events are added."""
        self.stopped = False
        shards = list(range(sim.settings.shards))
        some = sim.rng.choice((1, 1, 2, len(shards)))
        for first in range(0, len(shards), some):
            self._poll(shards[first : first + some])

    def _poll(self, shards: list[int]) -> None:
        """Request the next events of these shards, or their first tokens."""
        if self.stopped or not self.client.alive:
            return
        tokens = [self.tokens.get(shard, wire.NOW) for shard in shards]
        began_ms = self.sim.clock.now_ms

        def on_events() -> None:
            versions, values, statuses, _ = call.columns()
            for place, shard in enumerate(shards):
                if place not in call.failures:
                    self._take(shard, tokens[place], statuses[place], versions[place], values[place], began_ms)
            self.sim.clock.after(RETRY_MS if call.failures else REPOLL_MS, lambda: self._continue(shards, call))

        prefixes = [self.prefix] * len(shards)
        call: Call = self.client.submit(
            operations.WATCH, prefixes, None, POLL_MS, ([], on_events), operands=tokens, shards=shards
        )
        if self.may_idle and self.sim.seed % 7 > 4:
            call.ack = wire.WATCH_IDLE_POLL

    def _continue(self, shards: list[int], last: Call) -> None:
        self._poll(shards)

    def _take(self, shard: int, token: int, status: int, version: int, events: Any, began_ms: float) -> None:
        sim = self.sim
        if status == wire.GONE:
            if version <= token:
                raise Violation(
                    "wrong-watch", f"the token {token} of shard {shard} is refused, although it is in the history"
                )
            sim.counters["watches lost"] += 1
            del self.tokens[shard]
            return
        if token == wire.NOW:
            self.open[shard] = WatchSpan(shard, version, version, prefix=self.prefix)
            sim.history.watches.append(self.open[shard])
        elif version < token:
            raise Violation("wrong-watch", f"the watch token of shard {shard} decreased from {token} to {version}")
        self.tokens[shard] = self.open[shard].last_token = version
        if events is None:
            return
        versions, kinds, keys, values, _ = events
        for number, kind, key, value in zip(wire.unpack_u64(versions), kinds, keys, values, strict=True):
            sim.counters["watch events delivered"] += 1
            self.open[shard].events.append(WatchEvent(number, kind, key, value))
            if not key.startswith(self.prefix):
                raise Violation("wrong-watch", f"a watch of {self.prefix!r} delivered an event of {key!r}")
            if number > version or (kind == wire.PUT_EVENT) == (value is None):
                raise Violation(
                    "wrong-watch",
                    f"a watch event is newer than its token or has the wrong kind for its value: {number} {kind} {key}",
                )
            now_ms = sim.clock.now_ms
            read = Operation(self.client.pid, "get", key, began_ms, value, now_ms, OK, number, from_watch=True)
            sim.history.operations[key].append(read)


class SharingWatcher(Watcher):
    """Uses shared waits, and like the production watch an ordinary request after any doubt (SAFETY 55)."""

    may_idle = False

    def __init__(self, sim: SimCluster, client: ClientProcess, prefix: str) -> None:
        self._waits: dict[Call, None] = {}
        super().__init__(sim, client, prefix)
        self._read_marks()

    def _continue(self, shards: list[int], last: Call) -> None:
        is_in_doubt = last.failures or any(last.columns()[2])
        if is_in_doubt or self.stopped or not self.client.core.state.gate.has(features.SHARED_WAITS):
            self._poll(shards)
            return
        tokens, began_ms = [self.tokens[shard] for shard in shards], self.sim.clock.now_ms

        def on_events() -> None:
            del self._waits[call]
            if call.failure is not None and call.failure.kind == REFUSED:
                raise Violation("unexpected-error", f"a shared wait was refused: {call.failure}")
            for shard, version, events, status, _ in zip(shards, *call.columns(), strict=True):
                self.sim.counters["shared waits that ended in doubt"] += status == wire.NOT_READY
                self._take_shared(shard, version, events, began_ms)
            self.sim.clock.after(self.sim.rng.choice(SHARED_REPOLLS_MS), lambda: self._continue(shards, call))

        now_ms, prefixes = self.client.now_ms(), [self.prefix] * len(shards)
        until_ms = now_ms + self.sim.rng.choice(SHARED_WAITS_MS)
        call = Call(operations.WATCH, prefixes, None, now_ms, until_ms, wire.SHARED_WAIT, tokens, None, shards)
        self._waits[call] = None
        self.client.start_call(call, ([], on_events))

    def _take_shared(self, shard: int, version: int, events: Any, began_ms: float) -> None:
        token = self.tokens[shard]
        if events is not None:
            self.sim.counters["watch events delivered by shared waits"] += 1
            if wire.unpack_u64(events[0])[0] <= token:
                raise Violation("wrong-watch", f"the token {token} of shard {shard} has passed the events {events}")
        elif version > token:
            self.sim.counters["tokens advanced by marks"] += 1
            if version in self.sim.commit_checker.writes[shard]:  # otherwise it is the start of an epoch
                self.sim.commit_checker.check_committed(shard, version)
        self._take(shard, token, wire.OK, max(version, token), events, began_ms)

    def _read_marks(self) -> None:
        """Advance the tokens of the unfinished waits from time to time, as `Watch.position` does."""
        for call in self._waits:
            for shard, token in zip(call.shards or (), self.client.core.waits.tokens_of(call) or (), strict=False):
                self._take_shared(shard, token, None, self.sim.clock.now_ms)
        if not self.stopped:
            self.sim.clock.after(MARKS_MS, self._read_marks)
