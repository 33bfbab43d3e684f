"""Manages the launcher's storage nodes: adds them, chooses their zones, and replaces those that die.

With `--respawn`, a new process takes the name of a node that died. It has a new boot id, so it joins as a new member
and is backfilled by the others (SAFETY 2, 20). It uses the data that the dead node left on disk only if no other node
has that data (SAFETY 35). A node that exits with status 0 was drained or asked to leave, and is not replaced.

A node that exits after an error of its disk is replaced even without `--respawn`, until one of its starts succeeds.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from zkv.errors import LaunchError
from zkv.launcher.backoff import Backoff
from zkv.launcher.control.channel import ControlReply
from zkv.launcher.files.logfile import Announce
from zkv.launcher.layout import note_on_one_shard
from zkv.launcher.processes import Process
from zkv.launcher.spec import ClusterSpec, NodeTraits, node_names
from zkv.runtime.parent_process import EXIT_DISK
from zkv.runtime.wal.node_directory import has_segments

__all__ = ["NODES_LIMIT", "Nodes"]

NODES_LIMIT: Final = 1000
"""Maximum number of nodes of one launcher, including those that have exited."""
# A node that exits sooner than this after its start is replaced with backoff, any other one immediately.
_STEADY_S: Final = 10.0
_BACKOFF_S: Final = 0.5
_BACKOFF_MAX_S: Final = 10.0


@dataclass(slots=True)
class _Node:
    """The current process of a node, and what is needed to replace it."""

    child: Process
    traits: NodeTraits
    backoff: Backoff
    respawn_due: bool = False
    """Whether a replacement is scheduled."""
    awaits_disk: bool = False
    """Whether the node has exited after an error of its disk, and has not started since. A start can then fail in
    other ways too, for example while the disk is unmounted for its repair.
    """

    @property
    def state(self) -> str:
        """`up`, `respawning`, `left` (drained, or asked to exit), or `dead`."""
        if self.child.up:
            return "up"
        if self.respawn_due:
            return "respawning"
        return "left" if self.child.exit_status == 0 else "dead"


@dataclass(slots=True)
class _Addition:
    """A pending "add" request, which gets its reply once each of its nodes is listening or has exited."""

    reply: ControlReply
    names: list[str]
    missing: set[str] = field(default_factory=set)
    failures: dict[str, str] = field(default_factory=dict)
    """Node -> how it exited before it was listening."""


class Nodes:
    """All nodes by name, including those that have exited."""

    def __init__(
        self,
        spec: ClusterSpec,
        *,
        start: Callable[[str, NodeTraits], Process],
        call_later: Callable[[float, Callable[[], None]], None],
        announce: Announce,
    ) -> None:
        """`start(name, traits)` starts a process or raises LaunchError. The other callbacks are the supervisor's."""
        self._spec = spec
        self._replicas = spec.replicas
        self._was_joint = False
        self._start = start
        self._call_later = call_later
        self._announce = announce
        self._nodes: dict[str, _Node] = {}
        self._additions: list[_Addition] = []

    def children(self) -> list[Process]:
        """Return the nodes' processes, including those that have exited."""
        return [node.child for node in self._nodes.values()]

    def rows(self) -> list[dict[str, Any]]:
        """Return the nodes as `zkv launch status --json` prints them."""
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
        """Start `count` more nodes and return their names.

        By default, each node gets the spec's zone with the fewest nodes, the spec's weight and the cluster's memory
        limit. Raises LaunchError; nodes that were started before the error keep running.
        """
        if len(self._nodes) + count > NODES_LIMIT:
            raise LaunchError(f"too many nodes: one launcher supports at most {NODES_LIMIT}", exit_status=2)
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
        """Start the previous cluster's nodes, or those of a new cluster if there are none. Raises LaunchError."""
        for name, traits in previous.items():
            self._add(name, traits)
        if not previous:
            self.add(self._spec.nodes)

    def _add(self, name: str, given: NodeTraits) -> None:
        weight = self._spec.weight(len(self._nodes)) if given.weight is None else given.weight
        traits = given._replace(zone=given.zone or self._emptiest_zone(), weight=weight)
        backoff = Backoff(_BACKOFF_S, _BACKOFF_MAX_S, _STEADY_S)
        self._nodes[name] = _Node(self._start(name, traits), traits, backoff)
        backoff.record_start(time.monotonic())

    def members(self) -> dict[str, NodeTraits]:
        """Return the nodes for the next start: all except those that were drained and have deleted their WAL."""
        return {
            name: node.traits
            for name, node in self._nodes.items()
            if node.state != "left" or has_segments(Path(self._spec.data_dir or "", name))
        }

    def drained(self) -> list[str]:
        """Return the names of the nodes that are no longer `members`."""
        members = self.members()
        return [name for name in self._nodes if name not in members]

    def forget_drained(self) -> list[str]:
        """Stop listing the nodes that were drained, and return their names."""
        names = self.drained()
        for name in names:
            del self._nodes[name]
        return names

    def _emptiest_zone(self) -> str:
        zones = self._spec.zones
        nodes_per_zone = Counter(
            node.traits.zone for node in self._nodes.values() if node.state not in ("left", "dead")
        )
        return min(
            zones, key=nodes_per_zone.__getitem__, default=""
        )  # ties go to the first zone, which gives round-robin

    def reply_when_ready(self, reply: ControlReply, names: list[str]) -> None:
        """Reply once all these nodes are listening, or with an error if one exits before that."""
        self._additions.append(_Addition(reply, names, set(names)))

    def record_layout(self, status: dict[str, Any]) -> None:
        """Record the manager's status from before an addition, which says what the new nodes will change."""
        self._replicas = status["replicas"]
        self._was_joint = bool(status.get("joint"))

    def on_ready(self, child: Process) -> None:
        """Handle a node that has started listening."""
        self._nodes[child.name].awaits_disk = False
        self._update_additions(child.name)

    def _update_additions(self, name: str, failure: str = "") -> None:
        """Record that a node is listening or has failed, and reply to the requests that were waiting only for it."""
        for addition in [addition for addition in self._additions if name in addition.missing]:
            addition.missing.remove(name)
            if failure:
                addition.failures[name] = failure
            if addition.missing:
                continue
            self._additions.remove(addition)
            started = [added for added in addition.names if added not in addition.failures]
            if addition.failures:
                why = "; ".join(addition.failures.values())
                addition.reply.error(why + _started_suffix(started), nodes=self._rows_of(started))
            else:
                running = sum(node.state in ("up", "respawning") for node in self._nodes.values())
                note = note_on_one_shard(self._spec, running, self._replicas)
                spreads = self._was_joint and running > self._replicas
                addition.reply.ok(nodes=self._rows_of(started), note=note, spreads=spreads)

    def _rows_of(self, names: list[str]) -> list[dict[str, Any]]:
        rows = {row["name"]: row for row in self.rows()}
        return [rows[name] for name in names]

    def on_exit(self, child: Process, how: str) -> None:
        """Handle the exit of a node while the cluster is running. Schedule its replacement, if it gets one."""
        node = self._nodes[child.name]
        self._update_additions(child.name, f"{child.name} {how} during its start: see its log")
        who = f"{child.name} (pid {child.pid})" if child.pid else child.name
        if child.exit_status == EXIT_DISK:
            node.awaits_disk = True
        if child.exit_status == 0:
            self._announce(f"{who} has left", logging.INFO)
        elif self._spec.respawn or node.awaits_disk:
            delay_s = node.backoff.delay_after_exit(time.monotonic())
            when = f"in {delay_s:g} s" if delay_s else "now"
            self._announce(f"{who} {how}; replacing it {when}", logging.WARNING)
            node.respawn_due = True
            self._call_later(delay_s, lambda: self._replace(child.name))
        else:
            self._announce(f"{who} {how}", logging.WARNING)

    def restart(self, name: str) -> None:
        """Restart a node that has exited. Raises LaunchError."""
        node = self._nodes.get(name)
        if node is None:
            raise LaunchError(f"unknown node {name!r}: choose from {', '.join(self._nodes)}", exit_status=2)
        if node.child.up:
            raise LaunchError(f"{name} is still running: stop it first with `zkv launch kill {name}`", exit_status=2)
        node.child = self._start(name, node.traits)
        node.respawn_due = False
        node.backoff.record_start(time.monotonic())

    def _replace(self, name: str) -> None:
        node = self._nodes[name]
        if not node.respawn_due:
            return  # it has been restarted manually in the meantime
        try:
            node.child = self._start(name, node.traits)
        except LaunchError as error:  # for example at the process limit: keep retrying
            self._announce(str(error), logging.ERROR)
            self._call_later(_BACKOFF_MAX_S, lambda: self._replace(name))
            return
        node.respawn_due = False
        node.backoff.record_start(time.monotonic())

    def fail_additions(self, message: str) -> None:
        """Reply to all pending "add" requests with an error."""
        for addition in self._additions:
            started = [name for name in addition.names if name not in addition.failures]
            addition.reply.error(message + _started_suffix(started), nodes=self._rows_of(started))
        self._additions.clear()


def _started_suffix(names: list[str]) -> str:
    return f"; these nodes did start: {', '.join(names)}" if names else ""
