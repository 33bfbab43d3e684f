"""The figures of `experiments/memory/large_shard.py`, and its section of the benchmarks page."""

from __future__ import annotations

import json

from experiments import benchmarks_page
from experiments.memory.large_shard import Phase, figures_of
from experiments.memory.timed_node import TimedStep
from experiments.shared import record
from tests.support.load import Load, Report


def test_phase_reports_its_own_steps_with_resizes_apart(tmp_path, monkeypatch) -> None:
    steps = [TimedStep(9, 500, "core", False), TimedStep(11, 12, "core", False), TimedStep(12, 80, "core", True)]
    load = Load([Report([(5, 1.0), (11, 0.1)])])
    phase = figures_of(Phase("add", 10, 30, 200 * 2**20), load, steps, Load([Report([(11, 0.05)])]))
    line = {"quick": False, "keys": 10**6, "value_bytes": 16, "phases": [phase], "errors": [], "lost": 0}
    (tmp_path / "large_shard.jsonl").write_text(json.dumps(line))
    monkeypatch.setattr(record, "RESULTS", tmp_path)
    assert (phase["longest_step_ms"], phase["longest_resize_ms"]) == (12, 80)
    assert "|add|20|100|50|80|200|" in benchmarks_page.large_shard()
