"""Count the reads that return the old value although another client's write of a new one was acknowledged.

One process has a reader with a cache and a writer. In each trial, the reader caches a key, the writer changes it, and
the reader reads it again as soon as the write has returned. Both clients reach the single server through a proxy, which
delays the reader's connection in both directions, as if the reader were on a more distant machine.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from typing import Any, Final

from experiments.failures.forwarder import Slowness, start_forwarder
from experiments.shared import redis_servers
from experiments.speed.caching.stores import CACHED, REDIS_CACHED, TIMEOUT_S, Redis, Side, read_until_hit, redis_client
from tests.support.processes import Children, free_ports
from zkv import Client
from zkv.launcher.ports import HOST
from zkv.launcher.processes import python_command

LINKS_MS: Final = (0.0, 1.0)
"""The one-way delays of the reader's connection."""
INTERVAL_S: Final = 0.05
"""The pause between two trials. A node grants no leases if cached keys are written a hundred times in a second."""
OLD, NEW = b"old", b"new"


def measure(redis: Redis | None, trials: int) -> Iterator[dict[str, Any]]:
    """Yield the number of stale reads of each cache, for each delay."""
    with Children() as children:
        counters = {CACHED: partial(_count_zkv, *_start_zkv(children))}
        if redis and redis.has_cache:
            port = redis_servers.start_redis(children, program=redis.program)
            proxy = start_forwarder(children, "redis-proxy", HOST, port, per_connection=True)
            counters[REDIS_CACHED] = partial(_count_redis, proxy)
        for link_ms in LINKS_MS:
            keys = [f"stale:{link_ms}:{number}" for number in range(trials)]
            stale = {side: count(keys, link_ms) for side, count in counters.items()}
            yield {"link_ms": link_ms, "trials": trials, "stale": stale}


def _start_zkv(children: Children) -> tuple[str, Slowness]:
    """Start a cluster of one node behind a proxy, and return the manager's endpoint and the proxy."""
    settings = ["--in-memory", "--founding", "--nodes", "1", "--replicas", "1"]
    _, manager = children.start_ready(
        "manager", python_command("zkv.cli.manager", "--bind", f"tcp://{HOST}:0", *settings)
    )
    (port,) = free_ports(1)
    proxy = start_forwarder(children, "zkv-proxy", HOST, port, per_connection=True)
    where = ["--in-memory", "--bind", f"tcp://{HOST}:{port}", "--advertise", proxy.endpoint]
    children.start_ready("node", python_command("zkv.cli.node", "--name", "server1", "--manager", manager, *where))
    return manager, proxy


def _count_zkv(manager: str, proxy: Slowness, keys: list[str], link_ms: float) -> int:
    # The clients share no connection, because their options differ.
    with Client(manager, TIMEOUT_S) as writer, Client(manager, TIMEOUT_S, read="cached", cache_bytes="1MiB") as reader:
        return _count(Side(reader.get, writer.put), partial(read_until_hit, reader), proxy, keys, link_ms)


def _count_redis(proxy: Slowness, keys: list[str], link_ms: float) -> int:
    options = {"host": HOST, "port": int(proxy.endpoint.rpartition(":")[2])}
    with ExitStack() as stack:
        proxy.delay(link_ms)  # these clients connect when they are created
        reader = stack.enter_context(redis_client(options, is_cached=True))
        proxy.delay(0)
        writer = stack.enter_context(redis_client(options, is_cached=False))
        return _count(Side(reader.get, writer.set), reader.get, proxy, keys, link_ms)


def _count(side: Side, cache: Callable[[str], object], proxy: Slowness, keys: list[str], link_ms: float) -> int:
    proxy.delay(0)
    for key in keys:
        side.put(key, OLD)
    proxy.delay(link_ms)
    stale = 0
    for key in keys:
        time.sleep(INTERVAL_S)
        cache(key)
        side.put(key, NEW)
        stale += side.get(key) != NEW
    return stale
