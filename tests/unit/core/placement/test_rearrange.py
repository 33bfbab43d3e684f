"""The planner that moves copies when nodes come and go, compared with a model that tries every set for every shard."""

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
    """Nodes server<first> and so on, with their numbers as boot ids. The letters of `zones` are assigned in turn."""
    numbers = range(first, first + count)
    return [Candidate(f"server{n}", n, zones[n % len(zones)] if zones else "", weight) for n in numbers]


def without(nodes: list[Candidate], *boots: int) -> list[Candidate]:
    return [node for node in nodes if node.boot not in boots]


def moved(current: Sequence[tuple[int, ...]], sets: Sequence[tuple[int, ...]]) -> int:
    """How many copies are newly made."""
    return sum(len(set(new) - set(old)) for old, new in zip(current, sets, strict=True))


def copies_of(sets: Sequence[tuple[int, ...]]) -> Counter[int]:
    return Counter(boot for members in sets for boot in members)


def leads_of(sets: Sequence[tuple[int, ...]]) -> Counter[int]:
    return Counter(members[0] for members in sets if members)


# --- the model --------------------------------------------------------------------------------------------------------


def whole_sets(nodes: list[Candidate], replicas: int) -> Sets:
    """Every set that a shard may have: those that are spread most evenly over the zones."""

    def unevenness(members: tuple[Candidate, ...]) -> int:
        return sum(count**2 for count in Counter(node.zone for node in members).values())

    every = list(combinations(nodes, min(replicas, len(nodes))))
    best = min(map(unevenness, every))
    return [tuple(node.boot for node in members) for members in every if unevenness(members) == best]


def copy_ideals(nodes: list[Candidate], shards: int, replicas: int) -> dict[int, Fraction]:
    parts = shares(nodes, min(replicas, len(nodes)))
    return {node.boot: part * shards for node, part in zip(nodes, parts, strict=True)}


def lead_ideals(nodes: list[Candidate], shards: int) -> dict[int, Fraction]:
    total = sum(Fraction(node.weight) for node in nodes)
    return {node.boot: Fraction(node.weight) * shards / total for node in nodes}


def balanced(counts: Counter[int], ideals: dict[int, Fraction]) -> bool:
    return all(abs(counts[boot] - ideal) < 1 for boot, ideal in ideals.items())


def least_moves(nodes: list[Candidate], current: Sets, replicas: int) -> int:
    """The fewest new copies of any balanced arrangement: shard by shard, the cheapest way to each distribution."""
    boots = [node.boot for node in nodes]
    options = whole_sets(nodes, replicas)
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


def leads_can_balance(nodes: list[Candidate], sets: Sets) -> bool:
    """Whether some choice of primaries within these sets is balanced."""
    boots = [node.boot for node in nodes]
    reachable = {(0,) * len(boots)}
    for members in sets:
        reachable = {
            tuple(count + (boot == leader) for count, boot in zip(counts, boots, strict=True))
            for counts in reachable
            for leader in members
        }
    ideals = lead_ideals(nodes, len(sets))
    return any(balanced(Counter(dict(zip(boots, counts, strict=True))), ideals) for counts in reachable)


def check(nodes: list[Candidate], current: Sets, replicas: int, plan: Arrangement) -> None:
    """What always holds."""
    assert len(plan.sets) == len(current)
    allowed = set(map(frozenset, whole_sets(nodes, replicas))) if len(nodes) <= 12 else None
    for members in plan.sets:
        assert len(members) == len(set(members)) == min(replicas, len(nodes))
        assert allowed is None or frozenset(members) in allowed
    copies, leads = copies_of(plan.sets), leads_of(plan.sets)
    copy_ideal = copy_ideals(nodes, len(current), replicas)
    lead_ideal = lead_ideals(nodes, len(current))
    assert balanced(copies, copy_ideal)
    assert plan.bound.copies == pytest.approx(max(abs(copies[b] - float(copy_ideal[b])) for b in copy_ideal))
    assert plan.bound.primaries == pytest.approx(max(abs(leads[b] - float(lead_ideal[b])) for b in lead_ideal))


# --- properties -------------------------------------------------------------------------------------------------------


@st.composite
def worlds(
    draw: st.DrawFn, *, zones: bool = False, weights: bool = False, shards: int = 6
) -> tuple[list[Candidate], Sets, int]:
    """Nodes, where the copies are, and the number of replicas. Nodes 6 and 7 are gone."""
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


@given(worlds())
@settings(max_examples=300)
def test_equal_nodes(world: tuple[list[Candidate], Sets, int]) -> None:
    nodes, current, replicas = world
    plan = rearrange(nodes, current, replicas, 4)
    check(nodes, current, replicas, plan)
    assert moved(current, plan.sets) == least_moves(nodes, current, replicas)
    assert plan.bound.primaries < 1


@given(worlds(zones=True, weights=True))
@settings(max_examples=300)
def test_zones_and_weights(world: tuple[list[Candidate], Sets, int]) -> None:
    nodes, current, replicas = world
    plan = rearrange(nodes, current, replicas, 4)
    check(nodes, current, replicas, plan)
    # In about one case of a hundred, one or two more copies are made than necessary.
    assert 0 <= moved(current, plan.sets) - least_moves(nodes, current, replicas) <= 2
    assert (plan.bound.primaries < 1) == leads_can_balance(nodes, plan.sets)


@given(worlds(zones=True, weights=True), st.randoms(use_true_random=False))
def test_it_is_stable_and_does_not_depend_on_the_order_of_nodes(
    world: tuple[list[Candidate], Sets, int], rng: random.Random
) -> None:
    nodes, current, replicas = world
    plan = rearrange(nodes, current, replicas, 4)
    assert rearrange(nodes, plan.sets, replicas, 4) == plan
    shuffled = nodes[:]
    rng.shuffle(shuffled)
    assert rearrange(shuffled, current, replicas, 4) == plan


def carried_out_in_part(current: Sets, sets: Sets, rng: random.Random) -> Sets:
    """Each shard still as it was, or as planned, or with both the old members and the new."""
    return [
        rng.choice([old, new, tuple(dict.fromkeys(old + new)), tuple(dict.fromkeys(new + old))])
        for old, new in zip(current, sets, strict=True)
    ]


@pytest.mark.parametrize(("zones", "slack"), [(False, 0), (True, 2)])
def test_a_plan_that_is_partly_carried_out_goes_on(zones: bool, slack: int) -> None:
    @given(worlds(zones=zones, weights=zones), st.randoms(use_true_random=False))
    def replan(world: tuple[list[Candidate], Sets, int], rng: random.Random) -> None:
        nodes, current, replicas = world
        plan = rearrange(nodes, current, replicas, 4)
        now = carried_out_in_part(current, plan.sets, rng)
        again = rearrange(nodes, now, replicas, 4)
        check(nodes, now, replicas, again)
        assert moved(current, now) + moved(now, again.sets) <= moved(current, plan.sets) + slack

    replan()


@pytest.mark.parametrize("seed", range(5))
def test_carried_out_in_pieces_a_plan_costs_hardly_more(seed: int) -> None:
    """A larger cluster with zones, planned anew after each piece."""
    rng = random.Random(seed)
    old = cluster(7, zones="abcd")
    nodes = without(old, 3) + cluster(2, first=8, zones="abcd")
    now: Sets = initial_placement(old, 128, 3, 4)
    planned = moved(now, rearrange(nodes, now, 3, 4).sets)
    done = 0
    for _ in range(20):
        piece = carried_out_in_part(now, rearrange(nodes, now, 3, 4).sets, rng)
        done += moved(now, piece)
        now = piece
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
def test_seven_nodes(change: Change, least: int) -> None:
    before = cluster(7)
    current: Sets = initial_placement(before, 1024, 3, 4)
    nodes = change(before)
    plan = rearrange(nodes, current, 3, 4)
    check(nodes, current, 3, plan)
    assert moved(current, plan.sets) - least in (0, 1), "one more where the shares do not divide"
    assert plan.bound.primaries < 1


def test_drained_and_dead_are_the_same_to_the_plan() -> None:
    before = cluster(5)
    current: Sets = initial_placement(before, 100, 3, 4)
    left = [tuple(boot for boot in members if boot != 2) for members in current]
    nodes = without(before, 2)
    plan, other = rearrange(nodes, current, 3, 4), rearrange(nodes, left, 3, 4)
    assert list(map(set, plan.sets)) == list(map(set, other.sets))  # the primaries may differ


def test_many_take_part_in_a_repair() -> None:
    before = cluster(10)
    current: Sets = initial_placement(before, 1024, 3, 4)
    sets = rearrange(without(before, 4), current, 3, 4).sets
    gained = copies_of([tuple(set(new) - set(old)) for old, new in zip(current, sets, strict=True)])
    assert len(gained) >= 8
    assert max(gained.values()) <= 2 * 1024 * 3 / 10 / 9


def test_a_death_in_a_large_cluster_makes_few_new_peers() -> None:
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
    assert sum(len(new[boot]) > len(old[boot]) for boot in new) <= 60, "far from it nothing changes"


@pytest.mark.parametrize("zones", ["abc", "aab", "aaabc", "abcde", "aaaaab"])
@pytest.mark.parametrize("replicas", [2, 3, 4])
def test_zones(zones: str, replicas: int) -> None:
    before = cluster(10, zones=zones)
    current: Sets = initial_placement(before, 60, replicas, 4)
    for nodes in (before, without(before, 5), without(before, 2, 8), before + cluster(2, first=11, zones=zones)):
        check(nodes, current, replicas, rearrange(nodes, current, replicas, 4))


def test_a_fresh_placement_stays() -> None:
    for zones in ("", "abc", "ab"):
        nodes = cluster(12, zones=zones)
        current: Sets = initial_placement(nodes, 600, 3, 4)
        assert rearrange(nodes, current, 3, 4).sets == current


def test_fewer_nodes_than_replicas() -> None:
    plan = rearrange(cluster(2), [(1, 2, 3), (3, 1), (2,), ()], 3, 4)
    assert [set(members) for members in plan.sets] == [{1, 2}] * 4
    assert plan.bound.primaries < 1
    assert rearrange([], [(1, 2), (3,)], 3, 4) == ([(), ()], (0.0, 0.0), True)
    assert rearrange(cluster(3), [], 3, 4).sets == []


def test_too_many_copies_are_dropped_and_none_made() -> None:
    current: Sets = [(n % 5 + 1, *(m for m in range(1, 6) if m != n % 5 + 1)) for n in range(50)]
    plan = rearrange(cluster(5), current, 3, 4)
    check(cluster(5), current, 3, plan)
    assert moved(current, plan.sets) == 0
    assert plan.bound == (0.0, 0.0)


def test_a_primary_that_stays_leads_unless_balance_needs_it() -> None:
    before = cluster(7)
    current: Sets = initial_placement(before, 1024, 3, 4)
    for nodes in (without(before, 3), before + cluster(1, first=8)):
        sets = rearrange(nodes, current, 3, 4).sets
        changed = sum(old[0] in new and old[0] != new[0] for old, new in zip(current, sets, strict=True))
        assert changed <= 30


def test_repeated_members_count_once() -> None:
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
def test_the_impossible_is_refused(nodes: list[Candidate], replicas: int, scatter_width: int) -> None:
    with pytest.raises(ValueError):
        rearrange(nodes, [(1,)], replicas, scatter_width)
