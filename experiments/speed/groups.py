"""Measure consumer groups on three nodes with three replicas, in turn with the gateway and with Redis with WAIT 2.

\b
workload       one call                                                  in Redis commands
batches        take 100 entries, and complete them                       XREADGROUP, XACK
single         the same with one entry                                   XREADGROUP, XACK
transactions   take an entry, and complete it in a transaction that      XREADGROUP, then MULTI with SET and XACK
               also writes a key; three groups share the workers

The values have 100 bytes. Redis has two replicas, and is called through redis-py with hiredis. Each of its writes is
followed by WAIT 2 in the same round trip. The gateway gets the same commands without WAIT. The turns and their checks
are those of contention.py. A rate is the median of the turns, in entries per second.

The exit status is 1 if a total is wrong or a target is missed. One worker that takes batches must reach a third of
Redis's rate. With zkv's own client, no call may fail, and many workers must reach half of the rate of one.

\b
    python experiments/speed/groups.py
    python experiments/speed/groups.py --workload transactions --no-gateway --no-record
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared import redis_servers
from experiments.shared.record import experiment, record
from experiments.speed.contended import targets
from experiments.speed.contended.callers import Store
from experiments.speed.contended.group_workloads import BATCHES, TRANSACTIONS
from experiments.speed.contended.testbed import Setup, Testbed
from experiments.speed.contention import POSITIVE, Figures, in_turn, selection, show

Workers = tuple[str, int]
"""What the workers are, and their number."""
ONE: Final[Workers] = ("threads", 1)
WORKERS: Final[dict[str, list[Workers]]] = {
    "batches": [ONE, ("tasks", 100)],
    "single": [ONE, ("tasks", 100)],
    TRANSACTIONS: [ONE, ("threads", 12), ("processes", 12), ("threads", 100), ("tasks", 100)],
}
REDIS_SHARE: Final = 1 / 3


def measure(
    bed: Testbed, stores: Mapping[str, Store], workload: str, seconds: float, rounds: int
) -> dict[Workers, dict[str, Figures]]:
    """Return the figures of each side, for each kind of workers. All of them take turns."""
    setups = {
        workers: {side: Setup(store, *workers) for side, store in stores.items()} for workers in WORKERS[workload]
    }
    found = in_turn(bed, workload, [setup for sides in setups.values() for setup in sides.values()], seconds, rounds)
    for figures in found.values():
        figures["per_s"] = round(figures["per_s"] * BATCHES.get(workload, 1), 1)
    return {workers: {side: found[setup] for side, setup in sides.items()} for workers, sides in setups.items()}


def missed(workload: str, results: Mapping[Workers, Mapping[str, Figures]]) -> Iterator[str]:
    """Yield a sentence for each target that a workload misses."""
    alone = results[ONE]
    is_compared = workload == "batches" and "Redis" in alone
    if is_compared and (share := alone["zkv"]["per_s"] / alone["Redis"]["per_s"]) < REDIS_SHARE:
        yield f"the rate is {share:.2f} of Redis's, not {REDIS_SHARE:.2f}"
    for (kind, count), sides in results.items():
        yield from (f"{count} {kind}: wrong totals in {side}" for side in sides if not sides[side]["consistent"])
        if failures := sides["zkv"]["failures"]:
            yield f"{count} {kind}: calls fail: {failures}"
        if (share := sides["zkv"]["per_s"] / alone["zkv"]["per_s"]) < targets.SHARE:
            yield f"{count} {kind}: the rate is {share:.2f} of that of one worker, not {targets.SHARE}"


@experiment(__doc__)
@selection("workload", tuple(WORKERS))
@click.option("--seconds", type=POSITIVE, default=0.4, show_default=True, help="How long workers start new calls.")
@click.option("--rounds", type=click.IntRange(min=1), default=5, show_default=True, help="Turns of each setup.")
@click.option("--gateway/--no-gateway", "with_gateway", default=True, help="Measure the gateway too.")
def main(workloads: Sequence[str], seconds: float, rounds: int, with_gateway: bool) -> None:
    if lack := redis_servers.missing():
        click.echo(f"Redis is left out: it needs {lack}")
    misses = []
    with ExitStack() as stack:
        bed = Testbed(stack, with_redis=not lack)
        sides = {"zkv": bed.zkv, "gateway": bed.gateway if with_gateway else None, "Redis": bed.redis}
        stores = {side: store for side, store in sides.items() if store}
        for workload in workloads or WORKERS:
            results = measure(bed, stores, workload, seconds, rounds)
            for (kind, count), found in results.items():
                for side, figures in found.items():
                    show(f"{workload}, {count} {kind}, {side}".ljust(38), figures, found.get("Redis", found["zkv"]))
                setup = {"part": "rates", "workload": workload, "workers_are": kind, "workers": count}
                record("groups", key=tuple(setup), **setup, sides=found, peers={} if lack else redis_servers.versions())
            misses += [f"{workload}: {text}" for text in missed(workload, results)]
    for text in misses:
        click.echo(f"MISSED {text}")
    sys.exit(bool(misses))


if __name__ == "__main__":
    main()
