"""Call zkv and etcd in turn, while other processes only spin and keep every core busy.

zkv has its default settings and timeouts: three nodes, three replicas, a secret, and each write on disk. etcd has three
members, and is called as in the other comparisons. Four threads share one client. Each spinning process has a session
of its own, so a kernel that groups by session gives it as much time as all processes of a store together.

The load begins at once, and ends after each measurement. No server dies, so no call may fail, and the shard map must
not change. The exit status is 1 otherwise.

\b
    python experiments/failures/busy_machine.py
    python experiments/failures/busy_machine.py --spinners 40 --store "spread shards" --call transfer
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import count, product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final, NamedTuple

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared import etcd_servers
from experiments.shared.progress import announced, step
from experiments.shared.record import experiment, record
from experiments.speed.contention import selection
from experiments.speed.everyday.callers import THREADS
from experiments.speed.everyday.workloads import ETCD_CALLS, WORKLOADS, Call, finish
from zkv import LocalCluster

KEY: Final = ("store", "call", "spinners")
JOINT_SHARDS: Final = {"zkv": "auto", "spread shards": "never"}
STORES: Final = (*JOINT_SHARDS, "etcd")
CALLS: Final = ("mput-100", "transfer", "job")
SPINNERS: Final = (12, 24, 40)
WARM_UP_CALLS: Final = 100
SPIN: Final = "import os\nparent = os.getppid()\nprint(flush=True)\nwhile os.getppid() == parent: sum(range(100_000))"
"""It ends with this script, however that is stopped."""


class Store(NamedTuple):
    """A running store."""

    client: Any
    calls: dict[str, Call]
    map_version: Callable[[], int]


@dataclass
class Outcomes:
    """The calls of all threads in one measurement."""

    durations_s: list[float] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)


def start(stack: ExitStack, name: str) -> Store:
    if name == "etcd":
        blocking, _ = etcd_servers.start_etcd(stack, stack.enter_context(asyncio.Runner()))
        return Store(blocking, ETCD_CALLS, lambda: 0)
    data_dir = stack.enter_context(TemporaryDirectory(prefix="zkv-busy-"))
    cluster = stack.enter_context(LocalCluster(joint_shards=JOINT_SHARDS[name], data_dir=data_dir))
    calls = {call: workload.zkv for call, workload in WORKLOADS.items()}
    return Store(stack.enter_context(cluster.client()), calls, lambda: cluster.health()["map_version"])


@contextmanager
def spinning(processes: int) -> Iterator[None]:
    """Keep the cores busy, from when all spinning processes have started."""
    with ExitStack() as stack:
        spinners = []
        for _ in range(processes):
            command = [sys.executable, "-S", "-c", SPIN]
            spinner = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, start_new_session=True))
            stack.callback(spinner.kill)
            spinners.append(spinner)
        for spinner in spinners:
            assert spinner.stdout is not None
            spinner.stdout.readline()
        yield


def keep_calling(call: Callable[[int], Any], numbers: Iterator[int], until_s: float, outcomes: Outcomes) -> None:
    while (began_s := time.monotonic()) < until_s:
        try:
            finish(call(next(numbers)))
        except Exception as error:  # noqa: BLE001 - the stores have no common class of errors
            outcomes.errors.append(f"{type(error).__name__}: {error}")
        else:
            outcomes.durations_s.append(time.monotonic() - began_s)


def measure(store: Store, name: str, spinners: int, seconds: float) -> dict[str, Any]:
    """Return the figures of one call under one load."""
    call = partial(store.calls[name], store.client)
    numbers = count()
    for _ in range(WARM_UP_CALLS):
        finish(call(next(numbers)))
    first_map = store.map_version()
    outcomes = Outcomes()
    with spinning(spinners), ThreadPoolExecutor(THREADS) as pool:
        began_s = time.monotonic()
        for _ in range(THREADS):
            pool.submit(keep_calling, call, numbers, began_s + seconds, outcomes)
        pool.shutdown()
        elapsed_s = time.monotonic() - began_s
    for error in sorted(set(outcomes.errors)):
        click.echo(f"  {error}")
    return {
        "per_s": round(len(outcomes.durations_s) / elapsed_s, 2),
        "succeeded": len(outcomes.durations_s),
        "failed": len(outcomes.errors),
        "longest_s": round(max(outcomes.durations_s, default=0.0), 2),
        "new_maps": store.map_version() - first_map,
    }


@experiment(__doc__)
@click.option("--store", "stores", type=click.Choice(STORES), multiple=True, default=STORES, help="May be repeated.")
@selection("call", (*CALLS, "get", "put", "counter"))
@click.option("--spinners", "loads", type=click.IntRange(min=0), multiple=True, default=SPINNERS, show_default=True)
@click.option("--seconds", type=click.FloatRange(min=0), default=12.0, show_default=True, help="Of each measurement.")
@announced(400)
def main(stores: Sequence[str], calls: Sequence[str], loads: Sequence[int], seconds: float) -> None:
    if "etcd" in stores and etcd_servers.missing():
        raise click.ClickException(f"install {etcd_servers.missing()}")
    has_failed = False
    # etcd comes last, because gRPC's threads make it unsafe to start further servers.
    for name in sorted(stores, key=STORES.index):
        with ExitStack() as stack:
            store = start(stack, name)
            for call, spinners in product(calls or CALLS, loads):
                if call not in store.calls:  # etcd has no queue
                    continue
                step(f"{name}: {call} beside {spinners} spinning processes")
                figures = measure(store, call, spinners, seconds)
                text = "{per_s:.1f} a second, {failed} failed, longest {longest_s:.1f} s, {new_maps} new maps"
                click.echo(f"{name:14}{call:10}{spinners:3} spinning: {text.format(**figures)}")
                record("busy_machine", key=KEY, store=name, call=call, spinners=spinners, **figures)
                if name != "etcd" and (figures["failed"] or figures["new_maps"]):
                    has_failed = True
    sys.exit(1 if has_failed else 0)


if __name__ == "__main__":
    main()
