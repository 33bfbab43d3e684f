"""Grow the default cluster from three nodes to five and back, while a hundred callers use it.

The callers are tasks of one client with the default timeout. Each makes a get, a put or a transfer, about five times
a second. The cluster goes there and back twice. The second time, a node is killed on each way, and replaced.
The exit status is 1 if a call fails or a result is wrong.

\b
    python experiments/elasticity/growing.py
    python experiments/elasticity/growing.py --keys 100000 --no-kill
"""

from __future__ import annotations

import asyncio
import random
import sys
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.progress import announced, step
from experiments.shared.record import experiment, record
from zkv import AsyncClient, LocalCluster, ZkvError

CALLERS: Final = 100
PAUSE_S: Final = 0.2
VALUE: Final = b"v" * 100
FILL_BATCH: Final = 10_000
ACCOUNTS: Final = [f"account:{number}" for number in range(1000)]
KILL_AFTER_S: Final = 3.0
WAIT_S: Final = 600.0


class Callers:
    """The calls of all tasks since the last `take`."""

    def __init__(self, kv: AsyncClient, keys: int) -> None:
        self._kv = kv
        self._keys = keys
        self._durations_s: list[float] = []
        self._errors: Counter[str] = Counter()
        self.is_stopping = False

    async def run(self, caller: int) -> None:
        rng = random.Random(caller)
        for number in count(caller):
            if self.is_stopping:
                return
            began_s = time.monotonic()
            try:
                await self._call(number, rng)
            except ZkvError as error:
                self._errors[f"{type(error).__name__}: {error}"] += 1
            self._durations_s.append(time.monotonic() - began_s)
            await asyncio.sleep(rng.uniform(0, 2 * PAUSE_S))

    async def _call(self, number: int, rng: random.Random) -> None:
        key = f"key:{rng.randrange(self._keys)}"
        if number % 10 == 0:
            await self._kv.transact(transfer, *rng.sample(ACCOUNTS, 2))
        elif number % 2:
            await self._kv.put(key, VALUE)
        elif await self._kv.get(key) != VALUE:
            self._errors[f"{key} has a wrong value"] += 1

    def take(self) -> dict[str, Any]:
        """Return the statistics of the recorded calls, and reset them."""
        durations_s = sorted(self._durations_s)
        for error, times in self._errors.most_common(3):
            click.echo(f"  {times} times {error}")
        figures = {
            "calls": len(durations_s),
            "failed": self._errors.total(),
            "p99_ms": round(1000 * durations_s[len(durations_s) * 99 // 100]),
            "longest_ms": round(1000 * durations_s[-1]),
        }
        self._durations_s = []
        self._errors = Counter()
        return figures


async def transfer(tx: Any, source: str, target: str) -> None:
    have, other = await tx.mget([source, target], 0)
    await tx.put(source, have - 1)
    await tx.put(target, other + 1)


def kill_and_replace(cluster: LocalCluster, spared: list[str]) -> None:
    """Kill the node that leads the most shards, apart from `spared`, and start another."""
    time.sleep(KILL_AFTER_S)
    nodes = [node for node in cluster.health()["nodes"] if node["state"] == "up" and node["name"] not in spared]
    cluster.kill(max(nodes, key=lambda node: node["primaries"])["name"])
    time.sleep(KILL_AFTER_S)
    cluster.add(wait=False)


def grow(cluster: LocalCluster, *, kills: bool) -> None:
    cluster.add(count=2, wait=False)
    if kills:
        kill_and_replace(cluster, [])
    cluster.wait_healthy(timeout_s=WAIT_S)
    if not all(node["primaries"] for node in cluster.health()["nodes"] if node["state"] == "up"):
        raise click.ClickException("a node serves no shard")


def shrink(cluster: LocalCluster, *, kills: bool) -> None:
    leaving = [node["name"] for node in cluster.health()["nodes"] if node["state"] == "up"][-2:]
    for name in leaving:
        cluster.drain(name, wait=False)
    if kills:
        kill_and_replace(cluster, leaving)
    cluster.wait_healthy(timeout_s=WAIT_S)
    if not cluster.health()["joint"]:
        raise click.ClickException("the shards have not gathered")


async def measure(cluster: LocalCluster, keys: int, changes: dict[str, Callable[[], None]]) -> bool:
    """Make each change under load, and return whether all calls have succeeded with the right results."""
    is_right = True
    async with AsyncClient(cluster.manager, secret=cluster.secret) as kv:
        callers = Callers(kv, keys)
        tasks = [asyncio.create_task(callers.run(caller)) for caller in range(CALLERS)]
        for name, change in changes.items():
            step(name)
            began_s = time.monotonic()
            await asyncio.to_thread(change)
            figures = callers.take() | {"seconds": round(time.monotonic() - began_s, 1)}
            text = "{seconds} s, {calls} calls, {failed} failed, 99 % within {p99_ms} ms, longest {longest_ms} ms"
            click.echo(f"{name}: {text.format(**figures)}")
            record("growing", key=("change",), change=name, keys=keys, **figures)
            is_right = is_right and not figures["failed"]
        callers.is_stopping = True
        await asyncio.gather(*tasks)
        return is_right and sum(await kv.mget(ACCOUNTS, 0)) == 0 and await kv.count("key:", timeout_s=WAIT_S) == keys


@experiment(__doc__)
@click.option("--keys", type=click.IntRange(min=1), default=1_000_000, show_default=True, help="Number of keys.")
@click.option("--kill/--no-kill", default=True, help="Go there and back a second time, with a kill on each way.")
@announced(1200)
def main(keys: int, kill: bool) -> None:
    with (
        TemporaryDirectory(prefix="zkv-growing-") as data_dir,
        LocalCluster(joint_shards="auto", data_dir=data_dir) as cluster,
    ):
        step(f"writing {keys:,} keys")
        with cluster.client(timeout_s=60) as kv:
            for first in range(0, keys, FILL_BATCH):
                kv.mput({f"key:{number}": VALUE for number in range(first, min(keys, first + FILL_BATCH))})
        changes: dict[str, Callable[[], None]] = {
            "no change": partial(time.sleep, 5.0),
            "three nodes to five": partial(grow, cluster, kills=False),
            "five nodes to three": partial(shrink, cluster, kills=False),
        }
        if kill:
            changes["three nodes to five, with a kill"] = partial(grow, cluster, kills=True)
            changes["five nodes to three, with a kill"] = partial(shrink, cluster, kills=True)
        is_right = asyncio.run(measure(cluster, keys, changes))
    sys.exit(0 if is_right else 1)


if __name__ == "__main__":
    main()
