"""Properties that every change of a shard entry must have, checked on random maps."""

from __future__ import annotations

from typing import NamedTuple

from hypothesis import given
from hypothesis import strategies as st

from tests.support.wording import check_wording
from zkv.core.manager.shards.moves import SpecialMembers, next_step
from zkv.core.manager.shards.reconfigure import (
    Reconfiguration,
    is_proven_lost,
    next_entry,
    reconfigure,
    reset_entry,
    subset_violation,
    wait_list,
)
from zkv.core.shardmap import DEAD, DOWN, UP, Delta, Member, Shard, ShardMap

BOOTS = range(1, 7)

sets = st.lists(st.sampled_from(BOOTS), min_size=1, max_size=4, unique=True)


class Situation(NamedTuple):
    """A map and the other inputs of `reconfigure`."""

    map: ShardMap
    fresh: set[int]
    pairs: set[tuple[int, int]]
    active: list[int]
    backfilled: dict[int, set[int]]


@st.composite
def situations(draw: st.DrawFn) -> Situation:
    members = {}
    for boot in BOOTS:
        members[boot] = Member(boot, f"n{boot}", f"tcp://h:{boot}", "", 1.0, draw(st.sampled_from((UP, DOWN, DEAD))))
    shards = []
    backfilled = {}
    for number, replicas in enumerate(draw(st.lists(sets, min_size=1, max_size=8))):
        wait = [boot for boot in draw(sets) if boot not in replicas]
        learners = tuple(boot for boot in BOOTS if boot not in replicas and draw(st.booleans()))
        backfilled[number] = {boot for boot in learners if draw(st.booleans())}
        shards.append(Shard(draw(st.integers(1, 3)), 1, tuple(replicas), learners, tuple(wait)))
    up = [boot for boot in BOOTS if members[boot].state == UP]
    fresh = {boot for boot in up if draw(st.booleans())}
    pairs = draw(st.sets(st.tuples(st.sampled_from(BOOTS), st.sampled_from(BOOTS)), max_size=4))
    active = [draw(st.integers(0, shard.epoch)) for shard in shards]
    return Situation(ShardMap(1, 7, members, tuple(shards)), fresh, pairs, active, backfilled)


def reconfigured(situation: Situation) -> tuple[Situation, Reconfiguration]:
    """Return the situation after one reconfiguration, and its changes. Changed shards are neither active nor
    backfilled.
    """
    map, fresh, pairs, active, backfilled = situation
    made = reconfigure(map, map.members, fresh, pairs, active, map.version + 1, backfilled)
    new = map.with_changes(Delta(map.cluster, map.version, map.version + 1, made.shards))
    left = {number: learners for number, learners in backfilled.items() if number not in made.shards}
    return Situation(new, fresh, pairs, active, left), made


def in_sync(situation: Situation, number: int) -> set[int]:
    """Return the nodes that have all of a shard's committed data (SAFETY 1)."""
    return set(situation.map.shards[number].replicas) | situation.backfilled[number]


@given(situations())
def test_reconfigure_advances_one_epoch_and_keeps_only_in_sync_nodes(situation: Situation) -> None:
    old = situation.map
    (new, *_), made = reconfigured(situation)
    for number, shard in enumerate(new.shards):
        assert subset_violation(old.shards[number], shard) is None
        if number in made.shards:
            before = old.shards[number]
            assert (shard.epoch, shard.changed) == (before.epoch + 1, new.version)
            assert (shard.created_epoch, shard.withheld) == (before.created_epoch, before.withheld)
            assert all(old.members[boot].state == UP for boot in (*shard.replicas, *shard.learners))
            assert set(shard.replicas) <= in_sync(situation, number)


@given(situations())
def test_reconfigure_promotes_backfilled_learners_and_keeps_the_others(situation: Situation) -> None:
    old = situation.map
    _, made = reconfigured(situation)
    for number, shard in made.shards.items():
        before = old.shards[number]
        separated = {backup for primary, backup in situation.pairs if primary == before.primary}
        for boot in before.learners:
            if old.members[boot].state == UP and boot not in separated:
                assert boot in (shard.replicas if boot in situation.backfilled[number] else shard.learners)
        assert set(shard.learners) <= set(before.learners)


@given(situations())
def test_wait_list_names_every_possible_lease_holder(situation: Situation) -> None:
    old = situation.map
    _, made = reconfigured(situation)
    for number, shard in made.shards.items():
        before = old.shards[number]
        suspects = set(before.replicas) | (set(before.wait_list) if situation.active[number] != before.epoch else set())
        alive = {boot for boot in suspects if old.members[boot].state != DEAD}
        assert set(shard.wait_list) == alive - set(shard.replicas)


@given(situations())
def test_reconfigure_keeps_a_replica_with_fresh_heartbeats(situation: Situation) -> None:
    old = situation.map
    _, made = reconfigured(situation)
    for number, shard in made.shards.items():
        before = old.shards[number]
        if situation.fresh & set(before.replicas):
            assert situation.fresh & set(shard.replicas)
            assert shard.primary in situation.fresh or shard.primary == before.primary
        elif not situation.fresh & set(shard.replicas):
            gone = set(before.replicas) - set(shard.replicas)
            assert all(old.members[boot].state == DEAD for boot in gone)


@given(situations())
def test_reconfigure_is_idempotent(situation: Situation) -> None:
    quiet = situation._replace(pairs=set(), active=[0] * len(situation.map.shards))
    once, _ = reconfigured(quiet)
    assert reconfigured(once)[1].shards == {}
    # With separated pairs it may take one round per member to converge, because primaries change.
    again = once._replace(pairs=situation.pairs)
    for _ in BOOTS:
        again, made = reconfigured(again)
    assert not made.shards


@given(situations())
def test_last_choice_members_become_primary_only_if_no_other_can(situation: Situation) -> None:
    map, fresh, pairs, active, backfilled = situation
    everyone = set(BOOTS)
    made = reconfigure(map, map.members, everyone, pairs, active, map.version + 1, backfilled, {1, 2, 3})
    for number, shard in made.shards.items():
        if shard.primary in (1, 2, 3) and shard.primary != map.shards[number].primary:
            assert set(shard.replicas) <= {1, 2, 3}
    assert fresh <= everyone


@given(situations())
def test_exhausted_primary_gets_new_epochs_for_all_its_shards(situation: Situation) -> None:
    map, fresh, pairs, active, backfilled = situation
    made = reconfigure(map, map.members, fresh, pairs, active, map.version + 1, backfilled, exhausted={1, 2})
    usual = reconfigured(situation)[1].shards
    for number, before in enumerate(map.shards):
        after = made.shards.get(number)
        if before.primary not in (1, 2) or number in usual:
            assert after == usual.get(number)
            continue
        assert after is not None
        assert after.epoch == before.epoch + 1
        assert after.replicas[: len(before.replicas)] == before.replicas
        assert {*after.replicas, *after.learners} == {*before.replicas, *before.learners}
        assert set(after.learners).isdisjoint(backfilled[number]), "a backfilled learner would have to start again"


@given(
    situations(),
    st.lists(st.lists(st.sampled_from(BOOTS), max_size=4, unique=True), min_size=8, max_size=8),
    st.integers(1, 4),
    st.sets(st.sampled_from(BOOTS)),
    st.sets(st.sampled_from(BOOTS)),
)
def test_move_steps_are_legal_and_keep_the_number_of_copies(
    situation: Situation, targets: list[list[int]], wanted: int, on_probation: set[int], draining: set[int]
) -> None:
    special = SpecialMembers(frozenset(on_probation), frozenset(draining))
    for number, shard in enumerate(situation.map.shards):
        target = tuple(boot for boot in targets[number] if boot not in on_probation | draining)
        backfilled = situation.backfilled[number]
        step = next_step(shard, target, wanted, backfilled, special)
        if step is None:
            continue
        new = next_entry(shard, 8, situation.map.members, shard.epoch, step.replicas, step.learners)
        assert subset_violation(shard, new) is None
        assert set(new.replicas) <= in_sync(situation, number)
        assert len(new.replicas) >= min(len(shard.replicas), wanted), "no voluntary step costs a copy"
        assert (new.replicas, new.learners) != (shard.replicas, shard.learners)
        wanted_learners = set(shard.learners) & set(target)
        assert wanted_learners <= backfilled, "a wanted backfill was restarted"


@given(situations(), st.lists(st.sampled_from(BOOTS), min_size=1, max_size=4, unique=True))
def test_move_steps_reach_the_target_and_stop(situation: Situation, target: list[int]) -> None:
    for shard in situation.map.shards:
        for _ in range(6):
            backfilled = frozenset(shard.learners)
            step = next_step(shard, tuple(target), len(target), backfilled, SpecialMembers())
            if step is None:
                break
            shard = next_entry(shard, 8, situation.map.members, shard.epoch, step.replicas, step.learners)
        assert step is None, "the steps do not converge"
        assert (set(shard.replicas), shard.primary, shard.learners) == (set(target), target[0], ())


@given(situations())
def test_shard_is_proven_lost_only_if_all_in_sync_nodes_are_dead(situation: Situation) -> None:
    map = situation.map
    for number, shard in enumerate(map.shards):
        dead = all(map.members[boot].state == DEAD for boot in in_sync(situation, number))
        assert is_proven_lost(shard, map.members, situation.backfilled[number]) == dead
        if dead:
            new = reset_entry(shard, 8, map.members, (6, 5))
            assert subset_violation(shard, new) is None
            assert new.created_epoch == new.epoch == shard.epoch + 1
            assert new.wait_list == wait_list(shard, (6, 5), map.members, activated=False)
            assert set(new.wait_list).isdisjoint(shard.replicas)


def test_subset_violation_describes_each_illegal_change() -> None:
    old = Shard(4, 1, (1, 2), (3,))
    assert subset_violation(old, Shard(5, 2, (1, 2, 3))) is None
    assert subset_violation(old, Shard(5, 2, (4,), created_epoch=5)) is None
    illegal = (
        Shard(5, 2, (1, 4)),
        Shard(3, 2, (1, 2)),
        Shard(4, 2, (1, 2)),
        Shard(5, 2, (1, 2), (2,)),
        Shard(5, 2, (1, 2), (3,), withheld=True),
        Shard(5, 2, (4,), created_epoch=4),
        Shard(5, 2, (1,), (3,), created_epoch=5),
    )
    violations = [subset_violation(old, new) for new in illegal]
    assert all(violations)
    check_wording("\n".join(violations))
