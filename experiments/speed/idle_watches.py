"""Compare what a thousand idle watches cost the writers of other keys, here and in an earlier commit.

Both versions run three nodes, whose histories are full, and take turns. The watches belong to another process. They are
absent, then open without being polled, and then awaited. Each figure is a median, and a ratio above 1 favours the
current code. Nothing is recorded.

\b
    python experiments/speed/idle_watches.py main
"""

from __future__ import annotations

import asyncio
import os
import statistics
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from multiprocessing import get_context
from pathlib import Path
from threading import Thread
from typing import Any, Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.progress import announced

ROOT: Final = Path(__file__).resolve().parents[2]
PREFIXES: Final = [f"room:{number}:" for number in range(1000)]
BATCH: Final = {f"user:{number}": number for number in range(1000)}
CALLS: Final = {"put": 2000, "mput of 1000": 100}
"""The number of calls in one turn."""

_state: dict[str, Any] = {}
"""What a worker process keeps between its tasks."""


def use(home: Path) -> None:
    """Make this process and its children import zkv from `home`."""
    os.chdir(home)
    os.environ["PYTHONPATH"] = str(home)
    sys.path.insert(0, str(home))


def start_cluster() -> str:
    from zkv import LocalCluster

    stack = _state["stack"] = ExitStack()
    cluster = stack.enter_context(
        LocalCluster(nodes=3, shards=1024, suspect_ms=20_000, dead_ms=30_000, start_timeout_s=60)
    )
    _state["kv"] = stack.enter_context(cluster.client(timeout_s=60))
    write("mput of 1000")
    return cluster.manager


def stop_cluster() -> None:
    _state["stack"].close()


def write(call: str) -> float:
    """Return the mean time of a call in milliseconds."""
    kv, began_s = _state["kv"], time.perf_counter()
    for number in range(CALLS[call]):
        if call == "put":
            kv.put(f"user:{number}", number)
        else:
            kv.mput(BATCH)
    return 1000 * (time.perf_counter() - began_s) / CALLS[call]


def prepare_watches(manager: str, phase: str) -> None:
    from zkv import AsyncClient

    async def prepare() -> None:
        if phase == "open":
            _state["kv"] = AsyncClient(manager, timeout_s=60)
        if phase != "absent":
            kv = _state["kv"]
            for watch in _state.get("watches", ()):
                await watch.close()
            _state["watches"] = await asyncio.gather(*(kv.watch(prefix).__aenter__() for prefix in PREFIXES))
        if phase == "awaited":
            _state["polls"] = asyncio.gather(*(watch.poll() for watch in _state["watches"]))
            await asyncio.sleep(2)

    if "loop" not in _state:
        _state["loop"] = asyncio.new_event_loop()
        Thread(target=_state["loop"].run_forever, daemon=True).start()
    asyncio.run_coroutine_threadsafe(prepare(), _state["loop"]).result()


class Version:
    """A cluster with a writer, and a process for the watches."""

    def __init__(self, stack: ExitStack, home: Path) -> None:
        self.writer = stack.enter_context(ProcessPoolExecutor(1, get_context("spawn"), use, (home,)))
        self.manager = self.writer.submit(start_cluster).result()
        stack.callback(self.writer.submit, stop_cluster)
        self.watcher = stack.enter_context(ProcessPoolExecutor(1, get_context("spawn"), use, (home,)))


@click.command(help=__doc__)
@click.argument("commit")
@click.option("--rounds", type=click.IntRange(min=1), default=15, show_default=True, help="Turns of each case.")
@announced(360)
def main(commit: str, rounds: int) -> None:
    archive = subprocess.run(["git", "-C", str(ROOT), "archive", commit, "zkv"], stdout=subprocess.PIPE, check=False)
    if archive.returncode:
        raise click.BadParameter(f"unknown commit {commit!r}", param_hint="COMMIT")
    click.echo(f"{'':36}{commit:>10}{'current':>10}{'ratio':>8}")
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)
        versions = [Version(stack, home) for home in (Path(directory), ROOT)]
        for phase in ("absent", "open", "awaited"):
            for version in versions:
                version.watcher.submit(prepare_watches, version.manager, phase).result()
            for call in CALLS:
                costs: dict[Version, list[float]] = {version: [] for version in versions}
                for number in range(rounds):
                    for version in versions[:: -1 if number % 2 else 1]:
                        costs[version].append(version.writer.submit(write, call).result())
                before, now = map(statistics.median, costs.values())
                click.echo(f"{f'watches {phase}: {call}, ms':36}{before:10.3f}{now:10.3f}{before / now:8.2f}")


if __name__ == "__main__":
    main()
