"""Follows a start until every shard is served, or until it has stalled. `zkv.launcher.start_wait` sets the limits."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Protocol

from zkv.launcher.control.manager_link import ManagerRequests
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.files.start_logs import StartLogs
from zkv.launcher.nodes import Nodes
from zkv.launcher.processes import Process
from zkv.launcher.start_wait import StartWait
from zkv.text.start_progress import StartProgress

# Interval between readiness checks. It grows with the length of the start, so that it does not occupy a slow manager.
_POLL_S: Final = 0.02
_POLL_FRACTION: Final = 0.02
_POLL_MAX_S: Final = 0.4


class Starting(Protocol):
    """The part of `zkv.launcher.supervisor.Supervisor` that a `StartWatch` reads. It is documented there."""

    run_dir: RunDir
    nodes: Nodes
    manager_link: ManagerRequests

    @property
    def phase(self) -> str: ...
    @property
    def is_resuming(self) -> bool: ...
    def children(self) -> Sequence[Process]: ...
    def call_later(self, delay_s: float, callback: Callable[[], None]) -> None: ...


class StartWatch:
    """Watches one start, for as long as the cluster's phase is "starting"."""

    def __init__(
        self,
        cluster: Starting,
        wait: StartWait,
        *,
        on_served: Callable[[dict[str, Any]], None],
        on_timeout: Callable[[], None],
        on_failure: Callable[[str], None],
    ) -> None:
        """`on_served` receives the manager's status. Each callback must end the phase "starting"."""
        self._cluster = cluster
        self._on_served = on_served
        self._on_timeout = on_timeout
        self._on_failure = on_failure
        self.wait = wait
        """The supervisor replaces it when the time of the start begins again."""
        self.progress = StartProgress(lambda _: None, time.monotonic())
        """The supervisor replaces it with one that reports to the user."""
        self.logs = StartLogs(cluster.run_dir)
        self.serves_nothing = False
        """Whether the manager's last status had no active shard."""
        self.lacks_data = False
        """Whether the start does not wait for some shards, because no node has their current data."""
        self._is_converting = False
        """Whether the start waits only for the manager to convert old data, which can take any time."""
        self._exited: set[str] = set()
        """The processes that have exited during the start, or whose machines could not be reached."""

    def record_exit(self, name: str) -> None:
        """Record that a process has exited during the start."""
        self._exited.add(name)
        self.wait.record_exit(name, time.monotonic())

    def read_logs(self) -> None:
        """Bring `logs` up to date. The nodes of a new cluster have no data that they could lack."""
        if self._cluster.is_resuming:
            self.logs.read(node.name for node in self._cluster.nodes.children())

    def poll_readiness(self) -> None:
        """Request the manager's status, now and repeatedly, until every shard is served."""
        self._cluster.manager_link.request(
            lambda link: link.status(),
            self._check_readiness,
            lambda why: self._on_failure(f"the manager refused a status request: {why}"),
        )

    def _check_readiness(self, status: dict[str, Any]) -> None:
        if self._cluster.phase != "starting":
            return
        self.wait.record_status(status, time.monotonic())
        boots = {node.name: f"{node.boot_id or 0:016x}" for node in self._cluster.nodes.children()}
        self.serves_nothing = _serves_nothing(status)
        self.lacks_data = _awaits_operator(status, boots)
        is_formed = self.lacks_data or _serves_every_shard(status, boots)
        # After a failed attempt, the conversion may need the application, for example to free memory.
        is_conversion_running = "converting" in status and "conversion_error" not in status
        self._is_converting = is_formed and is_conversion_running and not self.lacks_data
        # The manager may know a node whose endpoint has not been read from its pipe yet.
        if is_formed and not self._is_converting and not self._loading() and not self._is_replaying():
            self._on_served(status)
            return
        self.progress.update(status, time.monotonic())
        pause_s = _POLL_FRACTION * (time.monotonic() - self.wait.began_s)
        self._cluster.call_later(min(max(_POLL_S, pause_s), _POLL_MAX_S), self.poll_readiness)

    def check_time(self) -> None:
        """Give up on a start that has stalled or timed out. This repeats until the start has ended."""
        if self._cluster.phase != "starting":
            return
        self.read_logs()
        now_s = time.monotonic()
        loading = self._loading()
        is_queued = not self._cluster.children()  # the job waits in Slurm's queue
        if self._is_replaying() or self._is_converting or is_queued:
            self._cluster.call_later(_POLL_MAX_S, self.check_time)
            return
        left_s = self.wait.left_s(now_s, is_loading=bool(loading))
        if left_s > 0:
            self.progress.update_loading(loading, now_s)
            self._cluster.call_later(min(left_s, _POLL_MAX_S), self.check_time)
        else:
            self._on_timeout()

    def _loading(self) -> list[str]:
        """Return the processes that do not listen yet, except for the replacements of those that have failed."""
        silent = (child.name for child in self._cluster.children() if child.up and child.endpoint is None)
        return [name for name in silent if name not in self._exited]

    def _is_replaying(self) -> bool:
        """Return whether a node may be replaying its WAL. It listens only afterwards, which can take any time."""
        if not self._cluster.is_resuming:
            return False
        return any(node.up and node.start_requested and not node.endpoint for node in self._cluster.nodes.children())


def _serves_nothing(status: Mapping[str, Any]) -> bool:
    """Return whether no shard is active, and there are no stale copies that an operator could adopt."""
    if "stale_copies" in status:
        return False
    return bool(status["health"] == "forming" or status["inactive_shards"] >= status["shards"])


def _serves_every_shard(status: Mapping[str, Any], boots: Mapping[str, str]) -> bool:
    """Return whether all shards are active. `boots` has the boot id of each node that this launcher has started."""
    if status["health"] == "forming" or status["inactive_shards"] != 0:
        return False
    # Until the manager marks a node's previous process as down, its map sends clients there. If this cluster was
    # started from a copy, that process belongs to the original and may be running.
    for node in status["nodes"]:
        is_previous = node["name"] in boots and node["boot"] != boots[node["name"]]
        if is_previous and node["state"] not in ("down", "dead"):
            return False
    return True


def _awaits_operator(status: Mapping[str, Any], boots: Mapping[str, str]) -> bool:
    """Return whether stale copies or absent nodes wait for an operator, who needs a running manager for that."""
    joined = {node["boot"] for node in status["nodes"] if node["state"] == "up"}
    if not joined.issuperset(boots.values()):
        return False
    if "unheard" in status:
        return True
    if "stale_copies" not in status:
        return False
    return bool(status["inactive_shards"] == status["lost_shards"])
