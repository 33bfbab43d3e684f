"""The servers of one deployment, and the clients of the sides that are compared."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, Final, NamedTuple

from experiments.shared import redis_servers
from experiments.shared.clusters import stored_cluster
from tests.support.processes import Children
from zkv import AsyncClient, Client, ReadMode

CACHED, UNCACHED, REDIS, REDIS_CACHED = "zkv cached", "zkv", "redis-py", "redis-py cached"
READ_MODES: Final[dict[str, ReadMode]] = {CACHED: "cached", UNCACHED: "primary"}
TIMEOUT_S: Final = 30.0
VALUE: Final = b"x" * 100
RETRY_S: Final = 0.03
"""Longer than a node lease."""


class Deployment(NamedTuple):
    """The size and the encryption of a cluster."""

    nodes: int
    replicas: int
    secret: bool


class Redis(NamedTuple):
    """A Redis server that is installed."""

    program: str
    has_cache: bool
    """Whether redis-py's client-side cache accepts it."""


class Side(NamedTuple):
    """The methods of one client. They are coroutine functions if it is asynchronous."""

    get: Callable[[str], Any]
    put: Callable[[str, bytes], Any]


class Stores:
    """A cluster, and a Redis server if one is installed. They and their clients end with `stack`."""

    def __init__(self, stack: ExitStack, deployment: Deployment, redis: Redis | None) -> None:
        nodes, replicas, secret = deployment
        self.stack, self.redis = stack, redis
        self.cluster = stack.enter_context(stored_cluster(nodes, replicas, shards=1024, secret=secret))
        self.runner = stack.enter_context(asyncio.Runner())
        if redis:
            children = stack.enter_context(Children())
            port = redis_servers.start_redis(
                children, replicas - 1, tls=secret, appendfsync="always", program=redis.program
            )
            self._redis_options = redis_servers.client_options(children, port, tls=secret)

    def client(self, side: str) -> Client:
        """Return a new blocking client of zkv."""
        return self.stack.enter_context(self.cluster.client(timeout_s=TIMEOUT_S, read=READ_MODES[side]))

    def blocking_sides(self) -> dict[str, Side]:
        """Return a new blocking client for each side."""
        sides = {side: Side((kv := self.client(side)).get, kv.put) for side in READ_MODES}
        for side in (REDIS, REDIS_CACHED)[: 1 + self.redis.has_cache] if self.redis else ():
            client = self.stack.enter_context(redis_client(self._redis_options, is_cached=side == REDIS_CACHED))
            sides[side] = Side(client.get, client.set)
        return sides

    def async_sides(self, tasks: int) -> dict[str, Side]:
        """Return a new asynchronous client for each side that has one. redis.asyncio has a connection per task."""
        sides = {}
        for side, read in READ_MODES.items():
            kv = AsyncClient(self.cluster.manager, timeout_s=TIMEOUT_S, secret=self.cluster.secret, read=read)
            self._close_later(kv.close)
            sides[side] = Side(kv.get, kv.put)
        if self.redis:
            import redis.asyncio

            client = redis.asyncio.Redis(**self._redis_options, max_connections=tasks, socket_timeout=TIMEOUT_S)
            self._close_later(client.aclose)
            sides[REDIS] = Side(client.get, client.set)
        return sides

    def _close_later(self, close: Callable[[], Any]) -> None:
        self.stack.callback(lambda: self.runner.run(close()))


def redis_client(options: dict[str, Any], *, is_cached: bool) -> Any:
    """Return a redis-py client with a single connection, which is its fastest setting."""
    import redis
    from redis.cache import CacheConfig

    caching: dict[str, Any] = {"protocol": 3, "cache_config": CacheConfig()} if is_cached else {}
    return redis.Redis(**options, **caching, single_connection_client=True)


def read_until_hit(kv: Client, key: str) -> None:
    """Read a key until the cache answers, under a node lease that has just begun. Raises TimeoutError."""
    deadline_s = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline_s:
        before = kv.stats()["cache hits"]
        kv.get(key)
        kv.get(key)
        if kv.stats()["cache hits"] == before + 1:  # a miss, and then a hit
            return
        time.sleep(RETRY_S)
    raise TimeoutError(f"{key} was not cached within {TIMEOUT_S:g} s")
