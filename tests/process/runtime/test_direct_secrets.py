"""What only the direct connections of a cluster with a secret do. test_direct.py covers the rest for both kinds."""

import importlib.util
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import zkv
from tests.process.support import STEADY, WAIT_S, environment, eventually, own_listeners, succeed
from tests.support.direct import exchange, greeted, hello, is_admitted, offer_of
from zkv.runtime.transport.direct_links import WORTHWHILE_TLS_FRAMES
from zkv.runtime.transport.secret import CLIENT, read_secrets

pytestmark = [pytest.mark.process, pytest.mark.skipif(not Path("/proc/self/fd").exists(), reason="needs /proc")]

CALLS = 3 * WORTHWHILE_TLS_FRAMES


@pytest.fixture
def cluster(steady_cluster):
    return steady_cluster(1, 1, shards=4, secure=True)


def go_direct(kv):
    eventually(lambda: [kv.get("key") for _ in range(CALLS)] and kv._connection.links.direct.ready, "the connection")


def test_rule_38_rotation_ends_direct_connections(cluster, tmp_path):
    endpoint = cluster.status()["nodes"][0]["endpoint"]
    old_keys = read_secrets(cluster.secret)[0].connector_keys(CLIENT)
    old_file = shutil.copy(cluster.secret, tmp_path / "old")
    with cluster.client(secret=old_file, timeout_s=WAIT_S) as kv:
        go_direct(kv)
        succeed("admin", "secret", "add", cluster.secret)
        stream = greeted(offer_of(endpoint, old_keys))
        with stream.socket:
            unused = offer_of(endpoint, old_keys)
            succeed("admin", "secret", "switch", cluster.secret)
            eventually(lambda: exchange(stream, hello(0)) is None, "the end of a busy connection")
        with pytest.raises(zkv.AccessDenied):
            eventually(lambda: kv.get("key"), "the refusal")
    with cluster.client(timeout_s=WAIT_S) as kv:
        go_direct(kv)
    assert is_admitted(offer_of(endpoint, read_secrets(cluster.secret)[0].connector_keys(CLIENT)))
    assert not is_admitted(unused)


def test_rule_38_reader_cannot_write_on_its_direct_connection(cluster, tmp_path):
    succeed("admin", "secret", "client", "--read-only", str(tmp_path / "reader"), "--secret", cluster.secret)
    with cluster.client(secret=tmp_path / "reader") as kv:
        for write in (kv.put, kv.incr):
            go_direct(kv)
            with pytest.raises(zkv.AccessDenied):
                write("key", 1)
        assert kv.get("key") is None


def test_node_without_cryptography_serves_without_the_port_and_says_so_once(tmp_path, monkeypatch):
    (tmp_path / "cryptography.py").write_text("raise ImportError('no cryptography here')")
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path}:{environment().get('PYTHONPATH', '')}")
    with zkv.LocalCluster(1, shards=4, secure=True, **STEADY) as cluster, cluster.client() as kv:
        assert [kv.incr("key") for _ in range(CALLS)][-1] == CALLS
        assert not kv._connection.links.direct.by_fd
        assert len(own_listeners(cluster.status()["nodes"][0]["pid"])) == 1
        assert (cluster.run_dir / "server1.log").read_text().count("no cryptography here") == 1


PROGRAM = """
import sys, zkv
kv = zkv.Client(sys.argv[1], 30, secret=sys.argv[2])
assert len({kv.incr("key") for _ in range(100)}) == 100
"""
GO_DIRECT = """
import threading
def count():
    numbers.extend([kv.incr("key") for _ in range(20)])
numbers, threads = [], [threading.Thread(target=count) for _ in range(3)]
while not kv._connection.links.direct.ready:
    kv.get("key")
[thread.start() for thread in threads]
[thread.join() for thread in threads]
assert len(set(numbers)) == 60
"""


def run_program(cluster, program, **variables):
    command = [sys.executable, "-P", "-c", program, cluster.manager, cluster.secret]
    done = subprocess.run(command, env=environment(**variables), capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    ("library", "patch"),
    [
        ("gevent", "import gevent.monkey; gevent.monkey.patch_all()"),
        ("eventlet", "import eventlet; eventlet.monkey_patch()"),
    ],
    ids=["gevent", "eventlet"],
)
def test_green_threads_use_it(cluster, library, patch):
    if importlib.util.find_spec(library) is None:
        pytest.skip(f"{library} is not installed")
    for first in ("", "import zkv.client.sync_client, zkv.runtime.transport.tls\n"):
        run_program(cluster, first + patch + PROGRAM + GO_DIRECT)
