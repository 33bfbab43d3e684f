"""The notebooks and figures, which are generated from results/."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from experiments.notebooks import figures
from experiments.shared import record
from tests.process.support import WAIT_S, environment

pytestmark = pytest.mark.process

FOLDER = Path(figures.__file__).parent
NOTEBOOKS = sorted(FOLDER.glob("*.ipynb"))
FAMILIES = {"balance", "failover", "storage", "stress", "throughput"}
# The cache in which matplotlib lists fonts. Each test has a new HOME, and listing them again would take seconds.
FONTS = os.environ.get("MPLCONFIGDIR") or str(Path.home() / ".cache" / "matplotlib")
RUN_CELLS = """
import json, pathlib, sys
for file in sys.argv[1:]:
    names = {}
    for cell in json.loads(pathlib.Path(file).read_bytes())["cells"]:
        if cell["cell_type"] == "code":
            exec(compile("".join(cell["source"]), file, "exec"), names)
"""


def needed(*modules: str) -> None:
    for module in modules:
        pytest.importorskip(module, reason=f"{module} is not here: pip install '.[experiments]'")


def python(*arguments: str | Path) -> str:
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=FOLDER,
        env=environment(MPLCONFIGDIR=FONTS),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=10 * WAIT_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.parametrize("names", [["throughput"], pytest.param([], marks=pytest.mark.slow)], ids=["one", "all"])
def test_notebooks_run_in_jupyter(names: list[str]) -> None:
    needed("matplotlib", "nbclient", "ipykernel")
    before = {file: file.read_bytes() for file in NOTEBOOKS}
    output = python(FOLDER / "run.py", "--check", *names)
    assert sorted(output.splitlines()) == [f"{name}: runs" for name in names or sorted(FAMILIES)]
    assert {file: file.read_bytes() for file in NOTEBOOKS} == before


def test_cells_of_all_notebooks_run_on_current_results() -> None:
    """One process runs them all, because starting Jupyter and matplotlib takes longer than the cells."""
    needed("matplotlib", "ipykernel")
    python("-c", RUN_CELLS, *NOTEBOOKS)


def test_notebooks_have_title_and_conclusions() -> None:
    assert {file.stem for file in NOTEBOOKS} == FAMILIES
    for file in NOTEBOOKS:
        cells = json.loads(file.read_text())["cells"]
        prose = ["".join(cell["source"]) for cell in cells if cell["cell_type"] == "markdown"]
        assert prose[0].startswith("# ")
        assert prose[-1].startswith("## Conclusions")


# --- which line of results/ is drawn --------------------------------------------------------------------------------


@pytest.fixture
def results(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(record, "RESULTS", tmp_path)
    return tmp_path


def write(directory: Path, *lines: dict[str, Any]) -> None:
    (directory / "some.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))


def test_newest_returns_last_matching_line(results: Path) -> None:
    assert figures.newest("some") is None
    first, second, other = {"part": "a", "x": 1}, {"part": "a", "x": 2}, {"part": "b", "x": 3}
    write(results, first, second, other)
    assert figures.newest("some", part="a") == second
    assert figures.newest("some", part="c") is None


def test_newest_prefers_full_run_to_quick_run(results: Path) -> None:
    quick, whole = {"x": 2, "quick": True}, {"x": 1, "quick": False}
    write(results, quick)
    assert figures.newest("some") == quick
    write(results, whole, quick)
    assert figures.newest("some") == whole


def test_newest_with_each_returns_one_line_per_configuration(results: Path) -> None:
    lines: list[dict[str, Any]] = [{"kind": "a", "x": 1}, {"kind": "b", "x": 2}, {"kind": "a", "x": 3}, {"x": 4}]
    write(results, *lines)
    found = figures.newest("some", lambda line: line.get("kind"))
    assert found is not None
    assert found["lines"] == [{"kind": "a", "x": 3}, {"kind": "b", "x": 2}]


@pytest.mark.usefixtures("results")
def test_figure_without_results_is_reported() -> None:
    needed("matplotlib")
    for name in figures.DRAWINGS:
        assert figures.image(name) == figures.left_out(name)
        with pytest.raises(SystemExit, match=name):
            figures.draw(name)
    assert f"{figures.table([('a', 'b')])!r}" == "not measured yet"
