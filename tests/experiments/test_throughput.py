"""The throughput experiment measures its clusters in turn, and says whether they can be told apart."""

from itertools import cycle, permutations

import pytest

from experiments.shared.ordering import differ, speedups
from experiments.speed.throughput import CLIENTS, Measurement, run, turns


@pytest.mark.parametrize(
    ("wins", "losses", "expected"), [(0, 0, False), (6, 0, False), (7, 0, True), (9, 1, False), (10, 1, True)]
)
def test_configurations_differ_only_after_enough_wins(wins, losses, expected):
    first, second = [3] * wins + [1] * losses + [2], [2] * (wins + losses + 1)  # the last slice is a tie
    assert differ(first, second) is differ(second, first) is expected


def test_speedups_do_not_depend_on_a_drift_of_the_machine():
    assert speedups(range(1, 13), range(2, 26, 2)) == [2] * 5
    assert speedups([1, 4], [2, 2]) == [2, 0.5]


def test_clusters_take_turns_in_changing_order_and_each_gets_every_key():
    found = list(turns(25, 10, cycle(permutations([1, 3, 5]))))
    assert [replicas for replicas, _ in found] == [1, 3, 5, 1, 5, 3, 3, 1, 5]
    for count in (1, 3, 5):
        assert [key for replicas, keys in found if replicas == count for key in keys] == list(range(25))


@pytest.mark.process
@pytest.mark.parametrize("client", CLIENTS)
def test_run_measures_each_slice_on_a_real_cluster(client):
    measurement = Measurement()
    run("a run", CLIENTS[client]._replace(slice_keys=10), 1, 30, cycle([[1]]), {1: measurement})
    figures = measurement.figures(60)
    assert len(figures["slices_s"]) == 3
    assert figures["groups"] == 1
    assert figures["per_s"] == round(60 / sum(measurement.slices_s))
