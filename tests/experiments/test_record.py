"""Recording results: a run replaces the previous run of the same experiment and configuration."""

import sys

import pytest

from experiments.shared import record


@pytest.fixture(autouse=True)
def results(tmp_path, monkeypatch):
    monkeypatch.setattr(record, "RESULTS", tmp_path)
    monkeypatch.setattr(sys, "argv", [str(record.ROOT / "experiments" / "some.py"), "--record"])


def run(*lines, key=()):
    """Record lines as a new process would, and return the values that the file then holds."""
    record._written.clear()
    for line in lines:
        record.record("some", key=key, **line)
    return [line["x"] for line in record.recorded("some")]


def test_run_replaces_all_lines_of_previous_run():
    assert run({"x": 1}, {"x": 2}, {"x": 3}) == [1, 2, 3]
    assert run({"x": 4}, {"x": 5}) == [4, 5]


def test_run_keeps_other_configurations():
    run({"part": ("a",), "x": 1}, {"part": ("b",), "x": 2}, key=("part",))
    assert run({"part": ("a",), "x": 3}, key=("part",)) == [2, 3]


def test_quick_run_does_not_replace_full_run():
    assert run({"quick": True, "x": 1}) == [1]
    assert run({"quick": True, "x": 2}) == [2]
    assert run({"quick": False, "x": 3}) == [3]
    assert run({"quick": True, "x": 4}) == [3]
    assert run({"quick": True, "violations": 1, "x": 5}) == [5]


@pytest.mark.parametrize("arguments", [[], ["--runs", "1"], ["--no-record"], ["--record", "--no-record"]])
def test_trial_run_keeps_the_recorded_results(arguments):
    run({"x": 1})
    sys.argv[1:] = arguments
    assert run({"x": 2}) == [1]


def test_truncated_line_is_reported_with_file_and_number(tmp_path):
    (tmp_path / "failover.jsonl").write_text('{"when": "today"}\n{"when": "to')
    with pytest.raises(record.Damaged, match=r"\b2\b.* results/failover\.jsonl"):
        record.recorded("failover")
    assert record.recorded("other") == []
