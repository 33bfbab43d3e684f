"""docs/REPORT.md matches docs/tools/report/ and results/, and contains no hard-coded measurement."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from experiments import report, report_values
from experiments.shared import record
from experiments.shared.percentiles import RunTooShort


def test_report_is_up_to_date() -> None:
    assert report.REPORT.read_text() == report.report(), "make report"


def test_report_figures_are_drawn_from_results() -> None:
    from experiments.notebooks.figures import DRAWINGS

    shown = {Path(line.partition("](")[2].rstrip(")")) for line in report.text().splitlines() if line.startswith("![")}
    assert shown
    for figure in shown:
        assert (report.REPORT.parent / figure).exists(), f"make figures draws no {figure}"
        assert figure.stem in DRAWINGS


@pytest.mark.parametrize("content", ["", '{"client": "batched", "replicas": 1}'])
def test_missing_result_names_its_file(content: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for file in record.RESULTS.glob("*.jsonl"):
        shutil.copy(file, tmp_path)
    (tmp_path / "throughput.jsonl").write_text(content)
    monkeypatch.setattr(record, "RESULTS", tmp_path)
    with pytest.raises(report.Wrong, match=r"results/throughput\.jsonl"):
        report.report()


def test_violation_without_an_explanation_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for file in record.RESULTS.glob("*.jsonl"):
        shutil.copy(file, tmp_path)
    line = report.results("prove")[-1] | {"violations": 1, "failed_seeds": [123456789]}
    (tmp_path / "prove.jsonl").write_text(json.dumps(line))
    monkeypatch.setattr(record, "RESULTS", tmp_path)
    with pytest.raises(report.Wrong, match=r"violations\.md: 123456789"):
        report.report()


@pytest.mark.parametrize("client", ["single", "batched"])
def test_throughput_chart_has_the_workload_that_the_report_names(client: str) -> None:
    lines = [line for line in report.results("throughput") if line["client"] == client]
    workloads = sorted((line["operations"], line["nodes"], line["replicas"]) for line in lines)
    assert workloads == [(200_000, 7, 1), (200_000, 7, 3), (200_000, 7, 5)]
    sentence = "200,000 operations, half of them reads, on 7 nodes with 1, 3 and 5 replicas"
    assert sentence in " ".join(report.report().split())


def test_throughput_names_the_clusters_that_cannot_be_told_apart() -> None:
    slices_s = {1: [1] * 8, 3: [4, 6] * 4, 5: [5] * 8}
    lines = [line | {"slices_s": slices_s[line["replicas"]]} for line in report.results("throughput")]
    order = report_values.throughput(lines)["order"]
    assert "3 and 5" in order
    assert "1 and 3" not in order


@pytest.mark.parametrize("name", ["latency", "acknowledgement", "stress"])
def test_percentile_of_a_short_run_is_refused(name: str) -> None:
    line = report.results(name)[-1]
    short = line | {"seconds": 9, "settings": line.get("settings", {}) | {"duration_s": 9}}
    with pytest.raises(RunTooShort):
        report_values.EXPERIMENTS[name]([short])


def test_stress_table_counts_failed_requests_and_wrong_gets() -> None:
    lines = report.results("stress")
    assert {line["with_churn"] for line in lines} == {False, True}
    kinds = {"get": {"count": 90}, "all": {"count": 99, "p50_ms": 1, "p99_ms": 2}}
    outcome = {"requests": {"get": 91, "put": 9}, "kinds": kinds, "determined": 85, "correct": 83, "wrong": 2}
    rows = report_values.stress([lines[0] | outcome])["table"].splitlines()
    assert {"| requests that succeeded | 99 of 100 |", "| ambiguous gets | 5 |", "| wrong gets | 2 |"} <= set(rows)


def test_bank_appears_only_if_the_chaos_test_recorded_one() -> None:
    line = {name: value for name, value in report.results("campaign")[-1].items() if name != "bank"}
    fields = "transactions", "audits", "conflicts", "clients_killed", "clients_paused", "wrong_totals", "cycles"
    bank = {name: 101 + number for number, name in enumerate((*fields, "locks_left"))}
    assert report_values.campaign([line])["bank"] == ""
    assert all(str(count) in report_values.campaign([line | {"bank": bank}])["bank"] for count in bank.values())


def test_warehouse_appears_only_if_the_chaos_test_recorded_one() -> None:
    line = {name: value for name, value in report.results("campaign")[-1].items() if name != "warehouse"}
    warehouse = {"transactions": 101, "clients_killed": 102, "timer_exceptions": 103, "undecided": 104}
    warehouse |= {"item_violations": 100, "job_violations": 5, "jobs": {"completed": 106}}
    warehouse |= {"types": {"hash": {"alone": 100, "in_transactions": 7}}}
    assert report_values.campaign([line])["warehouse"] == ""
    paragraph = report_values.campaign([line | {"warehouse": warehouse}])["warehouse"]
    assert all(str(count) in paragraph for count in range(101, 108))


def test_every_computed_value_is_used() -> None:
    template = report.text()
    assert [name for name in report.values() if f"${{{name}}}" not in template] == []


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("it takes 12 ms, or 3.4 times as long", True),
        ("41 % are wasted", True),
        ("it takes ${retries_wasted}, with `--dead-ms 800`", False),
        ("200,000 operations on 7 nodes with 3 copies", False),
    ],
)
def test_hard_coded_measurement_is_detected(text: str, found: bool) -> None:
    assert bool(report.typed(text)) is found
