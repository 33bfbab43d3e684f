"""The figures of `experiments/memory/large_shard.py`, and its section of the benchmarks page."""

from __future__ import annotations

import json
from types import SimpleNamespace

import pytest

from experiments import benchmarks_page
from experiments.memory.large_shard import Phase, figures_of
from experiments.memory.timed_node import TimedStep
from experiments.shared import record
from tests.support.load import Load, Period, Report, Written


def test_phase_reports_its_own_steps_with_resizes_apart(tmp_path, monkeypatch) -> None:
    steps = [TimedStep(9, 500, "core", False), TimedStep(11, 12, "core", False), TimedStep(12, 80, "core", True)]
    load = Load([Report([(5, 1.0), (11, 0.1)])])
    phase = figures_of(Phase("add", 10, 30, 200 * 2**20), load, steps, Load([Report([(11, 0.05)])]))
    line = {"quick": False, "keys": 10**6, "value_bytes": 16, "phases": [phase], "errors": [], "lost": 0}
    (tmp_path / "large_shard.jsonl").write_text(json.dumps(line))
    monkeypatch.setattr(record, "RESULTS", tmp_path)
    assert (phase["longest_step_ms"], phase["longest_resize_ms"]) == (12, 80)
    assert "|add|20|100|50|80|200|" in benchmarks_page.large_shard()


class Cache(dict):
    """Stands in for a client. The test changes its values as a faulty or evicting cluster would."""

    put = dict.__setitem__

    def mget(self, keys):
        return [self.get(key) for key in keys]


def lost_after(monkeypatch, found, evictions) -> int:
    """Put a key at the times 10 and 20, read `found` at the time 30, and return the number of wrong values."""
    monkeypatch.setattr("tests.support.load.time", SimpleNamespace(monotonic=iter([10, 20, 30]).__next__))
    kv = Cache()
    written = Written()
    written.put(kv, "key", "old")
    written.put(kv, "key", "new")
    kv["key"] = found
    lost = written.lost(kv)
    return Load([Report(lost=lost, misses=written.misses)]).lost_except_evicted(evictions)


@pytest.mark.parametrize("eviction", [Period(15, 21), Period(22, 28), Period(29, 35), Period(0, 40)])
def test_key_may_be_missing_after_an_eviction_between_its_put_and_its_read(monkeypatch, eviction) -> None:
    assert lost_after(monkeypatch, None, [Period(0, 5), eviction]) == 0


@pytest.mark.parametrize("evictions", [[], [Period(11, 19)], [Period(31, 40)], [Period(0, 19), Period(31, 40)]])
def test_key_that_is_missing_for_no_eviction_is_lost(monkeypatch, evictions) -> None:
    assert lost_after(monkeypatch, None, evictions) == 1


@pytest.mark.parametrize(("found", "lost"), [("new", 0), ("old", 1), ("foreign", 1), ("", 1)])
def test_eviction_excuses_no_other_value(monkeypatch, found, lost) -> None:
    assert lost_after(monkeypatch, found, [Period(0, 40)]) == lost
