"""Define a *budget*, which is a limit on the bytes that writes may add, and decide what happens to a write at it.

The memory limit, each quota and a full disk are budgets. A subclass says how it measures a write and how it gets room.
These rules hold for all of them (SAFETY 60, 71):

1. A write whose *growth* is not positive is never refused, except for a pop whose item a worker could not record.
2. A write that does not fit waits if the budget can get room for it. Otherwise it is refused, and nothing is evicted.
3. A full budget that cannot evict *lends* a bounded room to moves and to the bookkeeping of workers (see
   `zkv.core.key_rules`). A worker would otherwise lose the job that it has popped.
4. A transaction never waits for room that only the end of a transaction can bring.

A write waits at its client, which gets the status BUSY and tries again.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence, Set
from enum import IntEnum, auto
from math import inf
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from zkv.core.limits import POP_EXCESS, WHOLE_EXCESS
from zkv.core.node.memory.evictor import WANTED_MS
from zkv.core.node.memory.growth import leading_sums
from zkv.core.node.memory.reservations import Reservations, intents_of
from zkv.core.node.state import NodeState
from zkv.core.node.storage.locks import Key
from zkv.core.protocol import wire

SPARE_THRESHOLD: Final = 0.8
"""Optional data is stored only below this fraction of the memory limit and of the quota."""
POSTPONED_SHARE: Final = 0.1
"""The fraction of a budget beyond which the admission of no further transaction is postponed."""


class Plan(IntEnum):
    """How a write that does not fit gets room. Of several full budgets, that with the lowest plan is asked first."""

    REFUSE = auto()
    WAIT = auto()
    """That is not known until the other primaries have answered, or earlier writes have got their room."""
    ASK = auto()
    """The quota has room, which the manager must move to this primary."""
    EVICT_ANYWHERE = auto()
    """This primary cannot evict enough, so the manager must lower the allowances of others."""
    EVICT_HERE = auto()
    """This primary evicts whatever the memory that is about to be freed does not supply."""


EVICTING: Final = Plan.EVICT_HERE, Plan.EVICT_ANYWHERE


class Demand(NamedTuple):
    """What the budgets must know about a write, besides its growth in each."""

    kept: Set[Key] = frozenset()
    """The keys that are not evicted while it waits."""
    spared: Set[Key] | None = None
    """The keys that are not evicted for it now. None means that nothing is, because its request has taken versions."""
    holder: bytes | None = None
    """The internal key of its transaction, if that holds locks or is about to."""
    excess: float = 0
    """The part of the room for workers that it may use, because of its keys or because it moves data."""
    adds_data: bool = True
    """False if it only removes data or sets TTLs."""
    pops: bool = False
    puts_back: bool = False
    """Whether it returns the items of a cancelled pop."""
    transient_bytes: int = 0
    """The memory that it needs for a moment besides its growth."""
    is_intent: bool = False
    """Whether that memory is its intent, which stays until its transaction ends."""
    unapplied: Mapping[Budget, int] = MappingProxyType({})
    """The growth of the admitted writes of its request that are not in the store yet."""


class Budget(ABC):
    """One limit at one primary. `kept`, `spared` and `holder` are always as in `Demand`."""

    cause_of_waiting = ""
    """What a reply names when `admit` has returned BUSY."""
    evicts_ahead = False
    """Whether it evicts ahead of need, so that the commit of a transaction need not."""

    def __init__(self, state: NodeState) -> None:
        self.state = state
        self._locks = state.storage.store.locks
        self.reservations = Reservations(self._locks)
        self.has_refused = False
        """Whether this budget has refused the last write that grows."""
        self._wanted_bytes = 0
        """The largest growth of the writes that wait."""
        self._approved_bytes = 0
        """The largest growth of those for which keys may be evicted."""
        self._kept: Set[Key] = frozenset()
        """The keys that the last of those needs."""
        self._kept_until_ms = -inf
        """Only the retries of that write extend this time. Other writes may be waiting for the room of those keys."""
        self._wanted_until_ms = self._searched_ms = -inf

    # --- what each kind of budget defines -----------------------------------------------------------------------------

    @property
    @abstractmethod
    def max_bytes(self) -> float:
        """The size up to which ordinary writes are admitted."""

    @property
    @abstractmethod
    def worker_bytes(self) -> float:
        """The size of the room for workers."""

    @property
    @abstractmethod
    def details(self) -> Sequence[int | str]:
        """The value of a NO_ROOM reply."""

    @abstractmethod
    def growth(self, shard: int, key: Key, old: Sequence[Any], new: Sequence[Any]) -> int:
        """Return the growth of replacing the (value, expiry) `old` by `new`."""

    @abstractmethod
    def has_spare_room(self, growth: int) -> bool:
        """Return whether optional data may be added. It must cause no eviction, and leave room for other writes."""

    @abstractmethod
    def _lacking_bytes(self, growth: int, holder: bytes | None = None) -> float:
        """Return by how much a write exceeds the room that this primary has now."""

    @abstractmethod
    def borrowed_bytes(self, growth: int, holder: bytes | None = None) -> float:
        """Return how much of the room for workers would be in use after a write."""

    # --- what a budget defines if it can get room ---------------------------------------------------------------------

    @property
    def has_victims(self) -> bool:
        """Whether evicting may free more room."""
        return False

    def plan(self, growth: int, kept: Set[Key], holder: bytes | None = None, unapplied: int = 0) -> Plan:
        """Return how a write of the current request can get room."""
        return Plan.REFUSE

    def may_hold(self, put_bytes: int, keys: Set[Key]) -> bool:
        """Return False if a cache could not hold the entries of a transaction in all shards, even if it were empty."""
        return True

    def defer_evictions(self, growth: int, demand: Demand) -> int | None:
        """Return the status of an open transaction whose evictions could follow its commit, or None if they cannot."""
        return None

    def evict_for_committed(self, growth: int, written: Set[Key], holder: bytes) -> None:  # noqa: B027
        """Make room for a transaction that is about to be applied."""

    @property
    def _request_bytes(self) -> float:
        """The most that one request evicts, unless a single write needs more."""
        return 0

    def _may_evict_for(self, growth: int) -> bool:
        """Return False if the policy forbids evictions, or a write is too large for them to help."""
        return False

    def _make_room(self, growth: int, spared: Set[Key], holder: bytes | None) -> bool:
        """Evict for `growth` as far as is needed and possible now. Return False if it would not fit in any case."""
        return False

    def _can_supply(self, growth: int, holder: bytes | None) -> bool:
        """Return whether a worker's write can get ordinary room, so that it need not borrow any."""
        return False

    def _waits_for_locks(self, growth: int) -> bool:
        """Return whether a write can get room only by the eviction of locked keys."""
        return False

    # --- admission ----------------------------------------------------------------------------------------------------

    def has_room(self, growth: int, holder: bytes | None = None) -> bool:
        """Return whether any writes that grow by at most `growth` are admitted. The caller then executes them."""
        if growth <= 0:
            return True
        if self._lacking_bytes(growth, holder) > 0:
            return False
        self.has_refused = False
        if 0 < self._wanted_bytes <= growth:
            self._end_wait()
        return True

    def fits(self, growth: int, demand: Demand) -> bool:
        """Return whether a write is admitted without evictions or waiting."""
        if growth <= 0:
            return True
        growth += demand.unapplied.get(self, 0)
        if self.has_room(growth, demand.holder):
            return True
        if demand.puts_back and self.may_put_back(growth):
            return True
        return self.lends(growth, self._excess_for(demand), demand.holder)

    def may_put_back(self, growth: int) -> bool:
        """Return whether popped items may return although other writes have taken their room."""
        return self.lends(growth, WHOLE_EXCESS, None)

    def has_room_for_record(self) -> bool:
        """Return whether a worker that pops a job now can record it afterwards, which takes a little more room."""
        return self.has_victims or self.borrowed_bytes(0) <= POP_EXCESS * self.worker_bytes

    def _excess_for(self, demand: Demand) -> float:
        """Return the part of the room for workers that a write may use."""
        return demand.excess

    def lends(self, growth: int, excess: float, holder: bytes | None) -> bool:
        """Return whether a write that does not fit is admitted to the part `excess` of the room for workers."""
        if not excess or self._can_supply(growth, holder):
            return False
        return self.borrowed_bytes(growth, holder) <= excess * self.worker_bytes

    def admit(self, growth: int, demand: Demand) -> int:
        """Get room for a write that does not fit. Return OK, BUSY, NO_ROOM, or CONFLICT if it must begin again."""
        holder = demand.holder
        unapplied = demand.unapplied.get(self, 0)
        if demand.spared is not None:
            self.evict_for([growth], demand.spared, holder)
        if self.has_room(unapplied + growth, holder):
            return wire.OK
        plan = self.plan(growth, demand.kept, holder, unapplied)
        if plan is Plan.REFUSE:
            return self.refuse()
        if plan is not Plan.WAIT:
            self._want(growth, holder, unapplied)
        if plan in EVICTING:
            self._approved_bytes = max(self._approved_bytes, growth)
            self._kept = demand.kept
        if demand.kept == self._kept:
            self._kept_until_ms = self.state.now_ms + WANTED_MS
        return wire.BUSY if holder is None else self._let_transaction_wait(growth, holder)

    def refuse(self) -> int:
        """Record that a write is refused, and return NO_ROOM."""
        self.has_refused = True
        self._count_refusal()
        return wire.NO_ROOM

    def _count_refusal(self) -> None:
        self.state.stats.refused += 1

    def evict_for(self, growths: Sequence[int], spared: Set[Key], holder: bytes | None = None) -> None:
        """Evict keys other than `spared`, if the policy allows it, so that writes with these growths are admitted.

        Evictions take versions, so this must precede the allocation of the writes' versions. One request must not evict
        much at once, and the client retries the writes that do not fit.
        """
        possible = [growth for growth in growths if growth > 0]
        if possible and not self._may_evict_for(max(possible)):
            possible = list(filter(self._may_evict_for, possible))
        for need in leading_sums(possible, self._request_bytes):
            if self._make_room(need, spared, holder):
                return

    # --- waiting ------------------------------------------------------------------------------------------------------

    def _let_transaction_wait(self, growth: int, holder: bytes) -> int:
        """Return BUSY, unless transactions would then wait for each other, or one for itself (rule 4)."""
        if not self._waits_for_locks(growth):
            return wire.BUSY
        return wire.CONFLICT if self._other_intent_bytes(holder) else self.refuse()

    def _other_intent_bytes(self, holder: bytes | None) -> int:
        """Return the size of the records and intents of all transactions except that of `holder`."""
        own = () if holder is None else intents_of(self._locks, holder)
        return self._locks.size - sum(len(each.packed) for each in own)

    def _want(self, growth: int, holder: bytes | None, unapplied: int = 0) -> None:
        """Make room for a write that does not fit, until it stops being repeated."""
        self._wanted_bytes = max(self._wanted_bytes, growth)
        self._wanted_until_ms = self.state.now_ms + WANTED_MS

    def _end_wait(self) -> None:
        self._wanted_bytes = self._approved_bytes = 0

    def _forget_old_waits(self) -> None:
        """Stop making room for the writes that are no longer repeated."""
        if self._wanted_bytes and self.state.now_ms >= self._wanted_until_ms:
            self._end_wait()
        if self.state.now_ms >= self._kept_until_ms:
            self._kept = frozenset()
