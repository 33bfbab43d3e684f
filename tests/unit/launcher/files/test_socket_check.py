"""A run directory on a file system without Unix sockets."""

import errno
import os
import socket

import pytest

from zkv.errors import LaunchError
from zkv.launcher.files.rundir import RunDir


@pytest.mark.parametrize("code", [errno.EPERM, errno.EOPNOTSUPP, errno.EINVAL])
def test_directory_without_sockets_is_refused_before_its_files_change(tmp_path, monkeypatch, code):
    def refuse(*_):
        raise OSError(code, os.strerror(code))

    for name in ("lock", "launcher.log"):
        (tmp_path / name).touch()
    with monkeypatch.context() as patches:
        patches.setattr(socket.socket, "bind", refuse)
        with pytest.raises(LaunchError, match="Unix socket") as raised:
            RunDir(tmp_path).acquire()
    assert raised.value.exit_status == 2
    assert sorted(os.listdir(tmp_path)) == ["launcher.log", "lock"]
    unlocked = RunDir(tmp_path)
    unlocked.acquire()
    unlocked.release()


def test_path_that_is_too_long_for_an_address_passes_and_leaves_no_file(tmp_path):
    directory = tmp_path / ("long" * 40)
    directory.mkdir()
    RunDir(directory).check_socket()
    assert not os.listdir(directory)
