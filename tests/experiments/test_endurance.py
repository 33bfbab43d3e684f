"""A short run of `experiments/soak/endurance.py`: a careless application on a cluster that fails and restarts."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.process.support import WAIT_S, environment

SCRIPT = Path(__file__).resolve().parents[2] / "experiments" / "soak" / "endurance.py"


@pytest.mark.process
@pytest.mark.slow
@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="counts descriptors as Linux shows them")
def test_careless_application_neither_hangs_nor_leaks() -> None:
    done = subprocess.run(
        [sys.executable, SCRIPT, "--minutes", "0.5", "--seed", "3"],
        env=environment(),
        text=True,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        timeout=10 * WAIT_S,
        check=False,
    )
    errors = [line for line in done.stderr.splitlines() if not re.match(r"This takes |\[\d+:\d\d of ", line)]
    assert (done.returncode, errors) == (0, [])
    assert "clusters started" in done.stdout
