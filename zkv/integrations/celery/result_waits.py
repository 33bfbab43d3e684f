"""Follow the states of tasks, as the nodes push them.

A wait watches the keys of its tasks, reads them, and then receives their changes. It has no state outside the calling
thread, so any number of threads and greenlets can wait at once, even for the same task.

`on_message` must also receive the states from before the wait. Such a wait first *replays* them from the nodes' history
of recent writes, so that publishing a task needs no subscription.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from math import inf
from typing import Any, Final, Self

from celery import states

from zkv.client.internal.clients import codec_of
from zkv.client.internal.plans import listed_values, run_plan
from zkv.client.internal.recipes import RETRY_S
from zkv.client.internal.waits import KeyWatch, Row
from zkv.errors import TimedOut, Unavailable, WatchLost
from zkv.runtime.clock import now_s

MAX_OUTAGE_S: Final = 20.0
"""A wait gives up if the cluster is unavailable for this long, as Celery's default retry policy does."""
PAUSE_PER_KEY_S: Final = 0.0003
MAX_PAUSE_S: Final = 0.2
"""A wait for many keys pauses between polls, because a poll costs in proportion to its shards."""

Meta = dict[str, Any]
"""The state of a task as Celery stores it, with the fields `status`, `result` and others."""


class ResultWait:
    """Follows the given keys until each holds a final state. Use it as a context manager.

    `reported` maps each key to the value that an earlier wait has reported last, or to None. If `replays` is true, the
    states after that value are reported first. `may_exist` says whether it is worth reading before starting a watch.
    """

    def __init__(
        self, backend: Any, reported: dict[str, Any], *, replays: bool = False, may_exist: bool = True
    ) -> None:
        self._backend = backend
        self._kv = backend.kv
        self._replays = replays
        self.pending = reported
        """Key -> the value that was reported last, for the tasks without a final state."""
        self._watch: KeyWatch | None = None
        self._needs_watch = replays or not may_exist
        self._give_up_s = inf

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._stop_watch()

    def _stop_watch(self) -> None:
        watch = self._watch
        self._watch = None
        if watch is not None:
            watch.stop()

    def next_states(self, wait_s: float) -> Iterator[tuple[str, Meta]]:
        """Wait up to `wait_s`, and yield (key, state) for each new state. There may be none."""
        for key, values in self._next_values(wait_s).items():
            for place, value in enumerate(values, 1):
                if not value or value == self.pending[key]:
                    continue
                meta = self._backend.decode_result(value)
                self.pending[key] = value
                if meta["status"] in states.READY_STATES:
                    if place < len(values):
                        continue  # the task has run again since
                    del self.pending[key]
                    if self._watch is not None:
                        self._watch.discard([key])
                yield key, meta

    def _next_values(self, wait_s: float) -> dict[str, list[Any]]:
        """Return the next values of some keys, oldest first. Return none after an error that may pass."""
        try:
            values = self._read() if self._watch is None else self._await_changes(self._watch, wait_s)
        except WatchLost:
            self._stop_watch()
            return {}
        except (Unavailable, TimedOut):
            self._stop_watch()
            self._give_up_s = min(self._give_up_s, now_s() + MAX_OUTAGE_S)
            if now_s() > self._give_up_s:
                raise
            time.sleep(min(RETRY_S, wait_s))
            return {}
        self._give_up_s = inf
        return values

    def _read(self) -> dict[str, list[Any]]:
        """Start the watch if it is needed by now, and then read the keys."""
        keys = list(self.pending)
        replays = self._replays
        self._replays = False
        if self._needs_watch:
            watch = KeyWatch(self._kv, keys)
            run_plan(self._kv, watch.start_steps(from_history=replays))
            self._watch = watch
        self._needs_watch = True
        values = self._backend.mget(keys) if len(keys) > 1 else [self._backend.get(keys[0])]
        current = {key: [value] for key, value in zip(keys, values, strict=True)}
        if self._watch is not None and replays:
            try:
                run_plan(self._kv, self._watch.catch_up_steps())
            except WatchLost:
                self._stop_watch()
            else:
                history = self._values_by_key(self._watch.take_rows())
                current |= {key: _after(self.pending[key], values) for key, values in history.items()}
        return current

    def _await_changes(self, watch: KeyWatch, wait_s: float) -> dict[str, list[Any]]:
        if len(self.pending) > 1:
            time.sleep(min(PAUSE_PER_KEY_S * len(self.pending), MAX_PAUSE_S, wait_s))
        return self._values_by_key(run_plan(self._kv, watch.changes_steps(wait_s)))

    def _values_by_key(self, rows: Sequence[Row]) -> dict[str, list[Any]]:
        """Return the values of each key since its last removal. The id of a forgotten task can be used again."""
        values: dict[str, list[Any]] = {}
        for key, _, stored in rows:
            if stored is None:
                values[key] = []
            else:
                values.setdefault(key, []).extend(listed_values(codec_of(self._kv), [stored]))
        return values


def _after(value: Any, values: list[Any]) -> list[Any]:
    """Return the values after the last occurrence of `value`, or all of them."""
    return values[len(values) - values[::-1].index(value) :] if value in values else values
