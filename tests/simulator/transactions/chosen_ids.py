"""Follow a stream whose ids the producer chooses, and which it often deletes (SAFETY 54).

No id is used twice, but the ids tell nothing about the time, and a new stream may begin below its predecessor. The
followers often lack the primary's note, so they may raise an error whenever they are in doubt. The check is that two
entries which a follower delivers without an error between them were committed one after the other.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from contextlib import suppress
from itertools import pairwise
from typing import Final

from tests.checkers.violations import Violation
from tests.simulator.processes import ClientProcess
from tests.simulator.transactions.followers import READER_PAUSES_S, StreamFollowers, _Reader, _Stream
from tests.simulator.transactions.functions import EXPECTED_ERRORS
from tests.simulator.transactions.model_calls import CLIENT
from zkv.client.collections.calls import call_plan
from zkv.client.plans import Pause, Procedure
from zkv.client.streams.ids import StreamEntry, packed_id
from zkv.client.streams.stream import StreamOperations
from zkv.errors import EntriesLost, UsageError

STEPS: Final = 60
"""The number of calls that the producer makes, and of polls that a follower makes."""


class ChosenIdFollowers(StreamFollowers):
    """One stream with chosen ids, its producer, and its followers."""

    def __init__(self, others: StreamFollowers) -> None:
        """`others` has the streams with assigned ids, which must learn when a shard forgets them."""
        super().__init__(others._actions, others._start)
        self._others = others
        self._numbers = others._numbers
        self._rng = random.Random(f"{self._sim.seed} chosen ids")
        self._stream = _Stream(b"followed3", 20, None)
        self._streams = [self._stream]
        self._crowds_left = self._rng.choice((0, 1))

    def start(self, new_client: Callable[[], ClientProcess]) -> None:
        """Start the producer and some followers, in half of the runs."""
        if self._rng.random() < 0.5:
            client = new_client()
            self._start(client, self._produce_all())
            for _ in range(3):
                self._start(client, self._read(_Reader(client, self._stream)))

    def _produce_all(self) -> Procedure[None]:
        rng = self._rng
        ms = 100
        for sequence in range(STEPS):
            yield Pause(rng.choice(READER_PAUSES_S))
            with suppress(UsageError, *EXPECTED_ERRORS):  # the id is too low after a deletion that has failed
                if rng.random() < 0.7:
                    values = [self._new_value(self._stream)]
                    handle = self._stream.handle(CLIENT)
                    yield from StreamOperations[str].add_many.plan(handle, values, ids=[f"{ms}-{sequence}"])  # type: ignore[misc]
                    continue
                ms += rng.choice((-1, 0, 1))
                yield call_plan(self._stream.key, ("stream.clear",))
                if self._crowds_left and rng.random() < 0.3:
                    self._crowds_left -= 1
                    yield from self._others.crowd(self._actions.shard_of(self._stream.key))

    def _read(self, reader: _Reader) -> Procedure[None]:
        rng = self._rng
        follower = yield from self._new_follower(reader, None)
        previous: StreamEntry | None = None
        for _ in range(STEPS):
            if follower._seen is not None and rng.random() < 0.5:  # as if the primary had dropped its note
                lineage = follower._seen.lineage._replace(since=0)
                follower._seen = follower._seen._replace(lineage=lineage)
            try:
                entry = yield from follower._next_steps(reader.client.now_ms() / 1000 + rng.choice((0.0, 0.4)))
            except EntriesLost as error:
                previous = None
                follower = yield from self._new_follower(reader, packed_id(error.resume_after))
                continue
            if entry is not None:
                self._check_succession(previous, entry)
                previous = entry
            yield Pause(rng.choice(READER_PAUSES_S))
            if rng.random() < 0.2:
                follower = yield from self._new_follower(reader, packed_id(follower.position))

    def _check_succession(self, previous: StreamEntry | None, entry: StreamEntry) -> None:
        if previous is None or self._is_void:
            return
        values = [committed.value for committed in self._committed(self._stream)]
        if (previous.value, entry.value) not in pairwise(values):
            raise Violation("wrong-stream", f"a follower got {entry} after {previous}, but the entries are {values}")
        self._sim.counters["entries with chosen ids delivered"] += 1
