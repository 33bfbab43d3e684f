"""Extracts the source of released commits from git, so that tests can run those releases."""

import io
import subprocess
import tarfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
RELEASES = ("6c4b3b7", "af4916d")


def is_available(commit):
    """Return whether the commit is in this clone's history; a shallow clone or an sdist lacks it."""
    found = subprocess.run(["git", "-C", ROOT, "cat-file", "-e", f"{commit}^{{commit}}"], capture_output=True)
    return found.returncode == 0


def extract(commit, directory):
    """Write the release's `zkv` package into the directory, and return the directory for use as PYTHONPATH."""
    archive = subprocess.run(["git", "-C", ROOT, "archive", commit, "zkv"], capture_output=True, check=True).stdout
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        tar.extractall(directory, filter="data")
    return Path(directory)
