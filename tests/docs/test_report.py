"""docs/REPORT.md matches docs/report/ and results/, and contains no hard-coded measurement."""

from __future__ import annotations

from pathlib import Path

import pytest

from experiments import report


def test_report_is_up_to_date() -> None:
    assert report.REPORT.read_text() == report.report(), "make report"


def test_report_figures_are_drawn_from_results() -> None:
    from experiments.notebooks.figures import DRAWINGS

    shown = {Path(line.partition("](")[2].rstrip(")")) for line in report.text().splitlines() if line.startswith("![")}
    assert shown
    for figure in shown:
        assert (report.REPORT.parent / figure).exists(), f"make figures draws no {figure}"
        assert figure.stem in DRAWINGS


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
