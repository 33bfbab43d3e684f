"""The examples in the manual of the last release run with today's code, and print what that manual says.

The pages, the programs in `examples/`, the docstrings, and what the release's own tests expected are read from git.
Only the commands that a page marks as not run are left out. Most need several machines, or take minutes.

tests/docs runs today's manual in the same way. An example of the release therefore runs here only if its code or its
expected output differs from today's.
"""

import ast
import re

import pytest

from tests.compat.releases import LAST, ROOT, extract, git, is_available
from tests.docs import docstrings, pages
from tests.docs import manual as today
from tests.docs.runner import errors_of_page, run_example, run_pytest, run_python
from tests.process.support import STEADY
from zkv import LocalCluster

if not is_available(LAST):
    pytest.skip("needs git history", allow_module_level=True)

pytestmark = pytest.mark.process

EXAMPLE_PAGES = "*.md", ":!docs/reference/api.md", ":!docs/reference/integrations.md"
"""The generated pages have signatures, and examples that run as docstrings."""
CORRECTIONS = []
"""The file, old text and new text of each intended difference, with its reason.

A program that breaks is one only if the changelog gives the step that the correction takes.
"""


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
    found = git(
        "grep", "--files-with-matches", "-E", "^```(console|python|pycon)$", LAST, "--", *EXAMPLE_PAGES
    ).decode()
    return {page: pages.blocks_in(text_of(page)) for page in found.replace(f"{LAST}:", "").splitlines()}


def is_todays_page(page):
    """Return whether today's page has the same blocks, and runs with the same settings."""
    if page not in today.PAGES or SETTINGS.get(page) != today.SETTINGS.get(page):
        return False
    return code_in(BLOCKS[page]) == code_in(pages.blocks_of(page))


def code_in(blocks):
    return [(block.kind, block.text) for block in blocks if block.kind != "text" and not block.not_run]


def is_recipe(block):
    """Return whether a block is a whole program that does not run with its page, because it expects a cluster.

    The excerpts of the shop are no programs. tests/docs/test_shop.py runs the shop itself.
    """
    return block.kind == "python" and block.not_run not in (None, "part of the shop")


def is_todays_example(name):
    """Return whether today's program is the same, and must print the same."""
    file = f"examples/{name}.py"
    if not (ROOT / file).exists() or SAYS.get(name) != today.SAYS.get(name):
        return False
    return text_of(file) == (ROOT / file).read_text(encoding="utf-8")


SAYS = constant("tests/docs/manual.py", "SAYS")
SETTINGS = constant("tests/docs/manual.py", "SETTINGS")
BLOCKS = blocks_by_page()
PAGES = [page for page, blocks in BLOCKS.items() if code_in(blocks) and not is_todays_page(page)]
RECIPES = [(page, block.line) for page, blocks in BLOCKS.items() for block in blocks if is_recipe(block)]
EXAMPLES = [name for name in [*SAYS, today.OF_PYTEST] if not is_todays_example(name)]


@pytest.fixture(scope="module")
def manual(tmp_path_factory):
    root = extract(LAST, tmp_path_factory.mktemp("manual"), ["*.md", "examples", "zkv"])
    for file, _, _ in CORRECTIONS:
        (root / file).write_text(text_of(file), encoding="utf-8")
    (root / "zkv").rename(root / ".zkv")  # so that no example imports it
    (root / "launch").mkdir(exist_ok=True)
    (root / "launch/launch.py").symlink_to(ROOT / "launch/launch.py")  # the README runs it as part of today's code
    return root


@pytest.mark.slow
@pytest.mark.parametrize("page", PAGES)
def test_page_of_release_works(manual, page, tmp_path):
    if wrong := errors_of_page(manual, page, tmp_path / "page", SETTINGS.get(page)):
        pytest.fail("\n".join(wrong), pytrace=False)


@pytest.mark.parametrize(("page", "line"), RECIPES)
def test_recipe_of_release_works(manual, page, line, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with LocalCluster(nodes=1, replicas=1, shards=16, **STEADY) as cluster:
        run_python(pages.__file__, manual / page, str(line), ZKV_MANAGER=cluster.manager)


@pytest.mark.parametrize("name", EXAMPLES)
def test_example_of_release_prints_its_results(manual, name, tmp_path):
    program = manual / "examples" / f"{name}.py"
    if name == today.OF_PYTEST:
        assert re.search(r"^\d+ passed in ", run_pytest(program), re.MULTILINE)
    else:
        lines = run_example(program, tmp_path).splitlines()
        assert not [line for line in SAYS[name] if line not in lines]


def test_docstring_examples_of_release_pass(manual):
    examples = docstrings.with_examples(manual / ".zkv")
    assert len(examples) > 40
    todays = set(docstrings.with_examples(ROOT / "zkv").values())
    assert not docstrings.failures({name: text for name, text in examples.items() if text not in todays})
