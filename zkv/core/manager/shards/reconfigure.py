"""Computes how shards change when members fail or come back: pure functions from a map to its next version.

The functions keep no state. `reconfigure` looks at the states of the members and says which sets must change; called
again with the same states it changes nothing. So the manager decides the same whether failures come one by one or
together, before its restart or after. How sets become complete and balanced again is decided in `moves`.

The rules (SAFETY 1, 22, 31, 32):

- A set goes on with members that were in it. If it changes anyway, learners reported filled under the present epoch
  join it, as they would have to start again under the next one. If no member is left, they are the new set.
- A set whose members are all gone stays as it is, and so records who has the data. The members that come back first
  continue it.
- No set is left to suspects while there may be a better choice: members that are only *silent* leave a set when one
  with fresh heartbeats remains. Members *proven dead* leave as soon as any member remains.
- Learners that are gone leave, as those reported filled hold up commits. The others stay learners.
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
"""More changes of a shard than a manager makes without a member hearing of one."""
LAST_CHOICE_PENALTY = 1 << 32
"""Added to the number of primaries of a reluctant member, so that it is chosen last."""


class Reconfiguration(NamedTuple):
    """The entries that change, and whether a change was postponed until a suspect is heard or counts as down."""

    shards: dict[int, Shard]
    postponed: bool


class Survivors(NamedTuple):
    """The remaining members of a shard."""

    replicas: tuple[int, ...]
    """In sync, in the order of the old set, with promoted learners last."""
    learners: tuple[int, ...]
    postponed: bool = False
    """Whether more members should leave, but none with fresh heartbeats remains."""


def initial_entries(candidates: Iterable[Member], settings: ClusterSettings, epoch: int) -> dict[int, Shard]:
    """The first entries of all shards: version 1, this epoch, spread over `candidates`."""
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
    """The shards of `old` that have to change, given the members as they are now.

    `fresh`: members that are up with fresh heartbeats; `drops`: pairs (primary, backup) that cannot work together;
    `active`: by shard, the newest epoch whose primary reported its activation; `version`: of the next map; `filled`: by
    shard, the learners reported filled under its present epoch; `reluctant`: members that become primary only if no
    other can; `worn`: primaries that need new epochs for all their shards, as their versions are nearly used up.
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
        elif (known := kept.get(shard.replicas)) is not None:
            left = known
        else:
            left = kept[shard.replicas] = survivors(shard, members, fresh, drops, frozenset())
        postponed = postponed or left.postponed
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
    """Which members of a shard stay."""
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
    """The entry that follows on `shard`, in map `version`, with these members and nothing else changed.

    `active`: the newest epoch reported active.
    """
    wait = wait_list(shard, replicas, members, active == shard.epoch)
    hidden = shard.withheld if withheld is None else withheld
    return Shard(shard.epoch + 1, version, replicas, learners, wait, shard.created_epoch, hidden)


def with_raised_epochs(
    old: ShardMap, changes: Mapping[int, Shard], version: int, members: Mapping[int, Member], active: Sequence[int]
) -> dict[int, Shard]:
    """`changes`, and all other shards unchanged, under epochs far above those of `old`. A former manager may have given
    out epochs that no member heard so far knows of.

    The entry of a shard stays as it is if its primary is gone. A learner may have the last copy of the data, and a new
    epoch would make it start from empty.
    """
    raised = {}
    for number, before in enumerate(old.shards):
        after = changes.get(number)
        if after is None and members[before.primary].state == UP:
            after = next_entry(before, version, members, active[number], before.replicas, before.learners)
        if after is not None:
            raised[number] = after._replace(epoch=before.epoch + EPOCH_STEP)
    return raised


def reset_entry(
    shard: Shard, version: int, members: Mapping[int, Member], replicas: tuple[int, ...], least: int = 0
) -> Shard:
    """The entry that creates a lost shard empty on `replicas`, under epoch `least` or a later one. Only for shards with
    `is_proven_lost` (SAFETY 33)."""
    wait, epoch = wait_list(shard, replicas, members, activated=False), max(shard.epoch + 1, least)
    return Shard(epoch, version, replicas, (), wait, epoch)


def wait_list(shard: Shard, keep: Collection[int], members: Mapping[int, Member], activated: bool) -> tuple[int, ...]:
    """The members that may still hold a lease on `shard` from an earlier set: a new primary has to wait for them
    (SAFETY 1, 15).

    Learners grant leases and never hold one. Nodes that have left the table of members hold none either: they stay in
    it until the shard is known to be active without them (`referenced`).
    """
    held = shard.replicas if activated else (*shard.wait_list, *shard.replicas)
    waiting = [boot for boot in held if boot not in keep and boot in members and members[boot].state != DEAD]
    return tuple(dict.fromkeys(waiting))


def is_proven_lost(shard: Shard, members: Mapping[int, Member], backfilled: AbstractSet[int]) -> bool:
    """Whether everyone who had all of the shard's data is proven dead; being silent is not enough (SAFETY 33)."""
    return all(members[boot].state == DEAD for boot in (*shard.replicas, *sorted(backfilled)))


def subset_violation(old: Shard, new: Shard, members: Mapping[int, Member] = MappingProxyType({})) -> str | None:
    """What is wrong with the step from `old` to `new`, the next entry of the same shard; None if nothing is. `members`:
    those that may have come back with the data of others."""
    if new.epoch == old.epoch:
        return None if new == old else "changed without a new epoch"
    if new.epoch < old.epoch:
        return f"the epoch went back from {old.epoch} to {new.epoch}"
    if not set(new.learners).isdisjoint(new.replicas):
        return f"a member is to learn what it holds, at epoch {new.epoch}"
    if new.withheld and new.learners:
        return f"withheld, and yet filled, at epoch {new.epoch}"
    if new.epoch > old.epoch + 1:
        return None
    if new.created_epoch != old.created_epoch:
        return (
            None
            if new.created_epoch == new.epoch and not new.learners
            else f"born at {new.created_epoch}, in epoch {new.epoch}"
        )
    had = {*old.replicas, *old.learners}
    newcomers = [boot for boot in new.replicas if boot not in had]
    if any(boot not in members or had.isdisjoint(members[boot].former_boots) for boot in newcomers):
        return f"members that were not in sync joined the set at epoch {new.epoch}"
    return None


def neighbours(map: ShardMap) -> dict[int, set[int]]:
    """Member -> those it shares shards with."""
    pairs: dict[int, set[int]] = {}
    for replicas, learners in {(shard.replicas, shard.learners) for shard in map.shards}:
        for boot in replicas:
            pairs.setdefault(boot, set()).update(replicas)
        # Learners only deal with the primary.
        for boot in learners:
            pairs.setdefault(boot, set()).add(replicas[0])
            pairs[replicas[0]].add(boot)
    for boot, others in pairs.items():
        others.discard(boot)
    return pairs


def leaves_a_primary(map: ShardMap, up: AbstractSet[int], excluded: AbstractSet[int]) -> bool:
    """Whether each shard with an in-sync member that is up has one that is not shunned."""
    rest = up - excluded
    sets = {shard.replicas for shard in map.shards}
    return all(up.isdisjoint(replicas) or not rest.isdisjoint(replicas) for replicas in sets)


def referenced(map: ShardMap, active: Sequence[int]) -> set[int]:
    """The members that some shard names. `active`: by shard, the newest epoch reported active. Wait lists of active
    shards do not count: nobody waits any more."""
    boots: set[int] = set()
    for replicas, learners in {(shard.replicas, shard.learners) for shard in map.shards}:
        boots.update(replicas, learners)
    for shard, epoch in zip(map.shards, active, strict=True):
        if shard.wait_list and epoch != shard.epoch:
            boots.update(shard.wait_list)
    return boots
