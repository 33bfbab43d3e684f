"""A small run of `experiments/memory/quotas.py`, its verdict, and its section of the benchmarks page."""

import json

import pytest

from experiments import benchmarks_page
from experiments.memory import quotas
from experiments.shared import record

GOOD = {"eviction": "lru", "quota_bytes": 100, "peak_bytes": 125, "refused": 0, "lost_keys": 0}
GOOD |= {"neighbour_errors": [], "writer_errors": []}


@pytest.mark.process
@pytest.mark.parametrize(("name", "eviction"), [("team", "lru"), ("{team}", "none")])
def test_small_run_spares_the_neighbour_and_yields_a_section(tmp_path, monkeypatch, name, eviction):
    figures = quotas.measure(name, eviction, "large values", 2 * 10**6)
    assert not list(quotas.problems(figures))
    (tmp_path / "quotas.jsonl").write_text(json.dumps(figures))
    monkeypatch.setattr(record, "RESULTS", tmp_path)
    assert f"|large values|`{name}`|`{eviction}`|" in benchmarks_page.quotas()


@pytest.mark.parametrize(
    "change",
    [{"peak_bytes": 126}, {"lost_keys": 1}, {"refused": 1}, {"eviction": "none"}, {"neighbour_errors": ["TimedOut"]}],
)
def test_each_missed_requirement_is_a_problem(change):
    assert not list(quotas.problems(GOOD))
    assert len(list(quotas.problems(GOOD | change))) == 1
