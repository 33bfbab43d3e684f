"""Fixtures for tests with real processes. After each test one checks that no process, socket or file is left."""

from __future__ import annotations

import ctypes
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.process.disks.support import MIB, Disk
from tests.process.support import STEADY, gone, marked_processes, own_listeners
from tests.support import namespaces as module
from zkv import LocalCluster

NAMESPACE = "/proc/thread-self/ns/net"
CLONE_FS, CLONE_NEWNS = 0x200, 0x20000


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


def mount_or_skip(*arguments):
    done = subprocess.run(["mount", *arguments], capture_output=True, text=True, check=False)
    if done.returncode:
        pytest.skip(f"cannot mount: {done.stderr.strip()}")


@pytest.fixture
def mount_namespace():
    """Move this thread, and so the threads and processes that it starts, into a new mount namespace.

    It ends with the test even if pytest is killed.
    """
    if sys.platform != "linux" or os.geteuid():
        pytest.skip("mounting a file system needs root on Linux")
    libc, directory = ctypes.CDLL(None, use_errno=True), os.getcwd()  # os.unshare comes with Python 3.12
    with open("/proc/thread-self/ns/mnt", "rb") as original:
        if libc.unshare(CLONE_NEWNS):
            pytest.skip(f"cannot create a mount namespace: {os.strerror(ctypes.get_errno())}")
        try:
            mount_or_skip("--make-rprivate", "/")
            yield
        finally:
            # setns refuses a thread that shares its working directory with others, and it resets that directory.
            assert libc.unshare(CLONE_FS) == libc.setns(original.fileno(), CLONE_NEWNS) == 0
            os.chdir(directory)


@pytest.fixture
def mount(mount_namespace, tmp_path):
    """Return a function that mounts a new file system below `tmp_path`, and returns its `Disk`."""

    def make(size_mib, name="disk", kind="tmpfs"):
        path = tmp_path / name
        path.mkdir(parents=True, exist_ok=True)
        if kind == "tmpfs":
            mount_or_skip("-t", "tmpfs", "-o", f"size={size_mib}m", "tmpfs", path)
        elif kind == "ramfs":
            mount_or_skip("-t", "ramfs", "ramfs", path)
        else:
            if not shutil.which("mkfs.ext4"):
                pytest.skip("mkfs.ext4 is not installed")
            image = path.with_suffix(".image")
            with image.open("wb") as file:
                file.truncate(size_mib * MIB)
            cleanup.callback(image.unlink)
            subprocess.run(["mkfs.ext4", "-q", "-m0", "-b4096", image], capture_output=True, check=True)
            mount_or_skip("-o", "loop", image, path)
        cleanup.callback(subprocess.run, ["umount", "--lazy", path], check=True)
        disk = Disk(path)
        cleanup.callback(disk.close)
        return disk

    with ExitStack() as cleanup:
        yield make
