"""The division of a quota among the primaries, and the merging of tables of policies (SAFETY 60)."""

import random
from itertools import permutations

import pytest

from zkv.core.manager.quotas.division import Claim, divide
from zkv.core.protocol import wire
from zkv.core.quotas import NO_POLICY, REMEMBERED_REMOVALS, Policy, PolicyTable


def test_what_is_left_is_divided_by_shards_while_no_primary_asks():
    assert divide(1000, [Claim(1, 100, 0), Claim(3, 500, 0)], evicts=False) == [200, 800]


def test_a_write_that_needs_nearly_all_that_is_left_gets_it():
    assert divide(1000, [Claim(1, 0, 900), Claim(9, 100, 0)], evicts=False) == [900, 100]


def test_a_write_that_cannot_fit_does_not_keep_a_smaller_one_from_its_room():
    parts = divide(1000, [Claim(1, 400, 900), Claim(1, 400, 590)], evicts=False)
    assert parts[0] >= 400
    assert parts[1] >= 590


def test_a_full_cache_takes_a_little_room_from_one_primary_only():
    claims = [Claim(1, 300, 310), Claim(1, 200, 0), Claim(1, 300, 0), Claim(1, 200, 0)]
    assert divide(1000, claims, evicts=True) == [310, 200, 290, 200]


def test_a_full_cache_takes_room_from_the_primaries_that_do_not_ask():
    assert divide(1000, [Claim(1, 600, 700), Claim(1, 400, 0)], evicts=True) == [700, 300]


def test_a_primary_without_keys_gets_room_in_a_full_cache_although_all_ask():
    assert divide(1000, [Claim(1, 1000, 1010), Claim(1, 0, 10)], evicts=True)[1] >= 10


def test_a_lowered_quota_shrinks_all_primaries_in_proportion():
    assert divide(100, [Claim(1, 800, 0), Claim(1, 200, 0)], evicts=True) == [80, 20]


@pytest.mark.parametrize("evicts", [False, True])
def test_parts_fit_into_the_quota_and_take_no_bytes_without_a_reason(evicts):
    rng = random.Random(1)
    for _ in range(2000):
        quota = rng.randrange(1, 1000)
        sizes = [rng.choice((0, rng.randrange(300))) for _ in range(rng.randrange(1, 6))]
        claims = [Claim(rng.randrange(1, 9), size, rng.choice((0, size + rng.randrange(300)))) for size in sizes]
        parts = divide(quota, claims, evicts=evicts)
        assert min(parts) >= 0
        assert sum(parts) <= quota
        if sum(max(claim.used_bytes, claim.needed_bytes * evicts) for claim in claims) <= quota:
            assert all(part >= size for part, size in zip(parts, sizes, strict=True))


def test_merges_in_any_order_keep_the_last_change_and_removals():
    first = PolicyTable().with_policy("a", Policy(10), 1).with_policy("b", Policy(20, "lru"), 2)
    tables = first, first.with_policy("a", NO_POLICY, 3), first.with_policy("b", Policy(None, "ttl"), 3)
    merged = [a.merged(b).merged(c) for a, b, c in permutations(tables)]
    assert len({table.digest for table in merged}) == 1
    assert PolicyTable.unpacked(merged[0].packed).policies == {"b": Policy(None, "ttl")}


def test_only_the_latest_removals_are_remembered():
    rows = [(f"name{number}", number + 1, None, None) for number in range(REMEMBERED_REMOVALS + 5)]
    table = PolicyTable.unpacked(wire.pack((1, [("kept", 0, 10, None), *rows])))
    assert table.changes.keys() == {"kept", *(name for name, *_ in rows[5:])}


@pytest.mark.parametrize(
    "packed",
    [
        (2, []),
        (1, [("a:b", 1, 10, None)]),
        (1, [(7, 1, 10, None)]),
        (1, [("a", -1, 10, None)]),
        (1, [("a", 1, 0, None)]),
        (1, [("a", 1, "10", None)]),
        (1, [("a", 1, 10, "random")]),
        (1, [("a", 1, 10, None, None)]),
        (1,),
    ],
)
def test_an_invalid_table_is_refused(packed):
    with pytest.raises(wire.UNPARSABLE):
        PolicyTable.unpacked(wire.pack(packed))
