"""zkv on a system without Linux's system calls and without /proc, such as macOS."""

import subprocess
import sys
import tempfile

import pytest

from tests.process.support import WAIT_S, environment

pytestmark = pytest.mark.process

WITHOUT_PROC = ["unshare", "--map-root-user", "--mount", "sh", "-c", 'mount -t tmpfs none /proc && exec "$@"', "sh"]
SITECUSTOMIZE = """
import ctypes, os, select, signal, socket, time

for module, names in (
    (os, "pipe2 fdatasync pidfd_open RWF_NOWAIT preadv eventfd memfd_create sched_getaffinity posix_fallocate O_PATH"),
    (select, "epoll POLLRDHUP"),
    (signal, "pidfd_send_signal sigtimedwait sigwaitinfo"),
    (socket, "TCP_INFO SO_PEERCRED SOCK_CLOEXEC SOCK_NONBLOCK"),
    (time, "CLOCK_BOOTTIME CLOCK_TAI"),
):
    for name in names.split():
        vars(module).pop(name, None)


class Library(ctypes.CDLL):
    def __getitem__(self, name):
        if name in ("prctl", "memfd_create"):
            raise AttributeError(name)
        return super().__getitem__(name)


ctypes.CDLL = Library
"""
PROGRAM = """
import os, sys, time, zkv

assert not os.listdir("/proc") and not hasattr(os, "pipe2")
values = {f"key{number}": os.urandom(20_000) for number in range(200)}
options = {"durability": "disk", "memory_limit": "1MiB", "overflow": "disk", "secure": True, "shards": 8}
with zkv.LocalCluster(2, 2, data_dir=sys.argv[1], **options) as cluster, cluster.client(timeout_s=60) as kv:
    kv.mput(values)
    kv.queue("jobs").put("job")
    cluster.kill(kv.locate("key0"))
    assert kv.mget(list(values)) == list(values.values())
with zkv.LocalCluster(data_dir=sys.argv[1]) as cluster, cluster.client(timeout_s=60) as kv:
    assert kv.mget(list(values)) == list(values.values())
    with kv.lock("lock"), kv.queue("jobs").take() as job:
        assert job.value == "job"
    assert {node["rss_bytes"] for node in cluster.health()["nodes"]} == {0}
"""


def test_cluster_fails_over_and_restarts_without_linux_calls_and_proc(tmp_path):
    try:
        subprocess.run([*WITHOUT_PROC, "true"], capture_output=True, check=True)
    except (OSError, subprocess.CalledProcessError):
        pytest.skip("this system does not allow a mount namespace")
    (tmp_path / "site").mkdir()
    (tmp_path / "site" / "sitecustomize.py").write_text(SITECUSTOMIZE)
    env = environment()
    env["PYTHONPATH"] = ":".join(filter(None, (str(tmp_path / "site"), env.get("PYTHONPATH"))))
    command = [*WITHOUT_PROC, sys.executable, "-c", PROGRAM, str(tmp_path / "data")]
    with tempfile.TemporaryDirectory(dir="/tmp") as short:  # without /proc, the path of a socket must be short
        done = subprocess.run(command, env=env | {"TMPDIR": short}, capture_output=True, text=True, timeout=4 * WAIT_S)
    assert (done.returncode, done.stderr) == (0, ""), done.stderr
