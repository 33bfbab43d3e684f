"""A short run of `experiments/soak/life.py`: a careless application on a cluster that fails and restarts."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.process.support import WAIT_S, environment

LIFE = Path(__file__).resolve().parents[2] / "experiments" / "soak" / "life.py"


@pytest.mark.process
@pytest.mark.slow
@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="counts descriptors as Linux shows them")
def test_careless_application_neither_hangs_nor_leaks() -> None:
    done = subprocess.run(
        [sys.executable, LIFE, "--minutes", "0.5", "--seed", "3", "--no-record"],
        env=environment(),
        text=True,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        timeout=10 * WAIT_S,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert "clusters started" in done.stdout
