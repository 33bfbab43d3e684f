"""Add entries to streams, alone and in transactions, and follow each stream with several followers.

When the worker is stopped, it adds a last entry to all streams. Every follower must reach that, and then the worker
checks what they have received.
"""

from __future__ import annotations

import asyncio
import random
import threading
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any, Final

from tests.chaos.load import SHORT_TIMEOUTS_S
from tests.chaos.processes import TIMEOUT_S, Worker, WorkerJob
from tests.chaos.streams.check import Add, check_streams
from tests.checkers.serializability import NOT_DONE, OK, UNKNOWN
from zkv.client import AsyncClient, Client
from zkv.client.streams.ids import StreamEntry
from zkv.errors import ZkvError

STREAMS: Final = ("stream:east", "stream:west")
MAXLEN: Final = 2000
MAX_PER_S: Final = 30.0
"""At this rate of calls, an entry is trimmed after more than a minute, so a follower that loses one is at fault."""
PRODUCERS: Final = 2
CATCH_UP_S: Final = 60.0
"""Time limit after the stop for the last entry to be added, and for the followers to receive it."""
POLL_S: Final = 5.0
RESUME_SHARE: Final = 0.02
"""The fraction of entries after which a follower is replaced by one that resumes from its position."""
LAST: Final = "last "
"""The prefix of the last entry's value."""
ADDED: Final = "stream entries added"
DELIVERED: Final = "stream entries delivered"


class _GaveUp(Exception):
    """Ends a transaction without a commit."""


class StreamWorker(Worker):
    """Runs the producers and the followers in threads."""

    def __init__(self, job: WorkerJob) -> None:
        super().__init__(job)
        self.adds: dict[str, Add] = {}
        self.received: dict[str, dict[str, list[StreamEntry]]] = {stream: {} for stream in STREAMS}
        self._until_ms = inf
        self._producers = threading.Barrier(PRODUCERS)

    def on_stop(self, message: Any) -> None:
        """Start the time limit of the followers."""
        self._until_ms = self.recorder.now_ms() + 1000 * CATCH_UP_S

    def run(self) -> None:
        """Produce and follow until the worker is stopped, and record the violations."""
        connect = partial(Client, self.job.manager, timeout_s=TIMEOUT_S)
        with connect() as kv, connect(subscribe=False) as unsubscribed:
            self.spawn(
                *(partial(self._produce, kv, number) for number in range(PRODUCERS)),
                *(partial(self._follow, kv, stream, "blocking") for stream in STREAMS),
                *(partial(self._follow, unsubscribed, stream, "unsubscribed") for stream in STREAMS),
                lambda: asyncio.run(self._follow_all_async()),
            )
        for violation in check_streams(self.adds, self.received):
            self.recorder.violation(violation.kind, str(violation))
        counts = self.report.counts
        counts[ADDED] = sum(len(add.streams) for add in self.adds.values() if add.outcome == OK)
        counts[DELIVERED] = sum(len(entries) for followers in self.received.values() for entries in followers.values())

    def _has_time(self) -> bool:
        return self.recorder.now_ms() < self._until_ms and not self.report.failure

    # --- Producers ----------------------------------------------------------------------------------------------------

    def _produce(self, kv: Client, number: int) -> None:
        rng = random.Random(f"{self.job.seed} {self.job.name} {number}")
        while not self.stopped.wait(rng.expovariate(min(self.job.per_s, MAX_PER_S) / PRODUCERS)):
            streams = STREAMS if rng.random() < 0.3 else (rng.choice(STREAMS),)
            timeout_s = rng.choice(SHORT_TIMEOUTS_S) if rng.random() < 0.2 else TIMEOUT_S
            self._add(kv, streams, self.new_value_name(), timeout_s, gives_up=rng.random() < 0.1)
        if self._producers.wait(CATCH_UP_S) == 0:
            while self._has_time() and self._add(kv, STREAMS, LAST + self.new_value_name(), TIMEOUT_S) != OK:
                pass

    def _add(self, kv: Client, streams: tuple[str, ...], value: str, timeout_s: float, gives_up: bool = False) -> str:
        """Add a value to some streams, and return the outcome. `timeout_s` and `gives_up` apply to a transaction."""

        def add_to_each(tx: Any) -> None:
            for stream in streams:
                tx.stream(stream, maxlen=MAXLEN).add(value)
            if gives_up:
                raise _GaveUp

        start_ms = self.recorder.now_ms()
        outcome = OK
        entry_id = None
        try:
            if len(streams) == 1:
                entry_id = kv.stream(streams[0], maxlen=MAXLEN).add(value)
            else:
                kv.transact(add_to_each, timeout_s=timeout_s)
        except _GaveUp:
            outcome = NOT_DONE
        except ZkvError as error:
            self.record_error("stream add", error)
            outcome = UNKNOWN if error.outcome_unknown else NOT_DONE
        self.adds[value] = Add(streams, start_ms, self.recorder.now_ms(), outcome, entry_id)
        return outcome

    # --- Followers ----------------------------------------------------------------------------------------------------

    def _start_follower(self, stream: str, name: str) -> tuple[list[StreamEntry], random.Random]:
        return self.received[stream].setdefault(name, []), random.Random(f"{self.job.seed} {stream} {name}")

    def _continues(self, entries: list[StreamEntry]) -> bool:
        return self._has_time() and not (entries and entries[-1].value.startswith(LAST))

    def _follow(self, kv: Client, stream: str, name: str) -> None:
        entries, rng = self._start_follower(stream, name)
        while self._continues(entries):
            with kv.stream(stream).follow(after=entries[-1].id if entries else "0-0") as follower:
                while self._continues(entries) and rng.random() >= RESUME_SHARE:
                    entries += filter(None, [follower.poll(POLL_S)])
        self._check_caught_up(stream, name)

    async def _follow_async(self, kv: AsyncClient, stream: str, name: str) -> None:
        """Like `_follow`, but cancel the waits instead of letting them time out."""
        entries, rng = self._start_follower(stream, name)
        while self._continues(entries):
            async with kv.stream(stream).follow(after=entries[-1].id if entries else "0-0") as follower:
                while self._continues(entries) and rng.random() >= RESUME_SHARE:
                    with suppress(TimeoutError):
                        async with asyncio.timeout(rng.choice((0.05, POLL_S, POLL_S))):
                            entries += filter(None, [await follower.poll(2 * POLL_S)])
        self._check_caught_up(stream, name)

    async def _follow_all_async(self) -> None:
        async with AsyncClient(self.job.manager, timeout_s=TIMEOUT_S) as kv:
            names = "asyncio 1", "asyncio 2"
            await asyncio.gather(*(self._follow_async(kv, stream, name) for stream in STREAMS for name in names))

    def _check_caught_up(self, stream: str, name: str) -> None:
        if self.recorder.now_ms() >= self._until_ms:
            text = f"the follower {name} of {stream} did not catch up within {CATCH_UP_S:g} s"
            self.recorder.violation("no-convergence", text)
