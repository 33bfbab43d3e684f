"""Keep a test, or a command under `zkv scratch`, away from the developer's own clusters.

An isolated process may reach only the *allowed* clusters: those that it or another process of its isolation has
started, and those that a test has asked for with `allow_cluster`.

Variables cannot carry this rule, because a `.env` file overwrites them and tox removes them. The process that isolates
therefore keeps a *record*, which is a directory named after that process. Its descendants find the record by looking
at their ancestors. A variable serves only the orphans, and systems without /proc.

`zkv-client` starts a new process for each operation, so this module avoids slow imports.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from typing import Final, NamedTuple

from zkv.core.settings import managers_in, split_endpoint
from zkv.runtime.files.local_managers import leads_to
from zkv.runtime.system import ancestors, has_proc, start_time_of

RECORD_ENV: Final = "_ZKV_ISOLATION"
"""Names the record. It lacks the prefix ZKV_, so that a launcher passes it to its manager."""
_RECORD_PREFIX: Final = "/tmp/zkv-isolation-"
"""This does not depend on TMPDIR or HOME, because a descendant may have other values."""


class Isolation(NamedTuple):
    """The rule for an isolated process."""

    run_dir: str
    """The run directory that applies if ZKV_RUN_DIR is not set, or `os.devnull` if there is no cluster."""
    is_test: bool
    """Whether pytest has set it up. Under `zkv scratch`, a program may still name another cluster."""
    record: str


_entered: Final[list[Isolation]] = []
"""The isolations that this process has set up, with the innermost one last."""
_allowed: Final[set[str]] = set()
"""The endpoints of the allowed managers that this process knows, also from before its isolation."""


def current_isolation() -> Isolation | None:
    """Return the isolation of this process, if it has one."""
    if _entered:
        return _entered[-1]
    record = _inherited_record()
    if not record:
        return None
    try:
        with open(f"{record}/rule", "rb") as file:
            return Isolation(*json.load(file))
    except OSError:  # the isolation has ended
        return None


@contextmanager
def isolated(run_dir: str, *, is_test: bool) -> Iterator[Isolation]:
    """Isolate this process and the programs that it starts, until the block ends. Raises OSError."""
    import shutil

    outer = current_isolation()
    _read_allowed()
    is_first = not _entered
    record = _create_record() if is_first else _entered[-1].record
    isolation = Isolation(run_dir, is_test or (outer is not None and outer.is_test), record)
    outer_variable = os.environ.get(RECORD_ENV)
    _entered.append(isolation)
    try:
        _write_rule(isolation)
        if is_first:
            _append_allowed(record, sorted(_allowed))
        os.environ[RECORD_ENV] = record
        yield isolation
    finally:
        _read_allowed()  # a cluster that a child has started may serve later tests too
        _entered.pop()
        if outer_variable is None:
            os.environ.pop(RECORD_ENV, None)
        else:
            os.environ[RECORD_ENV] = outer_variable
        if is_first:
            shutil.rmtree(record, ignore_errors=True)
        else:
            _write_rule(_entered[-1])


def allow(managers: str) -> None:
    """Allow a cluster in the present isolation, and in all later ones that this process sets up."""
    endpoints = managers_in(managers)
    _allowed.update(endpoints)
    isolation = current_isolation()
    if isolation is not None:
        with suppress(OSError):  # the isolation has just ended
            _append_allowed(isolation.record, endpoints)


def is_allowed(managers: str) -> bool:
    """Return whether one of these managers belongs to an allowed cluster."""
    _read_allowed()
    for host, port in map(split_endpoint, managers_in(managers)):
        for endpoint in _allowed.copy():
            if split_endpoint(endpoint)[1] == port and leads_to(host, endpoint):
                return True
    return False


@cache
def _inherited_record() -> str:
    """Return the record of the nearest ancestor that has one, or "" if this process was started outside isolation."""
    records = [f"{_RECORD_PREFIX}{pid}-{start_time}" for pid, start_time in ancestors()]
    for record in [*records, os.environ.get(RECORD_ENV, "")]:
        with suppress(OSError):
            if os.lstat(record).st_uid == os.geteuid():  # every account can write to /tmp
                return record
    return ""


def _create_record() -> str:
    import tempfile

    if has_proc():
        record = f"{_RECORD_PREFIX}{os.getpid()}-{start_time_of(os.getpid())}"
        with suppress(OSError):  # a container may have no writable /tmp
            os.mkdir(record, 0o700)
            return record
    return tempfile.mkdtemp(prefix="zkv-isolation-")


def _write_rule(isolation: Isolation) -> None:
    with open(f"{isolation.record}/next", "w", encoding="utf-8") as file:
        json.dump(isolation, file)
    os.replace(f"{isolation.record}/next", f"{isolation.record}/rule")


def _append_allowed(record: str, endpoints: list[str]) -> None:
    with open(f"{record}/allowed", "a", encoding="utf-8") as file:
        file.writelines(f"{endpoint}\n" for endpoint in endpoints)


def _read_allowed() -> None:
    """Learn the clusters that other processes of the isolation have allowed."""
    isolation = current_isolation()
    if isolation is not None:
        with suppress(OSError), open(f"{isolation.record}/allowed", encoding="utf-8") as file:
            _allowed.update(line.strip() for line in file if line.endswith("\n"))
