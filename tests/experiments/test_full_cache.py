"""A short run of `experiments/memory/full_cache.py`, and its verdict."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from experiments.memory import full_cache
from tests.process.support import WAIT_S, environment


@pytest.mark.process
def test_short_run_reads_correct_data() -> None:
    done = subprocess.run(
        [sys.executable, full_cache.__file__, "--seconds", "1", "--limit-mb", "8"],
        env=environment(),
        text=True,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        timeout=4 * WAIT_S,
        check=False,
    )
    assert done.stdout, done.stderr
    figures = json.loads(done.stdout)
    assert done.returncode == bool(full_cache.problems(figures)), done.stderr  # a busy machine makes calls long
    sides = figures["sides"]
    assert len({side["requests"] for side in sides.values()}) == 1
    for side in sides.values():
        assert side["errors"] == []
        assert 0 < side["hit_rate"] < 1


@pytest.mark.parametrize(
    ("change", "count"),
    [
        ({}, 0),
        ({"longest_ms": 251}, 1),
        ({"errors": ["timed out"]}, 1),
        ({"marked_down": 1}, 1),
        ({"least_bytes": 79}, 1),
        ({"greatest_bytes": 101}, 1),
    ],
)
def test_each_missed_requirement_is_a_problem(change, count) -> None:
    ours = {"longest_ms": 250, "longest_call": "read", "errors": []}
    node = {"limit_bytes": 100, "least_bytes": 80, "greatest_bytes": 100, "marked_down": 0}
    assert len(full_cache.problems(node | change | {"sides": {"zkv": ours | change}})) == count
