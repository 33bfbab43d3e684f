"""Measure what a container's health check costs, in percent of one core.

The script runs the check, and `zkv admin ready` for comparison, against an idle `zkv start` with one node. It also
compares the CPU time of that cluster with and without reports. Exit status 1 means that the checks and the reports
together take 1 % of a core or more. The engine's own work for starting a check is not included. Nothing is recorded.

\b
    python experiments/latency/health_check.py
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import click
import psutil

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.latency.idle import usage
from experiments.shared.progress import announced
from experiments.shared.record import ROOT
from zkv.runtime.health import check

CHECK: Final = (sys.executable, "-I", "-S", check.__file__)
READY: Final = (sys.executable, "-m", "zkv", "admin", "ready")
START: Final = (sys.executable, "-m", "zkv", "start", "--nodes=1", "--port=0", "--no-gateway")
SETTLE_S: Final = 8.0
"""The time in which a cluster enters idle mode."""
RUNS: Final = 9
LIMIT_PERCENT: Final = 1.0


@contextmanager
def idle_cluster(*, with_reports: bool) -> Iterator[tuple[int, dict[str, str]]]:
    """Yield the pid of the launcher, and the environment in which commands find it."""
    with tempfile.TemporaryDirectory() as directory:
        variables = os.environ | {"ZKV_RUN_DIR": f"{directory}/run"}
        variables[check.HEALTH_FILE_ENV] = f"{directory}/health" if with_reports else ""
        with subprocess.Popen(START, cwd=ROOT, env=variables, stdout=subprocess.PIPE) as launcher:
            try:
                assert launcher.stdout is not None
                launcher.stdout.readline()
                time.sleep(SETTLE_S)
                yield launcher.pid, variables
            finally:
                launcher.terminate()
                launcher.communicate()


def cluster_ms_per_s(launcher_pid: int, seconds: float) -> float:
    """Return the CPU time of a launcher and its children."""
    pids = [launcher_pid, *(child.pid for child in psutil.Process(launcher_pid).children())]
    before_ms = sum(usage(pid)[0] for pid in pids)
    time.sleep(seconds)  # the time that is measured
    return (sum(usage(pid)[0] for pid in pids) - before_ms) / seconds


def command_ms(command: tuple[str, ...], variables: dict[str, str]) -> float:
    """Return the CPU time of one run of a command, which must succeed."""
    with subprocess.Popen(command, cwd=ROOT, env=variables, stdout=subprocess.DEVNULL) as process:
        _, process.returncode, used = os.wait4(process.pid, 0)
    if process.returncode:
        raise click.ClickException(f"{' '.join(command)} has failed")
    return 1000 * (used.ru_utime + used.ru_stime)


@click.command(help=__doc__)
@click.option("--interval", "interval_s", default=5.0, show_default=True, help="Seconds between two checks.")
@click.option("--seconds", default=20.0, show_default=True, help="For how long each cluster is measured.")
@announced(lambda seconds, **_: 2 * (seconds + SETTLE_S) + 10)
def main(interval_s: float, seconds: float) -> None:
    with idle_cluster(with_reports=False) as (pid, _):
        plain_ms_per_s = cluster_ms_per_s(pid, seconds)
    with idle_cluster(with_reports=True) as (pid, variables):
        reports_ms_per_s = cluster_ms_per_s(pid, seconds) - plain_ms_per_s
        check_ms = statistics.median(command_ms(CHECK, variables) for _ in range(RUNS))
        ready_ms = statistics.median(command_ms(READY, variables) for _ in range(RUNS))
    check_percent = check_ms / interval_s / 10
    reports_percent = reports_ms_per_s / 10
    print(f"the check        {check_percent:5.2f} % of a core, {check_ms:.1f} ms each")
    print(f"the reports      {reports_percent:5.2f} %")
    print(f"zkv admin ready  {ready_ms / interval_s / 10:5.2f} %, {ready_ms:.1f} ms each")
    sys.exit(check_percent + reports_percent >= LIMIT_PERCENT)


if __name__ == "__main__":
    main()
