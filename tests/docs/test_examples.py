"""Run the programs in `examples/` with warnings as errors, and check the results that they print."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from tests.docs.runner import run_example, run_pytest
from tests.process.support import WAIT_S, environment

pytestmark = pytest.mark.process

EXAMPLES: Final = Path(__file__).resolve().parents[2] / "examples"
SAYS: Final = {
    "bank": ["totals that the audits saw: 2000", "every transfer is on one statement: True"],
    "batch_loader": ["all records are there: True", "the counts are right: True"],
    "cache_decorator": ["totals: 3142 3142 3142", "300 calls computed 100 results"],
    "chat": ["the reader got all 60 messages once and in order: True"],
    "counter": ["4 processes counted 500 times each: 2000", "every call returned a unique number: True"],
    "leader_election": ["tokens grow: True", "late write of the first leader: rejected"],
    "orders": [
        "killed the queue's primary",
        "all 384 orders were accepted: True",
        "the same order again: 200",
        "another order with the same id: 409",
        "every order has exactly one job and one event: True",
    ],
    "permissions": [
        "ada's statuses until 100 checks were answered from memory: [200]",
        "the first request after her permission is revoked: 403",
        "bob's statuses until 100 checks were answered from memory: [403]",
        "the first request after his permission is granted: 200",
    ],
    "sessions": ["ada's cart: ['lamp', 'book']", "secrets in use: 1", "20 vouchers were won 20 times"],
    "shared_arrays": ["equal to the local product: True"],
    "training_barrier": ["after 25 steps: y = 2.92 * x + 1.14", "all 3 workers have the same model: True"],
    "web_handler": ["100 visitors were given the numbers 1 to 100: True", "{'page': '/about.html', 'visits': 1}"],
    "work_queue": ["dead letters: ['not a number']", "jobs left: 0", "all results are correct: True"],
}
"""Lines that each must print in every run."""
OF_PYTEST: Final = "test_with_fixtures"


@pytest.mark.parametrize("name", SAYS)
def test_example_prints_expected_results(name: str, tmp_path: Path) -> None:
    if name == "shared_arrays":
        pytest.importorskip("numpy")
    lines = run_example(EXAMPLES / f"{name}.py", tmp_path).splitlines()
    assert not [line for line in SAYS[name] if line not in lines]


def test_array_example_without_numpy_says_what_to_install(tmp_path: Path) -> None:
    (tmp_path / "numpy.py").write_text("raise ImportError")
    found = environment()
    done = subprocess.run(
        [sys.executable, EXAMPLES / "shared_arrays.py"],
        env=found | {"PYTHONPATH": f"{tmp_path}:{found.get('PYTHONPATH', '')}"},
        capture_output=True,
        text=True,
        timeout=WAIT_S,
        check=False,
    )
    assert (done.returncode, done.stderr) == (1, "this example needs numpy: pip install numpy\n")


def test_pytest_example_passes() -> None:
    output = run_pytest(EXAMPLES / f"{OF_PYTEST}.py")
    assert re.search(r"^4 passed in ", output, re.MULTILINE)


def test_every_example_is_tested_and_listed() -> None:
    names = {path.stem for path in EXAMPLES.glob("*.py")}
    assert names == {*SAYS, OF_PYTEST}
    table = re.findall(r"^\| \[(\w+)\.py\]\((\w+)\.py\) \|", (EXAMPLES / "README.md").read_text(), re.MULTILINE)
    assert {*table} == {(name, name) for name in names}
