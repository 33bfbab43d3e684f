"""A watch keeps its pin through a fork, and gets a new one when a node restarts from its disk (SAFETY 55)."""

import subprocess
import sys
from contextlib import ExitStack, suppress

import pytest

from tests.compat.manager_files import ANY_PORT
from tests.compat.support import server
from tests.process.support import STEADY, WAIT_S, as_flags, eventually
from zkv import Client, LocalCluster, Unavailable

pytestmark = pytest.mark.process
KEYS = [f"a{number}" for number in range(10)]
FORKING = """
import os, sys, zkv
with zkv.Client(sys.argv[1], timeout_s=60) as kv:
    watch = kv.watch("a")
    watch.poll(0)
    if not os.fork():
        kv.put("b", 0)
        watch.poll(0)
        watch.close()
        kv.watch("b").poll(0)
        os._exit(0)
    os.wait()
    kv.put("a", 1)
    first = watch.poll(60)
    for _ in range(12):
        kv.put("photo", bytes(2**17))
    kv.put("a", 2)
    print(first.value, watch.poll(60).value)
"""


def test_child_that_closes_an_inherited_watch_leaves_it_to_the_parent():
    with LocalCluster(nodes=1, shards=1, history_bytes=2**20) as cluster:
        printed = subprocess.check_output([sys.executable, "-c", FORKING, cluster.manager], timeout=4 * WAIT_S)
    assert printed.split() == [b"1", b"2"]


def test_watch_is_pinned_again_after_the_only_replica_of_some_shards_has_restarted(tmp_path):
    settings = "--nodes=2", "--replicas=1", "--shards=2", "--founding", "--watch-history=1MiB", *as_flags(STEADY)
    with server("manager", "--state-dir", tmp_path / "manager", ANY_PORT, *settings) as manager, ExitStack() as second:

        def node(name):
            return server("node", f"--name={name}", "--manager", manager, "--data-dir", tmp_path / name)

        def is_served():
            with suppress(Unavailable):
                return kv.mget(KEYS)

        def write_and_read(value):
            kv.mput(dict.fromkeys(KEYS, value))
            assert [watch.poll(WAIT_S).value for _ in KEYS] == [value] * len(KEYS)

        second.enter_context(node("server2"))
        with node("server1"), Client(manager, WAIT_S) as kv, kv.watch("a") as watch:
            write_and_read(0)
            second.close()
            second.enter_context(node("server2"))
            eventually(is_served, "server2 has loaded its keys")
            write_and_read(1)
            write_and_read(2)
            for _ in range(12):
                kv.mput({f"photo:{number}": bytes(2**17) for number in range(8)})
            write_and_read(3)
