"""Every lower bound in setup.cfg that affects users is a version that `make test-lowest` installs."""

from configparser import ConfigParser
from pathlib import Path

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

ROOT = Path(__file__).parents[2]
NOT_INSTALLED = {"dev", "docs", "experiments", "torch"}
"""Extras for work on zkv itself, and torch, which takes gigabytes."""


def versions(text):
    requirements = [Requirement(line) for line in text.splitlines() if line and not line.startswith("#")]
    return {
        (canonicalize_name(requirement.name), Version(next(iter(requirement.specifier)).version))
        for requirement in requirements
    }


def test_each_declared_lower_bound_is_pinned():
    setup = ConfigParser()
    setup.read(ROOT / "setup.cfg")
    extras = [text for name, text in setup["options.extras_require"].items() if name not in NOT_INSTALLED]
    declared = versions("\n".join([setup["options"]["install_requires"], *extras]))
    pinned = versions("\n".join(file.read_text() for file in ROOT.glob(".ci/constraints-lowest*.txt")))
    assert declared - pinned == set()
