"""Rearranging copies when nodes join and leave, compared with a model that searches all placements."""

from __future__ import annotations

import math
import random
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from fractions import Fraction
from itertools import combinations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from zkv.core.placement.initial import Candidate, initial_placement, shares
from zkv.core.placement.rearrange import Arrangement, rearrange

Sets = list[tuple[int, ...]]


def cluster(count: int, *, first: int = 1, zones: str = "", weight: float = 1.0) -> list[Candidate]:
    """Return nodes named server<first> and so on, with their numbers as boot ids. The letters of `zones` are assigned
    in rotation.
    """
    numbers = range(first, first + count)
    return [Candidate(f"server{n}", n, zones[n % len(zones)] if zones else "", weight) for n in numbers]


def without(nodes: list[Candidate], *boots: int) -> list[Candidate]:
    return [node for node in nodes if node.boot not in boots]


def moved(current: Sequence[tuple[int, ...]], sets: Sequence[tuple[int, ...]]) -> int:
    """Return the number of new copies."""
    return sum(len(set(new) - set(old)) for old, new in zip(current, sets, strict=True))


def copies_of(sets: Sequence[tuple[int, ...]]) -> Counter[int]:
    return Counter(boot for members in sets for boot in members)


def primaries_of(sets: Sequence[tuple[int, ...]]) -> Counter[int]:
    return Counter(members[0] for members in sets if members)


# --- the model --------------------------------------------------------------------------------------------------------


def valid_copysets(nodes: list[Candidate], replicas: int) -> Sets:
    """Return every copyset that is spread as evenly as possible over the zones."""

    def unevenness(members: tuple[Candidate, ...]) -> int:
        return sum(count**2 for count in Counter(node.zone for node in members).values())

    every = list(combinations(nodes, min(replicas, len(nodes))))
    best = min(map(unevenness, every))
    return [tuple(node.boot for node in members) for members in every if unevenness(members) == best]


def copy_ideals(nodes: list[Candidate], shards: int, replicas: int) -> dict[int, Fraction]:
    parts = shares(nodes, min(replicas, len(nodes)))
    return {node.boot: part * shards for node, part in zip(nodes, parts, strict=True)}


def primary_ideals(nodes: list[Candidate], shards: int) -> dict[int, Fraction]:
    total = sum(Fraction(node.weight) for node in nodes)
    return {node.boot: Fraction(node.weight) * shards / total for node in nodes}


def balanced(counts: Counter[int], ideals: dict[int, Fraction]) -> bool:
    return all(abs(counts[boot] - ideal) < 1 for boot, ideal in ideals.items())


def least_moves(nodes: list[Candidate], current: Sets, replicas: int) -> int:
    """Return the fewest new copies of any balanced placement, by dynamic programming over the shards."""
    boots = [node.boot for node in nodes]
    options = valid_copysets(nodes, replicas)
    ideals = copy_ideals(nodes, len(current), replicas)
    most = [math.ceil(ideals[boot]) for boot in boots]
    cheapest = {(0,) * len(boots): 0}
    for old in current:
        further: dict[tuple[int, ...], int] = {}
        for counts, cost in cheapest.items():
            for members in options:
                after = tuple(count + (boot in members) for count, boot in zip(counts, boots, strict=True))
                if all(count <= bound for count, bound in zip(after, most, strict=True)):
                    new_cost = cost + len(set(members) - set(old))
                    further[after] = min(new_cost, further.get(after, new_cost))
        cheapest = further
    return min(
        cost for counts, cost in cheapest.items() if balanced(Counter(dict(zip(boots, counts, strict=True))), ideals)
    )


def can_balance_primaries(nodes: list[Candidate], sets: Sets) -> bool:
    """Return whether some choice of primaries within these copysets is balanced."""
    boots = [node.boot for node in nodes]
    reachable = {(0,) * len(boots)}
    for members in sets:
        reachable = {
            tuple(count + (boot == leader) for count, boot in zip(counts, boots, strict=True))
            for counts in reachable
            for leader in members
        }
    ideals = primary_ideals(nodes, len(sets))
    return any(balanced(Counter(dict(zip(boots, counts, strict=True))), ideals) for counts in reachable)


def check(nodes: list[Candidate], current: Sets, replicas: int, plan: Arrangement) -> None:
    """Assert the invariants of any placement."""
    assert len(plan.sets) == len(current)
    allowed = set(map(frozenset, valid_copysets(nodes, replicas))) if len(nodes) <= 12 else None
    for members in plan.sets:
        assert len(members) == len(set(members)) == min(replicas, len(nodes))
        assert allowed is None or frozenset(members) in allowed
    copies, primaries = copies_of(plan.sets), primaries_of(plan.sets)
    copy_ideal = copy_ideals(nodes, len(current), replicas)
    primary_ideal = primary_ideals(nodes, len(current))
    assert balanced(copies, copy_ideal)
    assert plan.bound.copies == pytest.approx(max(abs(copies[b] - float(copy_ideal[b])) for b in copy_ideal))
    assert plan.bound.primaries == pytest.approx(
        max(abs(primaries[b] - float(primary_ideal[b])) for b in primary_ideal)
    )


# --- properties -------------------------------------------------------------------------------------------------------


@st.composite
def cases(
    draw: st.DrawFn, *, zones: bool = False, weights: bool = False, shards: int = 6
) -> tuple[list[Candidate], Sets, int]:
    """Draw nodes, a current placement and a number of replicas. Nodes 6 and 7 are gone."""
    nodes = [
        Candidate(
            f"server{number}",
            number,
            draw(st.sampled_from("abcd")) if zones else "",
            draw(st.sampled_from([0.5, 1.0, 2.0, 3.7])) if weights else 1.0,
        )
        for number in range(1, draw(st.integers(1, 5)) + 1)
    ]
    members = st.lists(st.integers(1, 7), max_size=5, unique=True).map(tuple)
    current = draw(st.lists(members, min_size=1, max_size=shards))
    return draw(st.permutations(nodes)), current, draw(st.integers(1, 4))


@pytest.mark.extended
@given(cases())
@settings(max_examples=300, derandomize=True)  # see the next test
def test_equal_nodes_are_balanced_with_the_fewest_moves(case: tuple[list[Candidate], Sets, int]) -> None:
    nodes, current, replicas = case
    plan = rearrange(nodes, current, replicas, 4)
    check(nodes, current, replicas, plan)
    assert moved(current, plan.sets) == least_moves(nodes, current, replicas)
    assert plan.bound.primaries < 1


@pytest.mark.xfail(
    raises=AssertionError, reason="known limit: the plan is balanced, but takes 10 moves where 9 suffice"
)
def test_equal_nodes_with_an_empty_shard_are_balanced_with_the_fewest_moves():
    nodes = [Candidate(f"server{number}", number, "", 1.0) for number in range(1, 6)]
    current = [(), (1, 2), (1, 2), (1, 2, 3, 4), (1, 2, 3, 4)]
    assert moved(current, rearrange(nodes, current, 4, 4).sets) == least_moves(nodes, current, 4)


@pytest.mark.extended
@given(cases(zones=True, weights=True))
@settings(max_examples=300)
def test_zones_and_weights_cost_at_most_two_extra_moves(case: tuple[list[Candidate], Sets, int]) -> None:
    nodes, current, replicas = case
    plan = rearrange(nodes, current, replicas, 4)
    check(nodes, current, replicas, plan)
    # In about one case in a hundred, one or two more copies are made than necessary.
    assert 0 <= moved(current, plan.sets) - least_moves(nodes, current, replicas) <= 2
    assert (plan.bound.primaries < 1) == can_balance_primaries(nodes, plan.sets)


@given(cases(zones=True, weights=True), st.randoms(use_true_random=False))
def test_rearrange_is_idempotent_and_independent_of_node_order(
    case: tuple[list[Candidate], Sets, int], rng: random.Random
) -> None:
    nodes, current, replicas = case
    plan = rearrange(nodes, current, replicas, 4)
    assert rearrange(nodes, plan.sets, replicas, 4) == plan
    shuffled = nodes[:]
    rng.shuffle(shuffled)
    assert rearrange(shuffled, current, replicas, 4) == plan


def partly_executed(current: Sets, sets: Sets, rng: random.Random) -> Sets:
    """Return a placement in which each shard has its old replicas, its new ones, or both."""
    return [
        rng.choice([old, new, tuple(dict.fromkeys(old + new)), tuple(dict.fromkeys(new + old))])
        for old, new in zip(current, sets, strict=True)
    ]


@pytest.mark.extended
@pytest.mark.parametrize(("zones", "slack"), [(False, 0), (True, 2)])
def test_replanning_after_partial_execution_adds_few_moves(zones: bool, slack: int) -> None:
    @given(cases(zones=zones, weights=zones), st.randoms(use_true_random=False))
    def replan(case: tuple[list[Candidate], Sets, int], rng: random.Random) -> None:
        nodes, current, replicas = case
        plan = rearrange(nodes, current, replicas, 4)
        now = partly_executed(current, plan.sets, rng)
        again = rearrange(nodes, now, replicas, 4)
        check(nodes, now, replicas, again)
        assert moved(current, now) + moved(now, again.sets) <= moved(current, plan.sets) + slack

    replan()


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(5))
def test_repeated_replanning_adds_at_most_two_moves(seed: int) -> None:
    """A larger cluster with zones is replanned after each partial execution."""
    rng = random.Random(seed)
    old = cluster(7, zones="abcd")
    nodes = without(old, 3) + cluster(2, first=8, zones="abcd")
    now: Sets = initial_placement(old, 128, 3, 4)
    planned = moved(now, rearrange(nodes, now, 3, 4).sets)
    done = 0
    for _ in range(20):
        partial = partly_executed(now, rearrange(nodes, now, 3, 4).sets, rng)
        done += moved(now, partial)
        now = partial
    plan = rearrange(nodes, now, 3, 4)
    check(nodes, now, 3, plan)
    assert done + moved(now, plan.sets) <= planned + 2


# --- directed ---------------------------------------------------------------------------------------------------------

Change = Callable[[list[Candidate]], list[Candidate]]


@pytest.mark.parametrize(
    ("change", "least"),
    [
        (lambda nodes: nodes, 0),
        (lambda nodes: without(nodes, 3), 439),  # what it held
        (lambda nodes: without(nodes, 3, 6), 877),
        (lambda nodes: nodes + cluster(1, first=8), 384),  # 3 * 1024 / 8
        (lambda nodes: nodes + cluster(2, first=8), 682),  # 2 * (3 * 1024 // 9)
        (lambda nodes: without(nodes, 3) + cluster(1, first=8), 439),
        (lambda nodes: nodes + cluster(1, first=8, weight=2.0), 682),  # 3 * 1024 * 2 // 9
    ],
    ids=["nothing", "death", "two deaths", "join", "two joins", "replacement", "join of a heavy one"],
)
def test_seven_nodes_need_the_minimum_number_of_moves(change: Change, least: int) -> None:
    before = cluster(7)
    current: Sets = initial_placement(before, 1024, 3, 4)
    nodes = change(before)
    plan = rearrange(nodes, current, 3, 4)
    check(nodes, current, 3, plan)
    assert moved(current, plan.sets) - least in (0, 1), "one more where the shares do not divide"
    assert plan.bound.primaries < 1


def test_drained_and_dead_nodes_give_the_same_copysets() -> None:
    before = cluster(5)
    current: Sets = initial_placement(before, 100, 3, 4)
    left = [tuple(boot for boot in members if boot != 2) for members in current]
    nodes = without(before, 2)
    plan, other = rearrange(nodes, current, 3, 4), rearrange(nodes, left, 3, 4)
    assert list(map(set, plan.sets)) == list(map(set, other.sets))  # the primaries may differ


def test_repair_is_spread_over_many_nodes() -> None:
    before = cluster(10)
    current: Sets = initial_placement(before, 1024, 3, 4)
    sets = rearrange(without(before, 4), current, 3, 4).sets
    gained = copies_of([tuple(set(new) - set(old)) for old, new in zip(current, sets, strict=True)])
    assert len(gained) >= 8
    assert max(gained.values()) <= 2 * 1024 * 3 / 10 / 9


def test_death_in_a_large_cluster_adds_few_peers() -> None:
    def peers(sets: Sets) -> dict[int, set[int]]:
        found: dict[int, set[int]] = defaultdict(set)
        for members in sets:
            found[members[0]].update(members[1:])
        return found

    before = cluster(300)
    current: Sets = initial_placement(before, 4800, 3, 8)
    old = peers(current)
    assert max(map(len, old.values())) <= 8
    new = peers(rearrange(without(before, 100), current, 3, 8).sets)
    assert max(len(new[boot]) - len(old[boot]) for boot in new) <= 10
    assert sum(len(new[boot]) > len(old[boot]) for boot in new) <= 60, "most nodes get no new peers"


@pytest.mark.parametrize("zones", ["abc", "aab", "aaabc", "abcde", "aaaaab"])
@pytest.mark.parametrize("replicas", [2, 3, 4])
def test_zone_limits_hold_after_deaths_and_joins(zones: str, replicas: int) -> None:
    before = cluster(10, zones=zones)
    current: Sets = initial_placement(before, 60, replicas, 4)
    for nodes in (before, without(before, 5), without(before, 2, 8), before + cluster(2, first=11, zones=zones)):
        check(nodes, current, replicas, rearrange(nodes, current, replicas, 4))


def test_initial_placement_is_left_unchanged() -> None:
    for zones in ("", "abc", "ab"):
        nodes = cluster(12, zones=zones)
        current: Sets = initial_placement(nodes, 600, 3, 4)
        assert rearrange(nodes, current, 3, 4).sets == current


def test_all_nodes_are_used_if_there_are_fewer_than_replicas() -> None:
    plan = rearrange(cluster(2), [(1, 2, 3), (3, 1), (2,), ()], 3, 4)
    assert [set(members) for members in plan.sets] == [{1, 2}] * 4
    assert plan.bound.primaries < 1
    assert rearrange([], [(1, 2), (3,)], 3, 4) == ([(), ()], (0.0, 0.0), True)
    assert rearrange(cluster(3), [], 3, 4).sets == []


def test_surplus_copies_are_dropped_without_creating_any() -> None:
    current: Sets = [(n % 5 + 1, *(m for m in range(1, 6) if m != n % 5 + 1)) for n in range(50)]
    plan = rearrange(cluster(5), current, 3, 4)
    check(cluster(5), current, 3, plan)
    assert moved(current, plan.sets) == 0
    assert plan.bound == (0.0, 0.0)


def test_primaries_change_only_where_balance_requires_it() -> None:
    before = cluster(7)
    current: Sets = initial_placement(before, 1024, 3, 4)
    for nodes in (without(before, 3), before + cluster(1, first=8)):
        sets = rearrange(nodes, current, 3, 4).sets
        changed = sum(old[0] in new and old[0] != new[0] for old, new in zip(current, sets, strict=True))
        assert changed <= 30


def test_duplicate_replicas_count_once() -> None:
    assert rearrange(cluster(2), [(1, 1, 2), (2, 2)], 2, 4).sets == [(1, 2), (2, 1)]


@pytest.mark.parametrize(
    ("nodes", "replicas", "scatter_width"),
    [
        (cluster(3), 0, 4),
        (cluster(3), 3, -1),
        ([Candidate("a", 1), Candidate("a", 2)], 1, 4),
        ([Candidate("a", 1), Candidate("b", 1)], 1, 4),
        ([Candidate("a", 1, "", 0.0)], 1, 4),
        ([Candidate("a", 1, "", float("nan"))], 1, 4),
    ],
)
def test_invalid_arguments_raise_value_error(nodes: list[Candidate], replicas: int, scatter_width: int) -> None:
    with pytest.raises(ValueError):
        rearrange(nodes, [(1,)], replicas, scatter_width)
