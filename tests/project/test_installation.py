"""The installed package is importable from any directory."""

from __future__ import annotations

import os
import subprocess
import sys
from importlib.metadata import PackageNotFoundError, distribution
from pathlib import Path

import pytest


def test_clone_next_to_script_does_not_shadow_installed_package(tmp_path: Path) -> None:
    """The scenario is `git clone …/zkv; pip install -e zkv; python app.py`."""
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
