"""The benchmarks page and the README's headline figures, which are generated from results/."""

from __future__ import annotations

import re
from collections import defaultdict

import pytest

from experiments import bench, benchmarks_page
from experiments.shared import record
from experiments.shared.percentiles import RunTooShort
from experiments.shared.record import RESULTS, ROOT

LINK = re.compile(r"\(docs/benchmarks\.md#([\w-]+)\)")
FIGURE = re.compile(r"\d+(?:[,.]\d+)*")


def test_page_matches_results() -> None:
    assert benchmarks_page.PAGE.read_text(encoding="utf-8") == benchmarks_page.page()


def test_method_names_the_experiments_that_ran_on_another_machine() -> None:
    small = {"cpus": 2, "processor": "Small", "memory_gib": 8, "system": "Linux"}
    runs = {"idle": small | {"processor": "Other"}, "calls": small, "latency": small}
    assert benchmarks_page.machines({"experiment": name, "machine": runs[name]} for name in runs) == [
        "Machine: 2 cores (Small), 8 GiB of memory, Linux.",
        "Machine for `idle`: 2 cores (Other), 8 GiB of memory, Linux.",
    ]


@pytest.mark.parametrize("phase", ["baseline", "backup"])
def test_percentile_needs_a_run_of_ten_seconds(phase, monkeypatch) -> None:
    results = {name: record.recorded(name) for name in benchmarks_page.USED}
    monkeypatch.setattr(benchmarks_page, "recorded", results.__getitem__)
    results["backup_delay"][-1][phase]["seconds"] = 10
    assert "p99" in benchmarks_page.page()
    results["backup_delay"][-1][phase]["seconds"] = 9.9
    with pytest.raises(RunTooShort, match=r"9\.9 s"):
        benchmarks_page.page()


def test_section_on_many_keys_shows_each_part_and_guards_its_percentiles(monkeypatch) -> None:
    ours = {"wall_s": 2, "cpu_s": 3, "p99_ms": 4, "run_s": 10, "peak_mib": 500, "errors": {"TimedOut": 7}}
    steps = {"idle": {"zkv": ours | {"p99_ms": 2}}, "flush": {"zkv": ours, "Redis": {"cpu_s": 0.5}}}
    line = {"size": 1000, "one_shard": False, "per_s": 2, "steps": steps}
    rows = {"cost": "3.0|6.0", "latency": "4.0|2.0", "lifecycle": "3.0|500|7"}
    files = {"many_keys": ["cost", "latency"], "lifecycle": ["lifecycle"]}
    monkeypatch.setattr(benchmarks_page, "recorded", lambda name: [line | {"part": part} for part in files[name]])
    assert re.findall(r"`FLUSHDB`\|2\.0\|(.*)\|", benchmarks_page.many_keys()) == list(rows.values())
    ours["run_s"] = 9.9
    with pytest.raises(RunTooShort):
        benchmarks_page.many_keys()


def test_page_leads_with_the_rates_of_the_cluster_that_has_a_secret(monkeypatch) -> None:
    per_s = {"zkv": [900], "secret": [1, 700, 999], "etcd": [600], "Redis": [800]}
    monkeypatch.setattr(benchmarks_page, "peer_rates", lambda _: defaultdict(lambda: per_s))
    assert "|`put`, 1 thread|700|600|800|" in benchmarks_page.peers()


@pytest.mark.parametrize(
    ("cases", "verdict"),
    [
        ([], "etcd is faster in none of these cases."),
        ([("put", "threads"), ("job", "one")], "etcd is faster in none of these cases."),
        ([("put", "one")], "etcd is faster at `put` with 1 thread."),
        ([("transfer", "one"), ("transfer", "tasks")], "etcd is faster at the transaction with any number of callers."),
    ],
)
def test_headline_names_each_of_its_rows_in_which_a_peer_is_faster(cases, verdict, monkeypatch) -> None:
    per_s = defaultdict(lambda: {"secret": [700], "etcd": [600], "Redis": [600]})
    for case in cases:
        per_s[case]["etcd"] = [800]
    monkeypatch.setattr(benchmarks_page, "peer_rates", lambda is_slow: per_s)
    assert f"{verdict} Redis is faster in none of these cases." in " ".join(benchmarks_page.headline().split())


def test_only_the_section_on_failover_has_the_pause_after_a_kill() -> None:
    rows = re.findall(r"^\|(?:crash \()?(?:SIGKILL|failover\|).*", benchmarks_page.page(), re.MULTILINE)
    assert len(rows) == 1
    assert rows[0] in benchmarks_page.failover()


def test_only_the_sections_with_the_guard_have_percentiles() -> None:
    others = benchmarks_page.page()
    for guarded in (benchmarks_page.backup_delay, benchmarks_page.many_keys):
        others = others.replace(guarded(), "")
    assert not re.findall(r"\bp\d\d|\dth percentile", others)


def test_readme_headline_matches_results() -> None:
    readme = benchmarks_page.README.read_text(encoding="utf-8")
    assert benchmarks_page.HEADLINE.findall(readme) == [benchmarks_page.headline()]


def test_every_figure_under_speed_in_the_readme_is_in_the_section_that_it_links_to() -> None:
    sections = {}
    for section in benchmarks_page.PAGE.read_text(encoding="utf-8").split("\n## ")[1:]:
        heading, _, text = section.partition("\n")
        sections[heading.lower().replace(" ", "-")] = set(FIGURE.findall(text))
    speed = benchmarks_page.README.read_text(encoding="utf-8").partition("\n## Speed\n")[2]
    speed = speed.partition("<!-- end of headline figures -->")[0]
    for claim in re.split(r"\n(?=A \[failover)", speed):
        (anchor,) = LINK.findall(claim)
        figures = set(FIGURE.findall(claim))
        assert figures
        assert figures <= sections[anchor], claim


def test_every_results_file_is_written_by_make_bench_or_by_a_long_run() -> None:
    long_runs = {"campaign", "prove", "lifecycle", "suites"}
    assert {file.stem for file in RESULTS.glob("*.jsonl")} == {*bench.EXPERIMENTS, *long_runs}


def test_every_step_names_an_existing_script() -> None:
    for steps in (*bench.EXPERIMENTS.values(), bench.DOCUMENTS):
        for script in steps:
            assert (ROOT / "experiments" / script.command.split()[0]).is_file()
