"""Measure how long a write takes if another process has its key in the cache.

The reader obtains a new node lease just before each write, so that the write waits for nearly all of it. The reader
then waits for its next order ("idle"), reads the key in a loop ("busy"), or does so until it gets SIGSTOP ("stopped").
For comparison, nobody reads the key in the state "not cached". The states take turns, and each write has its own key.
"""

from __future__ import annotations

import os
import signal
import time
from itertools import product
from multiprocessing.connection import Connection
from typing import Any, Final

from experiments.speed.caching.stores import TIMEOUT_S, UNCACHED, VALUE, Stores, read_until_hit
from tests.support.processes import answer, running
from zkv import Client

STATES: Final = ("not cached", "idle", "busy", "stopped")
INTERVAL_S: Final = 0.25
"""The pause before each write of a cached key. A node shortens its leases if cached keys are written more often."""


def measure(stores: Stores, rounds: int) -> dict[str, list[float]]:
    """Return the milliseconds of the writes in each state of the reader."""
    kv, took_ms = stores.client(UNCACHED), {state: list[float]() for state in STATES}
    keys = {f"written:{number}:{state}": state for number, state in product(range(rounds), STATES)}
    for key in keys:
        kv.put(key, VALUE)
    with running(_read, stores.cluster.manager, stores.cluster.secret) as reader:
        pid = answer(reader)
        for key, state in keys.items():
            if state != "not cached":
                time.sleep(INTERVAL_S)
                reader.send((key, state != "idle"))
                answer(reader)
            try:
                if state == "stopped":
                    os.kill(pid, signal.SIGSTOP)
                began_s = time.perf_counter()
                kv.put(key, VALUE)
                took_ms[state].append(round(1000 * (time.perf_counter() - began_s), 2))
            finally:
                os.kill(pid, signal.SIGCONT)
            if state != "not cached":
                reader.send("written")
    return took_ms


def _read(end: Connection, manager: str, secret: Any) -> None:
    with Client(manager, timeout_s=TIMEOUT_S, secret=secret, read="cached") as kv:
        end.send(os.getpid())
        while True:
            key, is_busy = end.recv()
            read_until_hit(kv, key)
            end.send("cached")
            while is_busy and not end.poll():
                kv.get(key)
            end.recv()
