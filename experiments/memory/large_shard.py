"""Put a million keys into one shard, and measure how long a node pauses while it works on all of them.

The cluster has one shard with a primary and a backup, each with a WAL. A client process puts and gets other keys of
that shard all the time, and checks what it reads. The phases are:

\b
add      Write the keys.
dump     Dump them, which scans a snapshot of the shard.
rewrite  Make the primary's WAL fail, so that the node rewrites it.
restart  Kill the primary and start it again. It replays its WAL, clears its outdated copy, and is backfilled.
drain    Start a third node and drain the primary, so that the shard is copied again.
flush    Scan and delete the keys, and wait until their tombstones are dropped.

For each phase, the script reports the client's longest call, the longest step of a node in processor time, and the peak
resident memory of the largest node. Steps in which Python resized the shard's dict are reported separately. It exits
with status 1 if another step took longer than 50 ms, or if the client got an error or a wrong value.

A full run takes about five minutes, most of it because a node slows down scans while it has other clients.

\b
    python experiments/memory/large_shard.py
    python experiments/memory/large_shard.py --keys 100000 --no-record
"""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.memory.timed_node import TimedStep
from experiments.shared.filling import fill
from experiments.shared.healing import HEALTHY_S, LOOK_S, wait_healthy
from experiments.shared.record import experiment, record
from tests.support.load import Load, loaded
from tests.support.memory_workloads import peak_bytes
from tests.support.processes import Children
from zkv import Client
from zkv.dump.dumping import dump
from zkv.launcher.ports import HOST
from zkv.launcher.processes import python_command
from zkv.runtime.client.admin_link import AdminLink

KEYS: Final = 1_000_000
PREFIX: Final = "key:"
LONGEST_STEP_MS: Final = 50
PACE_S: Final = 0.002
"""The pause of the client after each put and get."""
SETTLE_S: Final = 1.0
"""A phase lasts this much longer than its work, to include the freeing of memory that follows."""
TOMBSTONE_MS: Final = 5000
LOAD_KEYS: Final = 500
"""The number of keys that the client process writes."""


class Phase(NamedTuple):
    """When a phase ran, and the peak memory in that time."""

    name: str
    began_s: float
    ended_s: float
    peak_bytes: int


class Testbed:
    """The cluster, with one method for each phase."""

    def __init__(self, children: Children, manager: str, link: AdminLink, keys: int, value_bytes: int) -> None:
        self._children, self._manager, self._link = children, manager, link
        self._keys, self._value_bytes = keys, value_bytes
        self._nodes: dict[str, subprocess.Popen[bytes]] = {}
        self._peak_bytes = 0

    def start_node(self, name: str) -> None:
        """Start a node, which recovers its WAL if it has run before."""
        directory = self._children.directory
        command = [sys.executable, str(Path(__file__).with_name("timed_node.py"))]
        command += ["--steps", str(directory / f"{name}.steps"), "--data-dir", str(directory / name)]
        command += ["--name", name, "--manager", self._manager, "--bind", f"tcp://{HOST}:0"]
        self._nodes[name] = self._children.start(name, command)

    def run(self, work: Callable[[Client], None], kv: Client) -> Phase:
        """Run one phase."""
        for pid in self._pids():
            Path(f"/proc/{pid}/clear_refs").write_text("5")  # resets the peak memory of the process
        self._peak_bytes, began_s = 0, time.monotonic()
        work(kv)
        time.sleep(SETTLE_S)
        self._note_peak()
        return Phase(work.__name__, began_s, time.monotonic(), self._peak_bytes)

    def steps(self) -> list[TimedStep]:
        """Return the recorded steps of all nodes."""
        files = self._children.directory.glob("*.steps")
        return [TimedStep(*json.loads(line)) for file in files for line in file.read_text().split("\n")[:-1]]

    def add(self, kv: Client) -> None:
        fill(kv, range(self._keys), self._value_bytes)

    def dump(self, kv: Client) -> None:
        with (self._children.directory / "dump").open("wb") as file:
            dump(kv, file)

    def rewrite(self, kv: Client) -> None:
        name = self._primary()
        self._nodes[name].send_signal(signal.SIGUSR1)
        log = self._children.directory / f"{name}.log"
        self._wait(lambda: "was rewritten" in log.read_text(errors="replace"), "rewrite the WAL")
        wait_healthy(self._link)

    def restart(self, kv: Client) -> None:
        name, version = self._primary(), self._link.status()["map_version"]
        self._nodes[name].kill()
        self._nodes[name].wait()
        self.start_node(name)
        wait_healthy(self._link, after_map=version)

    def drain(self, kv: Client) -> None:
        name = self._primary()
        self.start_node("server3")
        self._wait(lambda: len(self._link.status()["nodes"]) == len(self._nodes), "admit the third node")
        self._link.ask("drain", name=name)
        self._wait(lambda: self._nodes[name].poll() is not None, "release the drained node")
        wait_healthy(self._link)

    def flush(self, kv: Client) -> None:
        if (deleted := kv.flush(PREFIX)) != self._keys:
            raise click.ClickException(f"the flush deleted {deleted} of {self._keys} keys")
        self._wait(lambda: all(node["keys"] <= LOAD_KEYS for node in self._link.status()["nodes"]), "drop tombstones")

    def _primary(self) -> str:
        name: str = max(self._link.status()["nodes"], key=lambda node: node["primaries"])["name"]
        return name

    def _pids(self) -> list[int]:
        return [process.pid for process in self._nodes.values() if process.poll() is None]

    def _note_peak(self) -> None:
        for pid in self._pids():
            with suppress(OSError, StopIteration):  # a drained node exits
                self._peak_bytes = max(self._peak_bytes, peak_bytes(pid))

    def _wait(self, is_over: Callable[[], bool], goal: str) -> None:
        deadline_s = time.monotonic() + HEALTHY_S
        while not is_over():
            if time.monotonic() > deadline_s:
                raise click.ClickException(f"the cluster did not {goal} within {HEALTHY_S:g} s")
            self._note_peak()
            time.sleep(LOOK_S)


def figures_of(phase: Phase, load: Load, steps: list[TimedStep]) -> dict[str, Any]:
    """Return the measurements of one phase."""
    during = [step for step in steps if phase.began_s <= step.ended_s <= phase.ended_s]
    longest = max((step for step in during if not step.has_resized), key=lambda step: step.cpu_ms, default=None)
    return {
        "phase": phase.name,
        "seconds": round(phase.ended_s - phase.began_s, 1),
        "longest_call_ms": round(max(load.latencies_ms(phase.began_s, phase.ended_s), default=0.0), 1),
        "longest_step_ms": round(longest.cpu_ms, 1) if longest else 0.0,
        "longest_part": longest.part if longest else "",
        "longest_resize_ms": round(max((step.cpu_ms for step in during if step.has_resized), default=0.0), 1),
        "peak_bytes": phase.peak_bytes,
    }


def measure(keys: int, value_bytes: int) -> dict[str, Any]:
    """Run all phases on a new cluster."""
    with Children() as children:
        settings = ["--nodes", "2", "--replicas", "2", "--shards", "1", "--tombstone-ms", str(TOMBSTONE_MS)]
        command = python_command("zkv.cli.manager", "--bind", f"tcp://{HOST}:0", "--in-memory", "--founding", *settings)
        _, manager = children.start_ready("manager", command)
        with AdminLink(manager, timeout_s=10) as link:
            bed = Testbed(children, manager, link, keys, value_bytes)
            bed.start_node("server1")
            bed.start_node("server2")
            wait_healthy(link)
            with Client(manager, timeout_s=60) as kv, loaded(manager, 1, pace_s=PACE_S) as load:
                works = (bed.add, bed.dump, bed.rewrite, bed.restart, bed.drain, bed.flush)
                phases = [bed.run(work, kv) for work in works]
        steps = bed.steps()
    return {"phases": [figures_of(phase, load, steps) for phase in phases], "errors": load.errors, "lost": load.lost}


@experiment(__doc__)
@click.option("--keys", default=KEYS, show_default=True, type=click.IntRange(1), help="Fewer make it a quick run.")
@click.option("--value-bytes", default=16, show_default=True, type=click.IntRange(16))
def main(keys: int, value_bytes: int) -> None:
    found = measure(keys, value_bytes)
    for phase in found["phases"]:
        click.echo(", ".join(f"{name} {figure}" for name, figure in phase.items()))
    click.echo(f"{len(found['errors'])} errors, {found['lost']} wrong values")
    record("large_shard", quick=keys < KEYS, keys=keys, value_bytes=value_bytes, **found)
    is_slow = any(phase["longest_step_ms"] > LONGEST_STEP_MS for phase in found["phases"])
    sys.exit(1 if is_slow or found["errors"] or found["lost"] else 0)


if __name__ == "__main__":
    main()
