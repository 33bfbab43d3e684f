"""Follow a stream: deliver each of its entries once and in order, or report that some are lost (SAFETY 54).

A follower keeps only its *position*, the id up to which it has delivered entries. It reads the page after that, and
then waits for the stream to change. The result of that wait is the next page. Followers of one process with the same
position make the same wait, which is sent once. The calls of a consumer group's workers do not end the wait.

A follower is implemented as procedures (see `zkv.client.plans`). An interrupt or a cancellation may make it fetch a
page twice, but it delivers each entry only once.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Callable, Generator
from math import inf
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Self, cast

from zkv.client.collections.base import checked_wait_s
from zkv.client.collections.calls import versioned_call_plan
from zkv.client.generics import Generic
from zkv.client.plans import Awaiting, Blocking, Pause, Procedure, Step, bind_operations, operation
from zkv.client.polling.interests import Alarm, Change, wait_for
from zkv.client.results import StoredKey, V
from zkv.client.streams.ids import StreamEntry, StreamId, id_text
from zkv.core.durations import Duration
from zkv.core.key_names import name_of
from zkv.core.protocol.collections import BRIEF_ITEMS
from zkv.core.protocol.streams import ZERO_ID, StreamPage, unpack_id
from zkv.errors import ClosedError, EntriesLost, TimedOut, Unavailable, UsageError, ZkvError
from zkv.runtime.clock import now_s

if TYPE_CHECKING:
    from zkv.client import signatures
    from zkv.client.collections.base import CollectionOwner
    from zkv.client.plans import WaitingClient

WAIT_S: Final = 120.0
"""The length of one wait. Its end confirms that nothing has changed, which narrows the doubt after a later failover."""
READ_S: Final = 2.0
"""The timeout of a read after the first, which is repeated through an outage."""
BACKOFF_S: Final = 0.05
MAX_BACKOFF_S: Final = 1.0
GAP_S: Final = 1.0
"""A wait that begins this soon after the last page counts as its continuation, as does one within the maximum age.
Clocks may also differ by this much."""


class _Seen(NamedTuple):
    """The last page that a follower has accepted."""

    page: StreamPage
    version: int
    observed_s: float
    confirmed_s: float
    """Until when the stream is known to have stayed as the page describes it."""


class _Waiter:
    """An object that lives only while a caller is waiting for an entry. The follower holds a weak reference to it."""

    __slots__ = ("__weakref__",)


class FollowerOperations(Generic[V]):
    """The implementation that `Follower` and `AsyncFollower` share."""

    def __init__(
        self, owner: CollectionOwner, key: StoredKey, after: bytes | None, *, from_start: bool, max_age_ms: int = 0
    ) -> None:
        self._owner, self._key = owner, key
        self._position = after
        """None until a follower without `after` has started."""
        self._from_start = from_start
        self._max_age_ms = max_age_ms
        """That of the stream when it last had one. No entry can be added and expire within a shorter time."""
        self._has_history = after is not None
        """Whether the caller knows an entry at or before the position."""
        self._seen: _Seen | None = None
        self._is_in_doubt = False
        """Whether the next page must be read instead of waited for."""
        self._ready: deque[tuple[bytes, Any]] = deque()
        self._waiter: Callable[[], _Waiter | None] = lambda: None
        self._alarm = Alarm()
        self._closed = False

    def __repr__(self) -> str:
        position = "not started" if self._position is None else f"after {id_text(self._position)}"
        return f"<{type(self).__name__} of {name_of(self._key).describe()}: {position}>"

    @property
    def position(self) -> StreamId:
        """The id up to which entries have been delivered. Pass it as `after` to resume, also in another process.

        >>> kv.stream("chat").follow(after="5-0").position
        '5-0'
        """
        if self._position is None:
            raise UsageError("this follower has not started: enter it with `async with`, or await it")
        return id_text(self._position)

    @cast("signatures.Poll", operation)
    def poll(self, timeout_s: Duration | None = None) -> Generator[Step, Any, StreamEntry[V] | None]:
        """Return the next entry, or None if none arrives within `timeout_s` seconds. By default, wait indefinitely.

        Raises EntriesLost if entries were removed before they were read, and ClosedError after `close`.

        >>> follower, added = kv.stream("chat").follow(), kv.stream("chat").add("hello")
        >>> follower.poll(5).value, follower.poll(0.01)
        ('hello', None)
        """
        entry = yield from self._next_steps(now_s() + checked_wait_s(timeout_s))
        if entry is None and self._closed:
            raise ClosedError("this follower is closed")
        return entry

    @operation
    def close(self) -> Generator[Step, Any, None]:
        """End the iteration. `position` remains readable. A follower that is not waiting holds no resources.

        >>> follower = kv.stream("chat").follow()
        >>> follower.close(), list(follower)
        (None, [])
        """
        self._closed = True
        self._alarm.set()
        yield from ()

    @operation
    def _begin(self) -> Generator[Step, Any, None]:
        return self._begin_steps()

    @operation
    def _next_entry(self) -> Generator[Step, Any, StreamEntry | None]:
        return self._next_steps(inf)

    def _begin_steps(self) -> Procedure[None]:
        """Fix the position of a follower without `after`."""
        if self._position is None:
            result, version = yield versioned_call_plan(self._key, ("stream.read", ZERO_ID, None, 0, False))
            page = StreamPage(*result)
            if self._position is None:  # another task may have been faster
                page = page._replace(has_more=page.has_more and self._from_start)
                self._seen = _Seen(page, version, now_s(), now_s())
                self._position = page.trimmed if self._from_start else page.last

    def _next_steps(self, until_s: float) -> Procedure[StreamEntry | None]:
        """Return the next entry, or None at `until_s` or if the follower is closed."""
        if self._waiter() is not None:
            raise UsageError("another thread or task is already waiting on this follower: call follow() for each")
        waiter: _Waiter | None = None
        try:
            waiter = _Waiter()
            self._waiter = weakref.ref(waiter)
            if not self._closed:
                yield from self._begin_steps()
                yield from self._fill_steps(until_s)
        finally:
            waiter = None
        return self._pop_entry()

    def _pop_entry(self) -> StreamEntry | None:
        """Deliver the next entry that has been fetched. One that cannot be decoded raises its error once."""
        if self._closed or not self._ready or self._waiter() is not None:
            return None
        self._has_history = True
        self._position, value = self._ready.popleft()
        try:
            return StreamEntry(id_text(self._position), self._owner._codec.decode(value))
        except ZkvError as error:
            error.add_note(f"The follower has skipped this entry, whose id is {id_text(self._position)}.")
            raise

    # --- fetching -----------------------------------------------------------------------------------------------------

    def _fill_steps(self, until_s: float) -> Procedure[None]:
        """Fetch pages until there is an entry, through any outage. Try once even if `until_s` has passed."""
        backoff_s = BACKOFF_S
        while not (self._ready or self._closed):
            try:
                yield from self._fetch_steps(until_s - now_s())
                backoff_s = BACKOFF_S
            except (Unavailable, TimedOut):
                self._is_in_doubt = True
                yield Pause(max(0.0, min(backoff_s, until_s - now_s())))
                backoff_s = min(2 * backoff_s, MAX_BACKOFF_S)
            if now_s() >= until_s:
                return

    def _fetch_steps(self, left_s: float) -> Procedure[None]:
        """Wait for the next page, or read it if waiting cannot tell."""
        seen, call = self._seen, ("stream.read", self._position, None, BRIEF_ITEMS, False)
        is_continuous = False
        if seen is not None:
            self._max_age_ms = seen.page.max_age_ms or self._max_age_ms
            is_continuous = not seen.page.has_more and now_s() - seen.confirmed_s < max(GAP_S, self._max_age_ms / 1000)
        was_missing = seen is not None and not seen.version and not self._is_in_doubt
        if seen is not None and not self._is_in_doubt and left_s > 0 and (is_continuous or seen.version):
            version = seen.version - seen.page.has_more  # the wait for an older version ends at once, but is shared
            client, wait_s, began_s = cast("WaitingClient", self._owner), min(left_s, WAIT_S), now_s()
            (change,) = yield from wait_for(client, [Change(self._key, version, call)], wait_s, self._alarm)
            if self._closed:
                return
            if change is None:
                self._seen = seen._replace(confirmed_s=began_s + wait_s)
                return
            if change.is_known:
                self._accept(StreamPage(*change.result), change.version, change.observed_s, is_continuous)
                return
            was_missing = False
        self._is_in_doubt = True
        plan = versioned_call_plan(self._key, call)
        plan.timeout_s = None if seen is None and left_s == inf else READ_S
        result, version = yield plan
        self._accept(StreamPage(*result), version, now_s(), is_continuous and was_missing)

    def _accept(self, page: StreamPage, version: int, observed_s: float, is_continuous: bool) -> None:
        """Take the entries of a page that was read after the position. Raises EntriesLost, and changes nothing then.

        `is_continuous` means that the page shows the first change since the last one.
        """
        assert self._position is not None
        position, self._is_in_doubt = self._position, True
        if self._has_gone_back(position, page):
            if self._has_history or (self._seen is not None and self._seen.page.origin != ZERO_ID):
                raise self._lost(page, "the stream was restored, or given lower ids")
            self._position, self._seen = page.trimmed, None  # the missing stream has begun with a low explicit id
            return
        if position < page.trimmed and not self._was_caught_up_at(page.trimmed):
            if page.is_exact:
                raise self._lost(page, "they were trimmed or deleted before it read them")
            is_from_zero = position == ZERO_ID and self._seen is None  # it does not ask for streams that are forgotten
            is_continuous = is_continuous and not self._has_vanished_early(page)
            if not (is_continuous or is_from_zero or self._was_caught_up_after(page.trimmed)):
                raise self._lost(page, "the stream may have vanished since then, with entries that it has not read")
        self._position = max(position, page.trimmed)
        self._ready = deque(zip(page.ids, page.values, strict=True))
        self._seen = _Seen(page._replace(ids=(), values=()), version, observed_s, observed_s)
        self._is_in_doubt = False

    def _has_gone_back(self, position: bytes, page: StreamPage) -> bool:
        """Return whether the stream has, or may get, new entries with ids that the follower has passed."""
        if self._seen is None:
            return False
        before = self._seen.page
        passed = min(position, before.last)
        return page.last < passed or (page.origin not in (ZERO_ID, before.origin) and page.origin <= passed)

    def _has_vanished_early(self, page: StreamPage) -> bool:
        """Return whether a stream that has vanished since the last page was too young to expire."""
        if self._seen is None or (before := self._seen.page).origin == ZERO_ID:
            return False
        return page.now_ms < unpack_id(before.last)[0] + before.max_age_ms

    def _was_caught_up_at(self, last: bytes) -> bool:
        """Return whether the follower had all entries when the stream had this last id, which no entry need have."""
        before = None if self._seen is None else self._seen.page
        return before is not None and not before.has_more and before.origin != ZERO_ID and before.last == last

    def _was_caught_up_after(self, entry_id: bytes) -> bool:
        """Return whether the follower had all entries at a moment that was later than the time in an id."""
        if (seen := self._seen) is None or seen.page.has_more:
            return False
        return unpack_id(entry_id)[0] < seen.page.now_ms + 1000 * (seen.confirmed_s - seen.observed_s - GAP_S)

    def _lost(self, page: StreamPage, reason: str) -> EntriesLost:
        error = EntriesLost(
            f"the follower of {name_of(self._key).describe()} cannot get all entries after {self.position}, because "
            f"{reason}: continue with follow(after=error.resume_after), which is {id_text(page.trimmed)}"
        )
        error.resume_after = id_text(page.trimmed)
        return error


class Follower(FollowerOperations[V], Blocking):
    """The entries of a stream as they are added. It is a blocking iterator and a context manager.

    It runs in the thread that asks for entries, and only one thread may do so at a time. Any thread may close it.

    >>> with kv.stream("chat").follow() as follower:
    ...     added = kv.stream("chat").add("hello")
    ...     next(follower).value
    'hello'
    """

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> StreamEntry[V]:
        if (entry := self._pop_entry() or self._next_entry()) is None:
            raise StopIteration
        return entry

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


class AsyncFollower(FollowerOperations[V], Awaiting):
    """A `Follower` for `async for`. It starts when it is entered or awaited, or else when it is asked for an entry.

    Cancelling a task that waits for an entry loses none.
    """

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> StreamEntry[V]:
        if (entry := self._pop_entry() or await self._next_entry()) is None:
            raise StopAsyncIteration
        return entry

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        await self._begin()
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()


bind_operations(Follower, lambda follower, plan: follower._owner._run(plan))
bind_operations(AsyncFollower, lambda follower, plan: follower._owner._run(plan))
