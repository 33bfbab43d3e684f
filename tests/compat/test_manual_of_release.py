"""The examples in the manuals of the releases run with today's code, and print what those manuals say.

The pages, the programs in `examples/`, the docstrings, and what the release's own tests expected are read from git.
Only the commands that a page marks as not run are left out. Most need several machines, or take minutes.
The pages are in the slow tier, and so are the other tests of all releases but the last.

tests/docs runs today's manual in the same way. An example of a release therefore runs here only if its code or its
expected output differs from today's.
"""

import ast
import re

import pytest

from tests.compat.releases import LAST, RELEASES, ROOT, extract, git, is_available
from tests.docs import docstrings, pages, test_documentation, test_examples
from tests.docs.runner import errors_of_page, run_example, run_pytest, run_python
from tests.process.support import STEADY
from zkv import LocalCluster

WITH_MANUAL = RELEASES[3:]
if not all(map(is_available, WITH_MANUAL)):
    pytest.skip("needs git history and click 8.4", allow_module_level=True)

pytestmark = pytest.mark.process

EXAMPLE_PAGES = "*.md", ":!docs/reference/api.md", ":!docs/reference/integrations.md"
"""The generated pages have signatures, and examples that run as docstrings."""
ONLY_DATA_IS_SAFE = (
    "docs/operating/running.md",
    "any one of 2 zones can fail safely; …",
    "the data survives the loss of any one of 2 zones; …",
)
"""The example has one manager, whose zone cannot fail safely."""
CORRECTIONS = {
    "9dc49daa": [
        # The release printed this length too. Its tests did not run the example.
        ("zkv/client/results.py", '.extend("abc")\n', '.extend("abc")\n    3\n')
    ],
    "676ffb17": [ONLY_DATA_IS_SAFE],
    "67b0c9e3": [ONLY_DATA_IS_SAFE],
}
"""The file, old text and new text of each intended difference, with its reason. A program that breaks is not one."""


def text_of(release, file):
    """Return the text of a file of the release, with its corrections."""
    text = git("show", f"{release}:{file}").decode()
    for corrected, old, new in CORRECTIONS.get(release, ()):
        if corrected == file:
            assert text.count(old) == 1, f"{file} must contain {old!r} exactly once"
            text = text.replace(old, new)
    return text


def constant(release, file, name):
    """Return the value of an annotated constant in a file of the release."""
    statements = [node for node in ast.parse(text_of(release, file)).body if isinstance(node, ast.AnnAssign)]
    (value,) = [statement.value for statement in statements if statement.target.id == name]
    return ast.literal_eval(value)


def blocks_by_page(release):
    """Return the blocks of each page of the release that has commands or Python code."""
    found = git(
        "grep", "--files-with-matches", "-E", "^```(console|python|pycon)$", release, "--", *EXAMPLE_PAGES
    ).decode()
    return {page: pages.blocks_in(text_of(release, page)) for page in found.replace(f"{release}:", "").splitlines()}


def is_todays_page(release, page):
    """Return whether today's page has the same blocks, and runs with the same settings."""
    if page not in test_documentation.PAGES or SETTINGS[release].get(page) != test_documentation.SETTINGS.get(page):
        return False
    return code_in(BLOCKS[release, page]) == code_in(pages.blocks_of(page))


def code_in(blocks):
    return [(block.kind, block.text) for block in blocks if block.kind != "text" and not block.not_run]


def is_todays_example(release, name):
    """Return whether today's program is the same, and must print the same."""
    file = f"examples/{name}.py"
    if not (ROOT / file).exists() or SAYS[release].get(name) != test_examples.SAYS.get(name):
        return False
    return text_of(release, file) == (ROOT / file).read_text(encoding="utf-8")


def case(release, *arguments):
    return pytest.param(release, *arguments, marks=[pytest.mark.slow] * (release != LAST))


SAYS = {release: constant(release, "tests/docs/test_examples.py", "SAYS") for release in WITH_MANUAL}
SETTINGS = {release: constant(release, "tests/docs/test_documentation.py", "SETTINGS") for release in WITH_MANUAL}
BLOCKS = {(release, page): blocks for release in WITH_MANUAL for page, blocks in blocks_by_page(release).items()}
PAGES = [
    pytest.param(release, page, marks=pytest.mark.slow)
    for (release, page), blocks in BLOCKS.items()
    if code_in(blocks) and not is_todays_page(release, page)
]
RECIPES = [
    case(release, page, block.line)
    for (release, page), blocks in BLOCKS.items()
    for block in blocks
    if block.kind == "python" and block.not_run
]
"""Programs that do not run with their page, because they expect a running cluster."""
EXAMPLES = [
    case(release, name)
    for release in WITH_MANUAL
    for name in [*SAYS[release], test_examples.OF_PYTEST]
    if not is_todays_example(release, name)
]


@pytest.fixture(scope="module")
def manuals(tmp_path_factory):
    roots = {}
    for release in WITH_MANUAL:
        root = roots[release] = extract(release, tmp_path_factory.mktemp("manual"), ["*.md", "examples", "zkv"])
        for file, _, _ in CORRECTIONS.get(release, ()):
            (root / file).write_text(text_of(release, file), encoding="utf-8")
        (root / "zkv").rename(root / ".zkv")  # so that no example imports it
        (root / "launch").mkdir(exist_ok=True)
        (root / "launch/launch.py").symlink_to(ROOT / "launch/launch.py")  # the README runs it as part of today's code
    return roots


@pytest.fixture
def manual(manuals, release):
    return manuals[release]


@pytest.mark.parametrize(("release", "page"), PAGES)
def test_page_of_release_works(manual, release, page, tmp_path):
    if wrong := errors_of_page(manual, page, tmp_path / "page", SETTINGS[release].get(page)):
        pytest.fail("\n".join(wrong), pytrace=False)


@pytest.mark.parametrize(("release", "page", "line"), RECIPES)
def test_recipe_of_release_works(manual, page, line, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with LocalCluster(nodes=1, replicas=1, shards=16, **STEADY) as cluster:
        run_python(pages.__file__, manual / page, str(line), ZKV_MANAGER=cluster.manager)


@pytest.mark.parametrize(("release", "name"), EXAMPLES)
def test_example_of_release_prints_its_results(manual, release, name, tmp_path):
    program = manual / "examples" / f"{name}.py"
    if name == test_examples.OF_PYTEST:
        assert re.search(r"^\d+ passed in ", run_pytest(program), re.MULTILINE)
    else:
        lines = run_example(program, tmp_path).splitlines()
        assert not [line for line in SAYS[release][name] if line not in lines]


@pytest.mark.parametrize("release", [case(release) for release in WITH_MANUAL])
def test_docstring_examples_of_release_pass(manual):
    examples = docstrings.with_examples(manual / ".zkv")
    assert len(examples) > 40
    todays = set(docstrings.with_examples(ROOT / "zkv").values())
    assert not docstrings.failures({name: text for name, text in examples.items() if text not in todays})
