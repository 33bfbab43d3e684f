"""The leading manager is killed, stopped or cut off under load: when does another lead, and do writes notice?

Three managers on three members of etcd, of which one is killed halfway; four nodes. Each manager has a network
namespace of its own, so this takes root, and no death of a node can be proven. Before each fault there is a quiet time
to compare with.

\b
    python experiments/failures/standbys.py
    python experiments/failures/standbys.py --faults 4 --with-node 4

Exit status 1 if a write was lost, or a call failed.
"""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.failures import namespaces
from experiments.shared.measuring import summary
from experiments.shared.record import experiment, record
from tests.support.load import loaded
from tests.support.processes import Children, Closing
from tests.support.services import missing, start_etcd, until
from zkv.cli.common.live import progress
from zkv.launcher.processes import python_command
from zkv.runtime.client.admin_link import AdminLink

MANAGERS: Final = ("manager1", "manager2", "manager3")
FAULTS: Final = ("killed", "stopped", "cut off", "cut off from nodes")
NODES: Final = 4
SPAN_S: Final = 2.0
"""For how long calls are looked at, before a fault and after it."""


class Cluster(Closing):
    """The calling thread is in the namespace of the nodes until `close`."""

    def __init__(self, shards: int = 1024) -> None:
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
        """Returns what mends it."""
        if fault == "killed":
            self.processes[name].kill()
            return partial(self.start, name)
        if fault == "stopped":
            self.processes[name].send_signal(signal.SIGSTOP)
            return partial(self.processes[name].send_signal, signal.SIGCONT)
        if fault == "cut off":
            self._network.cut(name)
            return partial(self._network.mend, name)
        route = partial(namespaces.ip, "-n", self._network.path_of(name).name, "route")
        route("add", "blackhole", self._network.address_of("nodes"))
        return partial(route, "del", "blackhole", self._network.address_of("nodes"))

    def _kill(self) -> None:
        for process in (*self.processes.values(), *self.etcd):
            process.kill()

    def close(self) -> None:
        self._stack.close()


def depose(cluster: Cluster, fault: str, node: str = "", span_s: float = 0.0) -> tuple[float, float]:
    """Strike the leader, and kill `node` with it. Returns when that was, and when another leader answered."""
    leader = cluster.leader()
    began_s = time.monotonic()
    mend = cluster.strike(leader, fault)
    if node:
        cluster.strike(node, "killed")
    until(lambda: cluster.leader() != leader, "another manager leads")
    led_s = time.monotonic()
    if node:
        until(lambda: sum(one["state"] == "up" for one in cluster.link.status()["nodes"]) < NODES, "it is missed")
    time.sleep(max(0.0, began_s + span_s - time.monotonic()))
    mend()
    if node:
        cluster.start(node)
    cluster.settle()
    return began_s, led_s


def quotes(records: Sequence[dict[str, Any]]) -> dict[str, str]:
    """What the report says of these records."""
    newest = records[-1]
    return {
        "standbys_faults": str(newest["faults"] + newest["with_node"]),
        "standbys_led": f"{max(one['longest_ms'] for one in newest['led'].values()) / 1000:.1f} s",
        "standbys_with_node": f"{newest['longest_call_with_node']['longest_ms'] / 1000:.1f} s",
        "standbys_lost": f"{newest['lost']} of {newest['written']:,}",
    }


@experiment(__doc__)
@click.option("--faults", default=52, show_default=True, help="Of the leader alone.")
@click.option("--with-node", default=12, show_default=True, help="Of the leader, while a node is killed.")
def main(faults: int, with_node: int) -> None:
    if lack := namespaces.missing() or missing("etcd"):
        click.echo(f"left out: {lack}")
        return
    struck = []
    with (
        Cluster() as cluster,
        loaded(cluster.managers, 2, pace_s=0.003) as load,
        progress("striking", "leaders") as show,
    ):
        for number in range(faults + with_node):
            if number == faults // 2:
                cluster.etcd[0].kill()
                time.sleep(SPAN_S)
            time.sleep(SPAN_S)
            node = f"server{number % NODES + 1}" * (number >= faults)
            struck.append(depose(cluster, FAULTS[number % len(FAULTS)], node, SPAN_S))
            show(number + 1, faults + with_node)

    def longest(spans: list[tuple[float, float]], from_s: float) -> dict[str, float]:
        return summary([load.latencies_ms(at_s + from_s, at_s + from_s + SPAN_S)[-1] for at_s, _ in spans])

    figures: dict[str, Any] = {
        "led": {
            fault: summary([1000 * (b - a) for a, b in struck[n :: len(FAULTS)]]) for n, fault in enumerate(FAULTS)
        },
        "longest_call_before": longest(struck[:faults], -SPAN_S),
        "longest_call_after": longest(struck[:faults], 0),
        "longest_call_with_node": longest(struck[faults:], 0),
    }
    figures |= {"written": load.acknowledged, "lost": load.lost, "errors": load.errors}
    click.echo(json.dumps(figures, indent=1))
    record("standbys", faults=faults, with_node=with_node, **figures)
    sys.exit(bool(load.lost or load.errors))


if __name__ == "__main__":
    main()
