"""Inject faults into a cluster that runs on Slurm or over ssh, under load."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final
from unittest.mock import patch

from tests.support.load import loaded
from tests.support.services import Site, until
from zkv.launcher.control.channel import call
from zkv.launcher.files.rundir import RunDir
from zkv.runtime.client.admin_link import AdminLink

HOSTS: Final = ("alpha", "beta", "gamma", "delta", "epsilon")


class Trial:
    """A cluster that runs on a `Site`, and what its load has found."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.run_dir = RunDir(site.home / ".zkv" / "default")
        self.figures: dict[str, Any] = {}

    def status(self) -> dict[str, Any]:
        return call(self.run_dir, {"do": "status"})["status"]

    def node(self, name: str) -> dict[str, Any]:
        return next(node for node in self.status()["nodes"] if node["name"] == name)

    def health(self) -> dict[str, Any]:
        cluster = self.run_dir.read()
        with AdminLink(cluster["manager"]["endpoint"], 30.0, secret=cluster["secret"]) as link:
            return link.status()

    def is_healthy(self, nodes: int, without: str = "") -> bool:
        """Return whether the cluster is healthy with `nodes` nodes holding shards, none with the boot id `without`."""
        status = self.health()
        up = [node["boot"] for node in status["nodes"] if node["state"] == "up" and node["backups"]]
        return status["health"] == "healthy" and len(up) == nodes and without not in up

    def strike(self, what: str, name: str, fault: Callable[[dict[str, Any]], Any], nodes: int) -> None:
        """Inject a fault into a node, and wait until the cluster is healthy without that process."""
        node = self.node(name)
        fault(node)
        until(lambda: self.is_healthy(nodes, node["boot"]), f"healthy after {what}")
        until(lambda: sum(bool(manager["endpoint"]) for manager in self.status()["managers"]) == 3, "three managers")

    @contextmanager
    def under_load(self) -> Iterator[None]:
        status = self.status()
        with (
            patch.dict(os.environ, ZKV_SECRET_FILE=status["client_secret"]),
            loaded(status["manager"]["endpoint"], 1, pace_s=0.005) as load,
        ):
            yield
        self.figures = {"lost": load.lost, "errors": load.errors}


def inject_slurm_faults(trial: Trial) -> None:
    """Cancel a step, take a machine down and cancel a job, in a cluster of three nodes."""
    run = trial.site.run
    with trial.under_load():
        trial.strike("step cancelled", "server2", lambda node: run(f"scancel {node['job']}"), 3)
        down = "scontrol update State=DOWN Reason=test NodeName={host}"
        trial.strike("machine down", "server1", lambda node: run(down.format(**node)), 3)
        trial.strike("job cancelled", "server1", lambda node: run(f"scancel {node['job'].partition('.')[0]}"), 3)


def inject_ssh_faults(trial: Trial) -> None:
    """Kill a node, partition the leader's host and reconnect it under a new address, in a cluster of five nodes."""
    site = trial.site

    def bring_back(node: dict[str, Any]) -> None:
        site.network.renumber(node["host"])
        site.publish_addresses()
        site.network.heal(node["host"])

    with trial.under_load():
        trial.strike("node killed", "server2", lambda node: os.kill(node["pid"], signal.SIGKILL), 5)
        leader = trial.health()["leader"]
        beside = next(manager["name"] for manager in trial.status()["managers"] if manager["endpoint"] == leader)
        beside = beside.replace("manager", "server")
        trial.strike("leader's host silent", beside, lambda node: site.network.cut(node["host"]), 4)
        trial.strike("back with another address", beside, bring_back, 5)
