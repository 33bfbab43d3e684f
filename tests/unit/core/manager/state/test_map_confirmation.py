"""When a restarted manager may change its map, and when it may give up its own changes (SAFETY 30)."""

import pytest

from zkv.core.manager.state.map_adoption import never_took_effect
from zkv.core.manager.state.map_recovery import NO_MEMBERS_WAIT_MS, MapRecovery
from zkv.core.shardmap import DOWN, UP, Member, Shard, ShardMap

A, B, C, D = range(2**32, 2**32 + 4)


def members(*up):
    return {boot: Member(boot, str(boot), "tcp://a:1", "", 1.0, UP if boot in up else DOWN) for boot in (A, B, C, D)}


def recovery_after(heard, expected=(A, B, C, D), adopted=False):
    recovery = MapRecovery(ShardMap(1, 5, members(*expected), (Shard(5, 5, (A,)),)), adopted=adopted)
    for boot in heard:
        recovery.record_known_map(boot)
    return recovery


@pytest.mark.parametrize(
    ("heard", "adopted", "finishes"), [((A, B), False, True), ((A, B), True, False), ((A, B, C), True, True)]
)
def test_half_of_the_members_confirm_a_stored_map_but_not_an_adopted_one(heard, adopted, finishes):
    assert recovery_after(heard, adopted=adopted).try_finish(members(*heard), NO_MEMBERS_WAIT_MS) == finishes


def test_member_that_was_down_does_not_count_towards_the_confirmation():
    assert not recovery_after((A, D), expected=(A, B, C)).try_finish(members(A, D), NO_MEMBERS_WAIT_MS)


@pytest.mark.parametrize("heard", [(), (A,)])
def test_map_that_is_known_to_be_the_newest_still_needs_one_member(heard):
    recovery = recovery_after(heard)
    recovery.is_sure = True
    assert recovery.try_finish(members(*heard), NO_MEMBERS_WAIT_MS) == bool(heard)


@pytest.mark.parametrize(
    ("changed", "followers", "is_unused"), [(200, {A, C}, True), (200, {A, B}, False), (201, {A, C}, False)]
)
def test_changes_are_unused_only_if_they_are_the_first_and_each_lacked_a_replica(changed, followers, is_unused):
    everyone = members(A, B, C, D)
    own = ShardMap(1, 201, everyone, (Shard(6, 200, (A, B)), Shard(6, changed, (C, D))), timelines=(1, 5, 200))
    theirs = ShardMap(1, 100, everyone, (Shard(6, 100, (A,)), Shard(6, 100, (C,))), timelines=(1, 5, 100))
    assert never_took_effect(own, theirs, followers) == is_unused
