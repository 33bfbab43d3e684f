"""Compute how shard entries must change when members fail or return.

These functions keep no state. `reconfigure` derives the changes from the members' states alone, and is idempotent. The
manager therefore decides in the same way whether failures occur one by one or together, and before or after its
restart. `scheduler` later restores the number of copies and the balance.

The rules are (SAFETY 1, 22, 31, 32):

- A shard continues with nodes that were among its in-sync replicas. If its entry changes anyway, learners reported as
  backfilled in the current epoch are promoted, because the next epoch would restart their backfill. If no replica is
  left, these learners become the replicas.
- If all replicas are gone, the entry stays unchanged and so records which nodes have the data. The replicas that return
  first continue the shard.
- A shard is not left to suspected nodes while there may be a better choice. A replica that is merely *silent* is
  removed only if one with fresh heartbeats remains. A replica that is *proven dead* is removed if any replica remains.
- Failed learners are removed, because a learner that was reported as backfilled blocks commits. The others remain
  learners.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from types import MappingProxyType
from typing import NamedTuple

from zkv.core.placement.initial import Candidate, initial_placement, successor
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import DEAD, DOWN, UP, Member, Shard, ShardMap

EPOCH_STEP = 1000
"""Exceeds the number of times that a manager can change a shard without any member learning of it."""
LAST_CHOICE_PENALTY = 1 << 32
"""Added to the primary count of a member that should be chosen as primary only as a last resort."""


class Reconfiguration(NamedTuple):
    """The entries that change, and whether a change was postponed until a suspected node is heard or marked down."""

    shards: dict[int, Shard]
    postponed: bool


class Survivors(NamedTuple):
    """The replicas and learners that remain in a shard."""

    replicas: tuple[int, ...]
    """The in-sync replicas in their previous order, followed by promoted learners."""
    learners: tuple[int, ...]
    postponed: bool = False
    """Whether more replicas should be removed, but none with fresh heartbeats would remain."""


def initial_entries(candidates: Iterable[Member], settings: ClusterSettings, epoch: int) -> dict[int, Shard]:
    """Return the entries of all shards for map version 1, placed on `candidates`."""
    nodes = [Candidate(member.name, member.boot, member.zone, member.weight, member.host) for member in candidates]
    sets = initial_placement(nodes, settings.shards, settings.replicas, settings.scatter_width)
    return {number: Shard(epoch, 1, replicas, created_epoch=epoch) for number, replicas in enumerate(sets)}


def reconfigure(
    old: ShardMap,
    members: Mapping[int, Member],
    fresh: AbstractSet[int],
    drops: AbstractSet[tuple[int, int]],
    active: Sequence[int],
    version: int,
    backfilled: Mapping[int, AbstractSet[int]] | None = None,
    last_choice: AbstractSet[int] = frozenset(),
    exhausted: AbstractSet[int] = frozenset(),
) -> Reconfiguration:
    """Return the entries of `old` that must change in map `version`, given the current states of the members.

    - `fresh`: the members that are up with fresh heartbeats.
    - `drops`: pairs (primary, backup) that cannot reach each other.
    - `active`: by shard, the newest epoch that its primary has reported as active.
    - `backfilled`: by shard, the learners reported as backfilled in its current epoch.
    - `last_choice`: members that become primary only if no other can.
    - `exhausted`: primaries that need new epochs for all their shards because their version counters are nearly used
      up.
    """
    backfilled = backfilled or {}
    kept: dict[tuple[int, ...], Survivors] = {}
    changes: dict[int, Shard] = {}
    load = Counter(shard.primary for shard in old.shards)
    load.update(dict.fromkeys(last_choice, LAST_CHOICE_PENALTY))
    postponed = False
    for number, shard in enumerate(old.shards):
        if shard.learners:
            left = survivors(shard, members, fresh, drops, backfilled.get(number, frozenset()))
        elif shard.replicas in kept:  # shards with the same replicas and no learners have the same survivors
            left = kept[shard.replicas]
        else:
            left = survivors(shard, members, fresh, drops, frozenset())
            kept[shard.replicas] = left
        if left.postponed:
            postponed = True
        if left.replicas == shard.replicas and left.learners == shard.learners:
            if shard.primary not in exhausted:
                continue
            ready = tuple(boot for boot in shard.learners if boot in backfilled.get(number, ()))
            left = Survivors((*shard.replicas, *ready), tuple(boot for boot in shard.learners if boot not in ready))
        in_sync = (*shard.replicas, *(boot for boot in left.replicas if boot not in shard.replicas))
        gone = set(in_sync).difference(left.replicas)
        keep = successor(in_sync, gone, set(left.replicas).difference(fresh), load)
        load[shard.primary] -= 1
        load[keep[0]] += 1
        changes[number] = next_entry(shard, version, members, active[number], keep, left.learners)
    return Reconfiguration(changes, postponed)


def survivors(
    shard: Shard,
    members: Mapping[int, Member],
    fresh: AbstractSet[int],
    drops: AbstractSet[tuple[int, int]],
    backfilled: AbstractSet[int],
) -> Survivors:
    """Return the replicas and learners that remain in `shard`."""
    replicas = shard.replicas
    unchanged = Survivors(replicas, shard.learners)
    stay = tuple(boot for boot in replicas if members[boot].state == UP)
    living = tuple(boot for boot in shard.learners if members[boot].state == UP)
    ready = tuple(boot for boot in living if boot in backfilled)
    keep = stay + ready
    if not keep:
        return unchanged
    if any(members[boot].state == DOWN for boot in replicas) and fresh.isdisjoint(keep):
        return unchanged._replace(postponed=True)
    if keep[0] == replicas[0]:
        paired = tuple(boot for boot in keep if boot == keep[0] or (keep[0], boot) not in drops)
        if not fresh.isdisjoint(paired):
            keep = paired
            living = tuple(boot for boot in living if (keep[0], boot) not in drops)
    if set(keep).issuperset(replicas) and living == shard.learners:
        return unchanged
    return Survivors(keep, tuple(boot for boot in living if boot not in ready))


def next_entry(
    shard: Shard,
    version: int,
    members: Mapping[int, Member],
    active: int,
    replicas: tuple[int, ...],
    learners: tuple[int, ...] = (),
    *,
    withheld: bool | None = None,
) -> Shard:
    """Return the entry that follows `shard` in map `version`, with a new epoch and the given replicas and learners.

    `active` is the newest epoch reported as active.
    """
    wait = wait_list(shard, replicas, members, active == shard.epoch)
    hidden = shard.withheld if withheld is None else withheld
    return Shard(shard.epoch + 1, version, replicas, learners, wait, shard.created_epoch, hidden)


def with_raised_epochs(
    old: ShardMap, changes: Mapping[int, Shard], version: int, members: Mapping[int, Member], active: Sequence[int]
) -> dict[int, Shard]:
    """Return `changes` and the entries of all other shards, with epochs far above those of `old`.

    A previous manager may have issued epochs that none of the members heard so far knows. An unchanged shard whose
    primary is not up keeps its epoch, because a learner may hold the last copy of its data, and a new epoch would make
    that learner discard it.
    """
    raised = {}
    for number, before in enumerate(old.shards):
        after = changes.get(number)
        if after is None and members[before.primary].state == UP:
            after = next_entry(before, version, members, active[number], before.replicas, before.learners)
        if after is not None:
            raised[number] = after._replace(epoch=max(after.epoch, before.epoch + EPOCH_STEP))
    return raised


def shards_below(map: ShardMap, members: Mapping[int, Member], epoch: int) -> list[int]:
    """Return the shards whose epoch is below `epoch` and can be raised, because their primary is up."""
    return [
        number for number, shard in enumerate(map.shards) if shard.epoch < epoch and members[shard.primary].state == UP
    ]


def reset_entry(
    shard: Shard, version: int, members: Mapping[int, Member], replicas: tuple[int, ...], least: int = 0
) -> Shard:
    """Return the entry that re-creates a lost shard, empty, on `replicas`, with an epoch of at least `least`.

    Use this only if `is_proven_lost` holds for the shard (SAFETY 33).
    """
    wait = wait_list(shard, replicas, members, activated=False)
    epoch = max(shard.epoch + 1, least)
    return Shard(epoch, version, replicas, (), wait, epoch)


def wait_list(shard: Shard, keep: Collection[int], members: Mapping[int, Member], activated: bool) -> tuple[int, ...]:
    """Return the former replicas that a new primary must wait for because they may hold a lease (SAFETY 1, 15).

    Learners grant leases but never hold one. Nodes that have left the roster hold none either, because they stay in it
    until the shard is known to be active without them (see `referenced`).
    """
    held = shard.replicas if activated else (*shard.wait_list, *shard.replicas)
    waiting = [boot for boot in held if boot not in keep and boot in members and members[boot].state != DEAD]
    return tuple(dict.fromkeys(waiting))


def is_proven_lost(shard: Shard, members: Mapping[int, Member], backfilled: AbstractSet[int]) -> bool:
    """Return whether every node that held all of the shard's data is proven dead. Silence is not enough (SAFETY 33)."""
    return all(members[boot].state == DEAD for boot in (*shard.replicas, *sorted(backfilled)))


def subset_violation(old: Shard, new: Shard, members: Mapping[int, Member] = MappingProxyType({})) -> str | None:
    """Return why `new` may not follow `old` as the entry of a shard, or None if it may.

    `members` is used to recognize nodes that have returned with the data of earlier processes.
    """
    if new.epoch == old.epoch:
        return None if new == old else "the entry changed without a new epoch"
    if new.epoch < old.epoch:
        return f"the epoch decreased from {old.epoch} to {new.epoch}"
    if not set(new.learners).isdisjoint(new.replicas):
        return f"a member is both a replica and a learner in epoch {new.epoch}"
    if new.withheld and new.learners:
        return f"a withheld shard has learners in epoch {new.epoch}"
    if new.epoch > old.epoch + 1:
        return None
    if new.created_epoch != old.created_epoch:
        if new.created_epoch == new.epoch and not new.learners:
            return None
        return f"invalid reset in epoch {new.epoch} (created in {new.created_epoch})"
    had = {*old.replicas, *old.learners}
    newcomers = [boot for boot in new.replicas if boot not in had]
    if any(boot not in members or had.isdisjoint(members[boot].former_boots) for boot in newcomers):
        return f"members that were not in sync became replicas in epoch {new.epoch}"
    return None


def neighbours(map: ShardMap) -> dict[int, set[int]]:
    """Return, for each member, the other members that share a shard with it."""
    pairs: dict[int, set[int]] = {}
    for replicas, learners in {(shard.replicas, shard.learners) for shard in map.shards}:
        for boot in replicas:
            pairs.setdefault(boot, set()).update(replicas)
        # Learners communicate only with the primary.
        for boot in learners:
            pairs.setdefault(boot, set()).add(replicas[0])
            pairs[replicas[0]].add(boot)
    for boot, others in pairs.items():
        others.discard(boot)
    return pairs


def leaves_a_primary(map: ShardMap, up: AbstractSet[int], excluded: AbstractSet[int]) -> bool:
    """Return whether every shard with a replica that is up has such a replica outside `excluded`."""
    rest = up - excluded
    sets = {shard.replicas for shard in map.shards}
    return all(up.isdisjoint(replicas) or not rest.isdisjoint(replicas) for replicas in sets)


def referenced(map: ShardMap, active: Sequence[int]) -> set[int]:
    """Return the members that some shard refers to.

    `active` gives the newest epoch reported as active for each shard. The wait list of an active shard does not count,
    because its primary has finished waiting.
    """
    boots: set[int] = set()
    for replicas, learners in {(shard.replicas, shard.learners) for shard in map.shards}:
        boots.update(replicas, learners)
    for shard, epoch in zip(map.shards, active, strict=True):
        if shard.wait_list and epoch != shard.epoch:
            boots.update(shard.wait_list)
    return boots
