"""Stops the processes of a cluster in order, and kills those that do not exit in time.

The managers stop first, and then the nodes.
"""

from __future__ import annotations

import logging
import signal
from collections.abc import Callable, Sequence
from typing import Final, Protocol

from zkv.launcher.files.logfile import last_line, logger
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.loop import Loop
from zkv.launcher.nodes import Nodes
from zkv.launcher.processes import Process, pids_of
from zkv.runtime.deadlines import Deadline
from zkv.runtime.parent_process import EXIT_DISK

# How long a child may take to exit after SIGTERM before it is killed.
_TERM_TIMEOUT_S: Final = 5.0
# How long a stop waits for the exit of a manager. It may be paused or unreachable.
_MANAGER_WAIT_S: Final = 2.0


class Stoppable(Protocol):
    """The part of `zkv.launcher.supervisor.Supervisor` that a `Shutdown` uses. It is documented there."""

    run_dir: RunDir
    nodes: Nodes

    @property
    def phase(self) -> str: ...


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
        self._loop = loop
        self._managers = managers
        self._slack_s = slack_s
        self._on_last_stage = on_last_stage
        self._asked: set[str] = set()
        self.killed: list[str] = []
        """The processes that did not exit in time."""
        self.not_saved: dict[str, str] = {}
        """Node -> the error of its disk during the stop."""

    def begin(self) -> None:
        """Begin the first stage."""
        self._continue()

    def on_exit(self, child: Process, how: str) -> None:
        """Handle the exit of a node or manager during the stop. `how` describes the exit."""
        level = logging.WARNING if child.exit_status else logging.INFO
        logger.log(level, "%s %s", child.name, how)
        if child.exit_status == EXIT_DISK:
            self.not_saved[child.name] = last_line(self._cluster.run_dir.log(child.name))
        self._continue()

    def terminate(self, child: Process, number: int = signal.SIGTERM) -> None:
        """Ask a child to exit, and kill it if it takes too long. This may also be used while the cluster runs."""
        if child.up:
            child.terminate(number)
            self._call_after(_TERM_TIMEOUT_S, [child], lambda: self._kill_if_running(child))

    def _call_after(self, limit_s: float, awaited: Sequence[Process], callback: Callable[[], None]) -> None:
        """Call `callback` when the `awaited` processes have had `limit_s` and the slack, apart from any starvation."""
        self._loop.call_at(Deadline(limit_s + self._slack_s(), lambda: pids_of(awaited)), callback)

    def _continue(self) -> None:
        """Stop the managers before the nodes. They would take those that exit first out of their shards (SAFETY 72)."""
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

    def _kill_if_running(self, child: Process) -> None:
        if child.up:
            child.signal(signal.SIGKILL)
            if self._cluster.phase == "stopping" and child.name not in self.killed:
                self.killed.append(child.name)
