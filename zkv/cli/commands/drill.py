"""The implementation of `zkv admin drill`: inject a fault into one node under a canary load, and measure the impact.

The command, in `zkv.cli.commands.nodes`, imports this module only when it runs, because it needs the client and the
launcher.
"""

from __future__ import annotations

import re
import shlex
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from zkv.cli.common.output import echo
from zkv.cli.common.partial_work import Report
from zkv.client import Client
from zkv.core.manager.admin.health import health_apart_from_memory
from zkv.errors import LaunchError, TimedOut, Unavailable, UsageError
from zkv.launcher.control.channel import call
from zkv.launcher.files.rundir import RunDir
from zkv.monitor.canary import Canary
from zkv.monitor.fault_guards import check_spare_memory, fault_lock
from zkv.monitor.summaries import format_duration
from zkv.runtime.client.admin_link import AdminLink, with_retries
from zkv.runtime.client.discovery import default_run_dir
from zkv.runtime.clock import now_ms

BASELINE_S: Final = 1.0
DETECT_TIMEOUT_S: Final = 60.0
HEAL_TIMEOUT_S: Final = 3600.0


class DrillProgress:
    """Which steps of a drill are done. None means that a step was attempted and its outcome is unknown."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.struck: bool | None = False
        self.restored: bool | None = False

    def report(self) -> Report:
        """Describe what was done to the node."""
        text = f"the fault was not applied to {self.name}"
        if self.struck is not False:
            text = f"the fault {'was' if self.struck else 'may have been'} applied to {self.name}, and the drill "
            text += {True: "has", False: "has not", None: "may not have"}[self.restored] + " restored the node"
            text += ": check `zkv status`"
        unknown = None in (self.struck, self.restored)
        return Report(text, {"outcome_unknown": unknown, "struck": self.struck, "restored": self.restored})


def choose_target(status: dict[str, Any], name: str | None, by: str | None) -> dict[str, Any]:
    """Return the status of the node to inject the fault into.

    Raises Unavailable or UsageError unless the cluster can tolerate the fault and there is a way to inject it.
    """
    if status["health"] != "healthy":
        raise Unavailable(f"cannot run a drill while the cluster is {status['health']}")
    check_spare_memory(status)
    unknown = re.search(r"(?<!\$)\{(?!name\}|host\})\w+\}", by or "")
    if unknown:
        raise UsageError(f"unknown placeholder {unknown[0]} in --by: use {{name}} or {{host}}")
    up = {node["name"]: node for node in status["nodes"] if node["state"] == "up"}
    if name is not None and name not in up:
        raise UsageError(f"no node named {name} is up: choose one of {', '.join(up)}")
    node: dict[str, Any] = up[name] if name else max(up.values(), key=lambda node: node["primaries"])
    if by is None:
        with suppress(LaunchError):
            if any(listed["boot"] == node["boot"] for listed in _call_launcher(do="status")["status"]["nodes"]):
                return node
        raise UsageError(
            f"the launcher in {default_run_dir()} did not start {node['name']}: set ZKV_RUN_DIR to its run "
            "directory, or pass a command that kills a node: --by 'ssh {host} systemctl kill -s KILL zkv-node'"
        )
    return node


def _check_not_last_copy(link: AdminLink, node: dict[str, Any]) -> None:
    """Raise UsageError if the node holds the only replica of a shard."""
    if any(shard.replicas == (int(node["boot"], 16),) for shard in link.map().shards):
        raise UsageError(f"{node['name']} has the only replica of some keys, and a drill would lose them")


def _call_launcher(**request: Any) -> dict[str, Any]:
    return call(RunDir(Path(default_run_dir())), request)


@contextmanager
def _inject_fault(node: dict[str, Any], fault: str, by: str | None, progress: DrillProgress) -> Iterator[None]:
    """Inject the fault on entry. On exit, restore the node, unless the command `by` injected the fault."""
    name = node["name"]
    progress.struck = None
    if by is not None:
        command = by.replace("{name}", shlex.quote(name)).replace("{host}", shlex.quote(node["host"]))
        status = subprocess.call(command, shell=True, stdout=2)
        if status:
            raise UsageError(f"`{command}` exited with status {status}")
        progress.struck = True
        yield
        return
    try:
        _call_launcher(do="kill", names=[name], signal="KILL" if fault == "kill" else "STOP")
        progress.struck = True
        yield
    finally:
        progress.restored = None
        with suppress(LaunchError):  # the launcher may have respawned it already
            if fault == "kill":
                _call_launcher(do="restart", name=name)
            else:
                _call_launcher(do="kill", names=[name], signal="CONT")
            progress.restored = True


def _wait_for_status(
    link: AdminLink, condition: Callable[[dict[str, Any]], bool], timeout_s: float, what: str
) -> dict[str, Any]:
    deadline_ms = now_ms() + 1000 * timeout_s
    while not condition(status := with_retries(link.status)):
        if now_ms() > deadline_ms:
            raise TimedOut(f"{what} after {timeout_s:g} s", outcome_unknown=False)
        time.sleep(0.05)
    return status


def run_drill(
    link: AdminLink,
    manager: str,
    node: dict[str, Any],
    fault: str,
    by: str | None,
    progress: DrillProgress | None = None,
) -> dict[str, Any]:
    """Run the drill, record each step in `progress`, and return the result."""

    def is_detected(status: dict[str, Any]) -> bool:
        return not any((listed["boot"], listed["state"]) == (node["boot"], "up") for listed in status["nodes"])

    with Client(manager) as kv, ExitStack() as stack:
        canary = Canary(kv, 2 * HEAL_TIMEOUT_S)
        stack.callback(canary.stop)
        time.sleep(BASELINE_S)
        baseline_ms = canary.longest_ms
        canary.longest_ms = 0.0
        started_s = time.monotonic()
        with ExitStack() as fault_scope:
            with fault_lock(kv):
                node = choose_target(link.status(), node["name"], by)  # check again under the lock
                _check_not_last_copy(link, node)
                fault_scope.enter_context(_inject_fault(node, fault, by, progress or DrillProgress(node["name"])))
                if by is not None:
                    echo(
                        f"waiting up to {DETECT_TIMEOUT_S:g} s for the failure of {node['name']} to be detected",
                        err=True,
                    )
                _wait_for_status(link, is_detected, DETECT_TIMEOUT_S, f"{node['name']} is still up")
            status = _wait_for_status(
                link, lambda status: status["health"] != "healing", HEAL_TIMEOUT_S, "the cluster has not healed"
            )
            healed_s = time.monotonic()
        needed_node = health_apart_from_memory(status) != "healthy"
        if needed_node:
            _wait_for_status(
                link,
                lambda status: health_apart_from_memory(status) in ("healing", "healthy"),
                DETECT_TIMEOUT_S,
                "no node has returned",
            )
            _wait_for_status(
                link,
                lambda status: health_apart_from_memory(status) == "healthy",
                HEAL_TIMEOUT_S,
                "the cluster has not healed",
            )
            healed_s = time.monotonic()
        time.sleep(BASELINE_S)
    return {
        "node": node["name"],
        "fault": fault if by is None else by,
        "interrupted_ms": round(canary.longest_ms),
        "longest_before_ms": round(baseline_ms),
        "replicated_ms": round(1000 * (healed_s - started_s)),
        "needed_the_node": needed_node,
        **{name: getattr(canary, name) for name in ("written", "errors", "lost", "doubled", "vanished")},
    }


def format_result(result: dict[str, Any]) -> str:
    """Format the result of `run_drill` as text."""
    how = "once the node returned (no spare node)" if result["needed_the_node"] else "without the node"
    rows = {
        "interrupted": f"{result['interrupted_ms']} ms (slowest write before: {result['longest_before_ms']} ms)",
        "errors": result["errors"],
        "lost writes": f"{result['lost']} of {result['written']:,}",
        "duplicates": result["doubled"],
        "all replicas": f"after {format_duration(result['replicated_ms'])}, {how}",
    }
    if result["vanished"]:
        rows["keys missing"] = f"{result['vanished']} (flushed, evicted, or lost with all replicas)"
    return "\n".join(f"  {name:<14}{value}" for name, value in rows.items())
