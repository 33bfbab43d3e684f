"""Run the workers of Celery, RQ, arq and BullMQ through an outage of the whole cluster, or of Redis.

Each library has its default settings, one worker and many concurrent producers. When the producers have added a third
of the jobs, the manager and all nodes are paused, or killed and later started again. The gateway keeps running. A job
is lost if its producer got no error and it never ran. A worker that exits is replaced after the outage, as a supervisor
would do. A job of BullMQ runs twice if it was active during an outage that outlasts its lock of 30 s, also with Redis.

arq needs an older redis-py than the other libraries, so install it with `pip install --target DIRECTORY arq`, and name
the directory in `--arq-path` or ARQ_PATH. BullMQ must be in NODE_PATH. A library that is missing is skipped.

\b
    python experiments/gateway/workers.py
    python experiments/gateway/workers.py --redis
    python experiments/gateway/workers.py --library celery --outage kill --jobs 100 --outage-s 8

Exit status 1 if a worker of the gateway exited or a job was lost during a pause. With Redis too, a kill ends some
workers.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.gateway.processes import start_gateway
from experiments.shared.clusters import UNSYNCED
from experiments.shared.progress import announced, steps
from experiments.shared.record import ROOT
from tests.support.processes import Children, free_ports
from zkv import LocalCluster
from zkv.launcher.ports import HOST

SHARDS: Final = 4
STEP_S: Final = 0.02
STALL_S: Final = 90.0
"""A run ends when nothing has happened for this long. BullMQ takes a minute to find a job that has lost its worker."""
JOBS_PACKAGE: Final = "experiments.gateway.jobs"
_PYTHON: Final = sys.executable, "-m"
_BULLMQ: Final = "node", str(Path(__file__).parent / "jobs" / "with_bullmq.js")


class Library(NamedTuple):
    """The commands for one library."""

    probe: tuple[str, ...]
    """Prints the version of the library, or fails if that is not installed."""
    worker: tuple[str, ...]
    """Empty if the producer runs the jobs itself."""
    producer: tuple[str, ...]

    def version(self, path: str | None) -> str | None:
        """Return the installed version, or None. `path` has further Python packages."""
        done = subprocess.run([*environment_for("", 1, path), *self.probe], capture_output=True, text=True, check=False)
        return None if done.returncode else done.stdout.split()[-1]


def python_library(name: str, *worker: str, distribution: str = "") -> Library:
    """Return a library whose producer is in jobs/. `worker` is a module and its arguments."""
    probe = sys.executable, "-c", f"from importlib.metadata import version; print(version({distribution or name!r}))"
    return Library(probe, worker and (*_PYTHON, *worker), (*_PYTHON, f"{JOBS_PACKAGE}.with_{name}"))


LIBRARIES: Final = {
    "celery": python_library("celery", "celery", "--app", f"{JOBS_PACKAGE}.with_celery", "worker"),
    "rq": python_library("rq", "rq.cli", "worker"),
    "arq": python_library("arq", "arq", f"{JOBS_PACKAGE}.with_arq.WorkerSettings"),
    "bullmq": Library(("node", "-p", "require('bullmq/package.json').version"), (*_BULLMQ, "worker"), _BULLMQ),
}


class Server(NamedTuple):
    """A running gateway or Redis."""

    url: str
    outages: dict[str, Callable[[], AbstractContextManager[None]]]
    """The kind of outage -> a context manager, during whose block the outage lasts."""


@contextmanager
def gateway_server(children: Children, nodes: int, hold: str = "always") -> Iterator[Server]:
    """Yield a gateway whose cluster keeps its data on disk."""
    manager_port, port = free_ports(2)

    def start() -> LocalCluster:
        data_dir = children.directory / "data"
        return clusters.enter_context(
            LocalCluster(nodes, shards=SHARDS, port=manager_port, data_dir=data_dir, manager_restart=False, **UNSYNCED)
        )

    @contextmanager
    def pause() -> Iterator[None]:
        cluster.pause(*names)
        try:
            yield
        finally:
            cluster.resume(*names)

    @contextmanager
    def kill() -> Iterator[None]:
        cluster.kill(*names)
        cluster.close()
        yield
        start()

    with ExitStack() as clusters:
        cluster = start()
        names = ["manager", *cluster.names]
        start_gateway(children, "gateway", cluster.manager, port, f"--hold={hold}")
        yield Server(f"redis://{HOST}:{port}", {"pause": pause, "kill": kill})


@contextmanager
def redis_server(children: Children) -> Iterator[Server]:
    """Yield a Redis that has an append-only file."""
    (port,) = free_ports(1)
    command = ["redis-server", "--bind", HOST, "--port", str(port), "--save", "", "--appendonly", "yes"]
    process = children.start_listening("redis", command, port)

    @contextmanager
    def pause() -> Iterator[None]:
        process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            process.send_signal(signal.SIGCONT)

    @contextmanager
    def kill() -> Iterator[None]:
        process.kill()
        process.wait()
        yield
        children.start_listening("redis", command, port)

    yield Server(f"redis://{HOST}:{port}", {"pause": pause, "kill": kill})


def environment_for(url: str, producers: int, path: str | None = None) -> list[str]:
    """Return the beginning of a command that starts a worker or producer. `path` has further Python packages."""
    paths = os.pathsep.join(filter(None, [str(ROOT), path]))
    settings = {"PYTHONPATH": paths, "PRODUCERS": producers, "REDIS_URL": url, "RQ_REDIS_URL": url}
    settings["TMPDIR"] = "."  # a worker that is killed leaves its files, and the working directory is removed
    return ["env", *(f"{name}={value}" for name, value in settings.items())]


class Trial:
    """The worker and the producers of one library."""

    def __init__(self, children: Children, library: Library, environment: list[str], stall_s: float = STALL_S) -> None:
        self._children, self._library, self._environment = children, library, environment
        self._stall_s, self._exits = stall_s, 0
        self._started: list[subprocess.Popen[bytes]] = []

    def run(self, jobs: int, outage: AbstractContextManager[None], outage_s: float) -> dict[str, int]:
        """Run the jobs, and return what has become of them."""
        try:
            self._worker = self._start("worker", self._library.worker) if self._library.worker else None
            if not self._runs_a_job(STALL_S):
                raise RuntimeError(f"no job runs: {self._log('worker' if self._worker else 'probe')}")
            producer = self._start("producer", (f"JOBS={jobs}", *self._library.producer))
            self._wait_until(lambda: len(self._numbers("accepted")) >= jobs / 3 and bool(self._numbers("ran")))
            with outage:
                before = {f"{name}_before_outage": len(self._numbers(name)) for name in ("accepted", "ran")}
                time.sleep(outage_s)
            self._wait_until(lambda: producer.poll() is not None and not self._lost(), self._stall_s)
            result = before | {
                "accepted": len(self._numbers("accepted")),
                "producer_errors": len(self._numbers("refused")),
                "lost": len(self._lost()),
                "ran_twice": sum(times > 1 for times in Counter(self._numbers("ran")).values()),
            }
            result["worker_hangs"] = int(not self._runs_a_job(self._stall_s))
        finally:
            self._kill_all()
        return result | {"worker_exits": self._exits}

    def errors(self) -> Counter[str]:
        """Return how often the producers have got each class of exception."""
        return Counter(self._numbers("errors"))

    def _runs_a_job(self, stall_s: float) -> bool:
        """Add one job that is not counted, and return whether it runs."""
        self._clear_lists()
        producer = self._start("probe", ("JOBS=1", *self._library.producer))
        has_run = self._wait_until(lambda: producer.poll() is not None and bool(self._numbers("ran")), stall_s)
        self._clear_lists()
        return has_run

    def _clear_lists(self) -> None:
        for name in ("accepted", "refused", "ran"):
            (self._children.directory / name).unlink(missing_ok=True)

    def _log(self, name: str) -> str:
        """Return the end of a program's output."""
        return (self._children.directory / f"{name}.log").read_text(errors="replace")[-3000:]

    def _start(self, name: str, command: tuple[str, ...]) -> subprocess.Popen[bytes]:
        self._started.append(self._children.start(name, [*self._environment, *command]))
        return self._started[-1]

    def _kill_all(self) -> None:
        """Kill the programs together with their children. A worker would take seconds to shut down."""
        for process in self._started:
            if process.poll() is None:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                process.wait()

    def _numbers(self, name: str) -> list[str]:
        file = self._children.directory / name
        return file.read_text().split() if file.exists() else []

    def _lost(self) -> set[str]:
        return set(self._numbers("accepted")) - set(self._numbers("ran"))

    def _wait_until(self, holds: Callable[[], bool], stall_s: float = STALL_S) -> bool:
        """Keep a worker running until a condition holds. Return False if the run stalls first."""
        progress, until_s = -1, 0.0
        while not holds():
            if self._worker and self._worker.poll() is not None:
                click.echo(f"The worker has exited: {self._log('worker')}", err=True)
                self._exits += 1
                self._worker = self._start("worker", self._library.worker)
            if (done := len(self._numbers("accepted")) + len(self._numbers("ran"))) != progress:
                progress, until_s = done, time.monotonic() + stall_s
            elif time.monotonic() > until_s:
                return False
            time.sleep(STEP_S)
        return True


@click.command(help=__doc__)
@click.option("--library", "names", type=click.Choice(list(LIBRARIES)), multiple=True, help="The default is all.")
@click.option("--redis", "uses_redis", is_flag=True, help="Run against Redis instead of a gateway.")
@click.option("--outage", type=click.Choice(("pause", "kill")), default="pause", show_default=True)
@click.option("--outage-s", type=click.FloatRange(min=0), default=30.0, show_default=True)
@click.option("--jobs", type=click.IntRange(min=1), default=2000, show_default=True)
@click.option("--producers", type=click.IntRange(min=1), default=32, show_default=True)
@click.option("--nodes", type=click.IntRange(min=1), default=3, show_default=True)
@click.option(
    "--arq-path",
    envvar="ARQ_PATH",
    type=click.Path(exists=True, file_okay=False, resolve_path=True),
    help="Where arq is.",
)
@announced(300)
def main(
    names: tuple[str, ...],
    uses_redis: bool,
    outage: str,
    outage_s: float,
    jobs: int,
    producers: int,
    nodes: int,
    arq_path: str | None,
) -> None:
    if uses_redis and shutil.which("redis-server") is None:
        raise click.UsageError("--redis needs the program redis-server")
    has_failed = False
    for name in steps("library", names or LIBRARIES):
        path = arq_path if name == "arq" else None
        if LIBRARIES[name].version(path) is None:
            click.echo(f"{name} is skipped, because it is not installed (see --help)")
            continue
        with (
            Children() as children,
            redis_server(children) if uses_redis else gateway_server(children, nodes) as server,
        ):
            environment = environment_for(server.url, producers, path)
            result = Trial(children, LIBRARIES[name], environment).run(jobs, server.outages[outage](), outage_s)
        click.echo(f"{name}: {result}")
        has_failed |= bool(
            result["worker_exits"] or result["worker_hangs"] or result["lost"] or result["accepted"] < jobs
        )
    sys.exit(has_failed and outage == "pause" and not uses_redis)


if __name__ == "__main__":
    main()
