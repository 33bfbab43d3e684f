"""Another process that waits for a lock and reads a key ten times a second, on both zkv and Redis."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from itertools import count
from multiprocessing.connection import Connection
from typing import Any, Final

import redis

from experiments.speed.everyday.workloads import key
from tests.support.processes import answer, running
from zkv import Client

INTERVAL_S: Final = 0.1
SETTLE_S: Final = 1.0
LOCK: Final = "leader"
LOCK_S: Final = 3600


@contextmanager
def bystander(manager: str, secret: Any, redis_options: dict[str, Any]) -> Iterator[None]:
    """Run the process during the block. Raises RuntimeError if it has failed.

    The calling process holds the lock, because a waiter in the holder's process would not wait at the node.
    """
    with Client(manager, secret=secret) as kv, redis.Redis(**redis_options) as link, ExitStack() as stack:
        with kv.lock(LOCK, ttl_s=LOCK_S), link.lock(LOCK):
            end = stack.enter_context(running(_stand_by, manager, secret, redis_options))
            answer(end)
            time.sleep(SETTLE_S)
            yield
        end.send("stop")
        answer(end)


def _stand_by(end: Connection, manager: str, secret: Any, redis_options: dict[str, Any]) -> None:
    with Client(manager, secret=secret) as kv, redis.Redis(**redis_options) as link, ThreadPoolExecutor(2) as pool:
        waits = [pool.submit(_wait, kv.lock(LOCK), LOCK_S), pool.submit(_wait, link.lock(LOCK))]
        end.send("ready")
        numbers = count()
        while not end.poll(INTERVAL_S):
            name = key(next(numbers))
            kv.get(name)
            link.get(name)
        for wait in waits:
            wait.result()
    end.recv()
    end.send("stopped")


def _wait(lock: Any, *arguments: float) -> None:
    lock.acquire(*arguments)
    lock.release()
