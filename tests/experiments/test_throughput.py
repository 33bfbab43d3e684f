"""The throughput experiment repeats its rounds until the order is stable, and says when it is not."""

from itertools import cycle

import pytest

from experiments.shared.ordering import differ, verdict
from experiments.speed.throughput import in_turn


@pytest.mark.parametrize(
    ("wins", "losses", "expected"), [(0, 0, False), (6, 0, False), (7, 0, True), (9, 1, False), (10, 1, True)]
)
def test_configurations_differ_only_after_enough_wins(wins, losses, expected):
    first, second = [3] * wins + [1] * losses + [2], [2] * (wins + losses + 1)  # the last round is a tie
    assert differ(first, second) is differ(second, first) is expected


def test_verdict_names_the_pairs_that_cannot_be_told_apart():
    assert verdict({1: [9] * 8, 3: [5] * 8, 5: [4] * 8}) == "the order is stable"
    assert verdict({1: [9] * 8, 3: [4, 6] * 4, 5: [5] * 8}) == "3 and 5 replicas cannot be told apart"
    assert verdict({1: [9], 3: [5], 5: [4]}) == "no two numbers of replicas can be told apart"


def test_rounds_rotate_and_end_when_the_order_is_stable():
    order = []

    def run(count):
        order.append(count)
        return {"batched": 100 // count}

    assert in_turn(run, [1, 3, 5], 20, float("inf")) == {"batched": {1: [100] * 7, 3: [33] * 7, 5: [20] * 7}}
    assert order[:9] == [1, 3, 5, 3, 5, 1, 5, 1, 3]


@pytest.mark.parametrize(("seconds", "rounds"), [(float("inf"), 20), (0, 1)])
def test_rounds_are_bounded_if_one_client_has_no_stable_order(seconds, rounds):
    noise = cycle([1, 2])
    rates = in_turn(lambda count: {"batched": 100 // count, "asyncio": next(noise)}, [1, 3], 20, seconds)
    assert {len(found) for by_count in rates.values() for found in by_count.values()} == {rounds}
