"""Measure the memory of the items of collections, on one node and on one Redis server.

The result is the growth of the server's resident memory, divided by the number of items. Each item has a name of 12
bytes. The small hashes have five fields each, and the other kinds are one large collection.

\b
    python experiments/memory/items.py
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import click
import redis

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.progress import announced
from experiments.shared.record import experiment, record
from experiments.shared.redis_servers import start_redis
from tests.support.measuring import rss_bytes
from tests.support.processes import Children
from zkv import LocalCluster
from zkv.launcher.ports import HOST

Fill = Callable[[Any, list[str]], object]
KINDS: Final[dict[str, tuple[int, int, Fill, Fill]]] = {
    "large hash": (
        100_000,
        1000,
        lambda kv, names: kv.hash("hash").update(dict.fromkeys(names, 1)),
        lambda link, names: link.hset("hash", mapping=dict.fromkeys(names, 1)),
    ),
    "hash of five fields": (
        40_000,
        5,
        lambda kv, names: kv.hash(names[0]).update(dict.fromkeys(names, 1)),
        lambda link, names: link.hset(names[0], mapping=dict.fromkeys(names, 1)),
    ),
    "deque": (
        100_000,
        1000,
        lambda kv, names: kv.deque("deque").extend(names),
        lambda link, names: link.rpush("deque", *names),
    ),
    "sorted set": (
        100_000,
        1000,
        lambda kv, names: kv.sorted_set("scores").update({name: score for score, name in enumerate(names)}),
        lambda link, names: link.zadd("scores", {name: score for score, name in enumerate(names)}),
    ),
}
"""Kind -> (the number of items, the items in one call, the call on zkv, the call on Redis)."""


def bytes_per_item(pid: int, client: Any, fill: Fill, items: int, step: int) -> int:
    names = [f"item:{number:07}" for number in range(step + items)]
    fill(client, names[:step])  # the first call also loads code and allocates buffers
    before = rss_bytes(pid)
    for first in range(step, len(names), step):
        fill(client, names[first : first + step])
    return (rss_bytes(pid) - before) // items


@experiment(__doc__)
@announced(25)
def main() -> None:
    for kind, (items, step, fill, fill_redis) in KINDS.items():
        with LocalCluster(1, shards=1024, history_bytes=2**16) as cluster, cluster.client(timeout_s=30) as kv:
            ours = bytes_per_item(cluster.status()["nodes"][0]["pid"], kv, fill, items, step)
        with Children() as children, redis.Redis(HOST, start_redis(children)) as link:
            theirs = bytes_per_item(link.info()["process_id"], link, fill_redis, items, step)
        click.echo(f"{kind}: zkv {ours}, Redis {theirs} bytes for each item")
        record("items", kind=kind, items=items, bytes={"zkv": ours, "Redis": theirs})


if __name__ == "__main__":
    main()
