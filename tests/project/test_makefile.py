"""What the Makefile installs and when it fails, observed with an interpreter that only records its arguments."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PYTHON = """#!/bin/sh
echo "$*" >> calls
if [ "$2" = venv ]; then mkdir -p "$4/bin" && cp "$0" "$4/bin/python"; fi
if [ -e "$2-fails" ]; then echo "$2 found an error"; exit 1; fi
"""

pytestmark = pytest.mark.skipif(not shutil.which("make"), reason="make is not installed (apt install make)")


@pytest.fixture
def make(tmp_path):
    """Return a function that makes a target in a new clone, and returns what it created and installed."""
    shutil.copy(ROOT / "Makefile", tmp_path)
    for name in ("setup.cfg", "pyproject.toml", "constraints.txt"):
        (tmp_path / name).touch()
        os.utime(tmp_path / name, (100, 100))
    (tmp_path / "python").write_text(PYTHON)
    (tmp_path / "python").chmod(0o755)

    def make(target):
        (tmp_path / "calls").write_text("")
        command = ["make", target, "PYTHON=./python"]
        subprocess.run(command, cwd=tmp_path, env={"PATH": os.environ["PATH"]}, check=True)
        calls = map(str.split, (tmp_path / "calls").read_text().splitlines())
        return [call[-1] for call in calls if call[:2] in (["-m", "venv"], ["-m", "pip"])]

    return make


def test_demo_installs_no_extra_and_test_adds_its_tools(make):
    assert make("demo") == [".venv", "."]
    assert make("demo") == []
    assert make("test") == [".[dev]"]
    assert make("test") == make("demo") == []


def test_demo_after_test_installs_nothing(make):
    assert make("test") == [".venv", ".[dev]"]
    assert make("demo") == []


def test_changed_requirements_are_installed_into_the_same_environment(make, tmp_path):
    make("test")
    for stamp in (tmp_path / ".venv").glob(".*"):
        os.utime(stamp, (50, 50))
    assert make("demo") == ["."]
    assert make("test") == [".[dev]"]


def test_failed_installation_is_repeated(make, tmp_path):
    (tmp_path / "pip-fails").touch()
    with pytest.raises(subprocess.CalledProcessError):
        make("demo")
    (tmp_path / "pip-fails").unlink()
    assert make("demo") == ["."]


@pytest.mark.parametrize("tool", ["ruff", "mypy", "pytest"])
def test_make_test_fails_and_shows_the_report_if_a_tool_fails(make, tmp_path, capfd, tool):
    (tmp_path / f"{tool}-fails").touch()
    with pytest.raises(subprocess.CalledProcessError):
        make("test")
    assert f"{tool} found an error" in capfd.readouterr().out
