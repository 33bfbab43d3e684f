"""The test networks of `tests/support/namespaces.py`: isolation, partitions and cleanup."""

from __future__ import annotations

import os
import select
import socket
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import pytest

from tests.process.support import WAIT_S, eventually

pytestmark = pytest.mark.process

OWN = "/proc/thread-self/ns/net"
SHOW_NAMESPACE = ["readlink", "/proc/self/ns/net"]
PORT = 5000


def bound(network: Any, name: str) -> socket.socket:
    """Return a bound UDP socket in the namespace `name`."""
    with network.entered(name):
        made = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    made.bind((network.address_of(name), PORT))
    made.setblocking(False)
    return made


def arrives(sender: socket.socket, receiver: socket.socket, wait_s: float) -> bool:
    """Send a datagram, and return whether it or an earlier one is received."""
    sender.sendto(b"?", receiver.getsockname())
    there = bool(select.select([receiver], [], [], wait_s)[0])
    while select.select([receiver], [], [], 0)[0]:
        receiver.recv(1)
    return there


def test_partition_drops_packets_until_healed(namespaces: Any) -> None:
    with namespaces.Network("one", "two") as network, bound(network, "one") as first, bound(network, "two") as second:
        assert arrives(first, second, WAIT_S)
        assert arrives(second, first, WAIT_S)
        network.cut("two")
        assert not arrives(first, second, 0.2)
        assert not arrives(second, first, 0.2)
        network.add("three")
        with bound(network, "three") as third:
            assert arrives(first, third, WAIT_S)
        network.heal("two")
        eventually(lambda: arrives(first, second, 0.05), "a datagram arrives after the partition is healed")


def test_only_threads_and_processes_started_inside_use_namespace(namespaces: Any) -> None:
    with namespaces.Network("one") as network:
        inside = f"net:[{network.path_of('one').stat().st_ino}]"
        seen: list[str] = []
        with network.entered("one"):
            thread = threading.Thread(target=lambda: seen.append(os.readlink(OWN)))
            thread.start()
            thread.join()
            seen.append(subprocess.check_output(SHOW_NAMESPACE, text=True).strip())
        seen.append(subprocess.check_output(network.command("one", SHOW_NAMESPACE), text=True).strip())
        assert seen == [inside] * 3
        assert os.readlink(OWN) != inside


def test_namespaces_are_removed_after_error(namespaces: Any) -> None:
    with pytest.raises(OSError, match="File exists"):
        namespaces.Network("one", "one")
    with pytest.raises(ZeroDivisionError), namespaces.Network("one") as network, network.entered("one"):
        raise ZeroDivisionError


def test_only_namespaces_of_exited_processes_are_removed(namespaces: Any) -> None:
    with subprocess.Popen([sys.executable, "-c", ""]) as process:
        process.wait()
    path = Path(f"/run/netns/zkv-{process.pid}-one")
    subprocess.run(["ip", "netns", "add", path.name], check=True)
    with namespaces.Network("one") as network:  # removes the abandoned namespace
        assert not path.exists()
        namespaces.remove_abandoned()
        assert network.path_of("one").exists()


def test_cluster_fails_over_from_partitioned_node(namespaces: Any) -> None:
    with (
        namespaces.Network("clients", "manager", "server1", "server2", "server3") as network,
        network.entered("clients"),
        namespaces.NamespacedCluster(network, nodes=3, replicas=3, shards=4) as cluster,
        cluster.client(timeout_s=WAIT_S) as kv,
    ):
        first = kv.put("key", 1)
        cluster.partition(first.server)
        second = kv.put("key", 2)
        assert second.server != first.server
        cluster.pause(first.server)  # shutdown must work with a paused, partitioned node
        assert kv.get("key") == 2
