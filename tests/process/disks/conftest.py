"""Fixtures that mount small file systems, in a mount namespace that ends with the test even if pytest is killed."""

import ctypes
import os
import shutil
import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.process.disks.support import MIB, Cluster, Disk

CLONE_FS, CLONE_NEWNS = 0x200, 0x20000


def mount_or_skip(*arguments):
    done = subprocess.run(["mount", *arguments], capture_output=True, text=True, check=False)
    if done.returncode:
        pytest.skip(f"cannot mount: {done.stderr.strip()}")


@pytest.fixture
def mount_namespace():
    """Move this thread, and so the threads and processes that it starts, into a new mount namespace."""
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


@pytest.fixture
def start(mount, local_cluster, tmp_path):
    """Return a function that starts a `Cluster` with its data below a path. The logs are not on the small disk."""

    def make(path, **options):
        return Cluster(local_cluster, data_dir=path / "data", run_dir=tmp_path / "run", **options)

    return make
