"""Measure the WAL's size under load, the pauses caused by compaction, and the time of WAL recovery.

\b
compaction  One node is filled, and two clients then overwrite a tenth of its keys as fast as they can. This is the
            worst case, because all old segments stay live. The node runs in this process, which times each
            compaction step and samples the size of the files 100 times per second.
starts      Three nodes with three replicas are filled, in batches or one key at a time, and then restarted.

\b
    python experiments/memory/compaction.py
    python experiments/memory/compaction.py --part starts --batch 1      takes several minutes
"""

from __future__ import annotations

import multiprocessing
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import click
import zmq

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.record import experiment, record
from tests.support.measuring import summary
from tests.support.processes import Children, free_ports
from zkv import Client, LocalCluster
from zkv.core.settings import NodeConfig
from zkv.runtime.clock import now_ms
from zkv.runtime.node import gc_tuning
from zkv.runtime.node.bind_address import wait_for_address
from zkv.runtime.node.server import NodeServer
from zkv.runtime.wal.compaction import Compactor
from zkv.runtime.wal.writer import SEGMENT_BYTES

KEY_BYTES: Final = 16
LOADS: Final = ((500_000, 100, 1000), (3000, 100_000, 10))
"""(keys, value bytes, keys per call) of each load."""


def write(manager: str, numbers: range, size: int, batch: int, seconds: float = 0.0) -> None:
    """Put these keys, and then a tenth of them again and again."""
    value = bytes(size)
    calls = [numbers[first : first + batch] for first in range(0, len(numbers), batch)]
    with Client(manager, timeout_s=20) as kv:
        until_s = None
        while until_s is None or time.monotonic() < until_s:
            for call in calls if until_s is None else calls[: len(calls) // 10]:
                kv.mput({f"{number:0{KEY_BYTES}}": value for number in call})
            until_s = until_s or time.monotonic() + seconds


def writers(manager: str, keys: int, *how: float) -> list[Any]:
    """Start two processes that write half of the keys each."""
    new = multiprocessing.get_context("spawn").Process
    both = [new(target=write, args=(manager, range(half, keys, 2), *how), daemon=True) for half in (0, 1)]
    for one in both:
        one.start()
    return both


def queued_s() -> float:
    """Return how long this thread has waited for a processor so far."""
    return int(Path("/proc/thread-self/schedstat").read_bytes().split()[1]) / 1e9


class Timed(Compactor):
    """Records the duration of each step, with and without the time spent waiting for a CPU."""

    def __init__(self, *given: Any) -> None:
        super().__init__(*given)
        self.took_ms: list[float] = []
        self.own_ms: list[float] = []

    def step(self, written_bytes: int, now_ms: float) -> None:
        was_busy, began_s, before_s = self.is_busy, time.perf_counter(), queued_s()
        super().step(written_bytes, now_ms)
        if was_busy:
            waited_s = queued_s() - before_s
            self.took_ms.append(1000 * (time.perf_counter() - began_s))
            self.own_ms.append(self.took_ms[-1] - 1000 * waited_s)


def compaction(keys: int, size: int, batch: int, seconds: float) -> dict[str, Any]:
    """Run one load and return the WAL size and compaction pauses."""
    (port,) = free_ports(1)
    manager, largest, look_ms = f"tcp://127.0.0.1:{port}", 0, 0.0
    with tempfile.TemporaryDirectory() as home, Children() as children, zmq.Context() as context:
        options = ["--bind", manager, "--nodes", "1", "--replicas", "1", "--founding", "--in-memory"]
        children.start_listening("manager", [sys.executable, "-m", "zkv.cli.manager", *options], port)
        config = NodeConfig(name="server1", manager=manager, data_dir=home)
        host = NodeServer(config, wait_for_address(config), context)
        assert host.maintenance is not None
        timed = host.maintenance.compactor = Timed(host.wal, host.core)
        running = writers(manager, keys, size, batch, seconds)
        try:
            while any(one.is_alive() for one in running):
                host.step(host.core.next_wake_ms - now_ms())
                gc_tuning.collect_and_freeze()
                if now_ms() >= look_ms:
                    look_ms = now_ms() + 10
                    with suppress(FileNotFoundError):
                        largest = max(largest, sum(file.stat().st_size for file in Path(home).iterdir()))
        finally:
            host.close()
    return {
        "value_bytes": size,
        "keys": keys,
        "overwrites_per_s": round((host.core.state.stats.operations - keys) / seconds),
        "largest_of_live": round((largest - SEGMENT_BYTES) / (keys * (KEY_BYTES + size)), 2),
        "steps": summary(timed.took_ms),
        "steps_own": summary(timed.own_ms),
        "steps_count": len(timed.took_ms),
        "steps_over_10_ms": sum(took_ms > 10 for took_ms in timed.took_ms),
    }


def start(keys: int, batch: int) -> dict[str, Any]:
    """Restart a filled cluster and measure the time until it serves all keys."""
    with tempfile.TemporaryDirectory() as home:
        with LocalCluster(3, 3, data_dir=home) as cluster:
            for one in writers(cluster.manager, keys, 100, batch):
                one.join()
        began_s = time.monotonic()
        with LocalCluster(3, 3, data_dir=home) as cluster, cluster.client() as kv:
            assert kv.count() == keys
            return {"keys": keys, "batch": batch, "served_s": round(time.monotonic() - began_s, 1)}


@experiment(__doc__)
@click.option("--part", type=click.Choice(["compaction", "starts"]), default="compaction", show_default=True)
@click.option("--seconds", default=20.0, show_default=True, help="compaction: how long keys are overwritten.")
@click.option("--keys", default=1_000_000, show_default=True, help="starts: number of keys.")
@click.option("--batch", default=1000, show_default=True, help="starts: keys in a call.")
def main(part: str, seconds: float, keys: int, batch: int) -> None:
    gc_tuning.configure()
    for figures in [start(keys, batch)] if part == "starts" else (compaction(*load, seconds) for load in LOADS):
        click.echo("\n".join(f"{name.replace('_', ' ')}: {figure}" for name, figure in figures.items()) + "\n")
        record("compaction", key=("part", "value_bytes", "batch"), part=part, **figures)


if __name__ == "__main__":
    main()
