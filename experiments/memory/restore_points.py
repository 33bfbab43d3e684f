"""Measure what a backup each minute stores, what it costs the writers, and how long a restore takes.

Three nodes keep two replicas with a WAL. In each second, one in a thousand keys is chosen at random and overwritten.
In addition, 32 asyncio tasks write at full speed, each to a key of its own. `zkv admin backup` runs its schedule in a
process of its own, and makes a full dump and then the increments. Finally the last point is restored.

The cost of a backup is the number of writes that the fast writers lose while it runs, compared with their rate in the
ten seconds before and after it. It is given as the time that these writes would have taken, so a drift of the
machine's speed hardly matters. The changed bytes are those of the keys and values that differ from the last point.
The figures of a whole chain are computed from those of the full dump and of as many increments as follow one.

\b
    python experiments/memory/restore_points.py
    python experiments/memory/restore_points.py --keys 100000

Exit status 3 marks a regression: a whole chain stores more than three times the changed bytes, or costs the writers
more than 5 % of their rate.
"""

from __future__ import annotations

import asyncio
import gc
import random
import subprocess
import sys
import time
from array import array
from bisect import bisect_left
from itertools import pairwise
from math import ceil
from pathlib import Path
from statistics import mean
from typing import Any, Final, NamedTuple

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.clusters import stored_cluster
from experiments.shared.filling import fill, key_of, value_of
from experiments.shared.progress import announced
from experiments.shared.record import ROOT, experiment, record
from experiments.shared.verdict import conclude
from tests.support.processes import Children
from zkv import AsyncClient, Client
from zkv.core.backups import FULL_EVERY_S
from zkv.data.backups.points import RestorePoint, restore_points
from zkv.data.increments.links import verify_link
from zkv.text.cluster import local_time

KEYS: Final = 1_000_000
CHANGED_SHARE: Final = 0.001
"""The share of the keys that is overwritten in each second."""
VALUE_BYTES: Final = 100
WRITERS: Final = 32
TICK_S: Final = 0.1
MARGIN_S: Final = 1.0
"""A backup counts as running for this long before the date in its head, and after its file has appeared."""
MAX_STORED_RATIO: Final = 3.0
MAX_COST_PERCENT: Final = 5.0
TIMEOUT_S: Final = 300.0
ADMIN: Final = (sys.executable, "-m", "zkv", "admin")


class Change(NamedTuple):
    """The keys that one call has overwritten."""

    sent_s: float
    numbers: list[int]


class Writers:
    """The writers, and what they have done. All times are Unix times, like the dates of backups."""

    def __init__(self, kv: AsyncClient, keys: int) -> None:
        self._kv = kv
        self._keys = keys
        self.is_running = True
        self.changes: list[Change] = []
        self.ended_s = array("d")
        """When each write of the fast writers has ended, in order."""
        self.took_s = array("d")

    async def change_keys(self) -> None:
        """Overwrite random keys at a fixed rate, and catch up after a pause."""
        rng = random.Random(0)
        began_s = time.time()
        done = 0
        while self.is_running:
            await asyncio.sleep(TICK_S)
            due = int((time.time() - began_s) * CHANGED_SHARE * self._keys) - done
            numbers = rng.choices(range(self._keys), k=due)
            self.changes.append(Change(time.time(), numbers))
            await self._kv.mput({key_of(number): rng.randbytes(VALUE_BYTES) for number in numbers})
            done += due

    async def write_fast(self, number: int) -> None:
        """Overwrite one key as often as possible."""
        while self.is_running:
            sent_s = time.time()
            await self._kv.put(key_of(number), value_of(len(self.ended_s), VALUE_BYTES))
            self.ended_s.append(time.time())
            self.took_s.append(self.ended_s[-1] - sent_s)

    def between(self, from_s: float, until_s: float) -> array[float]:
        """Return the durations of the fast writes that have ended in a period."""
        return self.took_s[bisect_left(self.ended_s, from_s) : bisect_left(self.ended_s, until_s)]

    def changed_between(self, from_s: float, until_s: float) -> set[int]:
        """Return the numbers of the random keys that were overwritten in a period."""
        return {number for change in self.changes if from_s <= change.sent_s < until_s for number in change.numbers}


class Run(NamedTuple):
    """What the writers have done, and when each restore point has appeared."""

    writers: Writers
    appeared_s: dict[RestorePoint, float]


async def run(manager: str, children: Children, keys: int, every_s: int, backups: int) -> Run:
    """Run the writers and the schedule until there is a full dump and `backups` further points."""
    directory = children.directory / "backups"
    directory.mkdir()
    appeared_s: dict[RestorePoint, float] = {}
    async with AsyncClient(manager, timeout_s=30) as kv, asyncio.TaskGroup() as tasks:
        writers = Writers(kv, keys)
        gc.freeze()  # a full collection in this process would count as a pause
        tasks.create_task(writers.change_keys())
        for number in range(keys, keys + WRITERS):
            tasks.create_task(writers.write_fast(number))
        await asyncio.sleep(quiet_s(every_s) + MARGIN_S)
        flags = f"--backup-dir={directory}", f"--backup-every={every_s}s", f"--manager={manager}"
        schedule = children.start("backup", [*ADMIN, "backup", *flags])
        deadline_s = time.time() + backups * every_s + TIMEOUT_S
        while len(appeared_s) <= backups:
            if schedule.poll() is not None or time.time() > deadline_s:
                raise click.ClickException(f"the schedule has made only {len(appeared_s)} backups")
            await asyncio.sleep(TICK_S)
            for point in restore_points(directory):
                appeared_s.setdefault(point, time.time())
        await asyncio.sleep(quiet_s(every_s) + MARGIN_S)
        writers.is_running = False
    schedule.terminate()
    schedule.wait()
    return Run(writers, appeared_s)


def quiet_s(every_s: int) -> float:
    """Return the length of the periods before and after a backup with which it is compared."""
    return every_s / 6


def figures_of(point: RestorePoint, done: Run, every_s: int) -> dict[str, float]:
    """Return the size of one backup, and its effect on the fast writers."""
    with point.path.open("rb") as file:
        began_s = verify_link(file).head.date_ms / 1000
    from_s = began_s - MARGIN_S
    until_s = done.appeared_s[point] + MARGIN_S
    quiet = done.writers.between(from_s - quiet_s(every_s), from_s)
    quiet += done.writers.between(until_s, until_s + quiet_s(every_s))
    usual_per_s = len(quiet) / (2 * quiet_s(every_s))
    during = done.writers.between(from_s, until_s)
    return {
        "bytes": point.path.stat().st_size,
        "seconds": round(done.appeared_s[point] - began_s, 2),
        "usual_per_s": round(usual_per_s),
        "lost_s": round(until_s - from_s - len(during) / usual_per_s, 2),
        "longest_ms": round(1000 * max(during), 1),
        "usual_longest_ms": round(1000 * max(quiet), 1),
    }


def summarise(done: Run, every_s: int) -> dict[str, Any]:
    """Return the figures of each backup, and the two ratios of the increments and of a whole chain."""
    full, *later = (figures_of(point, done, every_s) for point in done.appeared_s)
    entry_bytes = len(key_of(0)) + VALUE_BYTES
    for figures, (previous, point) in zip(later, pairwise(done.appeared_s), strict=True):
        changed = done.writers.changed_between(previous.date_ms / 1000, point.date_ms / 1000)
        figures["changed_bytes"] = (len(changed) + WRITERS) * entry_bytes
    stored_bytes = mean(each["bytes"] for each in later)
    changed_bytes = mean(each["changed_bytes"] for each in later)
    lost_s = mean(each["lost_s"] for each in later)
    increments = min(ceil(full["bytes"] / stored_bytes), int(FULL_EVERY_S // every_s))
    links = increments + 1
    return {
        "full": full,
        "later": later,
        "stored_ratio": round(stored_bytes / changed_bytes, 2),
        "cost_percent": round(100 * lost_s / every_s, 1),
        "chain_links": links,
        "chain_stored_ratio": round((full["bytes"] + increments * stored_bytes) / (links * changed_bytes), 2),
        "chain_cost_percent": round(100 * (full["lost_s"] + increments * lost_s) / (links * every_s), 1),
    }


def restore(kv: Client, point: RestorePoint, writers: Writers) -> float:
    """Restore a point, check the keys that have first changed after it, and return how long the command took."""
    flags = f"--to={local_time(point.date_ms)}", "--yes", f"--manager={kv.manager}"
    began_s = time.monotonic()
    subprocess.check_output([*ADMIN, "restore", str(point.directory), *flags], cwd=ROOT, timeout=TIMEOUT_S)
    took_s = time.monotonic() - began_s
    cut_s = point.date_ms / 1000
    undone = sorted(writers.changed_between(cut_s, time.time()) - writers.changed_between(0, cut_s))
    if kv.mget([key_of(number) for number in undone]) != [value_of(number, VALUE_BYTES) for number in undone]:
        raise click.ClickException("the restore has kept newer values")
    return round(took_s, 1)


@experiment(__doc__)
@click.option("--keys", default=KEYS, show_default=True, type=click.IntRange(1000))
@click.option("--shards", default=1024, show_default=True, type=click.IntRange(1))
@click.option("--every-s", default=60, show_default=True, type=click.IntRange(6), help="The interval of the backups.")
@click.option("--backups", default=2, show_default=True, type=click.IntRange(1), help="How many follow the full dump.")
@announced(210)
def main(keys: int, shards: int, every_s: int, backups: int) -> None:
    with (
        stored_cluster(3, 2, shards=shards, durability="process") as cluster,
        cluster.client(timeout_s=30) as kv,
        Children() as children,
    ):
        fill(kv, range(keys), VALUE_BYTES)
        done = asyncio.run(run(cluster.manager, children, keys, every_s, backups))
        found = summarise(done, every_s)
        found["restore_s"] = restore(kv, list(done.appeared_s)[-1], done.writers)
    for name, figures in found.items():
        click.echo(f"{name}: {figures}")
    setting = {"keys": keys, "shards": shards, "every_s": every_s, "value_bytes": VALUE_BYTES, "writers": WRITERS}
    record("restore_points", key=("keys", "shards"), **setting, **found)
    stored_ratio = found["chain_stored_ratio"]
    cost_percent = found["chain_cost_percent"]
    missed = []
    if stored_ratio > MAX_STORED_RATIO:
        missed.append(f"backups store {stored_ratio} times the changed bytes, not {MAX_STORED_RATIO:g}")
    if cost_percent > MAX_COST_PERCENT:
        missed.append(f"backups cost the writers {cost_percent} % of their rate, not {MAX_COST_PERCENT:g}")
    conclude(missed)


if __name__ == "__main__":
    main()
