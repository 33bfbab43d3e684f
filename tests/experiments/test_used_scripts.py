"""Each file in `experiments/` serves a page: it records figures for one, a page names it, or such a script needs it."""

import ast
import re

import pytest

from experiments import bench
from experiments.shared.record import ROOT

pytestmark = pytest.mark.essential

EXPERIMENTS = ROOT / "experiments"
FILES = {path for path in EXPERIMENTS.rglob("*.py") if path.name != "__init__.py"}
FOR_CONTRIBUTORS = EXPERIMENTS / "speed/release.py"
"""It makes the measurement that CONTRIBUTING.md requires with a change to the hot path."""


def named_scripts():
    """Return the scripts that write or are named in a page. The list in experiments/README.md does not count."""
    pages = [*ROOT.glob("docs/**/*.md"), ROOT / "README.md", ROOT / "Makefile"]
    text = "\n".join(page.read_text(encoding="utf-8") for page in pages)
    names = re.findall(r"experiments/([\w/]+\.py)", text)
    for page in EXPERIMENTS.glob("*/README.md"):
        beside = re.findall(r"(\w+\.py)\b", page.read_text(encoding="utf-8"))
        names += [f"{page.parent.name}/{name}" for name in beside]
    for scripts in (*bench.EXPERIMENTS.values(), bench.DOCUMENTS):
        names += [script.command.split()[0] for script in scripts]
    return {EXPERIMENTS / name for name in names} & FILES


def imported_files(path):
    """Return the files in `experiments/` that a file imports."""
    modules = set()
    for node in ast.walk(ast.parse(path.read_bytes())):
        if isinstance(node, ast.ImportFrom):
            modules.add(node.module)
            modules.update(f"{node.module}.{alias.name}" for alias in node.names)
    return {ROOT / f"{module.replace('.', '/')}.py" for module in modules} & FILES


def started_files(path):
    """Return the files that a file names in a string, as it does to start them."""
    names = re.findall(r'"(\w+\.py)"', path.read_text(encoding="utf-8"))
    return {path.with_name(name) for name in names} & FILES


def test_each_file_serves_a_page():
    jobs = set(EXPERIMENTS.glob("gateway/jobs/with_*.py"))  # their module names are made from those of the libraries
    used = named_scripts() | jobs | {FOR_CONTRIBUTORS}
    unread = set(used)
    while unread:
        path = unread.pop()
        needed = imported_files(path) | started_files(path)
        unread |= needed - used
        used |= needed
    assert sorted(str(path.relative_to(ROOT)) for path in FILES - used) == []


def test_each_command_is_run_for_a_page():
    """A script that others only import is a helper, and needs no command of its own."""
    commands = {path for path in FILES if "@announced(" in path.read_text(encoding="utf-8")}
    assert commands - named_scripts() <= {FOR_CONTRIBUTORS}
