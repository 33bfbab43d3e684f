"""Run the experiments, and then write the benchmarks page, the README's headline figures, the figures and the report.

This is `make bench`. It takes about 80 minutes on two cores, and the machine must be otherwise idle. With NAMES,
only those experiments run. A failure does not stop the others; the summary at the end lists it, and the exit status
is 1. The summary also lists the speed targets that were missed, which do not affect the exit status. An experiment that
records nothing keeps its previous results.

\b
    python experiments/bench.py
    python experiments/bench.py calls failover
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import click

sys.path.insert(0, str(Path(__file__).parents[1]))  # import from this repository, not from an installed zkv
from experiments.shared.record import RECORD, RESULTS, ROOT
from experiments.shared.verdict import MISSED_FILE_VARIABLE, MISSED_STATUS

Script = tuple[str, int]
"""A script in experiments/ with its arguments, and its timeout in seconds, which is well above its usual duration."""

EXPERIMENTS: Final[dict[str, list[Script]]] = {
    "throughput": [("speed/throughput.py --runs 5", 1200)],
    "calls": [("speed/calls.py", 1000)],
    "floor": [("speed/floor.py", 120)],
    "latency": [("latency/latency.py", 180)],
    "balancing": [("latency/balancing.py --runs 3", 400)],
    "acknowledgement": [("failures/acknowledgement.py --deaths 3", 140)],
    "striping": [("failures/striping.py", 140)],
    "elasticity": [("elasticity/elasticity.py --keys 100000 --trials 1", 100)],
    "planned_changes": [(f"elasticity/planned_changes.py --callers {callers}", 900) for callers in (1, 4, 100)],
    "maintenance": [("elasticity/maintenance.py", 400)],
    "resharding": [("elasticity/resharding.py", 400)],
    "deployments": [("speed/deployments.py", 150)],
    "cached_reads": [("speed/cached_reads.py", 400)],
    "gateway": [("gateway/speed.py --rounds 3", 400)],
    "celery": [("frameworks/celery_tasks.py --part speed --rounds 3", 200)],
    "workers": [("speed/workers.py", 900)],
    "libraries": [("gateway/libraries.py", 600)],
    "contention": [
        ("speed/contention.py --part callers --workload worker --workload lock --callers 32 --callers 512", 400),
        ("speed/contention.py --part overload --workload order", 100),
    ],
    "failover": [
        ("failures/failover.py --part trials --kills 9 --stops 3 --partitions 3", 220),
        ("failures/failover.py --part timeline", 150),
    ],
    "memory": [
        ("memory/memory.py --part bytes --keys 500000", 120),
        ("memory/memory.py --part eviction --accesses 80000", 200),
    ],
    "items": [("memory/items.py", 120)],
    "collections": [("speed/collection_sizes.py --part largest --items 100000 --rounds 3", 200)],
    "many_keys": [
        ("memory/many_keys.py --rounds 3", 600),
        (
            "memory/many_keys.py --part latency --size 1000000 "
            "--step dbsize --step keys --step scan --step dump --step flush",
            900,
        ),
    ],
    "backup_delay": [("latency/backup_delay.py --keys 300000", 200)],
    "large_shard": [("memory/large_shard.py --keys 100000", 300)],
    "idle": [("latency/idle.py --gets 0 --seconds 10 --wal --secret", 60)],
    "scale": [("elasticity/scale.py", 200)],
    "balance": [("elasticity/balance.py", 60)],
    "cleanup": [("memory/cleanup.py --seconds 2 --runs 1", 100)],
    "retries": [("failures/retries.py", 100)],
    "respawn": [("failures/respawn.py --trials 4", 300)],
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


class Outcome(NamedTuple):
    """How a step has ended."""

    command: str
    took_s: float
    failure: str
    """Why the step failed, or "" if it succeeded."""
    missed: list[str]
    """The speed targets that it missed, with their figures."""


def execute(words: list[str], variables: dict[str, str], timeout_s: int) -> str:
    """Run a script, and return why it failed, or "" if it succeeded."""
    command = [sys.executable, *words]
    process = subprocess.Popen(command, cwd=ROOT, env=os.environ | variables, stdin=subprocess.DEVNULL, process_group=0)
    try:
        return "" if process.wait(timeout_s) in (0, MISSED_STATUS) else f"exit status {process.returncode}"
    except subprocess.TimeoutExpired:
        return f"timed out after {timeout_s} s"
    finally:
        if process.poll() is None:
            process.send_signal(signal.SIGINT)
            with suppress(subprocess.TimeoutExpired):
                process.wait(STOP_S)
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


def run(step: Script, *options: str) -> Outcome:
    command, timeout_s = step
    click.echo(f"\n== {command}")
    began_s = time.monotonic()
    with tempfile.NamedTemporaryFile("r", encoding="utf-8") as missed:
        failure = execute([*f"experiments/{command}".split(), *options], {MISSED_FILE_VARIABLE: missed.name}, timeout_s)
        return Outcome(command, time.monotonic() - began_s, failure, missed.read().splitlines())


def run_experiment(name: str) -> list[Outcome]:
    """Run the steps of an experiment on an empty results file, so that no line of an earlier run remains."""
    file = RESULTS / f"{name}.jsonl"
    previous = file.read_bytes() if file.exists() else None
    file.unlink(missing_ok=True)
    try:
        return [run(step, RECORD) for step in EXPERIMENTS[name]]
    finally:
        if previous is not None and not file.exists():
            file.write_bytes(previous)


@click.command(help=__doc__)
@click.argument("names", nargs=-1, type=click.Choice(list(EXPERIMENTS)), metavar="[NAMES]...")
def main(names: tuple[str, ...]) -> None:
    outcomes = [outcome for name in names or EXPERIMENTS for outcome in run_experiment(name)]
    outcomes += map(run, DOCUMENTS)
    click.echo()
    for command, took_s, failure, _ in outcomes:
        click.echo(f"{took_s:5.0f} s  {command}{f'  FAILED: {failure}' if failure else ''}")
    failures = sum(bool(outcome.failure) for outcome in outcomes)
    click.echo(f"{sum(outcome.took_s for outcome in outcomes):5.0f} s  in total, {failures} failed")
    if missed := [f"  {outcome.command}: {text}" for outcome in outcomes for text in outcome.missed]:
        click.echo("\n".join(["\nMissed speed targets:", *missed]))
    sys.exit(1 if failures else 0)


if __name__ == "__main__":
    main()
