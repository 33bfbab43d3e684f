"""Stops the processes of a cluster in order, and kills those that do not exit in time.

The nodes that must rewrite their WALs stop first, then the managers, and then all other nodes.
"""

from __future__ import annotations

import logging
import signal
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, Protocol

from zkv.core.shardmap import ShardMap
from zkv.launcher.control.manager_link import ManagerRequests
from zkv.launcher.files.logfile import last_line, logger
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.loop import Loop
from zkv.launcher.nodes import Nodes
from zkv.launcher.processes import Process, pids_of
from zkv.launcher.spec import MANAGER, ClusterSpec
from zkv.runtime.deadlines import Deadline
from zkv.runtime.parent_process import NOT_SAVED, SAVE_S
from zkv.runtime.wal.node_directory import needs_rewrite

# How long a child may take to exit after SIGTERM before it is killed.
_TERM_TIMEOUT_S: Final = 5.0
# How long a stop waits for a manager's reply, and then for its exit. It may be paused or unreachable.
_MANAGER_WAIT_S: Final = 2.0


class Stoppable(Protocol):
    """The part of `zkv.launcher.supervisor.Supervisor` that a `Shutdown` uses. It is documented there."""

    spec: ClusterSpec
    run_dir: RunDir
    nodes: Nodes
    manager_link: ManagerRequests

    @property
    def phase(self) -> str: ...
    def announce(self, message: str) -> None: ...


class Shutdown:
    """The stop of one cluster."""

    def __init__(
        self,
        cluster: Stoppable,
        loop: Loop,
        *,
        managers: Callable[[], Sequence[Process]],
        slack_s: Callable[[], float],
        on_last_stage: Callable[[], None],
    ) -> None:
        """`slack_s` returns the further time that each stage may take.

        `on_last_stage` is called when all nodes have been asked to exit, and may be called repeatedly.
        """
        self._cluster = cluster
        self._spec = cluster.spec
        self._loop = loop
        self._managers = managers
        self._slack_s = slack_s
        self._on_last_stage = on_last_stage
        self._asked: set[str] = set()
        self._saving: list[Process] | None = None
        """The nodes that stop before the managers, because they rewrite their WALs. None until they are known."""
        self.killed: list[str] = []
        """The processes that did not exit in time."""
        self.not_saved: dict[str, str] = {}
        """Node -> why its WAL was not up to date when it stopped."""

    def begin(self, *, has_run: bool) -> None:
        """Begin the first stage. `has_run` says whether the start of the cluster was completed."""
        # A rewritten WAL counts only if a manager records it (SAFETY 35), but none may reset shards now (SAFETY 33).
        has_local_wals = self._spec.data_dir is not None and self._spec.remote is None
        may_save = has_run and has_local_wals and self._spec.cluster_settings().on_loss != "reset"
        if may_save and any(manager.up for manager in self._managers()):
            self._cluster.manager_link.request(lambda link: link.map(), self._stop_saving_nodes, lambda _: None)
            self._call_after(_MANAGER_WAIT_S, self._managers(), lambda: self._stop_saving_nodes(None))
        else:
            self._saving = []
            self._continue()

    def on_exit(self, child: Process, how: str) -> None:
        """Handle the exit of a node or manager during the stop. `how` describes the exit."""
        level = logging.WARNING if child.exit_status else logging.INFO
        logger.log(level, "%s %s", child.name, how)
        if child.exit_status:
            last = last_line(self._cluster.run_dir.log(child.name))
            if NOT_SAVED in last:
                self.not_saved[child.name] = last
            elif self._is_saving(child):
                self.not_saved[child.name] = f"{child.name} {NOT_SAVED}: it {how}"
        self._continue()

    def terminate(self, child: Process, number: int = signal.SIGTERM) -> None:
        """Ask a child to exit, and kill it if it takes too long. This may also be used while the cluster runs."""
        if child.up:
            child.terminate(number)
            self._call_after(_TERM_TIMEOUT_S, [child], lambda: self._kill_unless_saving(child))

    def _call_after(self, limit_s: float, awaited: Sequence[Process], callback: Callable[[], None]) -> None:
        """Call `callback` when the `awaited` processes have had `limit_s` and the slack, apart from any starvation."""
        self._loop.call_at(Deadline(limit_s + self._slack_s(), lambda: pids_of(awaited)), callback)

    def _stop_saving_nodes(self, shard_map: ShardMap | None) -> None:
        """Stop the nodes that must rewrite their WALs, and those whose rewrite the map does not show yet.

        `shard_map` is None if no manager has replied in time.
        """
        if self._saving is not None:  # of the reply and its timeout, only the first counts
            return
        unrecorded = set()
        if shard_map:
            unrecorded = {boot for boot, member in shard_map.members.items() if not member.disk}
        running = (node for node in self._cluster.nodes.children() if node.up)
        self._saving = [node for node in running if node.boot_id in unrecorded or self._is_saving(node)]
        self._stop_nodes(self._saving)
        self._continue()

    def _continue(self) -> None:
        """Stop the managers before the nodes. They would take those that exit first out of their shards (SAFETY 72)."""
        if self._saving is None or any(node.up for node in self._saving):
            return
        for manager in self._not_yet_asked(self._managers()):
            self.terminate(manager)
            self._call_after(_MANAGER_WAIT_S, [manager], self._stop_all_nodes)
        if not any(manager.up for manager in self._managers()):
            self._stop_all_nodes()

    def _stop_all_nodes(self) -> None:
        """Begin the last stage. This is called repeatedly."""
        self._stop_nodes(self._cluster.nodes.children())
        self._on_last_stage()

    def _stop_nodes(self, nodes: Sequence[Process]) -> None:
        """Stop nodes without a handover. One that does not listen yet has no shards, and may not handle SIGINT."""
        for node in self._not_yet_asked(nodes):
            number = signal.SIGINT if node.endpoint else signal.SIGTERM
            self.terminate(node, number)

    def _not_yet_asked(self, children: Sequence[Process]) -> list[Process]:
        """Return the children that this stop has not signalled, and record that it does so now."""
        new = [child for child in children if child.name not in self._asked]
        self._asked.update(child.name for child in new)
        return new

    def _is_saving(self, child: Process) -> bool:
        """Return whether this is a node on this machine that must rewrite its WAL before it exits."""
        if self._spec.data_dir is None or self._spec.remote is not None:
            return False
        if child.name.startswith(MANAGER) or child.endpoint is None:
            return False
        return needs_rewrite(Path(self._spec.data_dir, child.name))

    def _kill_unless_saving(self, child: Process) -> None:
        if child.up and self._is_saving(child):
            self._cluster.announce(f"waiting for {child.name} to rewrite its WAL")
            self._loop.call_later(SAVE_S + _TERM_TIMEOUT_S, lambda: self._kill_if_running(child))
        else:
            self._kill_if_running(child)

    def _kill_if_running(self, child: Process) -> None:
        if child.up:
            child.signal(signal.SIGKILL)
            if self._cluster.phase == "stopping" and child.name not in self.killed:
                self.killed.append(child.name)
