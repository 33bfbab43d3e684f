"""Validates and executes the requests that arrive on the control socket.

They come from `zkv launch status | stop | add | kill | restart`, and from `LocalCluster`, which also requests
partitions.
"""

from __future__ import annotations

import signal
from collections.abc import Callable
from typing import Any, Final, Protocol, TypeGuard

from zkv.core.settings import NodeConfig
from zkv.errors import LaunchError, SettingError, UsageError
from zkv.launcher.control.channel import ControlReply
from zkv.launcher.control.manager_link import ManagerRequests
from zkv.launcher.nodes import Nodes
from zkv.launcher.partitions import Partitions
from zkv.launcher.processes import Process
from zkv.launcher.spec import MANAGER
from zkv.runtime.partition_file import CLIENTS, Partition

__all__ = ["SIGNALS", "Controllable", "handle"]

SIGNALS: Final = {"KILL": signal.SIGKILL, "TERM": signal.SIGTERM, "STOP": signal.SIGSTOP, "CONT": signal.SIGCONT}


class Controllable(Protocol):
    """The part of `zkv.launcher.supervisor.Supervisor` that requests act on. The methods are documented there."""

    nodes: Nodes
    partitions: Partitions
    manager_link: ManagerRequests

    @property
    def phase(self) -> str: ...
    def status(self) -> dict[str, Any]: ...
    def children(self) -> list[Process]: ...
    def stop(self, reason: str) -> None: ...
    def reply_when_stopped(self, reply: ControlReply) -> None: ...
    def restart_manager(self, reply: ControlReply) -> None: ...
    def restart_backups(self, reply: ControlReply) -> None: ...
    def restart_node(self, name: str, reply: ControlReply) -> None: ...
    def send_signal(self, names: list[str], signal_name: str) -> None: ...
    def on_death(self, name: str, callback: Callable[[str], None]) -> None: ...
    def call_later(self, delay_s: float, callback: Callable[[], None]) -> None: ...


def handle(supervisor: Controllable, request: dict[str, Any], reply: ControlReply) -> None:
    """Execute one request. The reply is sent when the request has completed, which may be after this returns."""
    match request.get("do"):
        case "status":
            reply.ok(status=supervisor.status(), phase=supervisor.phase, heard=_reachability(supervisor))
        case "stop":
            supervisor.reply_when_stopped(reply)
            supervisor.stop("requested by the user")
        case "kill":
            _kill(supervisor, request, reply)
        case "add":
            _add(supervisor, request, reply)
        case "restart":
            name = request.get("name", MANAGER)
            if name == MANAGER:
                supervisor.restart_manager(reply)
            else:
                supervisor.restart_node(str(name), reply)
        case "restart-backups":
            supervisor.restart_backups(reply)
        case "partition":
            _partition(supervisor, request, reply)
        case "reconnect":
            supervisor.partitions.reconnect(_responsive_nodes(supervisor), reply)
        case do:
            reply.error(f"unknown request {do!r}: the launcher may be running another version of zkv", exit_status=2)


def _add(supervisor: Controllable, request: dict[str, Any], reply: ControlReply) -> None:
    count = request.get("count")
    zone = request.get("zone")
    weight = request.get("weight")
    limit = request.get("memory_limit_bytes")
    if type(count) is not int or count < 1 or not isinstance(zone, str):
        reply.error("add needs a count, a zone and a weight", exit_status=2)
        return
    try:
        # Raises SettingError for an invalid value.
        NodeConfig(name="server1", zone=zone, weight=1.0 if weight is None else weight, memory_limit_bytes=limit)
    except SettingError as error:
        reply.error(str(error), exit_status=2)
        return
    if supervisor.phase != "running":
        reply.error(f"the cluster is {supervisor.phase}: try again when it is running")
        return
    supervisor.manager_link.request(
        lambda link: link.status(), supervisor.nodes.record_layout, on_refused=lambda _: None
    )
    try:
        names = supervisor.nodes.add(count, zone, weight, limit)
    except LaunchError as error:
        reply.error(str(error), exit_status=error.exit_status, nodes=error.nodes)
        return
    supervisor.nodes.reply_when_ready(reply, names)


def _kill(supervisor: Controllable, request: dict[str, Any], reply: ControlReply) -> None:
    names = request.get("names")
    signal_name = request.get("signal")
    after_s = request.get("after_s", 0)
    if not _are_names(names) or not names or not isinstance(after_s, int | float):
        reply.error("kill needs names, a signal and a number of seconds", exit_status=2)
        return
    if not isinstance(signal_name, str) or signal_name not in SIGNALS:
        reply.error(f"unknown signal {signal_name!r}: choose from {', '.join(SIGNALS)}", exit_status=2)
        return
    children = {child.name: child for child in supervisor.children()}
    for name in names:
        if name not in children:
            reply.error(f"unknown process {name!r}: choose from {', '.join(children)}", exit_status=2)
            return
        if not children[name].up:
            consequence = ", so no process was signalled" if len(names) > 1 else ""
            reply.error(f"{name} is not running{consequence}")
            return
    pids = {name: children[name].pid for name in names}
    if after_s > 0:
        supervisor.call_later(after_s, lambda: supervisor.send_signal(names, signal_name))
        reply.ok(pids=pids)
    elif signal_name == "KILL":
        # Reply only when all have been reaped, so that the caller can rely on them being dead.
        waiting = set(names)

        def on_death(name: str) -> None:
            waiting.discard(name)
            if not waiting:
                reply.ok(pids=pids)

        for name in list(waiting):
            supervisor.on_death(name, on_death)
        supervisor.send_signal(names, signal_name)
    else:
        supervisor.send_signal(names, signal_name)
        reply.ok(pids=pids)


def _are_names(given: Any) -> TypeGuard[list[str]]:
    return isinstance(given, list) and all(isinstance(name, str) for name in given)


def _partition(supervisor: Controllable, request: dict[str, Any], reply: ControlReply) -> None:
    names = request.get("names")
    apart_from = request.get("apart_from")
    is_other_side_valid = apart_from is None or _are_names(apart_from)
    if not _are_names(names) or not is_other_side_valid:
        reply.error("partition needs a list of names, and optionally a list for the other side", exit_status=2)
        return
    known = [*(child.name for child in supervisor.children()), CLIENTS]
    for name in [*names, *(apart_from or ())]:
        if name not in known:
            reply.error(f"unknown process {name!r}: choose from {', '.join(known)}", exit_status=2)
            return
    try:
        partition = Partition(tuple(names), None if apart_from is None else tuple(apart_from))
    except UsageError as error:
        reply.error(str(error), exit_status=2)
        return
    supervisor.partitions.add(partition, _responsive_nodes(supervisor), reply)


def _reachability(supervisor: Controllable) -> dict[str, bool | None]:
    """Return for each node whether it can reach the manager, as `Partitions.reaches_manager`; False if it is paused."""
    children = supervisor.nodes.children()
    return {
        child.name: False if child.stopped else supervisor.partitions.reaches_manager(child.name) for child in children
    }


def _responsive_nodes(supervisor: Controllable) -> dict[int, str]:
    """Return boot id -> name of the nodes that can confirm a partition change.

    A node that is paused or still starting cannot. It applies the change before its next step sends anything.
    """
    responsive = {}
    for child in supervisor.nodes.children():
        is_listening = child.up and child.endpoint is not None
        if is_listening and not child.stopped and child.boot_id is not None:
            responsive[child.boot_id] = child.name
    return responsive
