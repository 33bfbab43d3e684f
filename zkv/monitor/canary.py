"""A small load that tells what a fault has cost: it counts up a few keys on every node, and checks each answer.

A counter that answers too little has lost an acknowledged write; one that answers too much has done one twice.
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
KEYS_A_NODE: Final = 2
TRIED_KEYS: Final = 2048
START: Final = 10**9
"""So that a key which is gone can be told from one that has fallen back."""


class Canary:
    """Runs in a thread until `stop`, for `most_s` at most. Its keys expire soon after. Raises ZkvError."""

    def __init__(self, kv: Client, most_s: float) -> None:
        self.written = self.errors = self.lost = self.doubled = 0
        self.vanished = 0
        """Keys that were flushed, evicted, or lost with all copies."""
        self.longest_ms = 0.0
        """For which a write has waited. May be set back."""
        self._kv, self._until_s = kv, now_ms() / 1000 + most_s
        by_node: dict[str, list[str]] = {}
        own = f"{PREFIX}{secrets.token_hex(3)}:"
        for key in (f"{own}{number}" for number in range(TRIED_KEYS)):
            by_node.setdefault(kv.locate(key), []).append(key)
        self._known = {key: START for keys in by_node.values() for key in keys[:KEYS_A_NODE]}
        self._unsure = dict.fromkeys(self._known, 0)
        """Increments that may have been done, or may yet be."""
        try:
            kv.mput(self._known, ttl_s=most_s + 600)
        except OutOfMemory:
            kv.mdelete([*self._known])
            raise
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    @property
    def runs(self) -> bool:
        return self._thread.is_alive()

    def stop(self) -> None:
        self._over.set()
        self._thread.join()

    def _run(self) -> None:
        waits_since_s = None
        with suppress(ZkvError):
            while not self._over.wait(PAUSE_S) and now_ms() / 1000 < self._until_s:
                waits_since_s, errors = waits_since_s or now_ms() / 1000, self.errors
                self._count()
                self.longest_ms = max(self.longest_ms, 1000 * (now_ms() / 1000 - waits_since_s))
                if self.errors == errors:
                    waits_since_s = None
            self._kv.mdelete([*self._known])

    def _count(self) -> None:
        pipeline = self._kv.pipeline(return_exceptions=True)
        for key in self._known:
            pipeline.incr(key)
        try:
            answers = pipeline.execute()
        except ZkvError as error:
            answers = [error] * len(self._known)
        for key, answer in zip(self._known, answers, strict=True):
            if isinstance(answer, ZkvError):
                self.errors += 1
                self._unsure[key] += answer.outcome_unknown
                continue
            ahead, self._known[key] = answer - self._known[key] - 1, answer
            self.written += 1
            if ahead < 0 and answer <= 1 + self._unsure[key]:
                self.vanished += 1
            else:
                self.lost += max(0, -ahead)
            self.doubled += max(0, ahead - self._unsure[key])
            self._unsure[key] = max(0, self._unsure[key] - max(0, ahead))
