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
from zkv.monitor.fault_guards import check_room, one_at_a_time
from zkv.monitor.summaries import duration
from zkv.runtime.client.admin_link import AdminLink, retried
from zkv.runtime.client.discovery import usual_run_dir
from zkv.runtime.clock import now_ms

QUIET_S: Final = 1.0
NOTICED_S: Final = 60.0
HEALED_S: Final = 3600.0


class Steps:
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


def victim_of(status: dict[str, Any], name: str | None, by: str | None) -> dict[str, Any]:
    """The node to strike. Raises unless the cluster should bear that, and there is a way to do it."""
    if status["health"] != "healthy":
        raise Unavailable(f"the cluster is {status['health']}, and a drill needs a healthy one")
    check_room(status)
    if unknown := re.search(r"(?<!\$)\{(?!name\}|host\})\w+\}", by or ""):
        raise UsageError(f"--by knows {{name}} and {{host}}, but not {unknown[0]}")
    up = {node["name"]: node for node in status["nodes"] if node["state"] == "up"}
    if name is not None and name not in up:
        raise UsageError(f"no node {name} is up: there are {', '.join(up)}")
    node: dict[str, Any] = up[name] if name else max(up.values(), key=lambda one: one["primaries"])
    if by is None:
        with suppress(LaunchError):
            if any(one["boot"] == node["boot"] for one in _launcher(do="status")["status"]["nodes"]):
                return node
        raise UsageError(
            f"the launcher in {usual_run_dir()} has not started {node['name']}: name its directory in ZKV_RUN_DIR, or "
            "say how a node is killed: --by 'ssh {host} systemctl kill -s KILL zkv-node'"
        )
    return node


def _check_copies(link: AdminLink, node: dict[str, Any]) -> None:
    """Raises UsageError if something would be lost with it."""
    if any(shard.replicas == (int(node["boot"], 16),) for shard in link.map().shards):
        raise UsageError(f"{node['name']} has the only copy of some keys, and a drill would lose them")


def _launcher(**request: Any) -> dict[str, Any]:
    return call(RunDir(Path(usual_run_dir())), request)


@contextmanager
def _struck(node: dict[str, Any], fault: str, by: str | None, steps: Steps) -> Iterator[None]:
    """The node is away during the block."""
    name, steps.struck = node["name"], None
    if by is not None:
        command = by.replace("{name}", shlex.quote(name)).replace("{host}", shlex.quote(node["host"]))
        if status := subprocess.call(command, shell=True, stdout=2):
            raise UsageError(f"`{command}` has ended with status {status}")
        steps.struck = True
        yield
        return
    try:
        _launcher(do="kill", names=[name], signal="KILL" if fault == "kill" else "STOP")
        steps.struck = True
        yield
    finally:
        steps.restored = None
        with suppress(LaunchError):  # the launcher may have replaced it by itself
            if fault == "kill":
                _launcher(do="restart", name=name)
            else:
                _launcher(do="kill", names=[name], signal="CONT")
            steps.restored = True


def _until(link: AdminLink, holds: Callable[[dict[str, Any]], bool], most_s: float, what: str) -> dict[str, Any]:
    deadline_ms = now_ms() + 1000 * most_s
    while not holds(status := retried(link.status)):
        if now_ms() > deadline_ms:
            raise TimedOut(f"{what} after {most_s:g} s", outcome_unknown=False)
        time.sleep(0.05)
    return status


def run(
    link: AdminLink, manager: str, node: dict[str, Any], fault: str, by: str | None, steps: Steps | None = None
) -> dict[str, Any]:
    """Run the drill, record its progress in `steps`, and return the receipt."""

    def is_missed(status: dict[str, Any]) -> bool:
        return not any((one["boot"], one["state"]) == (node["boot"], "up") for one in status["nodes"])

    with Client(manager) as kv, ExitStack() as stack:
        canary = Canary(kv, 2 * HEALED_S)
        stack.callback(canary.stop)
        time.sleep(QUIET_S)
        usual_ms, canary.longest_ms, began_s = canary.longest_ms, 0.0, time.monotonic()
        with ExitStack() as away:
            with one_at_a_time(kv):
                node = victim_of(link.status(), node["name"], by)  # much may have happened since it was chosen
                _check_copies(link, node)
                away.enter_context(_struck(node, fault, by, steps or Steps(node["name"])))
                if by is not None:
                    echo(f"waiting {NOTICED_S:g} s at most until {node['name']} is missed", err=True)
                _until(link, is_missed, NOTICED_S, f"{node['name']} is still up")
            status = _until(link, lambda status: status["health"] != "healing", HEALED_S, "it has not healed")
            healed_s = time.monotonic()
        if needed_it := status["health"] != "healthy":
            _until(link, lambda status: status["health"] in ("healing", "healthy"), NOTICED_S, "no node has come back")
            _until(link, lambda status: status["health"] == "healthy", HEALED_S, "it has not healed")
            healed_s = time.monotonic()
        time.sleep(QUIET_S)
    return {
        "node": node["name"],
        "fault": fault if by is None else by,
        "interrupted_ms": round(canary.longest_ms),
        "longest_before_ms": round(usual_ms),
        "replicated_ms": round(1000 * (healed_s - began_s)),
        "needed_the_node": needed_it,
        **{name: getattr(canary, name) for name in ("written", "errors", "lost", "doubled", "vanished")},
    }


def receipt_text(receipt: dict[str, Any]) -> str:
    how = "when it was back: no other node could take them" if receipt["needed_the_node"] else "without it"
    rows = {
        "interrupted": f"{receipt['interrupted_ms']} ms (the slowest write before: {receipt['longest_before_ms']} ms)",
        "errors": receipt["errors"],
        "lost writes": f"{receipt['lost']} of {receipt['written']:,}",
        "done twice": receipt["doubled"],
        "all copies": f"after {duration(receipt['replicated_ms'])}, {how}",
    }
    if receipt["vanished"]:
        rows["keys gone"] = f"{receipt['vanished']}: flushed, evicted, or lost with all copies"
    return "\n".join(f"  {name:<14}{value}" for name, value in rows.items())
