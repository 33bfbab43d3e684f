"""Run three managers on etcd in network namespaces, and make the leader fail."""

from __future__ import annotations

import signal
import subprocess
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any, Final

from tests.support import namespaces
from tests.support.processes import Children, Closing
from tests.support.services import start_etcd, until
from zkv.errors import ManagerUnreachable
from zkv.launcher.processes import python_command
from zkv.runtime.client.admin_link import AdminLink

MANAGERS: Final = ("manager1", "manager2", "manager3")
FAULTS: Final = ("killed", "stopped", "cut off", "cut off from nodes")
NODES: Final = 4


class Cluster(Closing):
    """Three managers, etcd and four nodes. The calling thread is in the nodes' namespace until `close`."""

    def __init__(self, shards: int = 1024, manager_flags: Sequence[str] = ()) -> None:
        self._manager_flags = manager_flags
        self._shards, self._starts = shards, 0
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        with ExitStack() as stack:
            self._network = network = stack.enter_context(namespaces.Network("nodes", "etcd", *MANAGERS))
            self._children = stack.enter_context(Children())
            stack.callback(self._kill)
            self.etcd: list[subprocess.Popen[bytes]] = []
            with network.entered("etcd"):
                self._state, self.etcd = start_etcd(self._children, host=network.address_of("etcd"))
            stack.enter_context(network.entered("nodes"))
            self.endpoints = {name: f"tcp://{network.address_of(name)}:5550" for name in MANAGERS}
            self.managers = ",".join(self.endpoints.values())
            for name in (*MANAGERS, *(f"server{number + 1}" for number in range(NODES))):
                self.start(name)
            self.link = stack.enter_context(AdminLink(self.managers, 30.0))
            self.settle()
            self._stack = stack.pop_all()

    def start(self, name: str) -> None:
        command = python_command("zkv.cli.node", f"--name={name}", f"--manager={self.managers}")
        if name in MANAGERS:
            flags = [f"--bind={self.endpoints[name]}", f"--nodes={NODES}", f"--shards={self._shards}", "--founding"]
            flags += self._manager_flags
            command = self._network.command(name, python_command("zkv.cli.manager", f"--state={self._state}", *flags))
        self._starts += 1
        self.processes[name], _ = self._children.start_ready(f"{name}-{self._starts}", [*command, "--insecure"])

    def settle(self) -> None:
        def is_at_rest() -> bool:
            status = self.link.status()
            up = [node for node in status["nodes"] if node["state"] == "up" and node["primaries"]]
            return status["health"] == "healthy" and len(up) == NODES and self.link.plan()["balanced"]

        until(is_at_rest, "the cluster is at rest")

    def leader(self) -> str:
        endpoint = self.link.status()["leader"]
        return next(name for name in MANAGERS if self.endpoints[name] == endpoint)

    def strike(self, name: str, fault: str) -> Callable[[], Any]:
        """Inject a fault into a process. Return a function that repairs it."""
        if fault == "killed":
            self.processes[name].kill()
            return partial(self.start, name)
        if fault == "stopped":
            self.processes[name].send_signal(signal.SIGSTOP)
            return partial(self.processes[name].send_signal, signal.SIGCONT)
        if fault == "cut off":
            self._network.cut(name)
            return partial(self._network.heal, name)
        route = partial(namespaces.ip, "-n", self._network.path_of(name).name, "route")
        route("add", "blackhole", self._network.address_of("nodes"))
        return partial(route, "del", "blackhole", self._network.address_of("nodes"))

    def _kill(self) -> None:
        for process in (*self.processes.values(), *self.etcd):
            process.kill()

    def close(self) -> None:
        self._stack.close()


def depose(cluster: Cluster, fault: str, node: str = "") -> None:
    """Inject a fault into the leader, kill `node` too, wait for a new leader, and repair both."""
    leader = cluster.leader()
    repair = cluster.strike(leader, fault)
    if node:
        cluster.strike(node, "killed")

    def is_replaced() -> bool:
        with suppress(ManagerUnreachable):  # no manager leads for a moment
            return cluster.leader() != leader
        return False

    until(is_replaced, "another manager leads")
    if node:
        until(lambda: sum(listed["state"] == "up" for listed in cluster.link.status()["nodes"]) < NODES, "it is missed")
    repair()
    if node:
        cluster.start(node)
    cluster.settle()
