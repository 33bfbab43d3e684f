"""A small write load that measures the impact of a fault.

The canary increments a few counters on every node and checks each result. A result that is too low means that an
acknowledged write was lost. A result that is too high means that a write was applied twice.
"""

from __future__ import annotations

import secrets
import threading
from contextlib import suppress
from typing import Final

from zkv.client import Client
from zkv.errors import OutOfMemory, ZkvError
from zkv.runtime.clock import now_ms

PREFIX: Final = "zkv:canary:"
PAUSE_S: Final = 0.01
KEYS_PER_NODE: Final = 2
CANDIDATE_KEYS: Final = 2048
"""Number of key names that are tried in order to find `KEYS_PER_NODE` keys on each node."""
INITIAL_VALUE: Final = 10**9
"""Counters start high, so that a missing key, which restarts at 0, can be told from one that has lost writes."""


class Canary:
    """Runs the load in a thread until `stop` is called or `max_s` has passed.

    The keys are deleted at the end, and have a TTL in case that fails. The constructor raises ZkvError if it cannot
    write them.
    """

    def __init__(self, kv: Client, max_s: float) -> None:
        self.written = self.errors = self.lost = self.doubled = 0
        """Numbers of increments that succeeded, failed, were lost after their acknowledgement, or applied twice."""
        self.vanished = 0
        """Number of keys that were flushed, evicted, or lost with all replicas."""
        self.longest_ms = 0.0
        """The longest time that a write has waited. The caller may reset it."""
        self._kv = kv
        self._until_s = now_ms() / 1000 + max_s
        by_node: dict[str, list[str]] = {}
        own = f"{PREFIX}{secrets.token_hex(3)}:"
        for key in (f"{own}{number}" for number in range(CANDIDATE_KEYS)):
            by_node.setdefault(kv.locate(key), []).append(key)
        self._last_values = {key: INITIAL_VALUE for keys in by_node.values() for key in keys[:KEYS_PER_NODE]}
        self._unknown_writes = dict.fromkeys(self._last_values, 0)
        """By key, the number of increments with an unknown outcome, which may have been applied or may still be."""
        try:
            kv.mput(self._last_values, ttl_s=max_s + 600)
        except OutOfMemory:
            kv.mdelete([*self._last_values])
            raise
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    @property
    def is_running(self) -> bool:
        return self._thread.is_alive()

    def stop(self) -> None:
        """Stop the load, and wait until its keys are deleted."""
        self._stopped.set()
        self._thread.join()

    def _run(self) -> None:
        waits_since_s = None
        with suppress(ZkvError):
            while not self._stopped.wait(PAUSE_S) and now_ms() / 1000 < self._until_s:
                waits_since_s = waits_since_s or now_ms() / 1000
                errors = self.errors
                self._increment_all()
                self.longest_ms = max(self.longest_ms, 1000 * (now_ms() / 1000 - waits_since_s))
                if self.errors == errors:
                    waits_since_s = None
            self._kv.mdelete([*self._last_values])

    def _increment_all(self) -> None:
        pipeline = self._kv.pipeline(return_exceptions=True)
        for key in self._last_values:
            pipeline.incr(key)
        try:
            results = pipeline.execute()
        except ZkvError as error:
            results = [error] * len(self._last_values)
        for key, result in zip(self._last_values, results, strict=True):
            if isinstance(result, ZkvError):
                self.errors += 1
                self._unknown_writes[key] += result.outcome_unknown
                continue
            excess = result - self._last_values[key] - 1
            self._last_values[key] = result
            self.written += 1
            if excess < 0 and result <= 1 + self._unknown_writes[key]:
                self.vanished += 1
            else:
                self.lost += max(0, -excess)
            self.doubled += max(0, excess - self._unknown_writes[key])
            self._unknown_writes[key] = max(0, self._unknown_writes[key] - max(0, excess))
