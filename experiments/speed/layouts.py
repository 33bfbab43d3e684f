"""Measure some everyday calls on one shard and on the default number, in turn with Redis.

The stores and the callers are those of calls.py. Both clusters run at the same time. A ratio is the median rate of a
cluster divided by that of Redis.

\b
    python experiments/speed/layouts.py
    python experiments/speed/layouts.py --rounds 3 --no-record
"""

from __future__ import annotations

import sys
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared import redis_servers
from experiments.shared.record import experiment, record
from experiments.shared.turns import interleave
from experiments.speed.calls import CALLERS, Stores

CALLS: Final = ("put", "mget-5", "two-shards", "counter")


@experiment(__doc__)
@click.option("--rounds", type=click.IntRange(min=1), default=7, show_default=True, help="Turns of each side.")
def main(rounds: int) -> None:
    if missing := redis_servers.missing():
        raise click.ClickException(f"install {missing}")
    peers = redis_servers.versions()
    click.echo(f"{'call':13}{'callers':9}{'default':>10}{'one shard':>10}")
    with ExitStack() as stack:
        default, single = Stores(stack, secret=False), Stores(stack, secret=False, shards=1)
        for name in CALLS:
            for callers in CALLERS:
                with default.turns(name, callers) as turns, single.turns(name, callers) as single_turns:
                    per_s = interleave(turns | {"one shard": single_turns["zkv"]}, rounds)
                many, redis, few = map(median, per_s.values())
                click.echo(f"{name:13}{callers:9}{many / redis:10.3f}{few / redis:10.3f}")
                record("layouts", key=("call", "callers"), call=name, callers=callers, per_s=per_s, peers=peers)


if __name__ == "__main__":
    main()
