"""Decides which nodes should hold each shard, and moves shards there in steps.

After failures `reconfigure` leaves each shard to its surviving members. Then the manager steers: it keeps a *target*,
one set per shard, and changes shards step by step (`moves`) until all have reached it. The target is computed from the
nodes that may hold shards (or from the operator's placement) and from where the copies are or are about to be. It is
computed anew only when these nodes or the placement change. So the map stops changing when nothing else does.

Missing copies are all made at once, as the next failure may come at any moment. Moves that only improve the balance are
throttled. A large cluster plans a slice at each heartbeat, as a manager that is away for long is taken for lost.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import Final, NamedTuple

from zkv.core.manager.shards.moves import Guests, Kind, Step, next_step
from zkv.core.manager.shards.reconfigure import next_entry
from zkv.core.placement.initial import Candidate, natural_order
from zkv.core.placement.layout import Layout
from zkv.core.placement.rearrange import Arrangement, Bound, in_slices
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import UP, Member, Shard, ShardMap, is_large

MOVES_AT_LEAST: Final = 8
MOVES_PART: Final = 16
"""One in this many shards may move for balance at once, but always `MOVES_AT_LEAST`."""
LEISURE_BEATS: Final = 3
"""Shards that have all their copies change at every third heartbeat at most. Each change of the map delays the requests
in progress by some milliseconds. With this limit that affects less than one call in a hundred."""


class Changes(NamedTuple):
    """What one step of steering decided."""

    shards: dict[int, Shard]
    kinds: Counter[Kind]
    promoted: dict[int, list[int]]
    """learner -> shards whose set it joins."""
    graceful: set[int]
    """Shards that had all their copies before, and still have them."""


class World(NamedTuple):
    """The present state, as input for the steering."""

    map: ShardMap
    members: Mapping[int, Member]
    fresh: AbstractSet[int]
    """Members that are up with fresh heartbeats."""
    active: Sequence[int]
    """By shard, the newest epoch reported active."""
    filled: Mapping[int, AbstractSet[int]]
    """By shard, the learners reported filled under its present epoch."""
    holders: Sequence[Member]
    """Members that may be given shards."""
    guests: Guests
    shunned: AbstractSet[int]
    """Members that should not be primary where another can."""
    parted: AbstractSet[tuple[int, int]]
    """Pairs of members that should share no shard."""


class Steering:
    """The target, and the shards that have not reached it yet."""

    def __init__(self, settings: ClusterSettings) -> None:
        self._settings = settings
        self.layout: Layout | None = None
        """The operator's placement, if there is one."""
        self.target: list[tuple[int, ...]] = []
        """By shard, the members that should hold it, the primary first; fewer if not enough are up."""
        self._plain: list[tuple[int, ...]] = []
        """The target without regard to shunned members."""
        self._basis: object = None
        self._slices: Iterator[Arrangement | None] = iter(())
        self.is_planning = False
        self._is_outdated = False
        """Whether the target is still that for other nodes."""
        self._shunned: AbstractSet[int] = frozenset()
        self._open: set[int] = set()
        self._beats = 0

    def wanted(self, shard: int) -> int:
        """How many copies a shard should have."""
        return len(self.layout.shards[shard]) if self.layout else self._settings.replicas

    def touched(self, shards: Iterable[int]) -> None:
        """Note that `shards` have changed, so that `steps` checks them."""
        self._open.update(shards)

    def start_over(self) -> None:
        """Forget the target, so that the next one is computed from where the copies are."""
        self._basis, self._plain = None, []

    def aim(self, world: World, *, at_once: bool = False) -> None:
        """Compute the target anew if its inputs have changed, or go on with that. `at_once`: until there is one."""
        holders = sorted(world.holders, key=lambda member: natural_order(member.name))
        basis = ([(one.boot, one.zone, one.weight) for one in holders], self.layout, world.parted)
        if basis != self._basis:
            self._basis = basis
            self._slices = self._placed(world, holders)
            self.is_planning = self._is_outdated = True
        plan, is_sliced = None, is_large(len(holders), len(world.map.shards))
        for plan in self._slices:
            if is_sliced and not (plan is None and at_once and self._is_outdated):
                break
        if plan is not None:
            self._plain, self.is_planning, self._is_outdated = plan.sets, not plan.is_final, False
            if world.parted:
                _part(self._plain, world.map, holders, world.parted)
        elif world.shunned == self._shunned:
            return
        self._shunned = set(world.shunned)
        self.target = [self._led(holding) for holding in self._plain] if self._shunned else self._plain
        self._open.update(range(len(world.map.shards)))

    def _placed(self, world: World, holders: Sequence[Member]) -> Iterator[Arrangement | None]:
        if self.layout:
            boots = {member.name: member.boot for member in holders}
            sets = [tuple(boots[name] for name in names if name in boots) for names in self.layout.shards]
            return iter([Arrangement(sets, Bound())])
        current = self._headed(world.map, frozenset(member.boot for member in holders))
        return in_slices(candidates(holders), current, self._settings.replicas, self._settings.scatter_width)

    def _headed(self, map: ShardMap, boots: frozenset[int]) -> list[tuple[int, ...]]:
        """Where the copies are, or are about to be. Fills in progress count as done, moves not begun as cancelled."""
        headed = []
        for number, shard in enumerate(map.shards):
            there = shard.replicas
            if shard.learners:
                there = (*shard.replicas, *shard.learners)
                if self._plain:
                    aimed = [boot for boot in self._plain[number] if boot in there and boot in boots]
                    rest = [boot for boot in there if boot in boots and boot not in aimed]
                    there = tuple(aimed + rest[: max(0, self._settings.replicas - len(aimed))])
            headed.append(there)
        return headed

    def _led(self, holding: tuple[int, ...]) -> tuple[int, ...]:
        """The same set, if possible with a primary that is not shunned."""
        return tuple(sorted(holding, key=self._shunned.__contains__)) if self._shunned else holding

    def steps(self, world: World) -> Changes:
        """The shards to change now. Called once per heartbeat, after `aim`."""
        map = world.map
        changes = Changes({}, Counter(), defaultdict(list), set())
        if self._is_outdated:
            return changes
        self._beats += 1
        leisure = self._beats % LEISURE_BEATS == 0
        up = {boot for boot, member in world.members.items() if member.state == UP}
        limit = max(MOVES_AT_LEAST, len(map.shards) // MOVES_PART)
        shards, active = map.shards, world.active
        under_way = sum(
            1
            for n in self._open
            if (shards[n].learners or active[n] != shards[n].epoch)
            and not shards[n].withheld
            and up.issuperset(shards[n].replicas)  # else it is stuck, nobody knows for how long
        )
        for number in sorted(self._open):
            shard, target = shards[number], self.target[number]
            if shard.withheld or not self.wanted(number):
                if (entry := self._veiled(number, world)) is not None:
                    changes.shards[number] = entry
                elif shard.withheld:
                    self._open.discard(number)
                continue
            whole = len(shard.replicas) >= self.wanted(number)
            if (whole and not leisure) or active[number] != shard.epoch or not up.issuperset(shard.replicas):
                continue
            filled = world.filled.get(number, frozenset())
            step = next_step(shard, target, self.wanted(number), filled, world.guests)
            if step is None:
                if not shard.learners and world.guests.staying.isdisjoint(shard.replicas):
                    self._open.discard(number)
                continue
            if not _is_safe(step, shard, world.fresh):
                continue
            if step.kind in (Kind.MOVE, Kind.HANDOVER):
                if under_way >= limit:
                    continue
                under_way += 1
            changes.kinds[step.kind] += 1
            if whole:
                changes.graceful.add(number)
            for boot in step.replicas:
                if boot in shard.learners:
                    changes.promoted[boot].append(number)
            changes.shards[number] = next_entry(
                shard, map.version + 1, world.members, active[number], step.replicas, step.learners
            )
        return changes

    def _veiled(self, number: int, world: World) -> Shard | None:
        """The next entry of a shard that is to be withheld, or no longer; else None. Its last holders keep the data
        until it is served again."""
        shard, version = world.map.shards[number], world.map.version + 1
        wanted = self.wanted(number)
        if shard.withheld == (not wanted):
            return None
        keep = shard.replicas
        if wanted:
            # Keep all holders. Those not wanted leave once others have replaced them.
            candidates = [boot for boot in (*self.target[number], *keep) if boot in keep and boot in world.fresh]
            keep = tuple(dict.fromkeys((*candidates[:1], *keep)))
        return next_entry(shard, version, world.members, world.active[number], keep, withheld=not wanted)


def _is_safe(step: Step, shard: Shard, fresh: AbstractSet[int]) -> bool:
    """Whether no member is replaced by suspects, and no suspect becomes primary (SAFETY 31)."""
    if step.replicas[0] != shard.primary and step.replicas[0] not in fresh:
        return False
    return set(step.replicas).issuperset(shard.replicas) or set(step.replicas) <= fresh


def candidates(members: Iterable[Member]) -> list[Candidate]:
    """Members in the form that the planner takes."""
    return [Candidate(member.name, member.boot, member.zone, member.weight, member.host) for member in members]


def _part(
    target: list[tuple[int, ...]], map: ShardMap, holders: Sequence[Member], parted: AbstractSet[tuple[int, int]]
) -> None:
    """Of each pair that cannot work together, replace one by the node with the fewest copies, if possible on a free
    host and in a free zone."""
    zones = {member.boot: member.zone for member in holders}
    hosts = {member.boot: member.host for member in holders}
    copies = Counter(boot for holding in target for boot in holding)
    for number, holding in enumerate(target):
        for one, other in sorted(parted):
            if one not in holding or other not in holding:
                continue
            # Replace the one that is not in sync, else the later one.
            goes = max((one, other), key=lambda boot: (boot not in map.shards[number].replicas, holding.index(boot)))
            rest = [boot for boot in holding if boot != goes]
            taken = {zones[boot] for boot in rest}
            used = {hosts[boot] for boot in rest} - {""}
            free = [
                boot
                for boot in zones
                if boot not in holding and not any((min(boot, b), max(boot, b)) in parted for b in rest)
            ]
            stands_in = min(free, key=lambda b: (hosts[b] in used, zones[b] in taken, copies[b]), default=None)
            copies[goes] -= 1
            if stands_in is not None:
                copies[stands_in] += 1
            holding = tuple(boot for boot in (stands_in if b == goes else b for b in holding) if boot is not None)
        target[number] = holding
