"""Fixtures for tests with real processes. After each test one checks that no process, socket or file is left."""

from __future__ import annotations

import os
import signal
import socket
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.process.support import STEADY, gone, marked_processes, own_listeners
from tests.support import namespaces as module
from zkv import LocalCluster

NAMESPACE = "/proc/thread-self/ns/net"


@pytest.fixture(autouse=True)
def nothing_is_left(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Check after each test that no process, no listening socket and no file of a running cluster is left."""
    for name in [name for name in os.environ if name.startswith("ZKV_")]:
        monkeypatch.delenv(name)  # a developer's settings must not decide what is tested
    if not Path("/proc/self/environ").exists():
        yield
        return
    # Temporary directories are made here, so that files left in them are found.
    temporary = tmp_path / "tmp"
    temporary.mkdir()
    monkeypatch.setenv("TMPDIR", str(temporary))
    monkeypatch.setattr(tempfile, "tempdir", str(temporary))
    (tmp_path / "home").mkdir()  # managers record their secrets only in a home that exists
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    listeners, shared = own_listeners(), marked_processes()  # a fixture of a wider scope may have started some
    yield
    # A process that has been told to die may take a moment.
    left = {pid: command for pid, command in marked_processes().items() if pid not in shared and not gone(pid, 10.0)}
    for pid in left:
        os.kill(pid, signal.SIGKILL)
    assert not left, f"processes are left: {left}"
    assert own_listeners() == listeners, "a listening socket of the test itself is left"
    files = [path for name in ("cluster.json", "control.sock", "state") for path in tmp_path.rglob(name)]
    files += temporary.iterdir()
    assert not files, f"files are left: {files}"


@pytest.fixture
def local_cluster() -> Iterator[Callable[..., LocalCluster]]:
    """Makes `LocalCluster`s that end with the test."""
    made: list[LocalCluster] = []

    def make(*arguments: Any, **options: Any) -> LocalCluster:
        made.append(LocalCluster(*arguments, **options))
        return made[-1]

    yield make
    for cluster in made:
        cluster.close()


@pytest.fixture
def steady_cluster(local_cluster: Callable[..., LocalCluster]) -> Callable[..., LocalCluster]:
    """Like `local_cluster`, for a test that must not see a failover when a process stalls."""
    return lambda *arguments, **options: local_cluster(*arguments, **STEADY | options)


@pytest.fixture
def namespaces() -> Iterator[Any]:
    """The module `tests/support/namespaces.py`. Checks after the test that no namespace is left."""
    lack = module.missing()
    if lack is not None:
        pytest.skip(f"no network namespaces: {lack}")
    before = os.readlink(NAMESPACE), socket.if_nameindex()
    yield module
    assert (os.readlink(NAMESPACE), socket.if_nameindex()) == before
    assert not [*Path("/run/netns").glob(f"zkv-{os.getpid()}-*")]
