"""Compare the timing wheel with a periodic full scan for finding expired keys.

Both methods run in one process in virtual time, while keys are steadily rewritten with new TTLs. Half of the writes
expire, and the other half are overwritten first.

\b
wheel   What a node does (`zkv/core/node/storage/timing_wheel.py`). Each write moves its key in a timing wheel, which
        is polled every 30 ms for at most 512 expired keys at a time.
scan    Once per second, check every key in the fastest way that Python has: one comprehension over a dict of expiry
        times. Maintaining the dict is not counted, so writes cost nothing.

The script reports the medians of the CPU time per second, the longest pause (during which a node would serve no
request), and the largest number of expired keys not yet removed.

\b
    python experiments/memory/cleanup.py
    python experiments/memory/cleanup.py --quick
"""

from __future__ import annotations

import gc
import random
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.filling import key_of
from experiments.shared.progress import announced, steps
from experiments.shared.record import experiment, record
from tests.support.measuring import median_of
from zkv.core.node.memory.expiration import INTERVAL_MS, RECLAIMED_AT_ONCE
from zkv.core.node.storage.timing_wheel import Key, TimingWheel

KEYS: Final = (10_000, 100_000, 1_000_000)
WRITES_PER_S: Final = (1_000, 10_000, 100_000)
USUAL_WRITES_PER_S: Final = 10_000
"""The write rate for the series that varies the number of keys."""
STEP_MS: Final = 10
"""Writes arrive in batches at this interval."""

Written = tuple[Key, int, int]
"""A key, its former expiry (0: it had none) and its new one."""


class Flow(NamedTuple):
    """Keys that are rewritten one after the other, for ever."""

    space: int
    """How many keys there are. Three quarters of them exist at any moment."""
    cycle_s: float
    """Time between two rewrites of a key. Its TTLs are between 0 and twice that."""

    def left_at_first(self, number: int, rng: random.Random) -> float | None:
        """Return a key's remaining TTL at the start, or None if it has expired. This assumes a steady state in which
        key 0 is rewritten next.
        """
        age_s = self.cycle_s * (1 - number / self.space)
        left_s = rng.uniform(0, 2 * self.cycle_s) - age_s
        return left_s if left_s > 0.01 else None


class Wheel:
    """The timing wheel of a node."""

    interval_ms: Final = INTERVAL_MS

    def __init__(self, expiries: dict[Key, int]) -> None:
        self._expiries = expiries
        self._expiry = TimingWheel(lambda _, key: expiries.get(key, 0))
        self.write([(key, 0, expires_ms) for key, expires_ms in expiries.items()])

    def write(self, rows: Sequence[Written]) -> None:
        """Move keys to their new places."""
        add, remove = self._expiry.add, self._expiry.remove
        for key, former_ms, expires_ms in rows:
            if former_ms:
                remove(0, key, former_ms)
            add(0, key, expires_ms)

    def expired(self, now_ms: int) -> Iterator[list[Key]]:
        """Yield the expired keys in batches, between which a node would serve requests."""
        while due := self._expiry.take(now_ms, RECLAIMED_AT_ONCE):
            for shard, key in due:
                self._expiry.remove(shard, key, self._expiries[key])  # what the store does with a deleted entry
            yield [key for _, key in due]


class Scan:
    """A periodic scan of all keys."""

    interval_ms: Final = 1000

    def __init__(self, expiries: dict[Key, int]) -> None:
        self._expiries = expiries

    def write(self, rows: Sequence[Written]) -> None:
        """Do nothing: a scan needs no index."""

    def expired(self, now_ms: int) -> Iterator[list[Key]]:
        """Yield the expired keys in one batch."""
        yield [key for key, expires_ms in self._expiries.items() if expires_ms <= now_ms]


WAYS: Final[dict[str, Callable[[dict[Key, int]], Wheel | Scan]]] = {"wheel": Wheel, "scan": Scan}


class Stopwatch:
    """Sums the CPU time of calls and records the longest."""

    def __init__(self) -> None:
        self.total_s = self.longest_s = 0.0

    def time(self, work: Callable[..., Any], *arguments: Any) -> Any:
        """Time a call and return its result."""
        began_s = time.process_time()
        result = work(*arguments)
        took_s = time.process_time() - began_s
        self.total_s += took_s
        self.longest_s = max(self.longest_s, took_s)
        return result


def measure(way: str, keys: int, writes_per_s: int, seconds: int, seed: int) -> dict[str, Any]:
    """Keep about `keys` keys for some seconds of virtual time."""
    space = keys * 4 // 3  # three quarters of them exist at any moment
    flow = Flow(space, space / writes_per_s)
    rng = random.Random(seed)
    names = [key_of(number) for number in range(space)]
    expiries: dict[Key, int] = {}
    for number, name in enumerate(names):
        if (left_s := flow.left_at_first(number, rng)) is not None:
            expiries[name] = round(1000 * left_s)
    cleaner, watch = WAYS[way](expiries), Stopwatch()
    written = removed = most_overdue = 0
    due_ms = cleaner.interval_ms
    for now_ms in range(STEP_MS, 1000 * seconds + 1, STEP_MS):
        rows = []
        while written * 1000 < writes_per_s * now_ms:
            name = names[written % space]
            expires_ms = now_ms + round(1000 * rng.uniform(0.01, 2 * flow.cycle_s))
            rows.append((name, expiries.get(name, 0), expires_ms))
            expiries[name] = expires_ms
            written += 1
        watch.time(cleaner.write, rows)
        if now_ms < due_ms:
            continue
        due_ms += cleaner.interval_ms
        pieces, overdue = cleaner.expired(now_ms), 0
        while found := watch.time(next, pieces, None):
            overdue += len(found)
            for name in found:
                del expiries[name]
        removed += overdue
        most_overdue = max(most_overdue, overdue)
    return {
        "removed_per_s": round(removed / seconds),
        "busy_ms_per_s": round(1000 * watch.total_s / seconds, 3),
        "longest_ms": round(1000 * watch.longest_s, 3),
        "most_overdue": most_overdue,
    }


def ms(figure: float) -> str:
    """Format a time for the report."""
    return f"{figure:.0f} ms" if figure >= 10 else f"{figure:.1f} ms"


@experiment(__doc__)
@click.option("--seconds", default=5, show_default=True, help="Virtual time of each measurement.")
@click.option("--runs", default=3, show_default=True)
@click.option("--seed", default=1, show_default=True)
@click.option("--quick", is_flag=True, help="Smoke test: a tenth of the keys, one second, one run.")
@announced(200)
def main(seconds: int, runs: int, seed: int, quick: bool) -> None:
    part = 1
    if quick:
        part, seconds, runs = 10, 1, 1
    cases = dict.fromkeys(
        [(keys // part, USUAL_WRITES_PER_S) for keys in KEYS] + [(KEYS[-1] // part, per_s) for per_s in WRITES_PER_S]
    )
    gc.disable()  # a node also keeps the garbage collector away from its tables
    rows = []
    for keys, writes_per_s in steps("case", cases):
        for way in WAYS:
            found = [measure(way, keys, writes_per_s, seconds, seed + run) for run in range(runs)]
            medians = {name: median_of(found, name) for name in found[0]}
            rows.append({"way": way, "keys": keys, "writes_per_s": writes_per_s, **medians})
            click.echo(", ".join(f"{name} {figure}" for name, figure in rows[-1].items()))
    record("cleanup", quick=quick, seconds=seconds, runs=runs, seed=seed, rows=rows)


if __name__ == "__main__":
    main()
