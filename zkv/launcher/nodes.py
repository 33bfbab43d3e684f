"""The storage nodes of a launcher: adds them, chooses their zones, and replaces those that die.

With `--respawn` a new process takes the name of a node that dies. That has a new boot id, so it is a new member, which
the others fill (SAFETY 2, 20); it uses what the dead one has left on its disk only if nobody else has it (SAFETY 35). A
node that ended by itself with status 0 was drained or asked to leave, and is not replaced.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from zkv.errors import LaunchError
from zkv.launcher.backoff import Backoff
from zkv.launcher.control.channel import Reply
from zkv.launcher.processes import Process
from zkv.launcher.spec import ClusterSpec, NodeTraits, node_names
from zkv.runtime.wal.node_directory import has_segments

__all__ = ["NODES_LIMIT", "Nodes"]

NODES_LIMIT: Final = 1000
"""The largest number of nodes of one launcher, ended ones included."""
# A node that ends sooner than this after its start is replaced with growing delays, any other one at once.
_STEADY_S: Final = 10.0
_BACKOFF_S: Final = 0.5
_BACKOFF_MAX_S: Final = 10.0


@dataclass(slots=True)
class _Node:
    """The present process of a node, and what is needed to replace it."""

    child: Process
    traits: NodeTraits
    backoff: Backoff
    respawn_due: bool = False
    """Whether it is about to be replaced."""

    @property
    def state(self) -> str:
        """`up`, `respawning`, `left` (drained, or asked to end), or `dead`."""
        if self.child.up:
            return "up"
        if self.respawn_due:
            return "respawning"
        return "left" if self.child.exit_status == 0 else "dead"


@dataclass(slots=True)
class _Addition:
    """An "add" request that is answered once each of its nodes listens or has ended."""

    reply: Reply
    names: list[str]
    missing: set[str] = field(default_factory=set)
    failures: dict[str, str] = field(default_factory=dict)
    """Node -> how it ended before it listened."""


class Nodes:
    """All nodes by name, ended ones included."""

    def __init__(
        self,
        spec: ClusterSpec,
        *,
        start: Callable[[str, NodeTraits], Process],
        call_later: Callable[[float, Callable[[], None]], None],
        announce: Callable[[str], None],
    ) -> None:
        """`start(name, traits)` starts a process, or raises LaunchError; `later` and `say`:
        those of the supervisor."""
        self._spec = spec
        self._start = start
        self._call_later = call_later
        self._announce = announce
        self._nodes: dict[str, _Node] = {}
        self._additions: list[_Addition] = []

    def children(self) -> list[Process]:
        """The nodes' processes, ended ones included."""
        return [node.child for node in self._nodes.values()]

    def rows(self) -> list[dict[str, Any]]:
        """The nodes as `zkv-launch status --json` prints them."""
        return [
            {
                "name": name,
                "pid": node.child.pid if node.child.up else None,
                "endpoint": node.child.endpoint,
                "up": node.child.up,
                "state": node.state,
                "boot": f"{node.child.boot_id or 0:016x}",
            }
            for name, node in self._nodes.items()
        ]

    def add(
        self, count: int, zone: str = "", weight: float | None = None, memory_limit_bytes: int | None = None
    ) -> list[str]:
        """Start `count` further nodes and return their names. `zone` "": that of the plan with the fewest nodes;
        `weight` None: as the plan says; `memory_limit_bytes` None: the cluster's. Raises LaunchError; nodes that were
        started before the error go on."""
        if len(self._nodes) + count > NODES_LIMIT:
            raise LaunchError(f"one launcher keeps {NODES_LIMIT} nodes at most", exit_status=2)
        free = (name for name in node_names(len(self._nodes) + count) if name not in self._nodes)
        names = list(free)[:count]
        for done, name in enumerate(names):
            try:
                self._add(name, NodeTraits(zone, weight, memory_limit_bytes))
            except LaunchError as error:
                partial = LaunchError(f"{error}{_started_suffix(names[:done])}", exit_status=error.exit_status)
                partial.nodes = self._rows_of(names[:done])
                raise partial from None
        return names

    def start_all(self, previous: Mapping[str, NodeTraits]) -> None:
        """Start the nodes of the last time, and as many further ones as the plan says. Raises LaunchError."""
        for name, traits in previous.items():
            self._add(name, traits)
        self.add(self._spec.nodes - len(previous))

    def _add(self, name: str, given: NodeTraits) -> None:
        weight = self._spec.weight(len(self._nodes)) if given.weight is None else given.weight
        traits = given._replace(zone=given.zone or self._emptiest_zone(), weight=weight)
        backoff = Backoff(_BACKOFF_S, _BACKOFF_MAX_S, _STEADY_S)
        self._nodes[name] = _Node(self._start(name, traits), traits, backoff)
        backoff.record_start(time.monotonic())

    def members(self) -> dict[str, NodeTraits]:
        """The nodes of the next start: all but those that were drained, and have deleted their logs."""
        return {
            name: node.traits
            for name, node in self._nodes.items()
            if node.state != "left" or has_segments(Path(self._spec.data_dir or "", name))
        }

    def _emptiest_zone(self) -> str:
        zones = self._spec.zones
        nodes_per_zone = Counter(
            node.traits.zone for node in self._nodes.values() if node.state not in ("left", "dead")
        )
        return min(zones, key=nodes_per_zone.__getitem__, default="")  # the first of equals, so zones are used in turn

    def reply_when_ready(self, reply: Reply, names: list[str]) -> None:
        """Answer once all these nodes listen, or with an error if one ends before that."""
        self._additions.append(_Addition(reply, names, set(names)))

    def on_ready(self, child: Process) -> None:
        """A node listens."""
        self._update_additions(child.name)

    def _update_additions(self, name: str, failure: str = "") -> None:
        """Note that a node listens or has ended, and answer the requests that waited only for it."""
        for addition in [one for one in self._additions if name in one.missing]:
            addition.missing.remove(name)
            if failure:
                addition.failures[name] = failure
            if addition.missing:
                continue
            self._additions.remove(addition)
            started = [one for one in addition.names if one not in addition.failures]
            if addition.failures:
                why = "; ".join(addition.failures.values())
                addition.reply.error(why + _started_suffix(started), nodes=self._rows_of(started))
            else:
                addition.reply.ok(nodes=self._rows_of(started))

    def _rows_of(self, names: list[str]) -> list[dict[str, Any]]:
        rows = {row["name"]: row for row in self.rows()}
        return [rows[name] for name in names]

    def on_exit(self, child: Process, how: str) -> None:
        """A node has ended while the cluster runs."""
        node = self._nodes[child.name]
        self._update_additions(child.name, f"{child.name} {how} as it was started: look at its log")
        who = f"{child.name} (pid {child.pid})" if child.pid else child.name
        if child.exit_status == 0:
            self._announce(f"{who} has left")
        elif self._spec.respawn:
            delay_s = node.backoff.delay_after_exit(time.monotonic())
            when = f"in {delay_s:g} s" if delay_s else "now"
            self._announce(f"{who} {how}; it is replaced {when}")
            node.respawn_due = True
            self._call_later(delay_s, lambda: self._replace(child.name))
        else:
            self._announce(f"{who} {how}")

    def restart(self, name: str) -> None:
        """Start a node again that has ended. Raises LaunchError."""
        node = self._nodes.get(name)
        if node is None:
            raise LaunchError(f"there is no {name!r} here: there are {', '.join(self._nodes)}", exit_status=2)
        if node.child.up:
            raise LaunchError(f"{name} runs: end it first, with zkv-launch kill {name}", exit_status=2)
        node.child = self._start(name, node.traits)
        node.respawn_due = False
        node.backoff.record_start(time.monotonic())

    def _replace(self, name: str) -> None:
        node = self._nodes[name]
        if not node.respawn_due:
            return  # it was started by hand meanwhile
        try:
            node.child = self._start(name, node.traits)
        except LaunchError as error:  # for example because of a limit on processes: go on trying
            self._announce(str(error))
            self._call_later(_BACKOFF_MAX_S, lambda: self._replace(name))
            return
        node.respawn_due = False
        node.backoff.record_start(time.monotonic())

    def fail_additions(self, message: str) -> None:
        """Answer all waiting "add" requests with an error."""
        for addition in self._additions:
            started = [name for name in addition.names if name not in addition.failures]
            addition.reply.error(message + _started_suffix(started), nodes=self._rows_of(started))
        self._additions.clear()


def _started_suffix(names: list[str]) -> str:
    return f"; started nevertheless: {', '.join(names)}" if names else ""
