"""The clients and nodes of the release before the last are refused at their handshake, with the step to take."""

import subprocess
import sys

import pytest

from tests.compat.releases import RELEASES, is_available, source_of
from tests.compat.support import WAIT_S
from tests.process.support import STEADY, environment
from zkv import Client, LocalCluster, Unsupported
from zkv.core.cluster_version import CURRENT, PREVIOUS, UPGRADE_STEP, release_of

TOO_OLD = RELEASES[-2]
pytestmark = [
    pytest.mark.process,
    pytest.mark.every_commit,
    pytest.mark.skipif(not is_available(TOO_OLD), reason="needs git history"),
]
PUT_TWICE = """
import zkv

with zkv.Client(timeout_s=30) as kv:
    for _ in range(2):
        try:
            kv.put("old", 1)
        except zkv.Unsupported as error:
            print(error)
"""
SERVE = """
import sys, zkv

with zkv.LocalCluster(nodes=1, replicas=1, shards=1) as cluster:
    print(cluster.manager, flush=True)
    sys.stdin.read()
"""


def old_python(*arguments, **variables):
    """Return the arguments of a subprocess that runs the old release."""
    variables = environment(PYTHONPATH=str(source_of(TOO_OLD)), **variables)
    return {"args": [sys.executable, "-P", *arguments], "env": variables, "text": True}


def test_old_client_and_old_node_are_refused_and_change_nothing():
    with LocalCluster(nodes=1, replicas=1, **STEADY) as cluster, cluster.client(timeout_s=WAIT_S) as kv:
        client = subprocess.run(
            **old_python("-c", PUT_TWICE, ZKV_MANAGER=cluster.manager), capture_output=True, timeout=WAIT_S
        )
        assert client.stdout.count(f"needs zkv {release_of(PREVIOUS)} or later: upgrade") == 2, client
        assert kv.count() == 0

        line = old_python("-m", "zkv", "node", "--name=old", ZKV_MANAGER=cluster.manager)
        node = subprocess.run(**line, capture_output=True, timeout=WAIT_S)
        assert node.returncode == 3
        assert f"start the node with zkv {release_of(CURRENT)}" in node.stderr
        assert [member["name"] for member in cluster.status()["nodes"]] == ["server1"]


def test_todays_client_refuses_an_old_cluster():
    with subprocess.Popen(**old_python("-c", SERVE), stdin=subprocess.PIPE, stdout=subprocess.PIPE) as cluster:
        manager = cluster.stdout.readline().strip()
        with Client(manager, timeout_s=WAIT_S) as kv, pytest.raises(Unsupported, match=UPGRADE_STEP):
            kv.put("new", 1)
