"""Start a cluster in which one node can be reached only through a forwarder, which can delay its traffic."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from experiments.failures.forwarder import Slowness, start_forwarder
from experiments.shared.healing import wait_healthy
from tests.support.processes import Children, free_ports
from zkv.launcher.ports import HOST
from zkv.launcher.processes import python_command
from zkv.runtime.client.admin_link import AdminLink

NODES: Final = 3


@contextmanager
def forwarded_cluster() -> Iterator[tuple[str, Slowness, int]]:
    """Start three nodes, the first behind a forwarder. Yields the manager's endpoint, the forwarder, and the first
    node's process id."""
    with Children() as children:
        settings = ["--in-memory", "--founding", "--nodes", str(NODES), "--replicas", str(NODES)]
        command = python_command("zkv.cli.manager", "--bind", f"tcp://{HOST}:0", *settings)
        _, manager = children.start_ready("manager", command)
        (port,) = free_ports(1)
        slowness = start_forwarder(children, "forwarder", HOST, port)
        pids = []
        for number in range(1, NODES + 1):
            where = ["--bind", f"tcp://{HOST}:0"]
            if number == 1:
                where = ["--bind", f"tcp://{HOST}:{port}", "--advertise", slowness.endpoint]
            command = python_command(
                "zkv.cli.node", "--name", f"server{number}", "--manager", manager, "--in-memory", *where
            )
            process, _ = children.start_ready(f"server{number}", command)
            pids.append(process.pid)
        with AdminLink(manager, timeout_s=10) as link:
            wait_healthy(link)
        yield manager, slowness, pids[0]
