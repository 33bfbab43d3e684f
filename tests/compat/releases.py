"""Extracts the source of released commits from git, so that tests can run those releases."""

import io
import subprocess
import tarfile
from importlib.metadata import version
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
RELEASES = ("6c4b3b7", "af4916d", "e55a988b")
UPGRADABLE = {"af4916d": "0.1.0", "e55a988b": "0.2.0"}
"""The releases that speak today's protocol, with the version that each reports."""


def is_available(commit):
    """Return whether the release can run here. A shallow clone or an sdist lacks its commit."""
    if tuple(map(int, version("click").split(".")[:2])) < (8, 4):
        return False  # the commands of the first two releases fail at import
    found = subprocess.run(["git", "-C", ROOT, "cat-file", "-e", f"{commit}^{{commit}}"], capture_output=True)
    return found.returncode == 0


def extract(commit, directory):
    """Write the release's `zkv` package into the directory, and return the directory for use as PYTHONPATH."""
    archive = subprocess.run(["git", "-C", ROOT, "archive", commit, "zkv"], capture_output=True, check=True).stdout
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        tar.extractall(directory, filter="data")
    return Path(directory)
