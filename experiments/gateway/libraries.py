"""Compare how Redis libraries behave while a cluster is paused, and while Redis is paused.

Each library has its default timeouts, and RQ has its own prefix for keys. One
producer adds jobs at a steady rate, and the pause begins after a third of them. workers.py describes the counts.

A library that is missing is skipped. These commands install all of them, and run the comparison:

\b
    sudo apt install redis-server ruby-sidekiq
    pip install --target DIRECTORY 'apscheduler<4' django-cacheops taskiq taskiq-redis saq huey rq
    python experiments/gateway/libraries.py --path DIRECTORY

Exit status 1 if a kind of failure occurs only on the gateway, or more than twice as often as on Redis. Some failures
depend on the command that the pause interrupts, so confirm a difference with more `--rounds`.
"""

from __future__ import annotations

import shutil
import sys
from collections import Counter
from pathlib import Path
from typing import Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.gateway import workers
from experiments.gateway.workers import JOBS_PACKAGE, Library, python_library
from experiments.shared.progress import announced, steps
from experiments.shared.record import experiment, record
from tests.support.processes import Children
from zkv.launcher.spec import HOLD_MODES

JOBS: Final = 45
SETTINGS: Final = "INTERVAL_S=0.05", "RQ_KEY_PREFIX=shop"
_SIDEKIQ: Final = str(Path(__file__).parent / "jobs" / "with_sidekiq.rb")
LIBRARIES: Final = {
    "sidekiq": Library(("sidekiq", "--version"), ("sidekiq", "--require", _SIDEKIQ), ("ruby", _SIDEKIQ)),
    "apscheduler": python_library("apscheduler"),
    "cacheops": python_library("cacheops", distribution="django-cacheops"),
    "taskiq": python_library("taskiq", "taskiq", "worker", "--workers=1", f"{JOBS_PACKAGE}.with_taskiq:broker"),
    "saq": python_library("saq", "saq", f"{JOBS_PACKAGE}.with_saq.settings"),
    "huey": python_library("huey", "huey.bin.huey_consumer", f"{JOBS_PACKAGE}.with_huey.huey"),
    "rq": workers.LIBRARIES["rq"],
}


def failures_in_pause(
    library: Library, path: str | None, hold: str | None, pause_s: float, stall_s: float
) -> Counter[str]:
    """Run one trial, on Redis if `hold` is None. Count its failures, and the producer's errors by their classes."""
    with (
        Children() as children,
        workers.gateway_server(children, 3, hold) if hold else workers.redis_server(children) as server,
    ):
        trial = workers.Trial(children, library, [*workers.environment_for(server.url, 1, path), *SETTINGS], stall_s)
        result = trial.run(JOBS, server.outages["pause"](), pause_s)
        failures = {kind: result[kind] for kind in ("lost", "ran_twice", "worker_exits", "worker_hangs")}
        return Counter(**failures, never_added=JOBS - result["accepted"]) + trial.errors()


@experiment(__doc__)
@click.option("--library", "names", type=click.Choice(list(LIBRARIES)), multiple=True, help="The default is all.")
@click.option(
    "--path",
    type=click.Path(exists=True, file_okay=False, resolve_path=True),
    envvar="LIBRARIES_PATH",
    show_envvar=True,
    help="Where the libraries are.",
)
@click.option("--hold", type=click.Choice(HOLD_MODES), default="always", show_default=True)
@click.option("--pause-s", type=click.FloatRange(min=0), default=8.0, show_default=True)
@click.option(
    "--stall-s", type=click.FloatRange(min=1), default=30.0, show_default=True, help="How long a job may be late."
)
@click.option("--rounds", type=click.IntRange(min=1), default=1, show_default=True)
@announced(220)
def main(names: tuple[str, ...], path: str | None, hold: str, pause_s: float, stall_s: float, rounds: int) -> None:
    if shutil.which("redis-server") is None:
        raise click.UsageError("the comparison needs the program redis-server")
    has_failed = False
    for name in steps("library", names or LIBRARIES):
        if (version := LIBRARIES[name].version(path)) is None:
            click.echo(f"{name} is skipped, because it is not installed (see --help)")
            continue
        redis, gateway = Counter[str](), Counter[str]()
        for _ in range(rounds):
            redis += failures_in_pause(LIBRARIES[name], path, None, pause_s, stall_s)
            gateway += failures_in_pause(LIBRARIES[name], path, hold, pause_s, stall_s)
        worse = sorted(kind for kind in gateway if gateway[kind] > 2 * redis[kind])
        click.echo(f"{name}: Redis {dict(redis)}, gateway {dict(gateway)}, worse on the gateway {worse}")
        record(
            "libraries",
            key=("library", "hold", "pause_s"),
            library=name,
            version=version,
            hold=hold,
            pause_s=pause_s,
            rounds=rounds,
            jobs=JOBS * rounds,
            redis=redis,
            gateway=gateway,
        )
        has_failed |= bool(worse)
    sys.exit(has_failed)


if __name__ == "__main__":
    main()
