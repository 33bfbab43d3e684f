"""Completes a start that has other numbers of nodes or replicas than the last start on the same data.

Such a start first serves the data on all earlier nodes. It then adds the new nodes, waits until the shards are in
place, and drains the surplus nodes. These are ordinary drains, so a node gives up a copy only when its replacement
exists (SAFETY 67). If the launcher stops meanwhile, each node that has not left takes part in the next start.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from zkv.launcher.control.manager_link import ManagerRequests
from zkv.launcher.nodes import Nodes
from zkv.launcher.start_wait import StartWait
from zkv.runtime.client.admin_link import AdminLink, AdminRefused
from zkv.runtime.client.admin_waits import POLL_S, has_settled

_WATCHDOG_S: Final = 1.0


class Resize:
    """Waits for the shards to move, and drains `surplus`. All methods run in the launcher's loop."""

    def __init__(
        self,
        surplus: Sequence[str],
        nodes: Nodes,
        manager: ManagerRequests,
        *,
        wait: StartWait,
        call_later: Callable[[float, Callable[[], None]], None],
        on_status: Callable[[Mapping[str, Any]], None],
        on_done: Callable[[str], None],
    ) -> None:
        """`on_done` is called once, with "" or with the reason why the work is unfinished.

        The work may take any time, but the wait ends if it makes no progress within the limit of `wait`.
        """
        self._surplus = surplus
        self._nodes = nodes
        self._manager = manager
        self._wait = wait
        self._is_loading = True
        self._call_later = call_later
        self._on_status = on_status
        self._on_done = on_done
        self._is_draining = False
        self._is_done = False
        self._progress: object = None
        self._processes = [child for child in nodes.children() if child.up or surplus]
        """The processes that must not fail. A cluster may grow while a node is broken, but it must not shrink."""

    def begin(self) -> None:
        """Start the work."""
        self._wait.record_progress(time.monotonic())
        self._poll()
        self._watch()

    def _poll(self) -> None:
        processes = [row | {"heard": True} for row in self._nodes.rows()]

        def observe(link: AdminLink) -> tuple[dict[str, Any], bool]:
            status = link.status()
            return status, has_settled(link, status, processes)

        self._manager.request(observe, lambda observed: self._advance(*observed), self._finish)

    def _advance(self, status: Mapping[str, Any], is_settled: bool) -> None:
        if self._is_done:
            return
        progress = status["map_version"], status["moving"]["fill_bytes"]
        if progress != self._progress:
            self._progress = progress
            self._wait.record_progress(time.monotonic())
        self._on_status(status)
        failed = self._failed_nodes()
        if failed:
            self._finish(f"{failed[0]} has exited")
        elif not is_settled:
            self._call_later(POLL_S, self._poll)
        elif not any(child.up and child.name in self._surplus for child in self._nodes.children()):
            self._finish("")
        elif self._is_draining:
            self._call_later(POLL_S, self._poll)
        else:
            self._is_draining = True
            self._manager.request(lambda link: _drain_all(link, self._surplus), lambda _: self._poll(), self._finish)

    def _failed_nodes(self) -> list[str]:
        """Return the nodes that have exited without being drained."""
        drained = self._nodes.drained()
        return [child.name for child in self._processes if not child.up and child.name not in drained]

    def _watch(self) -> None:
        if self._is_loading and all(child.endpoint or not child.up for child in self._processes):
            self._is_loading = False
            self._wait.record_progress(time.monotonic())
        if self._wait.left_s(time.monotonic(), is_loading=self._is_loading) < 0:
            self._finish(f"no shard has moved for {self._wait.limit_s(is_loading=self._is_loading):.0f} s")
        elif not self._is_done:
            self._call_later(_WATCHDOG_S, self._watch)

    def _finish(self, problem: str) -> None:
        if not self._is_done:
            self._is_done = True
            self._on_done(problem)


def _drain_all(link: AdminLink, names: Sequence[str]) -> None:
    """Start draining the nodes, or cancel all these drains and raise AdminRefused. The call may be repeated."""
    staying = {node["name"] for node in link.status()["nodes"] if node["state"] == "up" and not node["draining"]}
    try:
        for name in filter(staying.__contains__, names):
            link.drain(name)
    except AdminRefused:
        for name in names:
            with suppress(AdminRefused):
                link.ask("join", name=name)
        raise
