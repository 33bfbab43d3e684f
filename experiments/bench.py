"""Run the experiments, and then write the benchmarks page, the README's headline figures, the figures and the report.

This is `make bench`. It takes 45 to 90 minutes on two cores, and the machine must be otherwise idle. With NAMES,
only those experiments run. A failure does not stop the others; the summary at the end lists it, and the exit status
is 1. The summary also lists the regression limits that were missed, which do not affect the exit status. An experiment
that records nothing keeps its previous results.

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
from experiments.shared.progress import EXPECTED_VARIABLE, about
from experiments.shared.record import RECORD, RESULTS, ROOT
from experiments.shared.verdict import MISSED_FILE_VARIABLE, MISSED_STATUS


class Script(NamedTuple):
    """One step."""

    command: str
    """A script in experiments/ with its arguments."""
    expected_s: int
    """How long it takes on two slow, idle cores. The summary shows it beside the actual time."""
    timeout_s: int


EXPERIMENTS: Final[dict[str, list[Script]]] = {
    "throughput": [Script("speed/throughput.py --runs 5", 650, 1200)],
    "peers": [Script("speed/peers.py", 140, 500), Script("speed/peers.py --slow-sync", 120, 500)],
    "calls": [Script("speed/calls.py", 170, 700)],
    "floor": [Script("speed/floor.py", 25, 120)],
    "latency": [Script("latency/latency.py", 100, 180)],
    "balancing": [Script("latency/balancing.py --runs 3", 110, 400)],
    "acknowledgement": [Script("failures/acknowledgement.py --deaths 3", 55, 140)],
    "striping": [Script("failures/striping.py", 40, 140)],
    "elasticity": [Script("elasticity/elasticity.py --keys 100000 --trials 1", 35, 100)],
    "planned_changes": [
        Script(f"elasticity/planned_changes.py --callers {callers}", 150, 900) for callers in (1, 4, 100)
    ],
    "replicas": [
        Script(f"elasticity/replicas.py --keys {keys} --callers {callers}", usual_s, 900)
        for keys, usual_s in ((1000, 10), (1_000_000, 90))
        for callers in (1, 4, 100)
    ],
    "maintenance": [Script("elasticity/maintenance.py", 135, 400)],
    "resharding": [Script("elasticity/resharding.py", 200, 400)],
    "cutover": [Script("elasticity/cutover.py", 90, 300)],
    "cached_reads": [Script("speed/cached_reads.py", 140, 400)],
    "gateway": [Script("gateway/speed.py --rounds 3", 70, 400)],
    "celery": [Script("frameworks/celery_tasks.py --part speed --rounds 3", 35, 200)],
    "workers": [Script("speed/workers.py", 410, 900)],
    "libraries": [Script("gateway/libraries.py", 220, 600)],
    "contention": [
        Script(
            "speed/contention.py --part callers --workload worker --workload lock --callers 32 --callers 512", 150, 400
        ),
        Script("speed/contention.py --part overload --workload order", 40, 200),
    ],
    "failover": [
        Script("failures/failover.py --part trials --kills 9 --stops 3 --partitions 3", 90, 220),
        Script("failures/failover.py --part timeline", 55, 150),
    ],
    "joint": [Script("speed/joint.py", 240, 600)],
    "growing": [Script("elasticity/growing.py --no-kill", 580, 1500)],
    "busy_machine": [Script("failures/busy_machine.py", 400, 900)],
    "memory": [
        Script("memory/memory.py --part bytes --keys 500000", 35, 120),
        Script("memory/memory.py --part eviction --accesses 80000", 35, 200),
    ],
    "items": [Script("memory/items.py", 25, 120)],
    "collections": [Script("speed/collection_sizes.py --part largest --items 100000 --rounds 3", 20, 200)],
    "many_keys": [
        Script("memory/many_keys.py --rounds 3", 345, 600),
        Script(
            "memory/many_keys.py --part latency --size 1000000 "
            "--step dbsize --step keys --step scan --step dump --step flush",
            195,
            900,
        ),
    ],
    "backup_delay": [Script("latency/backup_delay.py --keys 300000", 60, 200)],
    "restore_points": [
        Script("memory/restore_points.py --keys 100000", 160, 400),
        Script("memory/restore_points.py", 210, 700),
    ],
    "large_shard": [Script("memory/large_shard.py --keys 100000", 105, 300)],
    "idle": [Script("latency/idle.py --gets 0 --seconds 10 --wal --secret", 25, 60)],
    "scale": [Script("elasticity/scale.py", 50, 200)],
    "balance": [Script("elasticity/balance.py", 15, 60)],
    "cleanup": [Script("memory/cleanup.py --seconds 2 --runs 1", 40, 100)],
    "retries": [Script("failures/retries.py", 25, 100)],
    "respawn": [Script("failures/respawn.py --trials 4", 65, 300)],
    "stress": [
        Script("latency/stress.py --duration 10s", 15, 45),
        Script(
            "latency/stress.py --duration 10s --get-qps 600 --set-qps 200 --ttl 0.5s --num-keys 1000 --churn", 15, 45
        ),
        Script(
            "latency/stress.py --duration 20s --get-qps 600 --set-qps 200 --ttl 5s --num-keys 1000 --withhold", 25, 60
        ),
    ],
}
"""By the name of the file in results/ that the steps write."""
DOCUMENTS: Final[list[Script]] = [
    Script("benchmarks_page.py", 2, 30),
    Script("notebooks/figures.py", 15, 120),
    Script("notebooks/run.py", 10, 180),
    Script("report.py", 3, 60),
]
STOP_S: Final = 10.0
"""How long a script may take to stop its clusters after an interrupt."""


class Outcome(NamedTuple):
    """How a step has ended."""

    script: Script
    took_s: float
    failure: str
    """Why the step failed, or "" if it succeeded."""
    missed: list[str]
    """The regression limits that it missed, with their figures."""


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


class Schedule:
    """Runs the steps, and says before each how many are left and how long they take."""

    def __init__(self, scripts: list[Script]) -> None:
        self._scripts = scripts
        self.outcomes: list[Outcome] = []

    def run(self, script: Script, *options: str) -> None:
        """Run the next step, and add its outcome."""
        done = len(self.outcomes)
        left_s = sum(later.expected_s for later in self._scripts[done:])
        click.echo(f"\n== step {done + 1} of {len(self._scripts)}, {about(left_s)} left: {script.command}", err=True)
        words = [*f"experiments/{script.command}".split(), *options]
        began_s = time.monotonic()
        with tempfile.NamedTemporaryFile("r", encoding="utf-8") as missed:
            variables = {MISSED_FILE_VARIABLE: missed.name, EXPECTED_VARIABLE: str(script.expected_s)}
            failure = execute(words, variables, script.timeout_s)
            self.outcomes.append(Outcome(script, time.monotonic() - began_s, failure, missed.read().splitlines()))


def run_experiment(name: str, schedule: Schedule) -> None:
    """Run the steps of an experiment on an empty results file, so that no line of an earlier run remains."""
    file = RESULTS / f"{name}.jsonl"
    previous = file.read_bytes() if file.exists() else None
    file.unlink(missing_ok=True)
    try:
        for script in EXPERIMENTS[name]:
            schedule.run(script, RECORD)
    finally:
        if previous is not None and not file.exists():
            file.write_bytes(previous)


def summarise(outcomes: list[Outcome]) -> None:
    """Print the expected and the actual time of each step, the failures, and the missed regression limits."""
    click.echo("\nexpected   actual")
    for script, took_s, failure, _ in outcomes:
        remark = f"  FAILED: {failure}" if failure else ""
        click.echo(f"{script.expected_s:6} s {took_s:6.0f} s  {script.command}{remark}")
    expected_s = sum(outcome.script.expected_s for outcome in outcomes)
    total_s = sum(outcome.took_s for outcome in outcomes)
    failed = [outcome for outcome in outcomes if outcome.failure]
    click.echo(f"{expected_s:6} s {total_s:6.0f} s  in total, {len(failed)} failed")
    if missed := [f"  {outcome.script.command}: {text}" for outcome in outcomes for text in outcome.missed]:
        click.echo("\n".join(["\nMissed regression limits:", *missed]))


@click.command(help=__doc__)
@click.argument("names", nargs=-1, type=click.Choice(list(EXPERIMENTS)), metavar="[NAMES]...")
def main(names: tuple[str, ...]) -> None:
    names = names or tuple(EXPERIMENTS)
    scripts = [script for name in names for script in EXPERIMENTS[name]] + DOCUMENTS
    expected_s = sum(script.expected_s for script in scripts)
    click.echo(f"These {len(scripts)} steps take {about(expected_s)} on two idle cores.", err=True)
    schedule = Schedule(scripts)
    for name in names:
        run_experiment(name, schedule)
    for script in DOCUMENTS:
        schedule.run(script)
    summarise(schedule.outcomes)
    sys.exit(1 if any(outcome.failure for outcome in schedule.outcomes) else 0)


if __name__ == "__main__":
    main()
