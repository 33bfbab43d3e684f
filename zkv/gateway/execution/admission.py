"""Let only a few transactions of a database run at a time, and let the rest of a burst wait (SAFETY 58).

If thousands began together, they would share the processor until nearly all had run out of time. A command therefore
first waits for room in its *lanes*, first come, first served: that of each of its first keys, that of each of its
scripts, and the one for all commands. The narrow lanes keep a burst on one key or script from filling the last one.
The commands for a silent primary have lanes of their own for scripts and for all, so that they keep no others in line.

A command's time begins again whenever a command ahead of it finishes, for up to `limits.BURST_WAIT_S`. During an outage
none finishes, so it fails after the usual time.

Invariants:

- All commands enter their lanes in the same order, so there is no deadlock.
- A command whose connection has ended waits for room only for the usual time, even if it is held (SAFETY 69).
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Hashable, Iterable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from itertools import islice
from math import inf
from typing import Final

from zkv.client.internal.serving import HELD_TIMEOUT_S
from zkv.client.internal.transactions import EXTRA_TIME
from zkv.errors import TimedOut, Unavailable
from zkv.gateway import limits
from zkv.gateway.formats.data import Name
from zkv.runtime.clock import now_s

HAS_LEFT: Final[ContextVar[Callable[[], bool]]] = ContextVar("zkv client has left", default=lambda: False)
"""Returns whether the connection that the current task serves has ended."""
_PLACE: Final[ContextVar[Place | None]] = ContextVar("zkv place", default=None)


class _Lane:
    """The commands that share a key, a script or the database."""

    __slots__ = ("holders", "name", "progress_s", "room", "users")

    def __init__(self, name: Hashable, width: int) -> None:
        self.name = name
        self.room = asyncio.Semaphore(width)
        self.holders: dict[Place, None] = {}
        """The commands that have room, oldest first. They may still wait for a later lane."""
        self.users = 0
        """The commands that have it among their lanes."""
        self.progress_s = -inf
        """When a holder has last finished or moved up."""

    def last_progress_s(self) -> float:
        """Return `progress_s`, or that of the lane for which the oldest holder waits if it is later."""
        oldest = next(iter(self.holders), None)
        if oldest is None or oldest.awaited is None:
            return self.progress_s
        return max(self.progress_s, oldest.awaited.last_progress_s())


class Place:
    """One command, from its arrival to its end."""

    def __init__(self) -> None:
        self.arrived_s = now_s()
        self.progress_s = self.arrived_s
        """When a command ahead of it has last finished."""
        self.has_left = HAS_LEFT.get()
        self.lanes: list[_Lane] = []
        """The lanes that it has entered or waits for."""
        self.awaited: _Lane | None = None
        self.lapse: asyncio.TimerHandle | None = None

    def delay_s(self) -> float:
        """Return how long it has waited for commands that were making progress. That time is not its own."""
        if self.has_left():
            return 0.0
        if self.awaited is not None:
            self.progress_s = max(self.progress_s, self.awaited.last_progress_s())
        return min(self.progress_s - self.arrived_s, limits.BURST_WAIT_S)

    async def wait_for_room(self, lane: _Lane) -> None:
        """Become a holder of a lane that is full. Raises TimedOut."""
        self.awaited = lane
        held_s = HELD_TIMEOUT_S.get()

        def end_s() -> float:
            if held_s and not self.has_left():  # a command that is held during an outage has a longer timeout
                return self.arrived_s + held_s
            return self.arrived_s + min(self.delay_s() + limits.DEADLINE_S, limits.BURST_WAIT_S)

        try:
            with suppress(TimeoutError):
                async with _moving_timeout(end_s):
                    await lane.room.acquire()
                    lane.holders[self] = None
        finally:
            self.awaited = None
        self.progress_s = max(self.progress_s, lane.last_progress_s())
        # The commands that wait behind it in its earlier lanes have moved up too.
        for earlier in self.lanes[:-1]:
            earlier.progress_s = max(earlier.progress_s, self.progress_s)
        if self in lane.holders and now_s() < end_s():
            return
        if now_s() >= self.arrived_s + limits.BURST_WAIT_S:
            raise TimedOut("too many transactions of this gateway came first", outcome_unknown=False)
        raise TimedOut("the transactions ahead of it made no progress: see `zkv status`", outcome_unknown=False)

    def check_lapse(self, admitted_s: float) -> None:
        """Give up its room once it is stuck, so that the commands for other nodes and keys can pass it."""
        left_s = max(self.progress_s, admitted_s) + limits.ROOM_LAPSE_S - now_s()
        if left_s > 0:
            self.lapse = asyncio.get_running_loop().call_later(left_s, self.check_lapse, admitted_s)
        else:
            self.give_up_room()

    def give_up_room(self, first: int = 0) -> None:
        """Let the next command into each lane of which it is a holder, from the one with the index `first`."""
        for lane in self.lanes[first:]:
            if self in lane.holders:
                del lane.holders[self]
                lane.room.release()


@contextmanager
def _running_as(place: Place, admitted_delay_s: float) -> Iterator[None]:
    """Pass the delay of a command after its admission on to its transactions and to `timeout_without_progress`."""
    for_size = EXTRA_TIME.get()  # the extra time of large transactions, to which the delay is added

    def extra_ms(work: int, size: int) -> float:
        delay_ms = 1000 * (place.delay_s() - admitted_delay_s)
        return delay_ms if for_size is None else delay_ms + for_size(work, size)

    place_token = _PLACE.set(place)
    time_token = EXTRA_TIME.set(extra_ms)
    try:
        yield
    finally:
        EXTRA_TIME.reset(time_token)
        _PLACE.reset(place_token)


@asynccontextmanager
async def _moving_timeout(end_s: Callable[[], float]) -> AsyncIterator[None]:
    """Raise TimeoutError at the time that `end_s` returns, which may become later meanwhile."""
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def check() -> None:
        nonlocal timer
        left_s = end_s() - now_s()
        if left_s > 0:
            timer = loop.call_later(left_s, check)
        else:
            timeout.reschedule(loop.time())

    async with asyncio.timeout(None) as timeout:
        timer = loop.call_later(end_s() - now_s(), check)
        try:
            yield
        finally:
            timer.cancel()


def timeout_without_progress(seconds: float) -> AbstractAsyncContextManager[object]:
    """Like `asyncio.timeout`, but the time begins again whenever a command ahead of the current one finishes."""
    place = _PLACE.get()
    if place is None:
        return asyncio.timeout(seconds)
    began_s = now_s()
    return _moving_timeout(lambda: max(began_s, place.arrived_s + place.delay_s()) + seconds)


class Admission:
    """The lanes of one database. `any_silent` returns whether the primary of any of some keys is silent."""

    def __init__(self, any_silent: Callable[[Sequence[Name]], bool]) -> None:
        self._any_silent = any_silent
        self._lanes: dict[Hashable, _Lane] = {}
        self._running: dict[Place, None] = {}
        """In the order of their admission."""

    @asynccontextmanager
    async def admit(self, keys: Iterable[Name], scripts: Iterable[bytes] = ()) -> AsyncIterator[float]:
        """Wait until a command may begin, and yield the seconds by which that moves its deadline. Raises TimedOut.

        Any later delay reaches the transactions of the block as `EXTRA_TIME`.
        """
        place = Place()
        if place.has_left():  # it may have to put back an item, so it must not be refused
            yield 0.0
            return
        try:
            await self._enter_lanes(place, keys, scripts)
            self._running[place] = None
            place.check_lapse(now_s())  # starts the timer that frees its room if it gets stuck
            delay_s = place.delay_s()
            with _running_as(place, delay_s):
                yield delay_s
        except (TimedOut, Unavailable):  # no progress, so the commands behind it get no more time
            raise
        except Exception:  # the cluster has answered, for example that a watched key has changed
            self._record_progress(place)
            raise
        else:
            self._record_progress(place)
        finally:
            self._running.pop(place, None)
            self._leave_lanes(place)

    async def _enter_lanes(self, place: Place, keys: Iterable[Name], scripts: Iterable[bytes]) -> None:
        """Wait for room in the lanes of its keys, and then in those of its scripts and of all commands.

        All commands use this order, so there is no deadlock. Those for a silent primary have separate wide lanes.
        """
        names = sorted(set(islice(keys, limits.LANE_KEYS)), key=repr)
        digests = sorted(set(islice(scripts, limits.LANE_KEYS)))
        for key in names:
            await self._enter(place, key, limits.RUNNING_FOR_KEY)
        if not self._any_silent(names):
            await self._enter_wide_lanes(place, digests, "answering")
            if not self._any_silent(names):  # the primary may have fallen silent during the wait
                return
            place.give_up_room(len(names))  # it keeps the lanes of its keys
        await self._enter_wide_lanes(place, digests, "silent")

    async def _enter_wide_lanes(self, place: Place, digests: Sequence[bytes], primaries: str) -> None:
        """Enter the lanes of its scripts, and that of all commands. `primaries` names one of two such sets of lanes."""
        for digest in digests:
            await self._enter(place, (primaries, digest), limits.RUNNING_FOR_SCRIPT)
        await self._enter(place, (primaries,), limits.RUNNING_TRANSACTIONS)

    async def _enter(self, place: Place, name: Hashable, width: int) -> None:
        lane = self._lanes.get(name)
        if lane is None:
            lane = self._lanes[name] = _Lane(name, width)
        lane.users += 1
        place.lanes.append(lane)
        if lane.room.locked():
            await place.wait_for_room(lane)
        else:
            await lane.room.acquire()
            lane.holders[place] = None

    def _leave_lanes(self, place: Place) -> None:
        if place.lapse is not None:
            place.lapse.cancel()
        place.give_up_room()
        for lane in place.lanes:
            lane.users -= 1
            if not lane.users:
                del self._lanes[lane.name]

    def _record_progress(self, place: Place) -> None:
        """Let the time of the commands behind one that has finished begin again."""
        if place not in self._running:  # it was never admitted
            return
        finished_s = now_s()
        for lane in place.lanes:
            lane.progress_s = finished_s
        for later in reversed(self._running):  # the running commands that were admitted after it
            if later is place:
                break
            later.progress_s = finished_s
