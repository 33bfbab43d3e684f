"""Put a million keys into a namespace that has one shard, and measure how long a node pauses while it works on them.

The cluster has three nodes with WALs, three replicas, and the usual number of shards. Two client processes put and get
single keys all the time, and check what they read. One uses the large namespace, and the other a namespace that is
spread over all shards. The phases are:

\b
add          Write the keys.
dump         Dump them, which scans a snapshot of the shard.
failover     Kill the primary, and wait until another node serves the shard.
restart      Start that node again. It replays its WAL, clears its outdated copy, and is backfilled.
drain        Start a fourth node and drain the primary, so that the shard is copied again.
limit-evict  Set a memory limit at which the nodes are just full, and write a tenth more keys.
quota        Give the full namespace a quota, and wait until its keys are counted.
quota-evict  Lower the quota to the size of the namespace, and write a tenth more keys.
flush        Scan and delete the keys, and wait until their tombstones are dropped.
expire       Write the keys again, with TTLs that end in the same second, and wait until they are gone.

For each phase, the script reports the longest call of each client, the longest step of a node in processor time, and
the peak resident memory of the largest node. Steps in which Python resized the shard's dict are reported separately. It
exits with status 1 if a client got an error or a wrong value. Status 3 marks a regression: another step took longer
than 50 ms.
A missing key counts as a wrong value, unless its namespace was subject to eviction between its put and the read.

\b
    python experiments/memory/large_shard.py
    python experiments/memory/large_shard.py --keys 100000
    python experiments/memory/large_shard.py --phase failover --phase restart --dead-ms 8000
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.memory.timed_node import TimedStep
from experiments.shared.filling import STEP, fill
from experiments.shared.healing import LOOK_S, wait_healthy
from experiments.shared.progress import announced, steps
from experiments.shared.record import experiment, record
from experiments.shared.verdict import conclude
from tests.support.load import Load, Period, loaded
from tests.support.memory_workloads import peak_bytes
from tests.support.processes import Children
from zkv import Client
from zkv.core.node.memory.memory_limit import EVICT_AHEAD_THRESHOLD
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import shard_of_namespace
from zkv.data.dumping.cluster import dump
from zkv.launcher.ports import HOST
from zkv.launcher.processes import python_command
from zkv.runtime.client.admin_link import AdminLink
from zkv.runtime.client.admin_namespaces import NamespaceAdmin

KEYS: Final = 1_000_000
PREFIX: Final = "key:"
NAMESPACE: Final = "{large}"
OTHER_NAMESPACE: Final = "other"
DEFAULTS: Final = ClusterSettings()
SHARD: Final = shard_of_namespace(NAMESPACE, DEFAULTS.shards) or 0
PHASES: Final = (
    *("add", "dump", "failover", "restart", "drain"),
    *("limit-evict", "quota", "quota-evict", "flush", "expire"),
)
NEEDED_PHASES: Final = {"failover": "restart", "restart": "failover", "quota-evict": "quota", "expire": "flush"}
"""A phase that cannot run without another."""
EVICTED_DIVISOR: Final = 10
LONGEST_STEP_MS: Final = 50
PACE_S: Final = 0.005
"""The pause of the client after each put and get."""
SETTLE_S: Final = 1.0
"""A phase lasts this much longer than its work, to include the freeing of memory that follows."""
PHASE_S: Final = 600.0
"""The longest wait in a phase. On a busy machine, a backfill of a million keys takes minutes."""
TOMBSTONE_MS: Final = 5000
LOAD_KEYS: Final = 500
"""The number of keys that each client process writes."""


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
        self._killed = ""
        self._written = 0
        """The number of different keys that have been written."""
        self._add_s = 0.0
        self.limit_evictions: list[Period] = []
        """When the nodes could evict any key."""
        self.quota_evictions: list[Period] = []
        """When they could evict the keys of the large namespace."""

    def start_node(self, name: str) -> None:
        """Start a node, which recovers its WAL if it has run before."""
        directory = self._children.directory
        command = [sys.executable, str(Path(__file__).with_name("timed_node.py"))]
        command += ["--steps", str(directory / f"{name}.steps"), "--data-dir", str(directory / name)]
        command += ["--shard", str(SHARD), "--name", name, "--manager", self._manager, "--bind", f"tcp://{HOST}:0"]
        command += ["--durability", "process", "--insecure"]
        self._nodes[name] = self._children.start(name, command)

    def run(self, name: str, kv: Client) -> Phase:
        """Run one phase."""
        for pid in self._pids():
            Path(f"/proc/{pid}/clear_refs").write_text("5")  # resets the peak memory of the process
        self._peak_bytes, began_s = 0, time.monotonic()
        getattr(self, name.replace("-", "_"))(kv)
        time.sleep(SETTLE_S)
        self._note_peak()
        return Phase(name, began_s, time.monotonic(), self._peak_bytes)

    def steps(self) -> list[TimedStep]:
        """Return the recorded steps of all nodes."""
        files = self._children.directory.glob("*.steps")
        return [TimedStep(*json.loads(line)) for file in files for line in file.read_text().split("\n")[:-1]]

    def add(self, kv: Client) -> None:
        self._add_s = fill(kv, range(self._keys), self._value_bytes)
        self._written = self._keys

    def dump(self, kv: Client) -> None:
        with (self._children.directory / "dump").open("wb") as file:
            dump(kv, file)

    def failover(self, kv: Client) -> None:
        self._killed = self._primary()
        self._nodes[self._killed].kill()
        self._nodes[self._killed].wait()
        kv.put("failover", 1)

    def restart(self, kv: Client) -> None:
        version = self._link.status()["map_version"]
        self.start_node(self._killed)
        wait_healthy(self._link, after_map=version, timeout_s=PHASE_S)

    def drain(self, kv: Client) -> None:
        name = self._primary()
        self.start_node(f"server{len(self._nodes) + 1}")
        self._wait(lambda: len(self._link.status()["nodes"]) == len(self._nodes), "admit another node")
        self._link.ask("drain", name=name)
        self._wait(lambda: self._nodes[name].poll() is not None, "release the drained node")
        wait_healthy(self._link, timeout_s=PHASE_S)

    def quota(self, kv: Client) -> None:
        self._set_policy(quota_bytes=2 * self._largest("bytes"), eviction="lru")
        self._wait(lambda: self._usage()["keys"] > 0, "count the namespace")

    def quota_evict(self, kv: Client) -> None:
        began_s = time.monotonic()
        self._set_policy(quota_bytes=self._usage()["bytes"])
        self._write_until_evicted(kv)
        self._set_policy(quota_bytes=None, eviction=None)
        self.quota_evictions.append(Period(began_s, time.monotonic()))

    def limit_evict(self, kv: Client) -> None:
        limit_bytes = int(self._largest("bytes") / EVICT_AHEAD_THRESHOLD)
        began_s = time.monotonic()
        self._set_settings(memory_limit_bytes=limit_bytes, eviction="lru")
        self._write_until_evicted(kv)
        self._set_settings(memory_limit_bytes=0, eviction="none")
        self.limit_evictions.append(Period(began_s, time.monotonic()))

    def flush(self, kv: Client) -> None:
        deleted, is_whole = kv.flush(PREFIX), self._written == self._keys
        if (is_whole and deleted != self._keys) or deleted < self._keys // 2:
            raise click.ClickException(f"the flush deleted {deleted} of {self._keys} keys")
        self._wait(self._is_empty, "drop tombstones")

    def expire(self, kv: Client) -> None:
        due_s = time.monotonic() + 1.5 * self._add_s
        fill(kv, range(self._keys), self._value_bytes, lambda _: due_s - time.monotonic())
        time.sleep(max(0.0, due_s - time.monotonic()))
        self._wait(self._is_empty, "delete the expired keys")

    def _set_policy(self, **changes: object) -> None:
        """Change the policy of the large namespace, and wait until all nodes have applied it."""
        unconfirmed = NamespaceAdmin(self._link, PHASE_S).change(NAMESPACE, changes)
        if unconfirmed:
            raise click.ClickException(f"{', '.join(unconfirmed)} did not confirm the policy {changes}")

    def _set_settings(self, **changes: object) -> None:
        """Change settings of the cluster, and wait until all nodes that are up have applied them."""
        self._link.change_settings(changes)
        self._wait(self._has_settings, "apply the settings")

    def _has_settings(self) -> bool:
        return all(node["has_settings"] for node in self._link.status()["nodes"] if node["state"] == "up")

    def _write_until_evicted(self, kv: Client) -> None:
        """Write a tenth more keys, and wait until about as many have been evicted."""
        evicted, count = self._evicted(), max(STEP, self._keys // EVICTED_DIVISOR)
        time.sleep(SETTLE_S)  # the nodes see which keys are in use
        fill(kv, range(self._written, self._written + count), self._value_bytes)
        self._written += count
        self._wait(lambda: self._evicted() - evicted >= count // 2, "evict keys")

    def _usage(self) -> dict[str, Any]:
        """Return what the manager knows about the size of the namespace."""
        rows = self._link.status()["namespaces"]
        usage = next(row for row in rows if row["name"] == NAMESPACE)
        return {"keys": usage["keys"] or 0, "bytes": usage["bytes"] or 0}

    def _evicted(self) -> int:
        return sum(node["evicted"] for node in self._link.status()["nodes"])

    def _largest(self, figure: str) -> int:
        largest: int = max(node[figure] for node in self._link.status()["nodes"])
        return largest

    def _is_empty(self) -> bool:
        return self._largest("keys") <= 2 * LOAD_KEYS + 1

    def _primary(self) -> str:
        shard_map = self._link.map()
        return shard_map.name_of(shard_map.shards[SHARD].primary)

    def _pids(self) -> list[int]:
        return [process.pid for process in self._nodes.values() if process.poll() is None]

    def _note_peak(self) -> None:
        for pid in self._pids():
            with suppress(OSError, StopIteration):  # a drained node exits
                self._peak_bytes = max(self._peak_bytes, peak_bytes(pid))

    def _wait(self, is_over: Callable[[], bool], goal: str) -> None:
        deadline_s = time.monotonic() + PHASE_S
        while not is_over():
            if time.monotonic() > deadline_s:
                raise click.ClickException(f"the cluster did not {goal} within {PHASE_S:g} s")
            self._note_peak()
            time.sleep(LOOK_S)


def _longest_call_ms(phase: Phase, load: Load) -> float:
    return round(max(load.latencies_ms(phase.began_s, phase.ended_s), default=0.0), 1)


def figures_of(phase: Phase, load: Load, steps: list[TimedStep], other: Load | None = None) -> dict[str, Any]:
    """Return the measurements of one phase. `other` is the load in the other namespace."""
    during = [step for step in steps if phase.began_s <= step.ended_s <= phase.ended_s]
    longest = max((step for step in during if not step.has_resized), key=lambda step: step.cpu_ms, default=None)
    return {
        "phase": phase.name,
        "seconds": round(phase.ended_s - phase.began_s, 1),
        "longest_call_ms": _longest_call_ms(phase, load),
        "longest_other_call_ms": _longest_call_ms(phase, other or Load([])),
        "longest_step_ms": round(longest.cpu_ms, 1) if longest else 0.0,
        "longest_part": longest.part if longest else "",
        "longest_resize_ms": round(max((step.cpu_ms for step in during if step.has_resized), default=0.0), 1),
        "peak_bytes": phase.peak_bytes,
    }


def measure(
    keys: int, value_bytes: int, names: Collection[str] = PHASES, dead_ms: int = DEFAULTS.dead_ms
) -> dict[str, Any]:
    """Run the phases with the given names on a new cluster, and those that they need."""
    chosen = {"add", *names, *map(NEEDED_PHASES.get, names)}
    in_order = [name for name in PHASES if name in chosen]
    with Children() as children:
        settings = ["--nodes", "3", "--replicas", "3", "--tombstone-ms", str(TOMBSTONE_MS), "--dead-ms", str(dead_ms)]
        command = python_command("zkv.cli.manager", "--bind", f"tcp://{HOST}:0", "--in-memory", "--founding", *settings)
        _, manager = children.start_ready("manager", command)
        with AdminLink(manager, timeout_s=10) as link:
            bed = Testbed(children, manager, link, keys, value_bytes)
            for number in (1, 2, 3):
                bed.start_node(f"server{number}")
            wait_healthy(link)
            with (
                Client(manager, timeout_s=60, namespace=NAMESPACE) as kv,
                loaded(manager, 1, pace_s=PACE_S, namespace=NAMESPACE) as load,
                loaded(manager, 1, pace_s=PACE_S, namespace=OTHER_NAMESPACE) as other,
            ):
                phases = [bed.run(name, kv) for name in steps("phase", in_order)]
        timed_steps = bed.steps()
    figures = [figures_of(phase, load, timed_steps, other) for phase in phases]
    lost = load.lost_except_evicted(bed.limit_evictions + bed.quota_evictions)
    lost += other.lost_except_evicted(bed.limit_evictions)
    return {"phases": figures, "errors": load.errors + other.errors, "lost": lost}


@experiment(__doc__)
@click.option("--keys", default=KEYS, show_default=True, type=click.IntRange(1))
@click.option("--value-bytes", default=16, show_default=True, type=click.IntRange(16))
@click.option("--phase", "names", multiple=True, type=click.Choice(PHASES), help="Run only this phase; repeatable.")
@click.option(
    "--dead-ms",
    default=DEFAULTS.dead_ms,
    show_default=True,
    type=click.IntRange(DEFAULTS.dead_ms),
    help="The cluster's setting. Raise it on a busy machine.",
)
@announced(600)
def main(keys: int, value_bytes: int, names: tuple[str, ...], dead_ms: int) -> None:
    found = measure(keys, value_bytes, names or PHASES, dead_ms)
    for phase in found["phases"]:
        click.echo(", ".join(f"{name} {figure}" for name, figure in phase.items()))
    click.echo(f"{len(found['errors'])} errors, {found['lost']} wrong values")
    for error in sorted(set(found["errors"]))[:5]:
        click.echo(error)
    record("large_shard", quick=bool(names), keys=keys, value_bytes=value_bytes, dead_ms=dead_ms, **found)
    missed = [
        f"{phase['phase']}: the longest step takes {phase['longest_step_ms']:g} ms, not {LONGEST_STEP_MS:g}"
        for phase in found["phases"]
        if phase["longest_step_ms"] > LONGEST_STEP_MS
    ]
    conclude(missed, is_wrong=bool(found["errors"] or found["lost"]))


if __name__ == "__main__":
    main()
