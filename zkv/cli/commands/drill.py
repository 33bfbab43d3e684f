"""What `zkv-admin drill` does: strikes one node under a small load, and writes a receipt."""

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
    """How far a drill has got. For each step, None means that it was attempted and its outcome is unknown."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.struck: bool | None = False
        self.restored: bool | None = False

    def report(self) -> Report:
        """Describe what was done to the node."""
        text = f"the fault was not applied to {self.name}"
        if self.struck is not False:
            text = f"the fault {'was' if self.struck else 'may have been'} applied to {self.name}, and the drill "
            text += {True: "has", False: "has not", None: "may not have"}[self.restored] + " brought the node back"
            text += ": see `zkv-admin status`"
        unknown = None in (self.struck, self.restored)
        return Report(text, {"outcome_unknown": unknown, "struck": self.struck, "restored": self.restored})


def choose_target(status: dict[str, Any], name: str | None, by: str | None) -> dict[str, Any]:
    """The node to strike. Raises unless the cluster should bear that, and there is a way to do it."""
    if status["health"] != "healthy":
        raise Unavailable(f"the cluster is {status['health']}, and a drill needs a healthy one")
    check_spare_memory(status)
    if unknown := re.search(r"(?<!\$)\{(?!name\}|host\})\w+\}", by or ""):
        raise UsageError(f"--by knows {{name}} and {{host}}, but not {unknown[0]}")
    up = {node["name"]: node for node in status["nodes"] if node["state"] == "up"}
    if name is not None and name not in up:
        raise UsageError(f"no node {name} is up: there are {', '.join(up)}")
    node: dict[str, Any] = up[name] if name else max(up.values(), key=lambda one: one["primaries"])
    if by is None:
        with suppress(LaunchError):
            if any(one["boot"] == node["boot"] for one in _call_launcher(do="status")["status"]["nodes"]):
                return node
        raise UsageError(
            f"the launcher in {default_run_dir()} has not started {node['name']}: name its directory in ZKV_RUN_DIR, or "
            "say how a node is killed: --by 'ssh {host} systemctl kill -s KILL zkv-node'"
        )
    return node


def _check_not_last_copy(link: AdminLink, node: dict[str, Any]) -> None:
    """Raises UsageError if something would be lost with it."""
    if any(shard.replicas == (int(node["boot"], 16),) for shard in link.map().shards):
        raise UsageError(f"{node['name']} has the only copy of some keys, and a drill would lose them")


def _call_launcher(**request: Any) -> dict[str, Any]:
    return call(RunDir(Path(default_run_dir())), request)


@contextmanager
def _inject_fault(node: dict[str, Any], fault: str, by: str | None, progress: DrillProgress) -> Iterator[None]:
    """The node is away during the block."""
    name, progress.struck = node["name"], None
    if by is not None:
        command = by.replace("{name}", shlex.quote(name)).replace("{host}", shlex.quote(node["host"]))
        if status := subprocess.call(command, shell=True, stdout=2):
            raise UsageError(f"`{command}` has ended with status {status}")
        progress.struck = True
        yield
        return
    try:
        _call_launcher(do="kill", names=[name], signal="KILL" if fault == "kill" else "STOP")
        progress.struck = True
        yield
    finally:
        progress.restored = None
        with suppress(LaunchError):  # the launcher may have replaced it by itself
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
    """Run the drill, record its progress in `steps`, and return the receipt."""

    def is_missed(status: dict[str, Any]) -> bool:
        return not any((one["boot"], one["state"]) == (node["boot"], "up") for one in status["nodes"])

    with Client(manager) as kv, ExitStack() as stack:
        canary = Canary(kv, 2 * HEAL_TIMEOUT_S)
        stack.callback(canary.stop)
        time.sleep(BASELINE_S)
        baseline_ms, canary.longest_ms, started_s = canary.longest_ms, 0.0, time.monotonic()
        with ExitStack() as fault_scope:
            with fault_lock(kv):
                node = choose_target(link.status(), node["name"], by)  # much may have happened since it was chosen
                _check_not_last_copy(link, node)
                fault_scope.enter_context(_inject_fault(node, fault, by, progress or DrillProgress(node["name"])))
                if by is not None:
                    echo(f"waiting {DETECT_TIMEOUT_S:g} s at most until {node['name']} is missed", err=True)
                _wait_for_status(link, is_missed, DETECT_TIMEOUT_S, f"{node['name']} is still up")
            status = _wait_for_status(
                link, lambda status: status["health"] != "healing", HEAL_TIMEOUT_S, "it has not healed"
            )
            healed_s = time.monotonic()
        if needed_node := status["health"] != "healthy":
            _wait_for_status(
                link,
                lambda status: status["health"] in ("healing", "healthy"),
                DETECT_TIMEOUT_S,
                "no node has come back",
            )
            _wait_for_status(link, lambda status: status["health"] == "healthy", HEAL_TIMEOUT_S, "it has not healed")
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
    how = "when it was back: no other node could take them" if result["needed_the_node"] else "without it"
    rows = {
        "interrupted": f"{result['interrupted_ms']} ms (the slowest write before: {result['longest_before_ms']} ms)",
        "errors": result["errors"],
        "lost writes": f"{result['lost']} of {result['written']:,}",
        "done twice": result["doubled"],
        "all copies": f"after {format_duration(result['replicated_ms'])}, {how}",
    }
    if result["vanished"]:
        rows["keys gone"] = f"{result['vanished']}: flushed, evicted, or lost with all copies"
    return "\n".join(f"  {name:<14}{value}" for name, value in rows.items())
