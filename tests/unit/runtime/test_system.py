"""The fallbacks of `zkv.runtime.system`, and that no other module needs Linux."""

import errno
import fcntl
import os
import re
from pathlib import Path

import pytest

import zkv
from zkv.runtime import system

F_FULLFSYNC = 51
LINUX_ONLY = re.compile(
    r"\bos\.(pipe2|fdatasync|fsync|pidfd_open|preadv|RWF_\w+|eventfd|memfd_create|sched_\w+)\b|[\"']/(proc|sys)\b"
    r"|\b(select\.epoll|socket\.TCP_INFO|time\.CLOCK_(BOOTTIME|TAI)|signal\.pidfd_send_signal)\b|\.prctl\b"
)


@pytest.mark.extended
def test_only_the_platform_modules_make_linux_calls():
    package = Path(zkv.__file__).parent
    users = {str(file.relative_to(package)) for file in package.rglob("*.py") if LINUX_ONLY.search(file.read_text())}
    assert users - {"runtime/node/allocator.py", "runtime/node/cgroup.py"} == {"runtime/system.py"}


@pytest.mark.parametrize(("code", "expected"), [(0, ["full"]), (errno.ENOTSUP, ["full", "fsync"]), (errno.EIO, None)])
def test_sync_uses_fullfsync_and_falls_back_only_if_it_is_unsupported(monkeypatch, code, expected):
    calls = []

    def control(fd, command):
        assert (fd, command) == (7, F_FULLFSYNC)
        calls.append("full")
        if code:
            raise OSError(code, os.strerror(code))

    monkeypatch.setattr(fcntl, "F_FULLFSYNC", F_FULLFSYNC, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", control)
    monkeypatch.delattr(os, "fdatasync", raising=False)
    monkeypatch.setattr(os, "fsync", lambda fd: calls.append("fsync"))
    if expected is None:
        with pytest.raises(OSError, match=os.strerror(code)):
            system.sync_file(7, data_only=True)
    else:
        system.sync_file(7, data_only=True)
        assert calls == expected


def test_without_proc_nothing_counts_as_proof(monkeypatch):
    monkeypatch.setattr(system, "_read_proc", lambda path: None)
    assert (system.boot_id(), system.clock_id(), system.network_id()) == ("", "", "")
    assert system.is_listened_on(1)


@pytest.mark.skipif(not system.has_proc(), reason="needs Linux")
def test_python_without_memfd_create_needs_no_temporary_directory(monkeypatch, tmp_path):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "missing"))
    with system.anonymous_file() as file:
        os.write(file.fileno(), b"stack")
        assert os.pread(file.fileno(), 10, 0) == b"stack"
        assert not os.get_inheritable(file.fileno())
    with system.private_file(b"key") as path:
        assert Path(path).read_bytes() == b"key"
