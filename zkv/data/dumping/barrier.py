"""Fixes the moment that a dump shows, and has the nodes keep their shards as they were then (SAFETY 49).

`zkv.core.node.dumps.dump_barrier` is the nodes' part. This module does no I/O: its methods are procedures
(`zkv.client.plans`).

A dump's operations (docs/internals/protocol.md) name their shards, have the dump's prefix as their key, and are
reads. A *round* sends BARRIER to all shards, with a `Round` as its value. Each reply's value is
`[has prepared transactions, has tuple keys, position]`. The operand is a time of at most 5000 ms, for which the node
answers BUSY to a LOCK or PREPARE that would create a record. The next round ends that time early.

1. Send DRAIN with the time 0, so that no node pauses before all have answered. A node that has no room for another dump
   appends `true` to its values. In that case, send RELEASE, and start again later.
2. Repeat DRAIN until no transaction is prepared.
3. Send HOLD. The nodes also defer writes for the time in the operand. If a transaction is prepared, return to step 2.
4. Send CONFIRM with the time 0. A shard reports its position from step 3 again only if no client has written a dumped
   key since. If one reports another position, start again.
5. Read each shard with SCAN_FROZEN, adding 2**42 to the value. If a page has another position, start again.
6. Meanwhile, send RELEASE to one shard of each primary every few seconds. The operand is the lowest shard that the dump
   still needs, and at the end the number of shards. A node keeps copies of shards for the clients that have most
   recently sent BARRIER or RELEASE.

With 2**42, the prefix of a namespace selects all its keys; the empty name stands for those outside namespaces. A
SCAN_FROZEN of `keys.EPHEMERAL_LIST` lists the ephemeral keys, with the value false for those already deleted.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from contextlib import suppress
from math import inf
from typing import Any, Final, NamedTuple

from zkv.client.internal.plans import Many, Pause, Step, call_error
from zkv.core import operations
from zkv.core.backoff import backoff_delay
from zkv.core.client.calls import Call
from zkv.core.durations import Duration
from zkv.core.protocol.dump_rounds import CONFIRM, DRAIN, HOLD, Round
from zkv.core.shardmap import ShardMap
from zkv.errors import ProtocolError, Unavailable, ZkvError

PAUSE_MS: Final = 50
"""How long a node pauses if the next round does not arrive, and how long an attempt waits for open transactions."""
PAUSE_ROUNDS: Final = 4
DRAIN_ROUNDS: Final = 10
"""After the first attempt, those times are at least so many of the fastest rounds, which distant nodes need."""
SHORT_ATTEMPTS: Final = 5
"""So many attempts outlast the transaction of a dead client. Each further one doubles the times."""
POLL_S: Final = 0.002
FIRST_RETRY_S: Final = 0.1
MAX_RETRY_S: Final = 5.0
"""The delay before another attempt, or another cut, doubles up to this limit. Nothing is paused meanwhile."""
TURN_POLL_S: Final = 1.0
TURN_POLLS: Final = 600
"""How often a dump asks whether other dumps have ended, if the nodes have no room for it."""
RENEW_MS: Final = 2000.0
"""Interval at which the nodes are told which copies the dump still needs."""
RELEASE_TIMEOUT_S: Final = 1.0


class Cut(NamedTuple):
    """The state of the cluster at a moment at which every transaction was applied entirely or not at all."""

    positions: Sequence[int]
    """The position of each shard."""
    is_crowded: bool = False
    """Whether a node is busy with too many other dumps."""

    def fits(self, shard: int, position: int) -> bool:
        """Return whether a shard with this position is as it was in the cut."""
        return position == self.positions[shard]


class _ShardState(NamedTuple):
    """The value of the reply to a BARRIER."""

    has_prepared: bool
    has_tuples: bool
    position: int
    is_crowded: bool = False


def _agree(held: Cut, confirmed: Cut) -> bool:
    """Return whether no shard has changed between two rounds."""
    return all(held.fits(shard, position) for shard, position in enumerate(confirmed.positions))


def _delay_after(failures: int) -> Pause:
    return Pause(backoff_delay(FIRST_RETRY_S, failures - 1, MAX_RETRY_S))


class Barrier:
    """Sends the requests of one dump."""

    def __init__(
        self, manager: str, shard_map: ShardMap, timeout_s: Duration | None, clock: Callable[[], float], prefix: str
    ) -> None:
        """`timeout_s` applies to each request, `clock` returns milliseconds, and `prefix` names what is dumped."""
        self._prefix = prefix
        self._manager = manager
        self._map = shard_map
        self._timeout_s = timeout_s
        self._clock = clock
        self._released_ms = clock()
        self._round_number = int(1000 * clock())
        """It starts above the numbers of the client's earlier dumps."""
        self._fastest_ms = inf
        """The duration of the fastest round. Unlike that of the last round, a silent node cannot increase it."""
        self._cuts = 0

    def find_cut(self, attempts: int) -> Generator[Step, Any, Cut]:
        """Pause the writes of all nodes at once, and return the cut. Raises ZkvError."""
        if self._cuts:  # shards may still be moving
            yield _delay_after(self._cuts)
        self._cuts += 1
        for attempt in range(attempts):
            if attempt:
                yield _delay_after(attempt)
            cut = yield from self._attempt(attempt)
            if cut is not None:
                return cut
            yield from self._round(DRAIN, 0)
        raise Unavailable(
            f"in {attempts} attempts, a transaction stayed open or a node answered too late: nothing was saved; "
            "`zkv status` shows the oldest transaction and the state of the nodes, retry when the cluster is stable"
        )

    def _attempt(self, attempt: int) -> Generator[Step, Any, Cut | None]:
        """Return a cut, or None if transactions stay open or a pause has ended too early."""
        has_prepared = yield from self._wait_for_turn()
        round_ms = self._fastest_ms if attempt else 0.0
        factor = 2 ** max(0, attempt + 1 - SHORT_ATTEMPTS)
        pause_ms = int(factor * max(PAUSE_MS, PAUSE_ROUNDS * round_ms))
        deadline_ms = self._clock() + factor * max(PAUSE_MS, DRAIN_ROUNDS * round_ms)
        while True:
            kind = DRAIN if has_prepared else HOLD
            cut, has_prepared = yield from self._round(kind, pause_ms)
            if kind == HOLD and not has_prepared:
                confirmed, _ = yield from self._round(CONFIRM, 0)
                return cut if _agree(cut, confirmed) else None
            if has_prepared and self._clock() >= deadline_ms:
                return None
            if has_prepared and kind == DRAIN:
                yield Pause(POLL_S)

    def _wait_for_turn(self) -> Generator[Step, Any, bool]:
        """Wait until all nodes have room for this dump, and return whether a transaction is prepared."""
        for _ in range(TURN_POLLS):
            cut, has_prepared = yield from self._round(DRAIN, 0)
            if not cut.is_crowded:
                return has_prepared
            yield from self.release(len(cut.positions))  # two dumps must not each keep a place that the other needs
            yield Pause(TURN_POLL_S)
        raise Unavailable("too many other dumps are running: nothing was saved, retry when they have ended")

    def _round(self, kind: int, pause_ms: int) -> Generator[Step, Any, tuple[Cut, bool]]:
        """Send BARRIER to all shards. Return what they report, and whether any has a prepared transaction."""
        self._round_number += 1
        count = len(self._map.shards)
        sent_ms = self._clock()
        value = Round(self._round_number, kind).packed()
        _, replies = yield self.plan(operations.BARRIER, range(count), [value] * count, [pause_ms] * count)
        self._fastest_ms = min(self._fastest_ms, self._clock() - sent_ms)
        if not all(type(reply) is list and len(reply) >= 3 for reply in replies):
            raise ProtocolError("a node replied to a barrier with a malformed state")
        states = [_ShardState(*reply[: len(_ShardState._fields)]) for reply in replies]
        cut = Cut([state.position for state in states], any(state.is_crowded for state in states))
        return cut, any(state.has_prepared for state in states)

    def renew(self, first_needed: int) -> Generator[Step, Any, None]:
        """Call `release` if that is due, so that the nodes know that the dump is still running."""
        if self._clock() >= self._released_ms + RENEW_MS:
            yield from self.release(first_needed)

    def release(self, first_needed: int) -> Generator[Step, Any, None]:
        """End any pause, and let the nodes drop their copies of the shards before `first_needed`."""
        shards = [owned[0] for owned in self._map.by_primary.values()]
        with suppress(ZkvError):  # both also expire
            yield self.plan(operations.RELEASE, shards, None, [first_needed] * len(shards))
        self._released_ms = self._clock()

    def plan(
        self, op: int, shards: Sequence[int], values: Sequence[Any] | None, operands: Sequence[int]
    ) -> Many[tuple[list[int], Sequence[Any]]]:
        """Return a plan that sends an operation to each of `shards`, and returns versions and results."""
        timeout_s = RELEASE_TIMEOUT_S if op == operations.RELEASE else self._timeout_s
        return Many(
            op,
            [self._prefix] * len(shards),
            self._columns,
            values=values,
            operands=operands,
            shards=list(shards),
            timeout_s=timeout_s,
            stored=True,
        )

    def _columns(self, call: Call, shard_map: ShardMap) -> tuple[list[int], Sequence[Any]]:
        if shard_map.cluster != self._map.cluster:  # its positions could equal those of the cut by chance
            raise Unavailable("another cluster has replaced the one that was being dumped: nothing was saved")
        self._map = shard_map
        if call.failures:
            raise call_error(call, self._manager)
        versions, results, _statuses, _sources = call.columns()
        return list(versions), results
