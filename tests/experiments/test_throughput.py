"""The throughput experiment measures its clusters in turn, and says whether they can be told apart."""

from itertools import cycle, permutations

import pytest

from experiments.shared.ordering import differ, verdict
from experiments.speed.throughput import CLIENTS, Measurement, run, turns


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


def test_clusters_take_turns_in_changing_order_and_each_gets_every_key():
    found = list(turns(25, 10, cycle(permutations([1, 3, 5]))))
    assert [replicas for replicas, _ in found] == [1, 3, 5, 1, 5, 3, 3, 1, 5]
    for count in (1, 3, 5):
        assert [key for replicas, keys in found if replicas == count for key in keys] == list(range(25))


@pytest.mark.process
@pytest.mark.parametrize("client", CLIENTS)
def test_run_measures_each_slice_on_a_real_cluster(client):
    measurement = Measurement()
    run(CLIENTS[client]._replace(slice_keys=10), 1, 30, cycle([[1]]), {1: measurement})
    figures = measurement.figures(60)
    assert len(figures["slices_s"]) == 3
    assert figures["groups"] == 1
    assert figures["per_s"] == round(60 / sum(measurement.slices_s))
