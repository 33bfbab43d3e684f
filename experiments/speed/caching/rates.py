"""Measure the operations per second of each side, for several mixes of reads and writes.

Each side has 2,000 keys of its own, which are chosen by a Zipf distribution with the exponent 0.99. The operations are
drawn in advance, and the clock is read once for 100 of them, because a hit takes only about a microsecond.

The sides take turns. A key counts as rarely written after a second, so it would be cached at the start of a turn merely
because other sides have run. If the keys that are read are also written, the cached side therefore runs for longer than
a second before each turn.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from itertools import chain, cycle, islice
from typing import Any, Final, NamedTuple

from experiments.speed.caching.stores import CACHED, VALUE, Side, Stores, read_until_hit
from zkv.bench.workload import Choices, Workload

KEYS: Final = 2000
OTHER_KEYS: Final = 20
ZIPF: Final = 0.99
TASKS: Final = 100
CHUNK: Final = 100
CHUNKS: Final = 1000
"""The operations between two readings of the clock, and the number of such chunks before the sequence repeats."""
STEADY_TURN: Final = (0.1, 0.3)
CHANGING_TURN: Final = (1.3, 1.0)
"""The seconds for warming up and for measuring: of most turns, and of those of the cache while its keys are written."""

Operation = tuple[str, bool]
"""A key, and whether it is read."""


class Mix(NamedTuple):
    """The share of reads, and where the writes go."""

    reads_percent: int
    writes_read_keys: bool


MIXES: Final = {
    "reads": Mix(100, writes_read_keys=False),
    "other-keys": Mix(95, writes_read_keys=False),
    "reads-99": Mix(99, writes_read_keys=True),
    "reads-95": Mix(95, writes_read_keys=True),
    "reads-50": Mix(50, writes_read_keys=True),
}
"""The mixes that leave the keys unchanged come first, while all keys are cached."""


class Load:
    """The operations of one side for one mix, and the callers that run them."""

    def __init__(self, stores: Stores, side: Side, callers: int, prefix: str, mix: Mix) -> None:
        self._runner, self._side, self._callers = stores.runner, side, callers
        drawn = draw(prefix, mix)
        self._chunks = cycle([list(islice(drawn, CHUNK)) for _ in range(CHUNKS)])
        self._done = 0

    def run(self, seconds: float) -> float:
        """Run operations for about this long, and return their rate."""
        self._done, began_s = 0, time.perf_counter()
        operations = chain.from_iterable(self._chunks_until(began_s + seconds))
        if self._callers == 1:
            _call(self._side, operations)
        else:
            self._runner.run(_call_in_tasks(self._side, operations, self._callers))
        return self._done / (time.perf_counter() - began_s)

    def _chunks_until(self, end_s: float) -> Iterator[list[Operation]]:
        while time.perf_counter() < end_s:
            self._done += CHUNK
            yield next(self._chunks)


def draw(prefix: str, mix: Mix) -> Iterator[Operation]:
    """Yield the operations of a mix. All sides get the same sequence, apart from the prefix of the keys."""
    choices = Choices(Workload(KEYS, reads_percent=mix.reads_percent, zipf=ZIPF, prefix=prefix), 0)
    others = cycle([f"{prefix}other:{number}" for number in range(OTHER_KEYS)])
    for key, is_read in zip(choices.keys, choices.reads, strict=True):
        yield key if is_read or mix.writes_read_keys else next(others), is_read


def _call(side: Side, operations: Iterator[Operation]) -> None:
    get, put = side
    for key, is_read in operations:
        if is_read:
            get(key)
        else:
            put(key, VALUE)


async def _call_in_tasks(side: Side, operations: Iterator[Operation], tasks: int) -> None:
    get, put = side

    async def work() -> None:
        for key, is_read in operations:
            if is_read:
                await get(key)
            else:
                await put(key, VALUE)

    await asyncio.gather(*(work() for _ in range(tasks)))


def _prepare(stores: Stores, sides: dict[str, Side], callers: int) -> dict[str, Workload]:
    """Write the keys of each side, and fill the caches."""
    workloads = {name: Workload(KEYS, prefix=f"{callers}:{number}:") for number, name in enumerate(sides)}
    for is_read in (False, True):
        for name, side in sides.items():
            operations = ((key, is_read) for key in workloads[name].names())
            if callers == 1:
                _call(side, operations)
            else:
                stores.runner.run(_call_in_tasks(side, operations, callers))
        if not is_read:
            kv = stores.client(CACHED)
            for key in workloads[CACHED].names()[-5 * len(stores.cluster.names) :]:  # the last writes of most nodes
                read_until_hit(kv, key)
            kv.close()
    return workloads


def measure(stores: Stores, rounds: int, scale: float) -> Iterator[dict[str, Any]]:
    """Yield the rates of each side's turns, for each number of callers and each mix. `scale` shortens the turns."""
    for callers in (1, TASKS):
        sides = stores.blocking_sides() if callers == 1 else stores.async_sides(callers)
        workloads = _prepare(stores, sides, callers)
        for mix_name, mix in MIXES.items():
            loads = {name: Load(stores, side, callers, workloads[name].prefix, mix) for name, side in sides.items()}
            per_s: dict[str, list[int]] = {name: [] for name in sides}
            order = list(sides)
            for _ in range(rounds):
                for name in order:
                    warm_up_s, turn_s = CHANGING_TURN if name == CACHED and mix.writes_read_keys else STEADY_TURN
                    loads[name].run(scale * warm_up_s)
                    per_s[name].append(round(loads[name].run(scale * turn_s)))
                order.append(order.pop(0))
            yield {"callers": callers, "mix": mix_name, "per_s": per_s}
