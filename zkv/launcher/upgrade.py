"""Restarts the processes of a running cluster one at a time, so that they run the installed version of zkv.

The procedure runs in the command's process, because the launcher keeps running the release with which it was started.
Managers come first, because only a new manager raises the cluster version (`zkv.core.cluster_version`).
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, TypeVar

from zkv import __version__
from zkv.core import cluster_version
from zkv.core.manager.admin.health import health_apart_from_memory, shown_health
from zkv.core.shardmap import UP
from zkv.errors import LaunchError, ManagerUnreachable, Unsupported
from zkv.launcher.control.channel import call, check_launcher_release
from zkv.launcher.files.rundir import RunDir
from zkv.launcher.spec import BACKUP, MANAGER
from zkv.runtime.client.admin_link import AdminLink, AdminRefused
from zkv.runtime.client.admin_waits import POLL_S, poll_until_settled
from zkv.runtime.files.atomic import write_atomically

T = TypeVar("T")
Row = dict[str, Any]
"""A JSON object from the launcher or the manager: a status, or the entry of one process in it."""

PROGRESS_FILE: Final = "upgrading"
"""Holds the name and boot id of the node being restarted, so that the next run can finish an interrupted restart."""
_REQUEST_S: Final = 15.0
_ANNOUNCE_S: Final = 15.0
"""Time for all members to announce themselves to a manager that has just started."""


class RollingUpgrade:
    """One run of `zkv launch upgrade`."""

    def __init__(self, run_dir: RunDir, link: AdminLink, *, timeout_s: float, announce: Callable[[str], None]) -> None:
        """`timeout_s` bounds each wait. `announce` receives one line for each step."""
        self._run_dir = run_dir
        self._link = link
        self._timeout_s = timeout_s
        self._announce = announce
        self.restarted: list[str] = []
        """The processes that have been restarted so far."""
        self.current: str | None = None
        """The process that is being restarted, and may be stopped if `run` has raised."""
        self._progress_file = run_dir.path / PROGRESS_FILE

    def run(self, *, force: bool) -> Row:
        """Restart every process that runs another version, or all with `force`. Return the cluster's final status.

        Raises LaunchError as soon as the cluster fails to become healthy, without restarting the remaining processes.
        Raises Unsupported, before it restarts any, if the release of the cluster or its launcher is too old.
        """
        _check_releases(self._link.status())
        check_launcher_release(self._run_dir)
        self._resume()
        self._await_health()
        status = self._await_versions()
        _check_releases(status)
        versions = {standby["version"] for standby in self._link.standbys(status).running} | {status["version"]}
        if force or versions != {__version__}:
            self._restart_managers()
        status = self._await_versions()
        current = {node["name"] for node in status["nodes"] if node["state"] == "up" and node["version"] == __version__}
        for node in self._launcher_status()["nodes"]:
            if node["up"] and (force or node["name"] not in current):
                self._restart_node(node["name"])
        if self.restarted:
            self._restart_backups()
        with suppress(LaunchError):  # a member that this launcher did not start may hold the version back
            self._wait("the cluster version", lambda: _is_current(self._link.status()), _ANNOUNCE_S)
        status = self._link.status()
        if not _is_current(status) and not status["held_back_by"]:
            raise LaunchError("all nodes are upgraded, but the manager has not raised the cluster version yet")
        return status

    def _resume(self) -> None:
        """Start the node that an interrupted run has stopped or begun to drain."""
        if not self._progress_file.exists():
            return
        name, _, boot = self._progress_file.read_text(errors="replace").partition(" ")
        # A drained node leaves the manager's status a moment before its process exits.
        members = [node for node in self._link.status()["nodes"] if node["boot"] == boot]
        is_serving = any(node["state"] == "up" and not node["draining"] for node in members)
        processes = [node for node in self._launcher_status()["nodes"] if node["boot"] == boot]
        if any(not (is_serving and process["up"]) for process in processes):
            self.current = name
            self._start_again(name, boot)
        self._progress_file.unlink(missing_ok=True)

    def _restart_managers(self) -> None:
        managers = self._launcher_status().get("managers")
        if managers is None:
            self.current = MANAGER
            self._request(do="restart", name=MANAGER)
            self._finish(MANAGER, self._await_health()["version"])
            return
        # On other machines, the launcher replaces each manager that exits.
        for manager in [manager for manager in managers if manager["up"]]:
            self.current = manager["name"]
            self._request(do="kill", names=[manager["name"]], signal="TERM")
            self._await_replacement(manager, sum(manager["up"] for manager in managers))
            self._await_health()
            self._finish(manager["name"], __version__)
        self._check_version(MANAGER, self._await_health()["version"])

    def _await_replacement(self, manager: Row, count: int) -> None:
        def is_replaced() -> bool:
            running = [
                (listed["name"], listed["pid"]) for listed in self._launcher_status()["managers"] if listed["up"]
            ]
            return len(running) >= count and (manager["name"], manager["pid"]) not in running

        self._wait(f"the replacement of {manager['name']}", is_replaced)

    def _restart_backups(self) -> None:
        """Restart the backup process, if there is one, so that it can dump all data of this release."""
        old = self._launcher_status().get(BACKUP)
        if old is not None:
            self._request(do="restart-backups")
            self._wait("a new backup process", lambda: self._launcher_status()[BACKUP]["pid"] not in (None, old["pid"]))
            self.restarted.append(BACKUP)
            self._announce("the backup process was restarted")

    def _restart_node(self, name: str) -> None:
        boot = self._node(name)["boot"]
        write_atomically(self._progress_file, f"{name} {boot}")
        if not self._drain_if_needed(name, int(boot, 16)):
            self.current = name
            self._request(do="kill", names=[name], signal="TERM")
        self._start_again(name, boot)

    def _start_again(self, name: str, boot: str) -> None:
        def has_exited() -> bool:
            node = self._node(name)
            return not node["up"] or node["boot"] != boot  # a replacement may already be running

        self._wait(f"{name} to exit", has_exited)
        node = self._node(name)
        if not node["up"] and node["state"] != "respawning":
            self._request(do="restart", name=name, wait_s=self._timeout_s)
        self._wait(f"{name} to start", lambda: self._node(name)["up"])
        self._progress_file.unlink(missing_ok=True)
        nodes = self._await_health()["nodes"]
        versions = (row["version"] for row in nodes if row["name"] == name and row["state"] == "up")
        self._finish(name, next(versions, None))

    def _drain_if_needed(self, name: str, boot: int) -> bool:
        """Begin to drain a node whose restart would block calls or lose writes. Return whether it is being drained."""
        shard_map = self._link.map()
        settings = self._link.settings()
        up = {member.boot for member in shard_map.members.values() if member.state == UP}
        others = [len(up.intersection(shard.replicas)) - 1 for shard in shard_map.shards if boot in shard.replicas]
        if not others:  # it has no shards
            return False
        if min(others) >= settings.min_in_sync and settings.ack == "all":
            return False
        try:
            self._link.drain(name)
        except AdminRefused as refusal:
            if min(others) == 0 and not shard_map.members[boot].disk:
                raise LaunchError(
                    f"{name} has the only copy of some shards and keeps it in memory only, so a restart would lose "
                    f"data. It cannot be drained either: {refusal}",
                    exit_status=2,
                ) from None
            self._announce(f"{name} cannot be drained first, so some calls may wait until it is back")
            return False
        self.current = name
        self._announce(f"draining {name} before its restart")
        return True

    def _finish(self, name: str, version: str | None) -> None:
        self.restarted.append(name)
        self.current = None
        self._check_version(name, version)
        self._announce(f"{name} was restarted, and the cluster is healthy")

    def _check_version(self, name: str, version: str | None) -> None:
        if version != __version__:
            raise LaunchError(
                f"{name} runs zkv {version or 'of an unknown version'} after its restart, not {__version__}: install "
                f"zkv {__version__} into the Python environment from which the cluster was started",
                exit_status=2,
            )

    def _await_versions(self) -> Row:
        """Return a status in which every node that is up has announced its version."""

        def announced() -> Row | None:
            status = self._link.status()
            return status if all(node["version"] for node in status["nodes"] if node["state"] == "up") else None

        return self._wait("the nodes to announce their versions", announced)

    def _await_health(self) -> Row:
        """Return the status once the cluster is healthy and no shard is moving."""
        deadline = self._run_dir.deadline(self._timeout_s)
        for status in poll_until_settled(self._link, lambda: self._launcher_status()["nodes"], healthy=True):
            # Before the first restart, these states will not resolve themselves. Later, a node is about to rejoin.
            health = health_apart_from_memory(status)
            is_untouched = not self.restarted and not self.current
            is_starting = shown_health(status) == "starting"
            is_stuck = is_untouched and health in ("degraded", "unavailable") and not is_starting
            if is_stuck or deadline.has_passed():
                waited = "" if is_stuck else f" and has not settled within {self._timeout_s:g} s"
                raise LaunchError(f"the cluster is {shown_health(status)}{waited}; `zkv status` shows why")
        return status

    def _wait(self, what: str, condition: Callable[[], T | None], timeout_s: float | None = None) -> T:
        timeout_s = self._timeout_s if timeout_s is None else timeout_s
        deadline = self._run_dir.deadline(timeout_s)
        while not deadline.has_passed():
            with suppress(ManagerUnreachable):
                result = condition()
                if result:
                    return result
            time.sleep(POLL_S)
        raise LaunchError(f"timed out after {timeout_s:g} s while waiting for {what}; the logs are in {self._run_dir}")

    def _node(self, name: str) -> Row:
        nodes: list[Row] = self._launcher_status()["nodes"]
        return next(node for node in nodes if node["name"] == name)

    def _launcher_status(self) -> Row:
        status: Row = self._request(do="status")["status"]
        return status

    def _request(self, *, wait_s: float = _REQUEST_S, **request: Any) -> Row:
        return call(self._run_dir, request, timeout_s=wait_s)


def _is_current(status: Row) -> bool:
    return bool(status["cluster_version"] >= cluster_version.CURRENT)


def _check_releases(status: Row) -> None:
    """Raise Unsupported if a node that may be running cannot work with a manager of this release."""
    releases = [node["version"] for node in status["nodes"] if node["state"] != "dead" and node["version"]]
    if any(cluster_version.of_release(release) < cluster_version.PREVIOUS for release in releases):
        raise Unsupported(cluster_version.OLD_CLUSTER)
