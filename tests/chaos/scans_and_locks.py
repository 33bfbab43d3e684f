"""A chaos test worker for scans, key listings, counts, flushes, locks and waits.

It also flushes the generations of keys that are no longer used.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any, Final

from tests.chaos.processes import TIMEOUT_S, Worker
from tests.chaos.recorder import KEY_KINDS, RecordingClient, group_of, text_of
from zkv.client import Client
from zkv.errors import TimedOut, ZkvError

LOCKS: Final = ("a", "b")
LOCK_TTL_S: Final = 0.5
HOLD_S: Final = (0.0, 0.02, 0.1, 0.3)
WAIT_S: Final = 0.4
INTERVAL_S: Final = 0.15
KEPT_GENERATIONS: Final = 4
"""Keys are deleted after this many generations. By then no call on them is in flight."""


class ScanWorker(Worker):
    """Scans, counts and flushes in one thread, while other threads acquire locks and wait for keys."""

    cleared = 0
    """The number of generations that have been flushed."""

    def run(self) -> None:
        """Work until `stopped` is set."""
        with RecordingClient(self.job.manager, self.recorder, timeout_s=TIMEOUT_S) as kv:
            lockers = (self._every(INTERVAL_S, kv, self._lock_once) for _ in range(3))
            self.spawn(
                self._every(INTERVAL_S, kv, self._scan_once), self._every(INTERVAL_S, kv, self._wait_once), *lockers
            )

    def _every(
        self, interval_s: float, kv: Client, what: Callable[[Client, random.Random], None]
    ) -> Callable[[], None]:
        rng = random.Random(self.rng.random())

        def work() -> None:
            while not self.stopped.wait(rng.uniform(0.2, 1.8) * interval_s):
                what(kv, rng)

        return work

    # --- Scans, counts and flushes ------------------------------------------------------------------------------------

    def _scan_once(self, kv: Client, rng: random.Random) -> None:
        if self.generation() - KEPT_GENERATIONS > self.cleared - 1:
            self._clear(kv, self.cleared)
            return
        choice = rng.random()
        began_ms = self.recorder.now_ms()
        if choice < 0.45:
            what = "scan"
        elif choice < 0.7:
            what = "keys"
        elif choice < 0.96:
            what = "count"
        else:
            what = "flush"
        prefix = self._prefix(rng, whole=what != "scan" or rng.random() < 0.5)
        try:
            if what == "scan":
                self._record_scan(prefix, began_ms, [entry.key for entry in kv.scan(prefix)])
            elif what == "keys":
                self._record_scan(prefix, began_ms, kv.keys(prefix))
            elif what == "count":
                count = kv.count(prefix)
                self.recorder.note(
                    "count", prefix=prefix, start_ms=began_ms, end_ms=self.recorder.now_ms(), count=count
                )
            else:
                kv.flush(f"{rng.choice(('plain', 'ttl'))}-{self.generation():04d}-1")  # about a fifth of a group
        except ZkvError as error:
            self.record_error(what, error)
        else:
            self.record_success(f"call: {what}", began_ms)

    def _prefix(self, rng: random.Random, *, whole: bool) -> Any:
        """Return a random prefix: that of a group if `whole`, and otherwise that of a kind or of all keys."""
        kind = rng.choice(KEY_KINDS)
        if whole:
            generation = self.generation()
            if rng.random() < 0.3:
                generation -= 1
            prefix = f"{kind}-{max(0, generation):04d}-"
        else:
            prefix = rng.choice(("", f"{kind}-"))
        return prefix.encode() if kind == "raw" else prefix

    def _record_scan(self, prefix: Any, began_ms: float, keys: list[Any]) -> None:
        seen = [text_of(key) for key in keys]
        self.recorder.note(
            "scan",
            prefix=prefix,
            start_ms=began_ms,
            end_ms=self.recorder.now_ms(),
            seen=[key for key in seen if group_of(key)],
        )

    def _clear(self, kv: Client, generation: int) -> None:
        """Flush the keys of a generation that is no longer used."""
        began_ms = self.recorder.now_ms()
        try:
            for kind in self.job.kinds:
                group = f"{kind}-{generation:04d}"
                if kind in ("count", "log"):
                    # The checks of counters and logs allow no deletes, so the history of these groups ends here.
                    self.recorder.closed_groups.add(group)
                    self.recorder.note("closing", group=group, at_ms=self.recorder.now_ms())
                kv.flush(f"{group}-".encode() if kind == "raw" else f"{group}-")
                self.recorder.note("closed", group=group, at_ms=self.recorder.now_ms())
        except ZkvError as error:
            self.record_error("flush", error)
            return
        self.cleared += 1
        self.record_success("call: flush", began_ms)

    # --- Waits and locks ----------------------------------------------------------------------------------------------

    def _wait_once(self, kv: Client, rng: random.Random) -> None:
        keys = [self.pick("plain", rng), self.pick("ttl", rng)][: rng.choice((1, 2))]
        began_ms = self.recorder.now_ms()
        try:
            kv.wait(keys, timeout_s=WAIT_S)
        except TimedOut:
            self.report.counts["waits in vain"] += 1
        except ZkvError as error:
            self.record_error("wait", error)
        else:
            self.recorder.note("waited", keys=keys, end_ms=self.recorder.now_ms())
            self.record_success("call: wait", began_ms)

    def _lock_once(self, kv: Client, rng: random.Random) -> None:
        name = rng.choice(LOCKS)
        asked_ms = self.recorder.now_ms()
        lock = kv.lock(name, ttl_s=LOCK_TTL_S)
        try:
            token = lock.acquire(timeout_s=2.0)
        except TimedOut:
            self.report.counts["locks not had"] += 1
            return
        except ZkvError as error:
            self.record_error("lock", error)
            return
        got_ms = held_ms = self.recorder.now_ms()
        try:
            for _ in range(rng.choice((1, 2))):
                self.stopped.wait(rng.choice(HOLD_S))
                now_ms = self.recorder.now_ms()
                if lock.held:
                    held_ms = now_ms
                lock.renew()
            if rng.random() < 0.8:
                now_ms = self.recorder.now_ms()
                if lock.held:
                    held_ms = now_ms
                lock.release()  # otherwise the lock expires
        except ZkvError as error:
            self.record_error("lock", error)
        self.recorder.note("lock", name=name, asked_ms=asked_ms, got_ms=got_ms, held_ms=held_ms, token=token)
        self.record_success("call: lock", asked_ms)
