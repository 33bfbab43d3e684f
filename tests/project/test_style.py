"""Rules of style that ruff cannot check."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
FOLDERS = ("docs", "examples", "experiments", "launch", "tests", "zkv")
VAGUE_NAMES = {"one", "ones", "face", "faces"}
"""Names that do not say what a variable holds."""
CANDIDATE = re.compile(rf"\b_*({'|'.join(VAGUE_NAMES)})( in | [:=]|[,:=()\]])")
"""Such a name, followed by what can follow it where it is bound."""
DOUBLED_BANNER = re.compile(r"^ *# -{3,} -{3,} .*", re.MULTILINE)


def sources():
    """Yield the relative path and the text of each Python file."""
    for path in [*ROOT.glob("*.py"), *(path for folder in FOLDERS for path in (ROOT / folder).rglob("*.py"))]:
        yield path.relative_to(ROOT), path.read_text()


def bound_name(node):
    """Return the name of the variable, parameter, attribute or function that a node defines, or ""."""
    match node:
        case ast.Name(id=name, ctx=ast.Store()) | ast.Attribute(attr=name, ctx=ast.Store()) | ast.arg(arg=name):
            return name
        case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
            return name
    return ""


def lines_with_vague_names(text):
    if not CANDIDATE.search(text):  # parsing every file would take seconds
        return []
    return sorted({node.lineno for node in ast.walk(ast.parse(text)) if bound_name(node).strip("_") in VAGUE_NAMES})


def test_no_variable_has_a_vague_name():
    found = [f"{path}:{line}" for path, text in sources() for line in lines_with_vague_names(text)]
    assert found == [], "name these variables for what they hold"


@pytest.mark.parametrize(
    "code", ["[0 for one in ()]", "lambda one: 0", "def bind(*faces): ...", "self._face = 0", "def one(): ..."]
)
def test_vague_name_is_found_in_each_kind_of_binding(code):
    assert lines_with_vague_names(code) == [1]


def test_no_banner_has_doubled_dashes():
    assert [(str(path), banner) for path, text in sources() for banner in DOUBLED_BANNER.findall(text)] == []


def test_package_does_not_use_the_global_random_generator():
    use = re.compile(r"(?<![\w.])random\.[a-z]\w+|^ *from random import .*\b[a-z]", re.MULTILINE)
    found = [f"{path}: {name}" for path, text in sources() if path.parts[0] == "zkv" for name in use.findall(text)]
    assert found == [], "programs seed it; use zkv.runtime.randomness"
