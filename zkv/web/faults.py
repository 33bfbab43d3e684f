"""What if? Kills, pauses, cuts off, adds and drains nodes of a launcher, while a canary says what that costs.

It never takes away the last copy of a shard: people should dare to click.
"""

from __future__ import annotations

import threading
import time
from functools import partial
from typing import Any, Final

from zkv.client import Client
from zkv.core.placement.initial import natural_order
from zkv.errors import UsageError
from zkv.launcher.control.channel import call
from zkv.launcher.files.rundir import RunDir
from zkv.monitor.canary import Canary
from zkv.monitor.fault_guards import check_room, one_at_a_time
from zkv.monitor.observer import Observer, View
from zkv.monitor.summaries import duration
from zkv.runtime.client.admin_link import AdminLink
from zkv.web.widgets import attempt, button, choice, html, offer, section

LOAD_S: Final = 600.0
KILL, PAUSE, CUT, DRAIN, ADD, MEND = DEEDS = ("Kill", "Pause", "Cut off", "Drain", "Add a node", "Bring all back")


class Saboteur:
    """Does it, for all visitors together. Its methods block, and raise ZkvError."""

    def __init__(self, run_dir: RunDir, kv: Client, secret: str, observer: Observer) -> None:
        self._run_dir, self._kv, self._secret, self._observer = run_dir, kv, secret, observer
        self.canary: Canary | None = None
        self._one_at_a_time = threading.RLock()

    @property
    def is_loading(self) -> bool:
        return self.canary is not None and self.canary.runs

    def load(self, on: bool) -> None:
        with self._one_at_a_time:
            if on and not self.is_loading:
                self.canary = Canary(self._kv, LOAD_S)
                time.sleep(0.1)  # so that there are writes to lose
            elif self.canary is not None and not on:
                self.canary.stop()

    def do(self, deed: str, name: str) -> None:
        with self._one_at_a_time:
            if deed == MEND:
                self._mend()
            elif deed == ADD:
                self._ask(do="add", count=1, zone="")
            else:
                self._strike(deed, name)
        self._observer.stir()

    def _ask(self, **request: Any) -> dict[str, Any]:
        return call(self._run_dir, request)

    def _strike(self, deed: str, name: str) -> None:
        with AdminLink(self._kv.manager, secret=self._secret) as link, one_at_a_time(self._kv):
            check_room(link.status())
            found, shard_map = self._ask(do="status"), link.map()
            well = [one for one in found["status"]["nodes"] if one["up"] and found["heard"][one["name"]]]
            others = {int(one["boot"], 16) for one in well if one["name"] != name}
            if deed != DRAIN and any(others.isdisjoint(shard.replicas) for shard in shard_map.shards):
                raise UsageError(f"Without {name} some keys would have no copy: let it heal, or add a node.")
            if deed == CUT and "managers" in found["status"]:
                raise UsageError("Only nodes on the launcher's own machine can be cut off. A pause looks the same.")
            self.load(True)
            assert self.canary is not None
            self.canary.longest_ms = 0.0
            if deed == DRAIN:
                link.drain(name)
            elif deed == CUT:
                self._ask(do="partition", names=[name])
            else:
                self._ask(do="kill", names=[name], signal="KILL" if deed == KILL else "STOP")

    def _mend(self) -> None:
        status = self._ask(do="status")["status"]
        if "managers" not in status:
            self._ask(do="reconnect")
        for node in status["nodes"]:
            if node["state"] == "dead":
                self._ask(do="restart", name=node["name"])
            elif node["up"]:
                self._ask(do="kill", names=[node["name"]], signal="CONT")


class Faults:
    """The section, for one visitor."""

    def __init__(self, saboteur: Saboteur) -> None:
        self._saboteur = saboteur
        with section("What if?", "footer") as heading, heading:
            self._node = choice("Victim", [])
            for deed in DEEDS:
                button(deed, partial(self._do, deed))
            self._load = button("", lambda: attempt(saboteur.load, not saboteur.is_loading))
            self._receipt = html().classes("receipt")

    async def _do(self, deed: str) -> None:
        await attempt(self._saboteur.do, deed, self._node.value)

    def show(self, view: View) -> None:
        up = {node["name"] for node in view.status.get("nodes", ()) if node["state"] == "up"}
        offer(self._node, sorted(up, key=natural_order))
        self._load.text = "Stop the load" if self._saboteur.is_loading else "Start a load"
        if (canary := self._saboteur.canary) is not None:
            parts = [f"<b>{canary.lost} lost</b> of {canary.written:,} writes", f"{canary.errors} errors"]
            parts += [f"longest wait since the fault <b>{duration(canary.longest_ms)}</b>"]
            parts += [f"{canary.doubled} done twice"] * bool(canary.doubled)
            parts += [f"{canary.vanished} keys gone (flushed, evicted or lost)"] * bool(canary.vanished)
            self._receipt.content = " · ".join(parts)
