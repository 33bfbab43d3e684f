"""A disk that a test can fill, and a cluster that remembers what it has acknowledged."""

import errno
import fcntl
import itertools
import os
import random
import shutil
import struct
import tempfile
import threading
import warnings
import zlib
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.process.support import NO_FAILOVER, WAIT_S, eventually
from zkv import OutOfMemory, TimedOut, Unavailable
from zkv.core.disk_room import LEAVE_FREE, MIB

EXT4_IOC_SHUTDOWN = 0x8004587D
NO_LOG_FLUSH = 2
"""With this flag, the file system writes neither its cached data nor its journal."""
LOOP_MAJOR = 7
VALUE_BYTES = MIB // 16
BATCH_KEYS = 16
PROBES = [f"probe:{number}" for number in range(128)]
"""Enough keys to reach every shard."""
DURABILITIES = ("process", "disk")


def matrix(*dimensions, every_commit=()):
    """Return all combinations as parameters, and mark those that each CI run includes."""
    cases = list(itertools.product(*dimensions))
    assert set(every_commit) <= set(cases)
    return [pytest.param(*case, marks=[pytest.mark.every_commit] * (case in every_commit)) for case in cases]


def keys_for(prefix, size_mib):
    return [f"{prefix}:{number}" for number in range(size_mib * MIB // VALUE_BYTES)]


def batches(keys):
    return [keys[at : at + BATCH_KEYS] for at in range(0, len(keys), BATCH_KEYS)]


def hide_limits(monkeypatch):
    """Make the processes that start from now on see a large disk, so that a small one acts as a quota."""
    monkeypatch.setenv("ZKVTEST_HIDE_LIMITS", "1")
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).with_name("hooks")), prepend=os.pathsep)


def shut_down(path):
    """Make the test's own ext4 image fail every call from now on, and lose whatever was not synced."""
    directory = os.open(path, os.O_RDONLY)
    try:
        assert os.major(os.fstat(directory).st_dev) == LOOP_MAJOR
        assert path.is_mount()
        fcntl.ioctl(directory, EXT4_IOC_SHUTDOWN, struct.pack("I", NO_LOG_FLUSH))
    finally:
        os.close(directory)


class Disk:
    """A mounted file system, on which the test acts as another program that takes space."""

    def __init__(self, path):
        assert path.is_mount()
        self.path = path
        self._file = tempfile.TemporaryFile(buffering=0, dir=path)  # noqa: SIM115

    @property
    def free_bytes(self):
        return shutil.disk_usage(self.path).free

    def leave(self, free_bytes):
        """Take or return space, so that this much is free."""
        taken, more = self._file.seek(0, os.SEEK_END), self.free_bytes - free_bytes
        if more <= 0:
            self._file.truncate(taken + more)
            return
        try:
            os.posix_fallocate(self._file.fileno(), taken, more)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            self.fill()  # a node has taken space since it was measured
            self._file.truncate(max(0, self._file.seek(0, os.SEEK_END) - free_bytes))

    def fill(self):
        """Take space until the file system refuses a single block."""
        for size in (16 * MIB, MIB, 4096):
            try:
                while True:
                    os.posix_fallocate(self._file.fileno(), self._file.seek(0, os.SEEK_END), size)
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise

    def keep_full(self):
        """Fill the disk again if the nodes have freed enough for writes."""
        if self.free_bytes >= LEAVE_FREE.writes_bytes:
            self.fill()

    def free(self):
        self._file.truncate(0)

    def close(self):
        self._file.close()


class Breakpoint:
    """Holds a process in the middle of an activity of `hooks/sitecustomize.py`. Create it before the process."""

    def __init__(self, activity, tmp_path, monkeypatch):
        self._directory = tmp_path / activity
        self._directory.mkdir()
        monkeypatch.setenv("ZKVTEST_BREAKPOINT", str(self._directory))
        monkeypatch.setenv("PYTHONPATH", str(Path(__file__).with_name("hooks")), prepend=os.pathsep)

    def arm(self):
        (self._directory / "armed").touch()

    @contextmanager
    def reached(self):
        """Wait for the activity, and let it continue after the block."""
        eventually((self._directory / "reached").exists, f"a {self._directory.name} is in progress")
        try:
            yield
        finally:
            (self._directory / "reached").unlink()


class Cluster:
    """A `LocalCluster` that can be restarted, with a record of its writes. Each call connects a new client."""

    def __init__(self, local_cluster, **options):
        self._start = lambda **more: local_cluster(**NO_FAILOVER, shards=10, start_timeout_s=90, **options | more)
        self.local = self._start(manager_restart=False)
        self._allowed = defaultdict(lambda: {None})
        """For each key, the checksums of the last acknowledged value and of later attempts. None means no value."""
        self._random = random.Random(0)
        self.acknowledged_batches = 0

    def put(self, keys, size=VALUE_BYTES, timeout_s=WAIT_S):
        with self.local.client(timeout_s=timeout_s) as kv:
            for batch in batches(keys):
                values = {key: self._random.randbytes(size) for key in batch}
                with self._recording({key: zlib.crc32(value) for key, value in values.items()}):
                    kv.mput(values)

    def delete(self, keys):
        with self.local.client(timeout_s=WAIT_S) as kv:
            for batch in batches(keys):
                with self._recording(dict.fromkeys(batch)):
                    kv.mdelete(batch)

    @contextmanager
    def _recording(self, checksums):
        for key, checksum in checksums.items():
            self._allowed[key].add(checksum)
        yield
        self._allowed.update({key: {checksum} for key, checksum in checksums.items()})
        self.acknowledged_batches += 1

    def accepts_writes(self):
        try:
            self.put(PROBES, 16)
        except OutOfMemory:
            return False
        return True

    @contextmanager
    def writing(self, portions, size=VALUE_BYTES):
        """Put one list of keys after another in a thread. The block starts when some have been acknowledged."""
        stop, before = threading.Event(), self.acknowledged_batches

        def write():
            for keys in portions:
                with suppress(OutOfMemory, TimedOut, Unavailable):
                    self.put(keys, size)
                if stop.wait(0.01):
                    return

        with ThreadPoolExecutor(1) as pool:
            writer = pool.submit(write)
            try:
                eventually(lambda: self.acknowledged_batches > before + 1, "the writer has begun")
                yield
                assert not writer.done()
            finally:
                stop.set()
                writer.result()

    def check(self):
        """Check that every acknowledged write is there, and that no acknowledged delete is undone."""
        wrong = {}
        with self.local.client(timeout_s=WAIT_S) as kv:
            values = itertools.chain.from_iterable(map(kv.mget, batches(list(self._allowed))))
            for (key, allowed), value in zip(self._allowed.items(), values, strict=True):
                if (value and zlib.crc32(value)) not in allowed:
                    wrong[key] = "missing" if value is None else "not deleted" if allowed == {None} else "outdated"
        assert not wrong

    def node(self, name):
        """Return the status of a node, or {} if it is not up."""
        return next((n for n in self.local.health()["nodes"] if (n["name"], n["state"]) == (name, "up")), {})

    def wait_healthy(self):
        eventually(lambda: self.local.wait_healthy(2 * WAIT_S)["health"] == "healthy", "the cluster is healthy")

    def stop(self, how):
        if how == "kill":
            self.local.kill("manager", *(node["name"] for node in self.local.status()["nodes"] if node["up"]))
        self.local.close()

    def start(self):
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "disk: ", RuntimeWarning)  # it may still be full
            self.local = self._start(nodes=None, replicas=None)

    def restart_and_check(self, how):
        """Restart all processes after a "stop" or a "kill", and check the data."""
        self.stop(how)
        self.start()
        self.check()
