"""Read tests/tiers.toml, which says what the default tier protects, what CI always runs, and who tests a package."""

import re
import subprocess
import tomllib
from pathlib import PurePosixPath

import pytest

from tests.compat.releases import LAST
from tests.support.costs import file_of, function_of
from tests.support.mutations import detections

TABLE = "tests/tiers.toml"
_PACKAGE_PARENT = re.compile(r"^zkv/|^tests/(?=(simulator|checkers|chaos)/)")


class Patterns:
    """Folders, files, test functions and cases below tests/. `*` matches any text, and `{last}` the last release."""

    def __init__(self, patterns):
        self.patterns = list(patterns)
        parts = (re.escape(pattern.replace("{last}", LAST)).replace(r"\*", ".*") for pattern in self.patterns)
        self._regex = re.compile(rf"tests/(?:{'|'.join(parts)})(?:$|/|::|\[)")

    def __contains__(self, test):
        return bool(self._regex.match(test))


def is_mutant(test):
    return test.startswith(f"{function_of(test)}+")


class TierTable:
    """The table below the directory `root`."""

    def __init__(self, root):
        path = root / TABLE
        table = tomllib.loads(path.read_text(encoding="utf-8")) if path.exists() else {}
        self._root = root
        self.default = [pattern for group in table.get("default", ()) for pattern in group["tests"]]
        self.excepted = Patterns(pattern for group in table.get("default", ()) for pattern in group.get("except", ()))
        self.in_every_ci_run = Patterns(table.get("ci", {}).get("always", ()))
        self.packages = table.get("packages", {})
        self._files = Patterns(pattern for pattern in self.default if "::" not in pattern)
        self._functions = Patterns(pattern for pattern in self.default if "::" in pattern)
        self._guards = {detection.test for detection in detections()}
        named = {file_of(test).removeprefix("tests/") for test in (*self._functions.patterns, *self._guards)}
        self._files_of_functions = Patterns(named)

    def tier_of(self, test, markers):
        """Return the tier of a test, given its id and the names of its markers."""
        if "slow" in markers:
            return "slow"
        if is_mutant(test):
            return "extended"
        if test in self._guards or test in self._functions:
            return "default"
        if "extended" in markers or test in self.excepted:
            return "extended"
        return "default" if test in self._files else "extended"

    def has_default_tests(self, file):
        return file in self._files_of_functions or (file in self._files and file not in self.excepted)

    def tests_of(self, packages):
        """Return the tests of packages, which may be written as `dump`, `zkv/dump/` or `zkv.dump`."""
        names = [re.sub(r"^zkv[./]|/$|\.py$", "", package) for package in packages]
        if not names or not self.packages.keys() >= set(names):
            raise pytest.UsageError(f"expected some of the packages {' '.join(self.packages)}, but got {packages}")
        return Patterns(pattern for name in names for pattern in self.packages[name])

    def affected_since(self, base):
        """Return the test files that have changed since a commit, and the tests of the packages that have.

        Without that commit, as in a shallow clone, all packages count as changed.
        """
        command = ["git", "-C", self._root, "diff", "--name-only", "--no-renames", base, "--"]
        diff = subprocess.run(command, capture_output=True, text=True)
        if diff.returncode:
            return self.tests_of(self.packages)
        patterns = []
        for path in diff.stdout.splitlines():
            folder = PurePosixPath(_PACKAGE_PARENT.sub("", path)).parts[0].removesuffix(".py")
            patterns += self.packages.get(folder, ())
            if folder == "tests":
                patterns.append(re.sub(r"^tests/|/(conftest|support)\.py$", "", path))
        return Patterns(sorted(set(patterns)))
