"""A client in its own process that makes calls at a steady rate, in a namespace of its own, and checks its reads."""

from __future__ import annotations

import gc
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count
from multiprocessing.connection import Connection
from threading import Event
from typing import Any, Final, NamedTuple

import redis

from experiments.shared.filling import key_of, value_of
from tests.support.processes import answer, running
from zkv import Client, ZkvError

KEYS: Final = 20
"""The number of keys of each caller."""
MAX_LATE_S: Final = 1.0
"""Calls that are later than this are left out, so that an outage is not followed by a burst."""
WRONG: Final = "wrong value"


class Load(NamedTuple):
    """The calls of all callers together. A quiet client reads all its keys in each call, and never writes."""

    per_s: float
    callers: int
    is_quiet: bool = False


class Call(NamedTuple):
    due_s: float
    took_ms: float
    """The time from when the call was due, so that a slow call also counts against those that it delays."""
    error: str
    own_ms: float
    """The time from when the call began."""


QUIET: Final = Load(2, 1, is_quiet=True)
CallsBetween = Callable[[float, float], list[Call]]


@contextmanager
def other_client(address: str, load: Load) -> Iterator[CallsBetween]:
    """Run the client. Yield a function that returns the calls that were open between two values of `time.monotonic`."""
    with running(_serve, address, load) as end:

        def calls_between(began_s: float, ended_s: float) -> list[Call]:
            end.send((began_s, ended_s))
            return list(answer(end))

        calls_between(0, time.monotonic())
        yield calls_between


def _serve(end: Connection, address: str, load: Load) -> None:
    gc.disable()  # a collection in this process would count as a delay
    kv = redis.Redis.from_url(address) if address.startswith("redis") else Client(address, namespace="other")
    stop = Event()
    logs: list[list[Call]] = [[] for _ in range(load.callers)]
    with kv, ThreadPoolExecutor(load.callers) as pool:
        callers = [pool.submit(_call_steadily, kv, load, number, log, stop) for number, log in enumerate(logs)]
        try:
            while True:
                began_s, ended_s = end.recv()
                found = []
                for caller, log in zip(callers, logs, strict=True):
                    while not log or log[-1].due_s < ended_s:
                        caller.result() if caller.done() else time.sleep(0.01)
                    found += [call for call in log if began_s - call.took_ms / 1000 <= call.due_s < ended_s]
                    del log[:-1]
                end.send(found)
        finally:
            stop.set()


def _call_steadily(kv: Any, load: Load, caller: int, log: list[Call], stop: Event) -> None:
    """Alternate between a put and a get of the key that was written longest ago."""
    keys = [key_of(KEYS * caller + number) for number in range(KEYS)]
    put = kv.put if isinstance(kv, Client) else kv.set
    acknowledged: dict[str, bytes] = {}
    due_s = time.monotonic() + caller / load.per_s
    for number in count():
        if stop.wait(due_s - time.monotonic()):
            return
        key, error, began_s = keys[number // 2 % KEYS], "", time.monotonic()
        try:
            if load.is_quiet:
                kv.mget(keys)
            elif number % 2:
                put(key, value := value_of(number, 100))
                acknowledged[key] = value
            elif (kv.get(key) or b"") < acknowledged.get(key, b""):  # later values are greater
                error = WRONG
        except ZkvError as failure:
            error = type(failure).__name__
        now_s = time.monotonic()
        log.append(Call(due_s, 1000 * (now_s - due_s), error, 1000 * (now_s - began_s)))
        due_s = now_s if now_s > due_s + MAX_LATE_S else due_s + load.callers / load.per_s
