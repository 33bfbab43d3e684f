"""Check that an overloaded machine does not trigger a false failover.

Five nodes run under load while other processes saturate every core. The shard map must not change: no node may be
declared dead and no primary replaced.

\b
    python experiments/failures/false_alarm.py
    python experiments/failures/false_alarm.py --seconds 30 --burners 8

Exit status 1 if the shard map changed.
"""

from __future__ import annotations

import os
import sys
import time
from contextlib import ExitStack
from multiprocessing.connection import Connection
from pathlib import Path

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.progress import announced
from tests.support.processes import running
from zkv import LocalCluster


def burn(end: Connection) -> None:
    """Use one core until the experiment is over."""
    while not end.poll():
        sum(range(10_000))


@click.command(help=__doc__)
@click.option("--seconds", default=120, show_default=True)
@click.option("--burners", default=2 * (os.cpu_count() or 1), show_default=True, help="CPU-bound processes.")
@announced(lambda seconds, **_: seconds + 5)
def main(seconds: int, burners: int) -> None:
    with LocalCluster(nodes=5, replicas=3) as cluster, cluster.client(timeout_s=30) as kv:
        before = cluster.health()["map_version"]
        with ExitStack() as stack:
            for _ in range(burners):
                stack.enter_context(running(burn))
            end_s = time.monotonic() + seconds
            puts, longest_ms, number = 0, 0.0, 0
            while time.monotonic() < end_s:
                batch = {f"key{number % 1000}-{place}": f"value{number}" for place in range(200)}
                began_s = time.monotonic()
                kv.mput(batch)
                assert kv.mget(list(batch)) == list(batch.values())
                longest_ms = max(longest_ms, (time.monotonic() - began_s) * 1000)
                puts += len(batch)
                number += 1
        after = cluster.health()
    changes = after["map_version"] - before
    click.echo(
        f"{seconds} s with {burners} busy processes on {os.cpu_count()} cores: {puts:,} puts read back, "
        f"slowest call {longest_ms:.0f} ms, {changes} map changes, {after['health']}"
    )
    sys.exit(1 if changes else 0)


if __name__ == "__main__":
    main()
