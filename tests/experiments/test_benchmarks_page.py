"""The benchmarks page and the README's headline figures, which are generated from results/."""

from __future__ import annotations

from experiments import bench, benchmarks_page
from experiments.shared.record import RESULTS, ROOT


def test_page_matches_results() -> None:
    assert benchmarks_page.PAGE.read_text(encoding="utf-8") == benchmarks_page.page()


def test_readme_headline_matches_results() -> None:
    readme = benchmarks_page.README.read_text(encoding="utf-8")
    assert benchmarks_page.HEADLINE.findall(readme) == [benchmarks_page.headline()]


def test_every_results_file_is_written_by_make_bench_or_make_soak() -> None:
    assert {file.stem for file in RESULTS.glob("*.jsonl")} == {*bench.EXPERIMENTS, "campaign", "prove"}


def test_every_step_names_an_existing_script() -> None:
    for steps in (*bench.EXPERIMENTS.values(), bench.DOCUMENTS):
        for command, _ in steps:
            assert (ROOT / "experiments" / command.split()[0]).is_file()
