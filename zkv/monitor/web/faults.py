"""Fault injection from the page: kill, pause, partition, add and drain a launcher's nodes.

A canary load measures the impact. An action that would take down the last replica of a shard is refused, so the
controls are safe to try.
"""

from __future__ import annotations

import threading
import time
from functools import partial
from typing import Any, Final, NamedTuple

from zkv.client import Client
from zkv.core.placement.initial import natural_order
from zkv.errors import ManagerUnreachable, UsageError
from zkv.launcher.control.channel import call
from zkv.launcher.files.rundir import RunDir
from zkv.monitor.canary import Canary
from zkv.monitor.fault_guards import check_spare_memory, fault_lock
from zkv.monitor.observer import Observer, View
from zkv.monitor.summaries import format_duration
from zkv.monitor.web.dialogs import Dialogs
from zkv.monitor.web.widgets import button, choice, html, run_blocking, section, set_choices
from zkv.runtime.client.admin_link import AdminLink
from zkv.runtime.transport.secret import SecretSource

LOAD_S: Final = 600.0
KILL: Final = "Kill"
PAUSE: Final = "Pause"
PARTITION: Final = "Partition"
DRAIN: Final = "Drain"
FAULTS: Final = (KILL, PAUSE, PARTITION, DRAIN)


class Target(NamedTuple):
    """A node's process, as the visitor saw it. A restart keeps the name, but changes the boot id."""

    name: str
    boot: str


class FaultActions:
    """Performs the actions, one at a time, for all visitors. Its methods block, and raise ZkvError."""

    def __init__(self, run_dir: RunDir, kv: Client, secret: SecretSource, observer: Observer) -> None:
        self._run_dir = run_dir
        self._kv = kv
        self._secret = secret
        self._observer = observer
        self.canary: Canary | None = None
        self._lock = threading.RLock()

    @property
    def is_loading(self) -> bool:
        return self.canary is not None and self.canary.is_running

    def set_load(self, on: bool) -> None:
        """Start or stop the canary load."""
        with self._lock:
            if on and not self.is_loading:
                self.canary = Canary(self._kv, LOAD_S)
                time.sleep(0.1)  # let some writes complete, so that a fault could lose them
            elif self.canary is not None and not on:
                self.canary.stop()

    def inject(self, fault: str, target: Target) -> None:
        """Apply one of `FAULTS` to a node, if the same process is still up."""
        try:
            with self._lock:
                self._inject(fault, target)
        except ManagerUnreachable as error:  # its text advises starting a cluster
            raise UsageError("No manager responds. Start it again before you inject a fault.") from error
        self._observer.expect_change()

    def add_node(self) -> None:
        """Start one further node."""
        with self._lock:
            self._call_launcher(do="add", count=1, zone="")
        self._observer.expect_change()

    def restore_all(self) -> None:
        """End all partitions and pauses, and restart the dead nodes."""
        with self._lock:
            self._restore_all()
        self._observer.expect_change()

    def _call_launcher(self, **request: Any) -> dict[str, Any]:
        return call(self._run_dir, request)

    def _inject(self, action: str, target: Target) -> None:
        name = target.name
        with AdminLink(self._kv.manager, secret=self._secret) as link, fault_lock(self._kv):
            status = link.status()
            if not any(node["boot"] == target.boot and node["state"] == "up" for node in status["nodes"]):
                raise UsageError(f"{name} has failed or restarted since you chose it. Nothing was done.")
            check_spare_memory(status)
            found = self._call_launcher(do="status")
            shard_map = link.map()
            reachable = [node for node in found["status"]["nodes"] if node["up"] and found["heard"][node["name"]]]
            others = {int(node["boot"], 16) for node in reachable if node["name"] != name}
            if action != DRAIN and any(others.isdisjoint(shard.replicas) for shard in shard_map.shards):
                raise UsageError(f"Without {name}, some keys would have no replica: wait for healing, or add a node.")
            if action == PARTITION and "managers" in found["status"]:
                raise UsageError("Only nodes on the launcher's machine can be partitioned. Pause the node instead.")
            self.set_load(True)
            assert self.canary is not None
            self.canary.longest_ms = 0.0
            if action == DRAIN:
                link.drain(name)
            elif action == PARTITION:
                self._call_launcher(do="partition", names=[name])
            else:
                self._call_launcher(do="kill", names=[name], signal="KILL" if action == KILL else "STOP")

    def _restore_all(self) -> None:
        status = self._call_launcher(do="status")["status"]
        if "managers" not in status:
            self._call_launcher(do="reconnect")
        for node in status["nodes"]:
            if node["state"] == "dead":
                self._call_launcher(do="restart", name=node["name"])
            elif node["up"]:
                self._call_launcher(do="kill", names=[node["name"]], signal="CONT")


class FaultsSection:
    """The fault injection section of one visitor's page. Only the visitor sets its target."""

    def __init__(self, injector: FaultActions, dialogs: Dialogs) -> None:
        self._injector = injector
        self._dialogs = dialogs
        self._targets: dict[str, Target] = {}
        with section("Fault injection", "footer") as heading, heading:
            self._node = choice("Target", [])
            for fault in FAULTS:
                button(fault, partial(self._ask_to_inject, fault)).bind_enabled_from(self._node, "value", bool)
            button("Add a node", self._ask_to_add)
            # Doing one of these twice is the same as doing it once, so they need no confirmation.
            button("Restore all", partial(run_blocking, injector.restore_all))
            self._start = button("Start a load", partial(run_blocking, injector.set_load, True))
            self._stop = button("Stop the load", partial(run_blocking, injector.set_load, False))
            self._result = html().classes("receipt")

    def _ask_to_inject(self, fault: str) -> None:
        target = self._targets.get(self._node.value)
        if target is not None:
            self._dialogs.confirm(
                f"{fault} {target.name}?",
                fault,
                partial(self._injector.inject, fault, target),
                note="A small load of writes will measure the effect.",
                then=partial(self._node.set_value, None),
            )

    def _ask_to_add(self) -> None:
        self._dialogs.confirm("Add one node to the cluster?", "Add", self._injector.add_node)

    def show(self, view: View) -> None:
        up = [node for node in view.status.get("nodes", ()) if node["state"] == "up"]
        self._targets = {node["name"]: Target(node["name"], node["boot"]) for node in up}
        set_choices(self._node, sorted(self._targets, key=natural_order), None)
        self._start.enabled = not self._injector.is_loading
        self._stop.enabled = self._injector.is_loading
        canary = self._injector.canary
        if canary is not None:
            parts = [f"<b>{canary.lost} lost</b> of {canary.written:,} writes", f"{canary.errors} errors"]
            parts += [f"longest wait since the fault <b>{format_duration(canary.longest_ms)}</b>"]
            if canary.doubled:
                parts.append(f"{canary.doubled} applied twice")
            if canary.vanished:
                parts.append(f"{canary.vanished} keys missing (flushed, evicted or lost)")
            self._result.content = " · ".join(parts)
