"""Decide in which order the requests that wait for a lock go on (SAFETY 44, 45, 58). It is a part of `serving.held`.

A blocked request gets a *place*, and waits in it for a limited time. It is then executed as far as the locks allow, and
its other operations are refused. Its place is kept for a while, and the retry continues to wait there.

Invariants:

- A place counts as a lock for the PREPARE steps that arrive, and for the LOCK steps behind it, so nothing starves.
- Requests that take no lock go before all LOCK steps, because they are done at once and delay nobody.
- A compare-and-swap that has waited has usually missed a write. Its client keeps the place for its next write, so that
  a loop of read and compare-and-swap does not starve beside transactions that lock the key.

Only a LOCK step waits while its transaction holds other locks, and a transaction takes those in shard order, so there
is no deadlock.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count
from math import inf
from operator import attrgetter
from typing import Final, NamedTuple

from zkv.core import operations
from zkv.core.key_names import is_line
from zkv.core.keys import moved_to
from zkv.core.node.execution.order import RequestOrder, named_keys
from zkv.core.node.locks.blockers import Blocker, has_outdated_version
from zkv.core.node.replication.primary import Primary
from zkv.core.node.requests.fair_queue import FairQueue, QueuedFrame
from zkv.core.node.requests.replies import PendingReply
from zkv.core.node.requests.request import ClientRequest
from zkv.core.node.storage.locks import Claim, Key
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import user_of
from zkv.core.protocol.steps import TransactionStep, wait_limit_ms
from zkv.core.shares import Shares

MARGIN_MS: Final = 50.0
"""A wait ends this long before the request's deadline, so that the client learns that it was not executed."""
PLACE_MS: Final = 150.0
"""How long a place is kept for a retry, plus a round trip. It exceeds the longest backoff of any client."""
NEXT_SWAP_MS: Final = 20.0
"""How long a place is kept after a compare-and-swap that has waited in vain, plus two round trips."""
MAX_WAITERS: Final = 1024
MAX_WAITING_BYTES: Final = 64 * 1024 * 1024


FindBlocker = Callable[[ClientRequest], Blocker | None]


class Waiter(NamedTuple):
    """A request that waits for a lock."""

    blocker: Blocker
    writes: bool
    arrival: QueuedFrame
    since_ms: float


@dataclass(slots=True, eq=False)
class Place:
    """The place of a request, and of its retries, in the queue."""

    name: Hashable
    number: int
    client: int
    takes_locks: bool
    """Whether the request is a LOCK step."""
    until_ms: float = inf
    """When the wait ends, or when the place is given up if nothing waits in it."""
    claims: Sequence[tuple[int, Claim]] = ()
    size: int = 0
    waiter: Waiter | None = None
    """None while no request waits in it, as when it is kept for a retry."""
    is_for_next_write: bool = False
    """Whether it is kept for its client's next write, after a compare-and-swap that has waited in vain."""
    user: int | None = None


class LockQueue:
    """The waiting requests of one node. `resume` gets each when its wait is over, with what it has waited for."""

    def __init__(self, primary: Primary, order: RequestOrder, resume: Callable[[QueuedFrame, Blocker], None]) -> None:
        self.state = primary.state
        self.primary = primary
        self._order = order
        self._resume = resume
        self._store = self.state.storage.store
        self._locks = self._store.locks
        self.places: dict[Hashable, Place] = {}
        """The places by name, in order. Read-only for other classes."""
        self._by_shard: dict[int, dict[Place, None]] = {}
        self._by_client: dict[int, dict[Place, None]] = {}
        self._lockless = 0
        """The number of places whose requests are not LOCK steps."""
        self._numbers = count()
        self._bytes = 0
        self._place_shares = Shares()
        self._byte_shares = Shares()
        self._map_version = 0

    @property
    def waiting(self) -> list[Waiter]:
        """The requests that wait, in order."""
        return [place.waiter for place in self.places.values() if place.waiter is not None]

    def concerns(self, client: int, shard: int, key: Key) -> bool:
        """Return whether a request that nothing blocks could overtake one that has a place.

        A LOCK step may wait all day, and concerns only the steps of its own transaction, whose key names its place.
        """
        if key in self.places:
            return True
        if self._lockless <= 0:
            return False
        return client in self._by_client or shard in self._by_shard

    @property
    def has_released(self) -> bool:
        """Whether `serve`, which ends each general step of the node, has places to look at."""
        return not self._by_shard.keys().isdisjoint(self._locks.released)

    def after_step(self) -> None:
        """Have the places looked at if a step that was just applied or committed may have ended a wait."""
        if self._lockless:  # only a tick looks at places without claims
            self.state.timer.request()
        elif self.has_released:
            self.state.timer.end_quiet()

    # --- what blocks a step -------------------------------------------------------------------------------------------

    def may_wait(self, op: int | bytes, shard: int, key: bytes) -> bool:
        """Return whether a step waits for the locks of others. If not, it fails on them."""
        # Waiting could deadlock for a PREPARE, or for a transaction that already holds locks in this shard.
        return op != operations.PREPARE and self._locks.find(shard, key) is None

    def blocks_step(self, op: int | bytes, shard: int, key: bytes, claim: Claim) -> bool:
        """Return whether others lock or hold keys that a step needs, or other requests have precedence."""
        locks = self._locks
        if shard in locks.by_shard and locks.conflicts(shard, key, claim):
            return True
        # A transaction that has its locks here is not held up, because the reader may be waiting for it.
        if locks.held and locks.holds_written_key(claim) and locks.find(shard, key) is None:
            return True
        if shard not in self._by_shard:
            return False  # no request waits in this shard
        if op == operations.ATOMIC:
            return False  # it leaves no lock, and so delays nobody
        if locks.find(shard, key) is not None:
            return False  # its transaction already holds locks here
        return self.has_precedence(shard, key, claim)

    def first_blocked(self, op: int | bytes, key: bytes, step: TransactionStep) -> tuple[int, Claim] | None:
        """Return the lowest shard in which a joint step is blocked, with its claim there, or None.

        The step waits only in that shard. If it had precedence in a higher one, a transaction that locks its shards in
        ascending order could hold the first, and wait for this step in the second.
        """
        assert step.shards is not None
        locks = self._locks
        if not locks.held:
            if not (locks.by_shard or self._by_shard):
                return None
            spanned = step.shards.values()
            if locks.by_shard.keys().isdisjoint(spanned) and self._by_shard.keys().isdisjoint(spanned):
                return None
        for shard, claim in Claim.by_shard(step.home, step).items():
            if self.blocks_step(op, shard, name_in(shard, op, key), claim):
                return shard, claim
        return None

    def has_precedence(self, shard: int, key: bytes, claim: Claim) -> bool:
        """Return whether a request waits for a part of `claim`, and goes before the transaction `key`."""
        number = self.places[key].number if key in self.places else inf  # a newcomer is behind all places
        return any(
            at == shard and claim.conflicts_with(other)
            for place in self._by_shard[shard]
            if place.number < number or not place.takes_locks
            for at, other in place.claims
        )

    # --- arriving -----------------------------------------------------------------------------------------------------

    def blocker_to_wait_for(
        self, request: ClientRequest, reply: PendingReply, find_blocker: FindBlocker
    ) -> Blocker | None:
        """Return what blocks a request, if it may wait for that. The caller must then `add` it or refuse it.

        Otherwise make way for it, and return None. The waits that it must not overtake have then been ended.
        """
        name = _name_of(request, reply)
        if name in self.places:
            self._release(self.places[name])  # this request repeats the one that waits there
        if request.writes and request.client in self._by_client:
            self._use_kept_places(request)
        while True:
            place = self.places.get(name)
            blocker = find_blocker(request)
            if blocker is not None and not blocker.is_blocking():
                blocker = None
            if blocker is not None and request.may_be_held:
                return blocker
            # The request is about to run, so its client's earlier writes to the same keys must go first (SAFETY 24).
            # Executing those can change the locks, which is why the loop then looks for a blocker again.
            if request.client not in self._by_client:
                break
            used = named_keys(request) if blocker is None else blocker.free_keys
            if not self._order.end_earlier_waits(request, used):
                break
        if request.op == operations.ABORT:
            self._end_lock_steps(request.keys)
        if place is not None:
            self._leave(place, request, reply, blocker)
        return None

    def _leave(self, place: Place, request: ClientRequest, reply: PendingReply, blocker: Blocker | None) -> None:
        """Keep or give up the place of a request that is about to be served."""
        if blocker is not None and blocker.claims:  # its wait is over, but it is still blocked
            self._keep_for_retry(place, request, reply, blocker)
        elif place.takes_locks:
            place.until_ms = -inf  # the step needs its place while it is executed
            if request.may_be_held:  # otherwise `_release` removes the place
                self.state.timer.request()
        elif not self.keep_for_next_write(place, request):
            self._remove(place)

    def keep_for_next_write(self, place: Place, request: ClientRequest) -> bool:
        """Keep the place of a request that is about to fail for its version, and return whether it was kept."""
        state = self.state
        if not (place.claims and has_outdated_version(self._store, request)):
            return False
        place.is_for_next_write = True
        place.until_ms = state.now_ms + NEXT_SWAP_MS + 2 * state.settings.round_trip_ms
        state.timer.advance(place.until_ms)
        return True

    def _use_kept_places(self, request: ClientRequest) -> None:
        """Give up the places that were kept for this write of their client."""
        kept = [place for place in self._by_client[request.client] if place.is_for_next_write]
        if kept:
            keys = set(named_keys(request))
            for place in kept:
                if any(not keys.isdisjoint(claim.writes) for _, claim in place.claims):
                    self._remove(place)

    def has_room(self, request: ClientRequest, reply: PendingReply) -> bool:
        """Return whether a request has a place, or else whether the node and its user have room for another."""
        if _name_of(request, reply) in self.places:
            return True
        if len(self.places) >= MAX_WAITERS or self._bytes + len(request.arrival.frame) > MAX_WAITING_BYTES:
            return False
        users = self.state.users
        if users.lacks_share(reply.route, self._place_shares, MAX_WAITERS):
            return False
        return not users.lacks_share(reply.route, self._byte_shares, MAX_WAITING_BYTES)

    def add(self, request: ClientRequest, reply: PendingReply, blocker: Blocker) -> None:
        """Let a request for which there is room wait in its place, or in a new one at the end."""
        state = self.state
        name = _name_of(request, reply)
        place = self.places.get(name)
        size = len(request.arrival.frame)
        if place is None:
            place = Place(name, next(self._numbers), request.client, takes_locks=request.op == operations.LOCK)
            self.places[name] = place
            self._by_client.setdefault(place.client, {})[place] = None
            if not place.takes_locks:
                self._lockless += 1
            place.user = user_of(reply.route)
            self._place_shares.add(place.user)
        self._bytes += size - place.size
        self._byte_shares.add(place.user, size - place.size)
        place.size = size
        place.waiter = Waiter(blocker, request.writes, request.arrival, state.now_ms)
        if request.writes:
            self._order.hold(request.arrival, request).end_wait = partial(self._release, place)
        self._set_claims(place, blocker.claims)
        limit_ms = wait_limit_ms(request.op, request.operands)  # 0 unless the client has limited the wait
        if limit_ms:
            place.until_ms = state.now_ms + min(blocker.wait_ms, limit_ms)
        else:
            place.until_ms = min(state.now_ms + blocker.wait_ms, reply.deadline_ms - MARGIN_MS)
        state.timer.advance(place.until_ms)
        state.counters["requests that waited for a lock"] += 1

    def _keep_for_retry(self, place: Place, request: ClientRequest, reply: PendingReply, blocker: Blocker) -> None:
        """Handle a request that is about to be refused for a lock. Keep its place if it will return."""
        state = self.state
        has_own_limit = bool(wait_limit_ms(request.op, request.operands))
        is_last = has_own_limit or state.now_ms >= reply.deadline_ms - MARGIN_MS
        if not is_last:
            reply.busy_cause = wire.KEY_LOCKED
        is_repeated_write = request.writes and not is_last
        if place.takes_locks or is_repeated_write:
            self._set_claims(place, blocker.claims)
            place.until_ms = state.now_ms + PLACE_MS + state.settings.round_trip_ms
            state.timer.advance(place.until_ms)
        else:
            self._remove(place)

    def _end_lock_steps(self, transactions: Sequence[Key]) -> None:
        """End the waiting LOCK steps of transactions that are being aborted, so that they get no lock afterwards."""
        for name in transactions:
            if name in self.places:
                self._release(self.places[name])
            if name in self.places:
                self._remove(self.places[name])

    # --- leaving ------------------------------------------------------------------------------------------------------

    def serve(self, work_queue: FairQueue, *, is_first: bool = False) -> bool:
        """Execute the requests whose locks have been released, while the step has time left. Return whether all were.

        With `is_first`, which the tick sets, one such request is executed even if no time is left.
        """
        released = self._locks.released
        while shards := released & self._by_shard.keys():
            released.clear()
            places = {place for shard in shards for place in self._by_shard[shard]}
            awaited: set[Key] = set()
            for place in sorted(places, key=attrgetter("takes_locks", "number")):
                if place.waiter is None:
                    continue
                writes: Collection[Key] = ()
                if place.takes_locks and place.claims:
                    _, claim = place.claims[0]
                    writes = claim.writes
                if not awaited.isdisjoint(writes):  # it is behind a LOCK that still waits
                    continue
                if not work_queue.may_resume(is_first=is_first):
                    released |= shards  # the next tick continues with them
                    self.state.timer.request()
                    return False
                if place.waiter.blocker.is_blocking():
                    awaited.update(writes)
                else:
                    is_first = False
                    self._release(place)
        return True

    def tick(self, work_queue: FairQueue) -> float:
        """Execute the requests whose wait is over, while the step has time left. Return the time of the next tick."""
        if not self.places:
            return inf
        state = self.state
        if state.map.version != self._map_version:  # a request does not wait for a shard that has moved
            self._map_version = state.map.version
            self._locks.released.update(self._by_shard)
        for place in [place for place in self.places.values() if place.waiter is None]:
            if state.now_ms >= place.until_ms:
                self._remove(place)
        is_done = self.serve(work_queue, is_first=True)
        is_first = True
        for place in list(self.places.values()):
            waiter = place.waiter
            if waiter is None:
                continue
            if place.claims and state.now_ms < place.until_ms:
                continue  # `serve` looks at it when a lock is released
            if not work_queue.may_resume(is_first=is_first):
                state.timer.request()
                return state.now_ms
            if state.now_ms >= place.until_ms or not waiter.blocker.is_blocking():
                is_first = False
                self._release(place)
        if not is_done:
            return state.now_ms
        return max(state.now_ms, min((place.until_ms for place in self.places.values()), default=inf))

    def _release(self, place: Place) -> None:
        """Resume the request in a place, if any. The place is given up unless the request then keeps it."""
        waiter = place.waiter
        place.waiter = None
        if waiter is None:
            return
        place.until_ms = -inf
        if place.takes_locks and _waits_in_line(waiter.blocker):
            self.state.stats.latency.exclude_wait(waiter.arrival.frame, waiter.since_ms, self.state.now_ms)
        if waiter.writes:
            self._order.hold(waiter.arrival).end_wait = None  # it is still held, but no longer for a lock
        self._resume(waiter.arrival, waiter.blocker)
        if place.until_ms == -inf:  # `_leave` has not kept the place
            self._remove(place)

    def _remove(self, place: Place) -> None:
        if self.places.get(place.name) is place:
            del self.places[place.name]
            if not place.takes_locks:
                self._lockless -= 1
                assert self._lockless >= 0, "a place was removed that was never counted"
            self._bytes -= place.size
            assert self._bytes >= 0, "a place has freed more bytes than it took"
            self._place_shares.add(place.user, -1)
            self._byte_shares.add(place.user, -place.size)
            _discard(self._by_client, place.client, place)
            self._set_claims(place, ())

    def _set_claims(self, place: Place, claims: Sequence[tuple[int, Claim]]) -> None:
        for shard, _ in place.claims:
            _discard(self._by_shard, shard, place)
            if shard in self._by_shard and not (claims and place.takes_locks):  # those behind it may be next
                self._locks.released.add(shard)
                self.state.timer.end_quiet()
        place.claims = claims
        for shard, _ in claims:
            self._by_shard.setdefault(shard, {})[place] = None


def name_in(shard: int, op: int | bytes, key: bytes) -> bytes:
    """Return the name under which the joint step `key` asks for locks in `shard`.

    A LOCK has none yet, and its place has the name of its record. An ATOMIC may have an intent in that shard.
    """
    return key if op == operations.LOCK else moved_to(shard, key)


def _waits_in_line(blocker: Blocker) -> bool:
    """Return whether a LOCK step waits for its turn at a `Lock`. Unlike contention, that wait is intended."""
    return all(claim.writes and all(map(is_line, claim.writes)) for _, claim in blocker.claims)


def _name_of(request: ClientRequest, reply: PendingReply) -> Hashable:
    """Return what a request has in common with its retries. A read has nothing, so it does not keep its place."""
    if request.op == operations.LOCK:
        transaction: Key = request.keys[0]
        return transaction
    return (request.client, request.batch) if request.writes else (request.client, reply.request, None)


def _discard(index: dict[int, dict[Place, None]], key: int, place: Place) -> None:
    if key in index:
        index[key].pop(place, None)
        if not index[key]:
            del index[key]
