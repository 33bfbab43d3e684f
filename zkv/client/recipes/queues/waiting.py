"""Wait for a job in any of several queues, with a pending wait for each."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from zkv.client.collections.calls import await_plan, has_item
from zkv.client.plans import Begin, FetchMap, Pause, Step, WaitAny
from zkv.client.recipes.background import RETRY_S
from zkv.client.recipes.queues.work_queue import WorkQueue
from zkv.core.durations import Duration, seconds
from zkv.runtime.client.sync_connection import PendingCall
from zkv.runtime.clock import now_s

MIN_WAIT_S: Final = 0.001


class _Poll(NamedTuple):
    pending: Any
    started_s: float
    until_s: float


_POLLS: Final[WeakKeyDictionary[WorkQueue, _Poll]] = WeakKeyDictionary()
"""The polls in flight. A node holds a poll until it ends, so the next call reuses it instead of sending another."""


def wait_for_any(queues: Sequence[WorkQueue], timeout_s: Duration, alarm: PendingCall | None = None) -> list[WorkQueue]:
    """Wait up to `timeout_s` until one of the queues has a ready job, and return those that are known to have one.

    Unlike polling with `take`, this lets the cluster enter idle mode. The queues must belong to the same client, and no
    other thread may use them during the call. Another thread can end the wait through an `alarm` of that client's
    connection.
    """
    until_s = now_s() + seconds(timeout_s)
    ready: list[WorkQueue] = queues[0]._client._run(_wait_steps(queues, until_s, [alarm] if alarm else []))
    return ready


def _wait_steps(
    queues: Sequence[WorkQueue], until_s: float, alarms: Sequence[PendingCall]
) -> Generator[Step, Any, list[WorkQueue]]:
    while True:
        end_s, is_polling = until_s, False
        for queue in queues:
            migration = queue._migration
            if not migration.progress.has_scanned:
                yield from queue._call("length")  # finds out whether the cluster has collections
            yield from migration.start_if_due()
            if migration.is_active:
                end_s = min(end_s, migration.progress.due_s)
                if (yield from queue._call("length")) is None or migration.progress.has_ready:
                    is_polling = True
        ready = []
        if is_polling:
            for queue in queues:
                if (yield from queue._count_steps())["ready"]:
                    ready.append(queue)  # noqa: PERF401 - a comprehension cannot yield
            if not ready:
                yield Pause(max(0, min(RETRY_S, until_s - now_s())))
        else:
            ready = yield from _poll_steps(queues, end_s, alarms)
        if ready or now_s() >= until_s or any(alarm.abandoned for alarm in alarms):
            return ready


def _poll_steps(
    queues: Sequence[WorkQueue], until_s: float, alarms: Sequence[PendingCall]
) -> Generator[Step, Any, list[WorkQueue]]:
    """Return the queues that have a ready job. Return none at `until_s`, on an alarm, or when a poll has ended."""
    client, started_s = queues[0]._client, now_s()
    shards, connection = len((yield FetchMap(None)).shards), client._get_wait_connection()
    for queue in queues:
        poll = _POLLS.get(queue)
        if not poll or poll.until_s <= now_s() or poll.pending.connection is not connection:
            plan = await_plan(client, queue._keys.collection, shards, max(0, until_s - now_s()))
            _POLLS[queue] = _Poll((yield Begin(plan)), started_s, until_s)
    polls = {queue: _POLLS[queue] for queue in queues}
    while True:
        # A poll that ends by `until_s` is always awaited, so that even the shortest wait gets an answer.
        is_awaited = any(poll.until_s <= until_s for poll in polls.values())
        wait_s = client.timeout_s if is_awaited else max(MIN_WAIT_S, until_s - now_s())
        yield WaitAny([*alarms, *(poll.pending for poll in polls.values())], wait_s)
        ready, ended = [], [queue for queue, poll in polls.items() if poll.pending.done]
        for queue in ended:
            poll = polls.pop(queue)
            del _POLLS[queue]
            call = poll.pending.call
            is_certain = poll.started_s == started_s and not call.failures and not any(call.columns()[2])
            if has_item(call) if is_certain else (yield from queue._count_steps())["ready"]:
                ready.append(queue)
        if ready or any(alarm.abandoned for alarm in alarms):
            return ready
        if now_s() < until_s:
            if ended:
                return []
        elif not any(poll.until_s <= until_s for poll in polls.values()):
            return []
