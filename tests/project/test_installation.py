"""The installed package, found from wherever a user's script lies."""

from __future__ import annotations

import os
import subprocess
import sys
from importlib.metadata import PackageNotFoundError, distribution
from pathlib import Path

import pytest


def test_script_beside_a_clone(tmp_path: Path) -> None:
    """`git clone …/zkv; pip install -e zkv; python app.py`: the clone's directory is not taken for the package."""
    try:
        distribution("zkv")
    except PackageNotFoundError:
        pytest.skip("zkv is not installed here")
    (tmp_path / "zkv" / "zkv").mkdir(parents=True)
    (tmp_path / "app.py").write_text("import zkv\nprint(zkv.Client.__name__)\n")
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    done = subprocess.run(
        [sys.executable, "app.py"], cwd=tmp_path, env=environment, capture_output=True, text=True, check=False
    )
    assert (done.stdout, done.stderr) == ("Client\n", "")
