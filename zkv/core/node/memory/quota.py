"""Keep one namespace within its quota at one primary, by the rules of `budget` (SAFETY 60).

Invariant: the primary admits a write that grows only if the namespace's bytes in its shards, its `reservations` and the
growth together fit into its *allowance*, which is its part of the quota (`zkv.core.quotas`). There are three
exceptions. A cache that exceeds a lowered allowance may replace keys while it shrinks. Short-lived collections, items
that are put back or moved, and workers' writes may exceed the allowance by a part of the quota. A stream that is
trimmed by size is not among the namespace's bytes, and has a separate room of the size of the quota.

Growth counts every integer at its greatest length (`size_in_memory`). A write that replaces an integer can therefore
add up to 8 bytes more than was admitted.

If a write does not fit, `quota_plans` decides whether it waits for a larger allowance, evicts keys or is refused. A
cache that has waited for the manager in vain raises its own allowance, and any other namespace bids for the room of the
other primaries (`tallies`). A transaction that may still abort evicts nothing, and makes its room when it is applied.

After a write has waited in vain, further writes do not wait for the manager or the other primaries. That ends when the
next allowance arrives, or when no write has lacked room for `UNANSWERED_MS`. A wait is in vain only if the write still
lacks room at its end.

Nothing is evicted ahead of need. The manager redistributes the room that a primary frees, so an idle namespace whose
data is uneven would otherwise lose keys until it was even.
"""

from __future__ import annotations

from collections.abc import Container, Sequence, Set
from math import inf
from typing import Any, Final

from zkv.core.keys import split_internal
from zkv.core.node.collections import short_lived
from zkv.core.node.memory.budget import EVICTING, POSTPONED_SHARE, SPARE_THRESHOLD, Budget, Demand, Plan
from zkv.core.node.memory.evictor import (
    EVICTED_AT_ONCE,
    EVICTED_PER_TICK,
    SEARCH_MS,
    TRACK_ACCESS_THRESHOLD,
    WANTED_MS,
    Evictor,
)
from zkv.core.node.memory.growth import quota_growth, size_in_quota
from zkv.core.node.memory.quota_plans import NEARLY_FULL, Planner
from zkv.core.node.memory.tallies import Tallies, wait_ms
from zkv.core.node.storage.locks import Key
from zkv.core.protocol import wire
from zkv.core.protocol.messages import Tally, TallyPull

MARGIN: Final = 0.02
"""The fraction of its allowance that a primary evicts beyond the need, so that most writes evict nothing."""
REQUEST_SHARE: Final = 0.25
"""The fraction of the allowance that one request evicts at most, unless a single write needs more."""
SETTLING_WAITS: Final = 2
"""For this multiple of `wait_ms` after a large transaction, the manager may still be making room for it."""
UNANSWERED_MS: Final = 5000.0
"""A primary that has not asked for room for this long waits again, because the manager may have come back."""
WAITER_MS: Final = 250.0
"""A transaction that has not repeated its step for this long no longer waits for room."""
MAX_WAITERS: Final = 64
RESUME_MS: Final = 5.0
"""Interval between the parts of a search that has found nothing yet."""
SHORT_LIVED_SHARE: Final = 0.1
"""The fraction of the quota by which short-lived collections may exceed the allowance."""
PUT_BACK_SHARE: Final = 0.25
"""The fraction of the quota by which items that are put back may exceed the allowance."""
WORKER_SHARE: Final = 0.25
"""The fraction by which the writes of workers may exceed a quota, so that they can drain the backlog that fills it."""
WAITS_FOR_QUOTA: Final = "the namespace has used this node's part of its quota, and no room has been made yet"


class Quota(Budget):
    """The quota of one namespace at one node."""

    cause_of_waiting = WAITS_FOR_QUOTA

    def __init__(self, name: str, evictor: Evictor) -> None:
        super().__init__(evictor.state)
        self.name = name
        self.evictor = evictor
        self._store = self.state.storage.store
        self._ceiling_bytes = inf
        self._peak_bytes = 0
        self.tallies = Tallies(self.state, name)
        self._planner = Planner(evictor, self.reservations, self.tallies)
        self._shrinking_since_ms: float | None = None
        self._wanted_since_ms = self._unsettled_until_ms = -inf
        self._spared: Container[Key] = ()
        """The keys of the last request that needed room."""
        self._newest: Set[Key] = frozenset()
        """The keys of the last large transaction. Until `_unsettled_until_ms`, only a waiting write evicts them."""
        self._waiters: dict[bytes, tuple[int, float]] = {}
        """Transaction id -> (its growth, the time of its last step), for those that wait for the last of the quota."""

    @property
    def max_bytes(self) -> int:
        """The quota of the whole namespace."""
        return self.state.quotas.table.quotas[self.name]

    @property
    def worker_bytes(self) -> float:
        """The size by which workers may exceed the quota."""
        return WORKER_SHARE * self.max_bytes

    @property
    def has_victims(self) -> bool:
        """Whether evicting may free more room."""
        return self.evictor.has_victims

    @property
    def allowed_bytes(self) -> int:
        """This primary's allowance."""
        return self.state.quotas.allowances[self.name].allowed_bytes

    @property
    def total_bytes(self) -> int:
        """The bytes of the namespace in all shards, as far as this node knows."""
        return self.evictor.own_bytes + self.tallies.others_bytes

    @property
    def is_exceeded(self) -> bool:
        """Whether the namespace has more than its allowance."""
        return self.evictor.own_bytes > self.allowed_bytes

    @property
    def is_eviction_near(self) -> bool:
        """Whether accesses must be recorded for LRU."""
        return self.evictor.own_bytes > TRACK_ACCESS_THRESHOLD * self.allowed_bytes

    @property
    def details(self) -> list[int | str]:
        """[bytes used, quota, namespace] for a NO_ROOM reply."""
        return [self.total_bytes, self.max_bytes, self.name]

    # --- admission ----------------------------------------------------------------------------------------------------

    def growth(self, shard: int, key: Key, old: Sequence[Any], new: Sequence[Any]) -> int:
        """Return the growth to admit for replacing the (value, expiry) `old` by `new`.

        That is the whole size of an entry that outgrows the quota, so that nothing is evicted for it in vain.
        """
        growth = quota_growth(self._store, shard, key, old, new)
        size = 0
        if growth > 0 and old[0] is not None:  # without an old value, the growth is the whole size already
            size = size_in_quota(key, new[0])
        return size if size > self.max_bytes else growth

    def plan(self, growth: int, kept: Set[Key], holder: bytes | None = None, unapplied: int = 0) -> Plan:
        """Return how a write of the current request can get room."""
        if unapplied > 0 and self._may_evict_for(growth):
            return Plan.WAIT  # the next attempt may evict what the earlier writes have stored
        growth += unapplied
        lacking = self._lacking_bytes(growth, holder)
        plan = self._planner.choose(growth, lacking, kept, holder, self.state.quotas.writer)
        if plan is Plan.EVICT_ANYWHERE and not self.tallies.is_exact and self._has_waited():
            return Plan.REFUSE  # the room at the other primaries is only a guess, and a wait for it was in vain
        return plan

    def has_spare_room(self, growth: int) -> bool:
        """Return whether optional data may be added."""
        if self.total_bytes + growth > SPARE_THRESHOLD * self.max_bytes:
            return False  # the namespace as a whole is nearly full
        return self._needed_bytes(growth, None) <= self.allowed_bytes

    def may_hold(self, put_bytes: int, keys: Set[Key]) -> bool:
        """Return False if the entries of a transaction exceed the quota of a cache.

        If they are large, distrust the allowance for a while, so that its keys are not evicted for itself.
        """
        if put_bytes > self.max_bytes and self.evictor.policy != "none":
            return False
        if put_bytes > REQUEST_SHARE * self.max_bytes:
            self._unsettled_until_ms = self.state.now_ms + SETTLING_WAITS * wait_ms(self.state)
            self._newest = keys
        return True

    def defer_evictions(self, growth: int, demand: Demand) -> int | None:
        """Return the status of an open transaction whose evictions could follow its commit, or None if they cannot."""
        if self.evictor.policy == "none":
            return None
        holder = demand.holder
        plan = self.plan(growth, demand.kept, holder)
        if plan in (Plan.ASK, Plan.REFUSE):  # evictions are either needless or of no use
            return None
        if plan is not Plan.WAIT:
            # The evictable keys must also suffice for the transactions whose evictions are already postponed.
            others = self.reservations.postponed_by_others(holder)
            if others:
                plan = self.plan(growth + others, demand.kept, holder)
        if plan is Plan.WAIT:
            return wire.BUSY
        # In both of these cases, its own locks might prevent the evictions for earlier transactions.
        if plan is Plan.REFUSE:
            return wire.CONFLICT
        if self.is_exceeded and self.total_bytes > (1 + POSTPONED_SHARE) * self.max_bytes:
            return wire.CONFLICT
        return wire.OK

    def answer(self, pull: TallyPull) -> Tally:
        """Return the answer to the question of another primary."""
        reservations = self.reservations
        self.state.quotas.is_report_wanted = True
        reservations.update()
        evictable = int(self.evictor.evictable_bytes(pull.enough_bytes, is_for_quota=True))
        stored_bytes = self.evictor.own_bytes
        reserved_bytes = reservations.bytes
        postponed_bytes = reservations.postponed_by_others(None)
        held_bytes = None
        if pull.spare_bytes is not None:  # the question carries a bid
            held_bytes = self._give_way(pull.spare_bytes)
        return Tally(
            self.name,
            pull.number,
            stored_bytes,
            reserved_bytes,
            postponed_bytes,
            wanted_bytes=self._approved_bytes,
            evictable_bytes=evictable,
            held_bytes=held_bytes,
        )

    def _give_way(self, spare_bytes: int) -> int:
        """Give up the unused room beyond `spare_bytes` for another primary's bid, and return what this one holds."""
        if self.name in self.state.quotas.provisional:
            return self.max_bytes  # its keys are not counted yet
        used_bytes = self.evictor.own_bytes + self.reservations.bytes
        if used_bytes + self._wanted_bytes <= max(self.allowed_bytes, self.tallies.bid_bytes):
            spare_bytes = max(spare_bytes, self._wanted_bytes)  # or two writes could take the room from each other
        self.state.quotas.lower_allowance(self.name, used_bytes + spare_bytes)
        return max(used_bytes, self.allowed_bytes, self.tallies.limit_bid(used_bytes + spare_bytes))

    def _count_refusal(self) -> None:
        self.state.quotas.refused[self.name] += 1

    def _let_transaction_wait(self, growth: int, holder: bytes) -> int:
        if not self._may_wait(growth, holder):
            return self.refuse()
        reserved = self.reservations.reserved_by_others(holder)
        if reserved > 0 and self.borrowed_bytes(growth, holder) > 0 and not self.has_victims:
            return wire.CONFLICT  # it can get room only once another transaction has aborted
        return super()._let_transaction_wait(growth, holder)

    def _may_wait(self, growth: int, holder: bytes) -> bool:
        """Return whether a transaction has a chance beside those that wait already.

        A transaction needs room at several primaries at once. If many compete for the last of a quota, the manager
        moves that room from one to the next, and they time out before any has all of it or is refused.
        """
        state = self.state
        total_bytes = self.total_bytes
        if self.evictor.policy != "none" or total_bytes + growth <= NEARLY_FULL * self.max_bytes:
            return True
        transaction = split_internal(holder)[1]
        since_ms = state.now_ms - WAITER_MS
        waiters = {name: (size, step_ms) for name, (size, step_ms) in self._waiters.items() if step_ms > since_ms}
        self._waiters = waiters
        if waiters and transaction not in waiters:
            own_share = len(self.evictor.primary.active) / state.settings.shards
            wanted_bytes = (growth + sum(size for size, _ in waiters.values())) / own_share  # at all primaries
            if total_bytes + wanted_bytes > self.max_bytes:
                return False
        if transaction in waiters or len(waiters) < MAX_WAITERS:
            waiters[transaction] = growth, state.now_ms
        return True

    def _waits_for_locks(self, growth: int) -> bool:
        is_full = self.total_bytes + growth > self.max_bytes
        return is_full and self.evictor.has_only_pinned and not self._others_may_evict()

    def admit_short_lived(self, shard: int, key: Key, growth: int) -> int:
        """Like `admit`, for a short-lived collection. Its writes evict nothing, and may wait for the trimmer."""
        if not self.state.key_rules.is_trimmed_by_size(key):
            if growth <= 0 or self._lacking_bytes(growth) <= SHORT_LIVED_SHARE * self.max_bytes:
                return wire.OK
            return self.refuse()
        if growth > self.max_bytes:
            return self.refuse()
        size = short_lived.stored_bytes(self.state, shard, key)
        if size + growth <= self.max_bytes or size <= short_lived.kept_bytes(self.state, key):
            return wire.OK
        short_lived.hasten_trimmer(self.state, shard, key)
        return wire.BUSY

    def borrowed_bytes(self, growth: int, holder: bytes | None = None) -> float:
        """Return by how much the namespace would exceed its quota after a write, as far as this node knows."""
        return self.total_bytes + self.reservations.reserved_by_others(holder) + growth - self.max_bytes

    def lends(self, growth: int, excess: float, holder: bytes | None) -> bool:
        """Also limit the excess over this primary's allowance, because its figure of the others' bytes may be old."""
        is_within_share = self._lacking_bytes(growth, holder) <= excess * self.worker_bytes
        return is_within_share and super().lends(growth, excess, holder)

    def _can_supply(self, growth: int, holder: bytes | None) -> bool:
        lacking = self._lacking_bytes(growth, holder)
        if self.evictor.evictable_bytes(lacking, is_for_quota=True) >= lacking:
            return True
        return self.borrowed_bytes(growth, holder) <= (NEARLY_FULL - 1) * self.max_bytes  # other primaries have room

    def may_put_back(self, growth: int) -> bool:
        """Return whether popped items may return although other writes have taken their room."""
        most_bytes = max(self.allowed_bytes + PUT_BACK_SHARE * self.max_bytes, self._peak_bytes)
        return self.evictor.own_bytes + growth <= most_bytes

    def _needed_bytes(self, growth: int, holder: bytes | None) -> int:
        """Return the allowance with which a write fits."""
        return self.evictor.own_bytes + self.reservations.reserved_by_others(holder) + growth

    def _lacking_bytes(self, growth: int, holder: bytes | None = None) -> float:
        """Return by how much a write would exceed the limit."""
        lacking = self.evictor.own_bytes + growth - self._limit_bytes()
        if not self.reservations:
            return lacking
        if lacking + self.reservations.bytes > 0:
            self.reservations.update()
        return lacking + self.reservations.reserved_by_others(holder)

    def _limit_bytes(self) -> float:
        """Return the allowance, or for a cache that exceeds it a limit that falls as `tick` evicts."""
        own_bytes = self.evictor.own_bytes
        allowed_bytes = self.allowed_bytes
        if own_bytes > allowed_bytes and self.evictor.has_victims:
            self._ceiling_bytes = max(allowed_bytes, min(self._ceiling_bytes, (1 + MARGIN) * own_bytes))
            return self._ceiling_bytes
        self._ceiling_bytes = max(allowed_bytes, own_bytes)
        return allowed_bytes

    def _want(self, growth: int, holder: bytes | None, unapplied: int = 0) -> None:
        now_ms = self.state.now_ms
        if not self._wanted_bytes or now_ms >= self._wanted_until_ms:
            self._end_wait()
            self._wanted_since_ms = now_ms
        elif growth > self._wanted_bytes and self._lacking_bytes(self._wanted_bytes) <= 0:
            self._wanted_since_ms = now_ms  # the earlier writes have their room, so their wait is over
        super()._want(growth, holder)
        if self.evictor.policy != "none":
            # The whole growth is asked for. The manager may expect this primary to evict all that it uses, but a
            # reservation cannot be evicted.
            self.state.timer.request()
            self._ask(growth)
            return
        # The manager counts what a transaction has reserved as used already.
        self._ask(growth if holder is None else growth - self.reservations.reserved_by(holder))
        if self._has_waited():
            self.tallies.bid(self._needed_bytes(unapplied + growth, holder))

    def _ask(self, growth: int) -> None:
        """Ask the manager for the room for a write."""
        quotas = self.state.quotas
        if self._has_waited():
            quotas.unanswered_ms[self.name] = self.state.now_ms
        quotas.ask(self.name, self.evictor.own_bytes, growth)

    def _has_waited(self) -> bool:
        """Return whether a write has waited for the manager or the other primaries in vain since their last news."""
        now_ms = self.state.now_ms
        unanswered_ms = self.state.quotas.unanswered_ms
        is_overdue = self._wanted_since_ms + wait_ms(self.state) <= now_ms < self._wanted_until_ms
        if is_overdue and self._wanted_bytes and self._lacking_bytes(self._wanted_bytes) > 0:
            unanswered_ms[self.name] = now_ms
        return now_ms < unanswered_ms.get(self.name, -inf) + UNANSWERED_MS

    def _others_may_evict(self) -> bool:
        return self.evictor.policy != "none" and self.total_bytes > self.evictor.own_bytes and not self._has_waited()

    # --- eviction -----------------------------------------------------------------------------------------------------

    @property
    def _request_bytes(self) -> float:
        return REQUEST_SHARE * self.allowed_bytes

    def _may_evict_for(self, growth: int) -> bool:
        return self.evictor.policy != "none" and growth <= self.max_bytes

    def _make_room(self, growth: int, spared: Set[Key], holder: bytes | None) -> bool:
        lacking = self._lacking_bytes(growth, holder)
        if lacking <= 0:
            return True
        self._spared = spared
        plan = self.plan(growth, spared, holder)
        if plan is Plan.REFUSE:
            return False
        if plan is not Plan.WAIT:
            self._ask(growth)
        if plan in EVICTING:
            self._evict(lacking, EVICTED_AT_ONCE, spared)
        if plan in (Plan.ASK, Plan.EVICT_ANYWHERE) and self._has_waited():
            self._raise_allowance(growth, holder)
        return True

    def _raise_allowance(self, growth: int, holder: bytes | None) -> None:
        """Take the room for a write without the manager, unless the namespace already exceeds its quota."""
        needed = self._needed_bytes(growth, holder)
        if self.allowed_bytes < needed <= self.max_bytes and self.total_bytes <= self.max_bytes:
            self.state.quotas.raise_allowance(self.name, needed)
            self.state.counters["allowances raised without the manager"] += 1

    def evict_for_committed(self, growth: int, written: Set[Key], holder: bytes) -> None:
        """Make room for a transaction that is about to be applied. The next ticks evict whatever is still lacking."""
        lacking = self._lacking_bytes(growth, holder)
        if growth > 0 and lacking > 0 and self.evictor.policy != "none":
            if self._planner.choose(growth, lacking, written, holder, None) in EVICTING:
                self._ask(growth)
                self._evict(lacking, EVICTED_AT_ONCE, written)
            self._spared = written
            self._wanted_until_ms = self.state.now_ms + WANTED_MS
            self.state.timer.request()

    def evicts_in_ticks_for(self, growth: int) -> bool:
        """Have the next ticks evict for a write, if that is all it lacks. Return whether the write should wait."""
        lacking = self._lacking_bytes(growth)
        if growth > self._request_bytes or self.is_exceeded or lacking <= 0:
            return False
        plan = self._planner.choose(growth, lacking, frozenset(), None, None)
        if plan is Plan.EVICT_HERE:
            self._want(growth, None)
            self._approved_bytes = max(self._approved_bytes, growth)
        return plan in (Plan.EVICT_HERE, Plan.WAIT)

    def tick(self) -> float:
        """Evict keys beyond the allowance, and for the writes that wait. Return the time of the next tick."""
        now_ms = self.state.now_ms
        evictor = self.evictor
        self._peak_bytes = max(self._peak_bytes, evictor.own_bytes)
        if self.reservations:
            self.reservations.update()
        self._forget_old_waits()
        if now_ms >= self._wanted_until_ms:
            self._spared = ()
        if now_ms >= self._unsettled_until_ms:
            self._newest = frozenset()
        if evictor.policy == "none":
            return inf
        excess = self._excess_bytes()
        if excess <= 0:
            return inf
        is_wanted = self._approved_bytes > 0
        if not is_wanted and self.state.peers.is_backlogged:
            return now_ms + RESUME_MS  # other writes would wait behind the evictions
        spared = self._spared_in_tick(is_wanted=is_wanted)
        if self._evict(excess, EVICTED_PER_TICK, spared, include_recent=is_wanted):
            return now_ms
        return now_ms + RESUME_MS if evictor.has_victims else inf

    def _spared_in_tick(self, *, is_wanted: bool) -> Container[Key]:
        """Return the keys that a tick must not evict. `is_wanted` means that it evicts for a write that waits here."""
        # The keys that are being written go last, because the other primaries may have keys that are used less.
        fits_quota = is_wanted and self.total_bytes + self._approved_bytes <= self.max_bytes
        spared = self._spared if self._others_may_evict() or fits_quota else self._kept
        if not self._newest or is_wanted:
            return spared
        # The keys of the last large transaction stay, unless a write waits at another primary.
        others = self.tallies.get(None)
        if others is not None and others.wanted_bytes:
            return spared
        return self._newest

    def _excess_bytes(self) -> float:
        """Return how much to evict now. The manager may have lowered the allowance for a need that has passed."""
        now_ms = self.state.now_ms
        evictor = self.evictor
        wanted = self._approved_bytes
        needed = wanted + self.reservations.bytes if wanted else 0
        excess = evictor.own_bytes - self.allowed_bytes + needed
        if excess > 0 and not evictor.has_victims and now_ms >= self._searched_ms + SEARCH_MS:
            self._searched_ms = now_ms
            evictor.evictable_bytes(1, is_for_quota=True)  # this updates `has_victims`
        if excess <= 0 or not evictor.has_victims:
            self._shrinking_since_ms = None
            return 0
        if self._shrinking_since_ms is None:
            self._shrinking_since_ms = now_ms
        is_unsettled = now_ms < self._unsettled_until_ms + wait_ms(self.state)  # see `may_hold`
        kept_share = 1 if is_unsettled and not wanted else NEARLY_FULL
        return min(excess, self._planner.surplus_bytes(wanted, self._shrinking_since_ms, kept_share))

    def _evict(self, excess_bytes: float, limit: int, spared: Container[Key], *, include_recent: bool = True) -> int:
        self._searched_ms = self.state.now_ms
        margin = MARGIN * max(0, self.allowed_bytes)
        return self.evictor.evict(excess_bytes, limit, spared, include_recent=include_recent, quota_margin=margin)
