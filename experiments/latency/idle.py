"""Measure the CPU time of an idle cluster, and the latency of the first call that wakes it.

Once the cluster is in idle mode, the script samples the CPU time and the wake-ups of each process (all threads, from
/proc/PID/task). The cluster holds keys, half of them with a distant expiry, and a silent client is connected. The
script then compares the first get after a pause with the gets that follow it.

\b
    python experiments/latency/idle.py
    python experiments/latency/idle.py --wal --secret
    python experiments/latency/idle.py --nodes 7 --copies 3 --seconds 60
"""

from __future__ import annotations

import re
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.progress import announced
from experiments.shared.record import experiment, record
from zkv import Client, LocalCluster

NEXT_GETS: Final = 20
"""Gets that follow on the first after a pause."""
KEYS: Final = 5000


def processes(cluster: LocalCluster) -> dict[str, int]:
    """Return the pid of each process, by name."""
    status = cluster.status()
    nodes = {node["name"]: node["pid"] for node in status["nodes"]}
    return {"launcher": cluster.launcher_pid, "manager": status["manager"]["pid"], **nodes}


def usage(pid: int) -> tuple[float, int]:
    """Return the CPU time of a process's threads in milliseconds, and how often they have gone to sleep."""
    cpu_ms, sleeps = 0.0, 0
    for thread in Path(f"/proc/{pid}/task").iterdir():
        cpu_ms += int((thread / "schedstat").read_text().split()[0]) / 1e6
        sleeps += int(re.findall(r"\bvoluntary_ctxt_switches:\s*(\d+)", (thread / "status").read_text())[0])
    return cpu_ms, sleeps


def cost(cluster: LocalCluster, seconds: float) -> tuple[dict[str, float], dict[str, float]]:
    """Return the milliseconds of CPU time and the wake-ups of each process, per second."""
    pids = processes(cluster)
    before, began_s = {name: usage(pid) for name, pid in pids.items()}, time.monotonic()
    time.sleep(seconds)  # the time that is measured
    after, elapsed_s = {name: usage(pid) for name, pid in pids.items()}, time.monotonic() - began_s
    return (
        {name: round((after[name][0] - before[name][0]) / elapsed_s, 2) for name in pids},
        {name: round((after[name][1] - before[name][1]) / elapsed_s, 1) for name in pids},
    )


def timed_get(kv: Client, key: str) -> float:
    """Return how long a get takes, in milliseconds."""
    began_s = time.perf_counter()
    assert kv.get(key) == "value"
    return 1000 * (time.perf_counter() - began_s)


def wakings(kv: Client, times: int, pause_s: float) -> tuple[list[float], list[float]]:
    """Return the latency of each first get after a pause, and the median of the gets that follow it, in
    milliseconds.
    """
    first_ms, next_ms = [], []
    for number in range(times):
        time.sleep(pause_s)  # the pause whose effect is measured
        first_ms.append(round(timed_get(kv, f"key{number}"), 2))
        next_ms.append(round(statistics.median(timed_get(kv, f"key{number}") for _ in range(NEXT_GETS)), 2))
    return first_ms, next_ms


@experiment(__doc__)
@click.option("--nodes", default=5, show_default=True)
@click.option("--copies", default=3, show_default=True)
@click.option("--seconds", default=20.0, show_default=True, help="For how long the idle cluster is measured.")
@click.option("--pause", default=10.0, show_default=True, help="Seconds without a call, first and before each get.")
@click.option("--gets", default=6, show_default=True, help="How many times the cluster is woken up.")
@click.option("--wal", is_flag=True, help="Give the nodes a data directory.")
@click.option("--secret", is_flag=True, help="Give the cluster a secret.")
@announced(lambda seconds, pause, gets, **_: seconds + (1 + gets) * pause + 5)
def main(nodes: int, copies: int, seconds: float, pause: float, gets: int, wal: bool, secret: bool) -> None:
    with (
        tempfile.TemporaryDirectory() as directory,
        LocalCluster(
            nodes=nodes, replicas=copies, shards=1024, data_dir=directory if wal else None, secure=secret
        ) as cluster,
        cluster.client() as kv,
    ):
        kv.mput({f"key{number}": "value" for number in range(max(gets, KEYS))})
        kv.mput({f"expiring{number}": "value" for number in range(KEYS)}, ttl_s=86_400)
        time.sleep(pause)
        by_process, wakeups = cost(cluster, seconds)
        first_ms, next_ms = wakings(kv, gets, pause)
    total = round(sum(by_process.values()), 1)
    for name, taken in by_process.items():
        print(f"  {name:10} {taken:6.2f} ms of CPU time and {wakeups[name]:5.1f} wake-ups per second")
    print(f"  {'together':10} {total:6.2f}{sum(wakeups.values()):25.1f}")
    if gets:
        first, following = statistics.median(first_ms), statistics.median(next_ms)
        print(f"  a get after {pause:g} s of silence takes {first:.2f} ms, those after it {following:.2f} ms (medians)")
    record(
        "idle",
        key=("wal", "secret"),
        nodes=nodes,
        copies=copies,
        seconds=seconds,
        pause_s=pause,
        wal=wal,
        secret=secret,
        wakeups_per_s=wakeups,
        ms_per_s=by_process,
        total_ms_per_s=total,
        first_get_ms=first_ms,
        next_get_ms=next_ms,
    )


if __name__ == "__main__":
    main()
