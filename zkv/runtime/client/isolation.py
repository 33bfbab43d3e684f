"""Keep a test, or a command under `zkv scratch`, away from the developer's own clusters.

An isolated process may reach only the *allowed* clusters: those that it or another process of its isolation has
started, and those that a test has asked for with `allow_cluster`.

Variables cannot carry this rule, because a `.env` file overwrites them and tox removes them. The process that isolates
therefore keeps a *record*, which is a directory named after that process. Its descendants find the record by looking
at their ancestors. A variable serves only the orphans, and systems without /proc.

The record has a *rule* only while the isolation is in force. pytest keeps it without one between two isolated tests. A
process that such a test has started then stays isolated, but one that another test starts is not.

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
_own_records: Final[list[str]] = []
"""The record of this process, while it keeps one."""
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
    except OSError:
        is_between_tests = os.path.isdir(record)
        return Isolation(os.devnull, is_test=True, record=record) if is_between_tests else None


@contextmanager
def kept_record() -> Iterator[str]:
    """Keep the record of this process until the outermost such block ends, and yield its path. Raises OSError."""
    import shutil

    if _own_records:
        yield _own_records[0]
        return
    _read_allowed()
    record = _create_record()
    _own_records.append(record)
    try:
        _append_allowed(record, sorted(_allowed))
        yield record
    finally:
        _own_records.clear()
        shutil.rmtree(record, ignore_errors=True)


@contextmanager
def isolated(run_dir: str, *, is_test: bool) -> Iterator[Isolation]:
    """Isolate this process and the programs that it starts, until the block ends. Raises OSError."""
    outer = current_isolation()
    outer_variable = os.environ.get(RECORD_ENV)
    with kept_record() as record:
        isolation = Isolation(run_dir, is_test or (outer is not None and outer.is_test), record)
        _entered.append(isolation)
        try:
            _write_rule(isolation)
            os.environ[RECORD_ENV] = record
            yield isolation
        finally:
            _entered.pop()
            if outer_variable is None:
                os.environ.pop(RECORD_ENV, None)
            else:
                os.environ[RECORD_ENV] = outer_variable
            if _entered:
                _write_rule(_entered[-1])
            else:
                with suppress(FileNotFoundError):
                    os.remove(f"{record}/rule")


def allow(managers: str) -> None:
    """Allow a cluster in the present isolation, and in all later ones that this process sets up."""
    endpoints = managers_in(managers)
    _allowed.update(endpoints)
    for record in _records_in_use():
        with suppress(OSError):  # the isolation has just ended
            _append_allowed(record, endpoints)


def is_allowed(manager: str) -> bool:
    """Return whether the manager at one endpoint belongs to an allowed cluster."""
    _read_allowed()
    host, port = split_endpoint(manager)
    return any(split_endpoint(endpoint)[1] == port and leads_to(host, endpoint) for endpoint in _allowed.copy())


def _records_in_use() -> set[str]:
    """Return the record that this process keeps, and that of the process which has isolated it."""
    return {*_own_records, _inherited_record()} - {""}


@cache
def _inherited_record() -> str:
    """Return the record of the nearest ancestor that has one, or "" if this process was started outside isolation."""
    records = [f"{_RECORD_PREFIX}{pid}-{start_time}" for pid, start_time in ancestors()]
    named = os.environ.get(RECORD_ENV, "")
    for record in [*records, named]:
        if record != named and not os.path.exists(f"{record}/rule"):  # a test without isolation may be running
            continue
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
    for record in _records_in_use():
        with suppress(OSError), open(f"{record}/allowed", encoding="utf-8") as file:
            _allowed.update(line.strip() for line in file if line.endswith("\n"))
