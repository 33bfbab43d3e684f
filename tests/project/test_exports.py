"""The names that `zkv` exports are the same for a type checker as at run time, and are imported only on use."""

import ast
import importlib
import subprocess
import sys
import tomllib
from pathlib import Path

import zkv

ROOT = Path(__file__).parents[2]


def test_type_checkers_see_the_exported_objects():
    block = next(node for node in ast.parse(Path(zkv.__file__).read_bytes()).body if isinstance(node, ast.If))
    declared = {
        alias.name: getattr(importlib.import_module(statement.module), alias.name)
        for statement in block.body
        for alias in statement.names
    }
    assert declared == {name: getattr(zkv, name) for name in zkv.__all__ if name != "__version__"}


def test_annotated_program_can_be_imported_and_is_checked_by_mypy():
    program = Path(importlib.import_module("tests.project.annotated_program").__file__)
    checked = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["tool"]["mypy"]["files"]
    assert program.relative_to(ROOT).as_posix() in checked


def test_importing_zkv_imports_none_of_its_packages():
    code = "import sys, zkv; print(*sorted(name for name in sys.modules if name.startswith(('zkv', 'zmq'))))"
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["zkv", "zkv._release"]
