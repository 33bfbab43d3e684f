"""Real processes and real TCP on links with high latency or low bandwidth.

These tests cover what the simulator does not model: connection setup that takes three round trips, and TCP slow start.
"""

from __future__ import annotations

import json
import os
import subprocess
from typing import Any

import pytest

from tests.process.distance import Distance
from tests.process.support import WAIT_S
from tests.support.load import Written
from zkv.launcher.processes import child_environment, python_command

pytestmark = [pytest.mark.process, pytest.mark.slow]

FAR = {"round_trip_ms": 500, "suspect_ms": 1000, "dead_ms": 2500, "lease_ms": 1500}


@pytest.fixture
def namespaces(namespaces: Any) -> Any:
    if not os.access("/dev/net/tun", os.W_OK):
        pytest.skip("there are no TUN devices")
    return namespaces


def run(network: Any, manager: str, module: str, *arguments: str) -> str:
    """Run a command in the clients' namespace, and return its output."""
    command = network.command("clients", python_command(module, *arguments, f"--manager={manager}"))
    done = subprocess.run(command, env=child_environment(), text=True, capture_output=True, timeout=WAIT_S, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_cluster_works_with_500_ms_between_all_members(namespaces: Any) -> None:
    large = os.urandom(2**21)
    network = Distance("manager", "clients", round_trip_ms=500)
    with network, network.entered("clients"), namespaces.NamespacedCluster(network, 3, 2, **FAR) as cluster:
        assert json.loads(run(network, cluster.manager, "zkv.cli.admin", "status", "--json"))["health"] == "healthy"
        run(network, cluster.manager, "zkv.cli.client", "put", "greeting", "hello", "--timeout=10")
        with cluster.client(timeout_s=10) as kv:
            assert kv.get("greeting") == "hello"
            kv.put("large", large, timeout_s=60)
            assert kv.get("large", timeout_s=60) == large
        assert cluster.wait_healthy()["health"] == "healthy"


def test_transaction_commits_with_default_options_and_160_ms_between_all_members(namespaces: Any) -> None:
    keys = [f"key{number}" for number in range(12)]

    def increment_all(tx: Any) -> None:
        for key, value in zip(keys, tx.mget(keys), strict=True):
            tx.put(key, (value or 0) + 1)

    network = Distance("manager", "clients", round_trip_ms=160)
    with (
        network,
        network.entered("clients"),
        namespaces.NamespacedCluster(network, 3, 2) as cluster,
        cluster.client() as kv,
    ):
        kv.transact(increment_all)
        assert kv.mget(keys) == [1] * len(keys)


def test_client_500_ms_away_works_with_default_options(namespaces: Any) -> None:
    """The first call takes nine round trips, which must fit into the default timeout of five seconds."""
    network = Distance("manager", "clients", round_trip_ms=500, far=["clients"])
    with network, network.entered("manager"), namespaces.NamespacedCluster(network, nodes=2, replicas=2) as cluster:
        assert json.loads(run(network, cluster.manager, "zkv.cli.admin", "status", "--json"))["health"] == "healthy"
        run(network, cluster.manager, "zkv.cli.client", "put", "greeting", "hello")
        with network.entered("clients"), cluster.client() as kv:
            assert kv.get("greeting") == "hello"


def test_slow_transfer_succeeds_within_its_deadline(namespaces: Any) -> None:
    """At 2 Mbit/s each value takes two seconds, which must not be mistaken for a node or connection failure."""
    values = {f"key{number}": os.urandom(2**19) for number in range(4)}
    network = Distance("manager", "clients", round_trip_ms=30, bytes_per_s=250_000, far=["clients"])
    with (
        network,
        network.entered("manager"),
        namespaces.NamespacedCluster(network, nodes=1, replicas=1) as cluster,
        network.entered("clients"),
        cluster.client(timeout_s=60) as kv,
    ):
        kv.mput(values)
        assert kv.mget(list(values)) == list(values.values())


def test_slow_lossy_link_between_zones_causes_no_failover(namespaces: Any) -> None:
    """Every write crosses the link, no node is excluded, and one zone alone holds all data."""
    west = ["server2", "server4"]
    network = Distance("manager", "clients", round_trip_ms=40, bytes_per_s=1e6, far=west, zoned=True, loss=0.02)
    with (
        network,
        network.entered("clients"),
        namespaces.NamespacedCluster(network, 5, 2, ("east", "west", "east", "west", "east"), **FAR) as cluster,
        cluster.client(timeout_s=WAIT_S) as kv,
    ):
        written, version = Written(), cluster.health()["map_version"]
        for number in range(150):
            written.put(kv, f"key{number}", f"{number:1000}")
        assert cluster.health()["map_version"] == version
        for name in west:
            cluster.pause(name)
        assert written.lost(kv) == 0
