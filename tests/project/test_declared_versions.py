"""Every lower bound in setup.cfg that affects users is a version that `make test-lowest` installs and tests."""

import re
import tomllib
from configparser import ConfigParser
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

ROOT = Path(__file__).parents[2]
NOT_INSTALLED = {"dev", "docs", "experiments", "test", "torch"}
"""Extras for work on zkv itself, and torch, which takes gigabytes."""
SETUP = ConfigParser()
SETUP.read(ROOT / "setup.cfg")
ENTRIES = tomllib.loads((ROOT / ".ci/lowest-tests.toml").read_text())["entry"]


def versions(text):
    requirements = [Requirement(line) for line in text.splitlines() if line and not line.startswith("#")]
    return {
        (canonicalize_name(requirement.name), Version(next(iter(requirement.specifier)).version))
        for requirement in requirements
    }


def declared(without=()):
    """Return the names and lower bounds of the dependencies in setup.cfg, except those of the given extras."""
    extras = [text for name, text in SETUP["options.extras_require"].items() if name not in without]
    return versions("\n".join([SETUP["options"]["install_requires"], *extras]))


def test_each_declared_lower_bound_is_pinned():
    pinned = versions("\n".join(file.read_text() for file in ROOT.glob(".ci/constraints-lowest*.txt")))
    assert declared(without=NOT_INSTALLED) - pinned == set()


def test_each_dependency_has_one_entry_with_a_reason():
    listed = [canonicalize_name(name) for entry in ENTRIES if entry["reason"] for name in entry["dependencies"]]
    assert sorted(listed) == sorted({name for name, _ in declared()})


def test_each_dependency_that_affects_users_has_tests():
    tested = {canonicalize_name(name) for entry in ENTRIES if entry["tests"] for name in entry["dependencies"]}
    assert {name for name, _ in declared(without=NOT_INSTALLED)} - tested == set()


def test_listed_tests_exist_and_do_not_contain_each_other():
    tests = {test for entry in ENTRIES for test in entry["tests"]}
    for test in tests:
        path, _, function = test.partition("::")
        assert (ROOT / path).exists(), test
        assert not function or re.search(rf"^def {function}\(", (ROOT / path).read_text(), re.MULTILINE), test
        assert not [other for other in tests if other.startswith((f"{test}/", f"{test}::"))], "these would run twice"
