"""A small run of `experiments/memory/quotas.py`, and its verdict."""

import pytest

from experiments.memory import quotas

GOOD = {"eviction": "lru", "quota_bytes": 100, "peak_bytes": 125, "refused": 0, "lost_keys": 0}
GOOD |= {"neighbour_errors": [], "writer_errors": []}


@pytest.mark.process
@pytest.mark.parametrize(("name", "eviction"), [("team", "lru"), ("{team}", "none")])
def test_small_run_spares_the_neighbour(name, eviction):
    figures = quotas.measure(name, eviction, "large values", 2 * 10**6)
    assert not list(quotas.problems(figures))


@pytest.mark.parametrize(
    "change",
    [{"peak_bytes": 126}, {"lost_keys": 1}, {"refused": 1}, {"eviction": "none"}, {"neighbour_errors": ["TimedOut"]}],
)
def test_each_missed_requirement_is_a_problem(change):
    assert not list(quotas.problems(GOOD))
    assert len(list(quotas.problems(GOOD | change))) == 1
