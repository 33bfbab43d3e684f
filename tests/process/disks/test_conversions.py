"""A node directory of release 0.1 on a real disk that is full or read-only."""

import socket
import subprocess

import pytest

from tests.compat.support import copy_of
from tests.process.support import run
from tests.support.interruptions import files_below
from zkv.runtime.wal.node_directory import inspect
from zkv.runtime.wal.writer import WalWriter

pytestmark = pytest.mark.process


@pytest.mark.parametrize("fault", ["No space left on device", "Read-only file system"])
def test_node_names_the_fault_and_changes_nothing_and_verify_still_works(mount, fault):
    disk = mount(4)
    node = copy_of("af4916d", "run", disk.path) / "data/server2"
    (node / "lock").touch()
    if fault == "Read-only file system":
        disk.close()  # its open file would prevent the remount
        subprocess.run(["mount", "-o", "remount,ro", disk.path], check=True)
    else:
        disk.fill()
    before = files_below(node)
    with socket.create_server(("127.0.0.1", 0)) as manager:
        endpoint = f"tcp://127.0.0.1:{manager.getsockname()[1]}"
        done = run("node", "--name=server2", f"--manager={endpoint}", "--bind=tcp://127.0.0.1:0", f"--data-dir={node}")
    assert (done.returncode != 0, fault in done.stderr, "Traceback" in done.stderr) == (True, True, False), done.stderr
    assert run("admin", "verify", str(node)).returncode == 0
    assert files_below(node) == before


def test_conversion_on_a_full_disk_uses_the_space_that_the_last_run_has_kept(mount):
    disk = mount(4)
    node = copy_of("af4916d", "run", disk.path) / "data/server2"
    (node / "reserve").write_bytes(bytes(65536))
    disk.fill()
    WalWriter(node).close()
    assert (inspect(node).format, inspect(node).problem) == (3, "")
