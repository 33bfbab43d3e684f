"""Time every command of the gateway, every method of both clients and the bulk commands beside Redis, worst first.

The cluster has three nodes, three replicas and one shard, and syncs each write to disk. Redis has two replicas and
`appendfsync always`, and gets WAIT 2 in the round trip of each write. It is called through redis-py, or through
redis.asyncio beside the asyncio client. Neither store encrypts. There is one caller.

Each case runs with small and with large inputs. The size is the number of items in a collection, of keys or items in a
call that takes several, and of calls in a pipeline. A single value has 100 bytes for each unit of the size. The bulk
commands work on 50 values or 5 hashes for each unit, and a short program with redis-py does their work on Redis.

The stores take turns, and each time is the shortest of a few calls, which the machine's other work disturbs least. Slow
cases and bulk commands run only once. The ratio is Redis's time divided by zkv's. That is enough to find the slowest
calls, but measure one again with --only and --seconds before you work on it. Nothing is recorded. The exit status is 1
if a call fails.

\b
    python experiments/speed/survey.py
    python experiments/speed/survey.py --only '^Client Hash' --size 10000 --seconds 1
"""

from __future__ import annotations

import asyncio
import re
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final, NamedTuple

import click
import redis.asyncio

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared import redis_servers
from experiments.shared.clusters import stored_cluster
from experiments.shared.progress import announced, step
from experiments.speed.surveyed import bulk, commands, methods
from experiments.speed.surveyed.data import Inputs
from experiments.speed.surveyed.methods import Case
from experiments.speed.surveyed.sides import Commands, Methods, Side, data_of_client, data_of_link
from tests.support.processes import Children
from zkv import AsyncClient
from zkv.launcher.ports import HOST

SIZES: Final = (10, 1000)
USUAL_CALLS: Final = 3
OVERTIME: Final = 6
"""A case may take this many times its seconds to reach `USUAL_CALLS`."""
MOST_CALLS_PER_S: Final = 500
"""Limits the calls of a case, so that quick writes do not let a small collection grow large."""
REPLICAS: Final = 2
TIMEOUT_S: Final = 60.0


class Row(NamedTuple):
    """The times of one case."""

    interface: str
    name: str
    size: int
    ours_s: float
    theirs_s: float

    @property
    def ratio(self) -> float:
        return self.theirs_s / self.ours_s


def cases_of(interface: str) -> list[Case]:
    """Return the cases of "gateway", "Client" or "AsyncClient"."""
    if interface != "gateway":
        return [case for case in methods.CASES if interface == "Client" or not case.is_blocking_only]
    scripts = commands.REPEATABLE + commands.CONSUMING
    return [Case(script, _no_method, script, consumes=script in commands.CONSUMING) for script in scripts]


def _no_method(*_: object) -> None:
    raise AssertionError("the cases of the gateway have only a script")


class Stores:
    """A cluster with a gateway, Redis, and their clients. They run until `stack` is closed."""

    def __init__(self, stack: ExitStack, shards: int) -> None:
        runner = stack.enter_context(asyncio.Runner())
        self._children = stack.enter_context(Children())
        self._cluster = stack.enter_context(stored_cluster(3, 3, shards=shards, gateway=True))
        self._port = redis_servers.start_redis(self._children, REPLICAS, appendfsync="always")
        kv = stack.enter_context(self._cluster.client(timeout_s=TIMEOUT_S))
        async_kv = AsyncClient(self._cluster.manager, timeout_s=TIMEOUT_S)
        stack.callback(lambda: runner.run(async_kv.close()))
        options: dict[str, Any] = {"socket_timeout": TIMEOUT_S, "protocol": 2}
        gateway = stack.enter_context(redis.Redis.from_url(str(self._cluster.gateway_url), **options))
        self._link = stack.enter_context(redis.Redis(HOST, self._port, **options))
        async_link = redis.asyncio.Redis(host=HOST, port=self._port, **options)
        stack.callback(lambda: runner.run(async_link.aclose()))
        ours = data_of_client(kv)
        theirs = data_of_link(self._link, REPLICAS)
        blocking_redis = Commands(self._link, theirs, replicas=REPLICAS)
        self.sides: dict[str, tuple[Side, Side]] = {
            "Client": (Methods(kv, ours), blocking_redis),
            "AsyncClient": (Methods(async_kv, ours, runner), Commands(async_link, theirs, runner, replicas=REPLICAS)),
            "gateway": (Commands(gateway, data_of_link(gateway)), blocking_redis),
        }

    def measure_bulk(self, kind: str, size: int) -> Iterator[Row]:
        """Yield the rows of the bulk commands. This empties Redis, so it comes after the other cases."""
        count = size * bulk.KEYS_PER_ITEM[kind]
        with self._cluster.client(namespace=bulk.NAMESPACE, timeout_s=TIMEOUT_S) as kv:
            bulk.fill(kv, self._link, kind, count)
        for command, *times_s in bulk.measure(self._cluster.manager, self._port, self._children.directory, kind):
            yield Row("bulk", f"{command}, {kind}", count, *times_s)


def measure(case: Case, inputs: Inputs, sides: Sequence[Side], seconds: float) -> list[float]:
    """Return the shortest time of a call on each side."""
    times_s: dict[Side, list[float]] = {side: [] for side in sides}
    began_s = time.monotonic()
    for number in range(max(USUAL_CALLS, round(seconds * MOST_CALLS_PER_S))):
        for side in sides:
            if case.consumes or number == 0:
                side.data.provide(case, inputs)
            times_s[side].append(side.time(case, inputs))
        limit_s = seconds if number + 1 >= USUAL_CALLS else OVERTIME * seconds
        if time.monotonic() - began_s > limit_s:
            break
    return [min(found) for found in times_s.values()]


def survey(stores: Stores, sizes: Sequence[int], only: str, seconds: float) -> Iterator[Row]:
    """Yield the rows whose interface and name match the regular expression `only`."""
    for size in sorted(sizes):
        inputs = Inputs.of_size(size)
        for interface, sides in stores.sides.items():
            step(f"{interface}, size {size:,}")
            for case in cases_of(interface):
                if re.search(only, f"{interface} {case.name}"):
                    try:
                        yield Row(interface, case.name, size, *measure(case, inputs, sides, seconds))
                    except Exception as error:
                        error.add_note(f"The case is {case.name!r} of {interface}, with the size {size}.")
                        raise
    for size in sorted(sizes):
        for kind in bulk.KEYS_PER_ITEM:
            if re.search(only, f"bulk {kind}"):
                step(f"bulk commands on {kind}, size {size:,}")
                yield from stores.measure_bulk(kind, size)


@click.command(help=__doc__)
@click.option("--only", default="", metavar="REGEX", help="Select cases, as in '^gateway H' or 'bulk values'.")
@click.option("--size", "sizes", type=click.IntRange(min=10), multiple=True, default=SIZES, help="May be repeated.")
@click.option("--seconds", type=click.FloatRange(min=0), default=0.025, show_default=True, help="Time for each case.")
@click.option("--shards", type=click.IntRange(min=1), default=1, show_default=True, help="The cluster's shards.")
@announced(120)
def main(only: str, sizes: Sequence[int], seconds: float, shards: int) -> None:
    if missing := redis_servers.missing():
        raise click.ClickException(f"install {missing}")
    with ExitStack() as stack:
        rows = sorted(survey(Stores(stack, shards), sizes, only, seconds), key=lambda row: row.ratio)
    click.echo(f"{'ratio':>7}{'zkv, ms':>11}{'Redis, ms':>11}{'size':>8}  case")
    for row in rows:
        times = f"{1000 * row.ours_s:11.3f}{1000 * row.theirs_s:11.3f}"
        click.echo(f"{row.ratio:7.3f}{times}{row.size:8}  {row.interface} {row.name}")


if __name__ == "__main__":
    main()
