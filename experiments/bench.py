"""Run the experiments, and then write the benchmarks page, the README's headline figures, the figures and the report.

This is `make bench`. It takes over two hours on two cores, and the machine must be otherwise idle. With NAMES,
only those experiments run. A failure does not stop the others; the summary at the end lists it, and the exit status
is 1. An experiment that records nothing keeps its previous results.

\b
    python experiments/bench.py
    python experiments/bench.py compare failover
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

import click

sys.path.insert(0, str(Path(__file__).parents[1]))  # import from this repository, not from an installed zkv
from experiments.shared.record import RESULTS, ROOT

Script = tuple[str, int]
"""A script in experiments/ with its arguments, and its timeout in seconds, which is well above its usual duration."""

EXPERIMENTS: Final[dict[str, list[Script]]] = {
    "compare": [("speed/compare.py", 300)],
    "deployed": [("speed/deployed.py", 800)],
    "cached_reads": [("speed/cached_reads.py", 600)],
    "users": [("speed/users.py", 400)],
    "transactions": [("speed/transactions.py", 400)],
    "contention": [("speed/contention.py", 1500)],
    "waiting": [("speed/waiting.py", 600)],
    "idle_workers": [("speed/idle_workers.py", 400)],
    "collections": [("speed/collection_costs.py", 600), ("speed/collection_sizes.py", 600)],
    "groups": [("speed/groups.py", 600), ("speed/group_sizes.py", 600)],
    "group_workers": [("failures/group_workers.py", 1800)],
    "celery": [("frameworks/celery_tasks.py --part speed", 400), ("frameworks/celery_tasks.py --part faults", 900)],
    "gateway": [("gateway/speed.py", 1200), ("gateway/faults.py --jobs 1000", 2400)],
    "gateway_workers": [
        ("gateway/workers.py --nodes 2", 1800),
        ("gateway/workers.py --redis", 900),
        ("gateway/workers.py --library celery --library bullmq --nodes 2 --outage kill --jobs 150 --outage-s 8", 400),
    ],
    "one_shard": [
        ("gateway/speed.py --part namespaces", 400),
        ("speed/contention.py --part namespaces --seconds 1", 300),
    ],
    "throughput": [("speed/throughput.py", 700)],
    "durability": [("speed/durability.py", 70)],
    "latency": [("latency/latency.py --seconds 0.7", 180)],
    "failover": [("failures/failover.py --part trials", 220), ("failures/failover.py --part timeline", 150)],
    "recovery": [("failures/recovery.py --keys 300000", 130)],
    "memory": [("memory/memory.py --part bytes", 120), ("memory/memory.py --part eviction --accesses 80000", 200)],
    "full_cache": [("memory/full_cache.py", 1200)],
    "large_shard": [("memory/large_shard.py", 900)],
    "backup_delay": [("latency/backup_delay.py", 400)],
    "quotas": [("memory/quotas.py", 300)],
    "top": [("speed/top.py", 400)],
    "idle": [("latency/idle.py --gets 0", 60), ("latency/idle.py --gets 0 --wal --secret", 60)],
    "scale": [("elasticity/scale.py", 130)],
    "balance": [("elasticity/balance.py", 60)],
    "cleanup": [("memory/cleanup.py --seconds 2 --runs 1", 100)],
    "balancing": [("latency/balancing.py --runs 3 --seconds 0.3", 130)],
    "retries": [("failures/retries.py", 100)],
    "acknowledgement": [("failures/acknowledgement.py --puts 2000 --deaths 3", 110)],
    "striping": [("failures/striping.py", 110)],
    "respawn": [("failures/respawn.py --trials 6", 300)],
    "elasticity": [("elasticity/elasticity.py --keys 100000 --trials 1", 100)],
    "stress": [
        ("latency/stress.py --duration 10s", 45),
        ("latency/stress.py --duration 10s --get-qps 600 --set-qps 200 --ttl 0.5s --num-keys 1000 --churn", 45),
    ],
}
"""By the name of the file in results/ that the steps write."""
DOCUMENTS: Final[list[Script]] = [
    ("benchmarks_page.py", 30),
    ("notebooks/figures.py", 120),
    ("notebooks/run.py", 180),
    ("report.py", 60),
]
STOP_S: Final = 10.0
"""How long a script may take to stop its clusters after an interrupt."""


def run(step: Script) -> tuple[str, float, str]:
    """Run a step. Return its command, its duration in seconds, and why it failed, or "" if it succeeded."""
    command, timeout_s = step
    click.echo(f"\n== {command}")
    began_s = time.monotonic()
    words = [sys.executable, *f"experiments/{command}".split()]
    process = subprocess.Popen(words, cwd=ROOT, stdin=subprocess.DEVNULL, process_group=0)
    try:
        failure = f"exit status {process.returncode}" if process.wait(timeout_s) else ""
    except subprocess.TimeoutExpired:
        failure = f"timed out after {timeout_s} s"
    finally:
        if process.poll() is None:
            process.send_signal(signal.SIGINT)
            with suppress(subprocess.TimeoutExpired):
                process.wait(STOP_S)
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
    return command, time.monotonic() - began_s, failure


def run_experiment(name: str) -> list[tuple[str, float, str]]:
    """Run the steps of an experiment on an empty results file, so that no line of an earlier run remains."""
    file = RESULTS / f"{name}.jsonl"
    previous = file.read_bytes() if file.exists() else None
    file.unlink(missing_ok=True)
    try:
        return [run(step) for step in EXPERIMENTS[name]]
    finally:
        if previous is not None and not file.exists():
            file.write_bytes(previous)


@click.command(help=__doc__)
@click.argument("names", nargs=-1, type=click.Choice(list(EXPERIMENTS)), metavar="[NAMES]...")
def main(names: tuple[str, ...]) -> None:
    outcomes = [outcome for name in names or EXPERIMENTS for outcome in run_experiment(name)]
    outcomes += map(run, DOCUMENTS)
    click.echo()
    for command, took_s, failure in outcomes:
        click.echo(f"{took_s:5.0f} s  {command}{f'  FAILED: {failure}' if failure else ''}")
    failures = sum(bool(failure) for *_, failure in outcomes)
    click.echo(f"{sum(took_s for _, took_s, _ in outcomes):5.0f} s  in total, {failures} failed")
    sys.exit(1 if failures else 0)


if __name__ == "__main__":
    main()
