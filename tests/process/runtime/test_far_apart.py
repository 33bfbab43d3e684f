"""Real processes and real TCP where a round trip takes half a second, or a megabyte many seconds.

Adds to tests/scenario/test_far_apart.py what the simulator does not have: connections that take three round trips to be
made, and start slowly.
"""

from __future__ import annotations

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
    """Run a command in the clients' namespace; returns what it prints."""
    command = network.command("clients", python_command(module, *arguments, f"--manager={manager}"))
    done = subprocess.run(command, env=child_environment(), text=True, capture_output=True, timeout=WAIT_S, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_all_members_are_half_a_second_apart(namespaces: Any) -> None:
    large = os.urandom(2**21)
    network = Distance("manager", "clients", round_trip_ms=500)
    with network, network.entered("clients"), namespaces.NamespacedCluster(network, 3, 2, **FAR) as cluster:
        assert "healthy" in run(network, cluster.manager, "zkv.cli.admin", "status")
        run(network, cluster.manager, "zkv.cli.client", "put", "greeting", "hello", "--timeout=10")
        with cluster.client(timeout_s=10) as kv:
            assert kv.get("greeting") == "hello"
            kv.put("large", large, timeout_s=60)
            assert kv.get("large", timeout_s=60) == large
        assert cluster.wait_healthy()["health"] == "healthy"


def test_a_client_half_a_second_away_needs_no_options(namespaces: Any) -> None:
    """Its first call takes nine round trips, which must fit into the default timeout of five seconds."""
    network = Distance("manager", "clients", round_trip_ms=500, far=["clients"])
    with network, network.entered("manager"), namespaces.NamespacedCluster(network, nodes=2, replicas=2) as cluster:
        assert "healthy" in run(network, cluster.manager, "zkv.cli.admin", "status")
        run(network, cluster.manager, "zkv.cli.client", "put", "greeting", "hello")
        with network.entered("clients"), cluster.client() as kv:
            assert kv.get("greeting") == "hello"


def test_a_call_may_take_as_long_as_its_deadline_says(namespaces: Any) -> None:
    """With 2 Mbit/s each value takes two seconds, which must not be taken for a failure of node or connection."""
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


def test_two_zones_with_a_slow_and_lossy_link_between_them(namespaces: Any) -> None:
    """Every write crosses it, nobody is given up for it, and one zone alone has everything."""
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
