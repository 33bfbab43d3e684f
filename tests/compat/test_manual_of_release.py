"""The examples in the manual of the last release run with today's code, and print what that manual says.

The pages, the programs in `examples/`, the docstrings, and what the release's own tests expected are read from git.
Only the commands that a page marks as not run are left out. Most need several machines, or take minutes.
"""

import ast
import re

import pytest

from tests.compat.releases import LAST, extract, git, is_available
from tests.docs import docstrings, pages
from tests.docs.runner import errors_of_page, run_example, run_pytest, run_python
from tests.process.support import STEADY
from zkv import LocalCluster

if not is_available(LAST):
    pytest.skip("needs git history and click 8.4", allow_module_level=True)

pytestmark = pytest.mark.process

CORRECTIONS = [
    # The release printed this length too. Its tests did not run the example.
    ("zkv/client/results.py", '.extend("abc")\n', '.extend("abc")\n    3\n')
]
"""The file, old text and new text of each intended difference, with its reason. A program that breaks is not one."""


def text_of(file):
    """Return the text of a file of the release, with its corrections."""
    text = git("show", f"{LAST}:{file}").decode()
    for corrected, old, new in CORRECTIONS:
        if corrected == file:
            assert text.count(old) == 1, f"{file} must contain {old!r} exactly once"
            text = text.replace(old, new)
    return text


def constant(file, name):
    """Return the value of an annotated constant in a file of the release."""
    statements = [node for node in ast.parse(text_of(file)).body if isinstance(node, ast.AnnAssign)]
    (value,) = [statement.value for statement in statements if statement.target.id == name]
    return ast.literal_eval(value)


def blocks_by_page():
    """Return the blocks of each page of the release that has commands or Python code."""
    found = git("grep", "--files-with-matches", "-E", "^```(console|python|pycon)$", LAST, "--", "*.md").decode()
    return {page: pages.blocks_in(text_of(page)) for page in found.replace(f"{LAST}:", "").splitlines()}


SETTINGS = constant("tests/docs/test_documentation.py", "SETTINGS")
SAYS = constant("tests/docs/test_examples.py", "SAYS")
BLOCKS = blocks_by_page()
PAGES = [page for page in BLOCKS if any(block.kind != "text" and not block.not_run for block in BLOCKS[page])]
RECIPES = [(page, block.line) for page in BLOCKS for block in BLOCKS[page] if block.kind == "python" and block.not_run]
"""Programs that do not run with their page, because they expect a running cluster."""


@pytest.fixture(scope="module")
def manual(tmp_path_factory):
    root = extract(LAST, tmp_path_factory.mktemp("manual"), ["*.md", "examples", "zkv"])
    for file, _, _ in CORRECTIONS:
        (root / file).write_text(text_of(file), encoding="utf-8")
    (root / "zkv").rename(root / ".zkv")  # so that no example imports it
    return root


@pytest.mark.parametrize("page", PAGES)
def test_page_of_last_release_works(manual, page, tmp_path):
    if wrong := errors_of_page(manual, page, tmp_path / "page", SETTINGS.get(page)):
        pytest.fail("\n".join(wrong), pytrace=False)


@pytest.mark.parametrize(("page", "line"), RECIPES)
def test_recipe_of_last_release_works(manual, page, line, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with LocalCluster(nodes=1, replicas=1, shards=16, **STEADY) as cluster:
        run_python(pages.__file__, manual / page, str(line), ZKV_MANAGER=cluster.manager)


@pytest.mark.parametrize("name", SAYS)
def test_example_of_last_release_prints_its_results(manual, name, tmp_path):
    lines = run_example(manual / "examples" / f"{name}.py", tmp_path).splitlines()
    assert not [line for line in SAYS[name] if line not in lines]


def test_pytest_example_of_last_release_passes(manual):
    assert re.search(r"^\d+ passed in ", run_pytest(manual / "examples" / "test_with_fixtures.py"), re.MULTILINE)


def test_docstring_examples_of_last_release_pass(manual):
    examples = docstrings.with_examples(manual / ".zkv")
    assert len(examples) > 40
    assert not docstrings.failures(examples)
