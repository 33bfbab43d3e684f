"""Watches, which deliver the changes of the keys with a prefix, in order for each key.

A watch keeps a *token* for each shard: the version up to which it has fetched all events. It long-polls each primary
for the events after the tokens of that node's shards. The node replies when it has events, or after a third of a second
without any. Nodes keep no state per watch: the current primary replies from the shard's history, which every replica
has. A failover, a shard move or a disconnection therefore causes neither gaps nor duplicates.

The history is bounded. If it no longer reaches back to a token, or a restore has undone the token's version, the watch
raises `WatchLost` and the application must read the keys again. At most one reply per node is buffered, so a slow
reader costs the nodes nothing.

A watch is implemented as procedures (see `zkv.client.plans`) that both front ends share. Its state is updated in an
order that is safe against interrupts: an event may be fetched twice, but is delivered only once.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Callable, Generator, Mapping, Sequence
from types import TracebackType
from typing import Any, Final, NamedTuple, Self

from zkv.client.arguments import checked_prefix, warn_if_pattern
from zkv.client.events import KINDS, Event, events_of, tokens_plan, watch_plan
from zkv.client.namespaces import partition_shard, stored_key, user_key
from zkv.client.plans import (
    Awaiting,
    Begin,
    Blocking,
    Cancel,
    FetchMap,
    FullClient,
    Pause,
    Step,
    WaitAny,
    bind_operations,
    operation,
)
from zkv.client.results import Key, StoredKey
from zkv.client.translate import error_of, listed_values
from zkv.core.client.calls import REFUSED, Call
from zkv.core.durations import Duration, seconds
from zkv.core.keys import is_tuple
from zkv.core.namespaces import split
from zkv.core.protocol import wire
from zkv.core.shardmap import ShardMap
from zkv.errors import ClosedError, ManagerUnreachable, TimedOut, Unavailable, UsageError, WatchLost
from zkv.runtime.clock import now_ms

POLL_TIMEOUT_S: Final = 2.0
"""The timeout of one long poll."""
SHARDS_AT_ONCE: Final = 1024
"""The maximum number of shards in one request."""
BACKOFF_S: Final = 0.05
MAX_BACKOFF_S: Final = 0.25
"""The delay before a shard that did not reply is polled again. It doubles from `BACKOFF_S` up to this limit."""
CHECK_S: Final = 0.05
"""The interval at which polls are checked for partial replies."""


class _Poll(NamedTuple):
    """A long poll in flight."""

    pending: Any
    shards: Sequence[int]
    started_s: float
    is_idle_poll: bool


class _ShardReply(NamedTuple):
    """The part of a reply that concerns one shard."""

    version: int
    value: Any
    status: int


class _Waiter:
    """An object that lives only while a caller is waiting for an event. The watch holds a weak reference to it."""

    __slots__ = ("__weakref__",)


class _Fetched(NamedTuple):
    """An event that has been fetched but not yet delivered."""

    shard: int
    version: int
    event: tuple[int, Key, Any] | None
    """(kind, key, encoded value), or None for a marker that says that there are no further events up to `version`."""


class WatchOperations:
    """The implementation that `Watch` and `AsyncWatch` share."""

    def __init__(self, client: FullClient, prefix: Key, since: Mapping[str, Any] | None) -> None:
        self._prefix = checked_prefix(prefix)
        warn_if_pattern(self._prefix)
        self._client = client
        self.prefix = user_key(self._prefix)
        self._only_shard: int | None = None
        """The shard of the partition that a tuple prefix names. The tokens of the other shards are not kept."""
        self._since = None if since is None else _checked_position(since)
        self._cluster = 0
        self._tokens: list[int] = []
        """For each shard, the version up to which events have been fetched. Empty until the watch has started."""
        self._delivered_up_to: list[int] = []
        """For each shard, the version up to which events have been delivered."""
        self._ready: deque[_Fetched] = deque()
        self._polls: dict[tuple[int, bool, int], _Poll] = {}
        """(primary, whether the shards are in backoff, group of shards) -> the poll in flight."""
        self._unpolled: set[int] = set()
        """The shards without a poll in flight."""
        self._backoff: dict[int, tuple[int, float]] = {}
        """Shard -> (number of consecutive failed polls, earliest time of the next poll)."""
        self._map: ShardMap | None = None
        self._lost_shard: int | None = None
        """A shard whose history no longer has its token, if any."""
        self._waiter: Callable[[], _Waiter | None] = lambda: None
        self._allow_idle_polls = False
        """Whether to send idle long polls to quiet nodes.

        Tokens then advance less often, so the watch is lost sooner.
        """
        self._quiet: set[int] = set()
        """The primaries whose last reply had no events."""
        self._closed = False

    @property
    def _has_waiter(self) -> bool:
        """Whether a caller is waiting for the next event.

        A caller whose procedure has ended for any reason does not count.
        """
        return self._waiter() is not None

    @property
    def position(self) -> dict[str, Any]:
        """The point up to which events have been delivered, as a dict of plain values that can be stored.

        Pass it as `since=` to a new watch to receive the events after this point. Raises UsageError if the watch has
        not started.

        >>> with kv.watch("color") as events:
        ...     put = kv.put("color", "green")
        ...     first = events.poll(5)
        ...     position = events.position
        >>> put = kv.put("color", "blue")
        >>> with kv.watch("color", since=position) as events:
        ...     events.poll(5).value
        'blue'
        """
        if self._tokens:
            return _position(f"{self._cluster:016x}", self._delivered_up_to, self._client.namespace, self._only_shard)
        if self._since is None:
            raise UsageError("this watch has not started: enter it with `async with` or call poll() first")
        return self._since

    @operation
    def poll(self, timeout_s: Duration | None = None) -> Generator[Step, Any, Event | None]:
        """Return the next event, or None if none arrives within `timeout_s` seconds. By default, wait indefinitely.

        Raises WatchLost if events have been missed, ClosedError if the watch or its client is closed, and
        ManagerUnreachable if no process of the cluster is running.

        >>> with kv.watch("color") as events:
        ...     put = kv.put("color", "green")
        ...     events.poll(timeout_s=5).value, events.poll(timeout_s=0.01)
        ('green', None)
        """
        timeout_s = seconds(timeout_s)
        if timeout_s is not None and (not isinstance(timeout_s, int | float) or not timeout_s >= 0):
            raise UsageError(f"timeout_s must be a non-negative number of seconds, not {timeout_s!r}")
        return self._poll_steps(timeout_s)

    @operation
    def close(self) -> Generator[Step, Any, None]:
        """Close the watch and wake up any caller that is waiting for an event. `position` remains readable.

        >>> events = kv.watch("color")
        >>> events.close()
        >>> list(events)
        []
        """
        return self._close_steps()

    @operation
    def _begin(self) -> Generator[Step, Any, None]:
        return self._begin_steps()

    @operation
    def _next_event(self) -> Generator[Step, Any, Event | None]:
        """Return the next event, or None if the watch is closed."""
        return self._next_steps(float("inf"))

    def _poll_steps(self, timeout_s: float | None) -> Generator[Step, Any, Event | None]:
        event = yield from self._next_steps(float("inf") if timeout_s is None else now_ms() / 1000 + timeout_s)
        if event is None and self._closed:
            raise ClosedError("this watch is closed")
        return event

    def _next_steps(self, until_s: float) -> Generator[Step, Any, Event | None]:
        if self._has_waiter:
            raise UsageError(
                "another thread or task is already waiting on this watch: create a separate watch for each"
            )
        waiter: _Waiter | None = None
        try:
            waiter = _Waiter()
            self._waiter = weakref.ref(waiter)
            event, fetched = self._pop_event(), False
            while event is None and not self._closed:
                left_s = until_s - now_ms() / 1000
                if left_s <= 0 and fetched:
                    return None
                yield from self._fetch_steps(max(0.0, left_s))
                fetched = True
                event = self._pop_event()
            return event
        finally:
            waiter = None

    def _close_steps(self) -> Generator[Step, Any, None]:
        self._closed = True
        yield Cancel([poll.pending for poll in self._polls.values()])

    # --- starting -----------------------------------------------------------------------------------------------------

    def _begin_steps(self) -> Generator[Step, Any, None]:
        """Set the initial tokens from `since`, or to the current versions.

        Raise WatchLost if `since` is from another cluster.
        """
        if self._tokens:
            return
        shard_map: ShardMap = yield FetchMap(None)
        count = len(shard_map.shards)
        self._only_shard = only = partition_shard(self._client.namespace, self._prefix, count)
        if self._since is None:
            shards = self._watched_shards(count)
            tokens = [0] * count
            current = yield tokens_plan(self._client.manager, self._prefixes_of(shards), shards)
            for shard, token in zip(shards, current, strict=True):
                tokens[shard] = token
        else:
            tokens = list(self._since["versions"])
            if (other := self._since.get("namespace")) != self._client.namespace:
                raise UsageError(
                    f"since= is a position in the namespace {other!r}, but this client's is "
                    f"{self._client.namespace!r}: keep a separate position for each namespace"
                )
            if self._since["cluster"] != f"{shard_map.cluster:016x}" or len(tokens) != count:
                raise WatchLost("since= is a position in a different cluster: start a new watch without since=")
            if self._since.get("shard", only) != only:
                raise UsageError(
                    f"since= is the position of a watch of one partition, which does not cover {self.prefix!r}: "
                    "keep a separate position for each prefix"
                )
        self._cluster, self._map = shard_map.cluster, shard_map
        self._unpolled = set(self._watched_shards(count))
        self._delivered_up_to = list(tokens)
        self._tokens = tokens

    def _watched_shards(self, shards: int) -> Sequence[int]:
        return range(shards) if self._only_shard is None else [self._only_shard]

    def _prefixes_of(self, shards: Sequence[int]) -> list[StoredKey]:
        """Return the prefix to request from each shard. A subclass can narrow them."""
        return [self._prefix] * len(shards)

    # --- fetching --------------------------------------------------------------------------------------------------

    def _fetch_steps(self, left_s: float) -> Generator[Step, Any, None]:
        """Poll the nodes that have no poll in flight, then wait for a reply."""
        is_replaced = self._map is not None and self._map.version and self._map.cluster != self._cluster
        if self._lost_shard is not None and not is_replaced:
            raise WatchLost(
                (
                    f"the watch has missed events, because it fell behind the history of shard {self._lost_shard} or "
                    "the cluster was restored from a backup: read the keys again and start a new watch"
                ),
                shard=self._lost_shard,
            )
        if not self._tokens:
            yield from self._begin_steps()
        try:
            if self._map is None or not self._map.version:
                self._map = yield FetchMap(min(self._client.timeout_s, max(left_s, BACKOFF_S)))
            if self._map.cluster != self._cluster:
                raise WatchLost("the watched cluster was replaced by another one: start a new watch")
            yield from self._send_polls_steps(self._map)
            polls = [poll.pending for poll in self._polls.values()]
            self._map = yield WaitAny(polls, min(left_s, self._max_wait_s()))
        except (Unavailable, TimedOut) as error:
            # No node is reachable, or a fork or an interrupt closed the connection. The polls in flight are lost.
            self._polls.clear()
            self._unpolled = set(self._watched_shards(len(self._tokens)))
            self._map = None
            if isinstance(error, ManagerUnreachable) and error.certain:
                raise  # a later call resumes from the same tokens if the cluster returns
            yield Pause(min(BACKOFF_S, left_s))
            return
        if not self._closed:
            yield from self._collect_steps()

    def _send_polls_steps(self, shard_map: ShardMap) -> Generator[Step, Any, None]:
        """Poll the unpolled shards of each primary that has no poll in flight.

        The shards of a primary with a poll in flight wait for its reply. Otherwise the watch would split into more and
        more polls for fewer and fewer shards. An idle long poll is cancelled and replaced instead.
        """
        now_s = now_ms() / 1000
        groups: dict[tuple[int, bool, int], list[int]] = {}
        for shard in sorted(self._unpolled):
            backoff = self._backoff.get(shard)
            if backoff is None or backoff[1] <= now_s:
                # Shards in backoff get a separate poll, so that they do not delay the others.
                group = shard_map.shards[shard].primary, backoff is not None, shard // SHARDS_AT_ONCE
                groups.setdefault(group, []).append(shard)
        for group, shards in groups.items():
            if (previous := self._polls.get(group)) is not None and previous.is_idle_poll:
                shards.extend(set(previous.shards).difference(shards))
                self._unpolled.update(previous.shards)
                del self._polls[group]
                self._quiet.discard(group[0])
                yield Cancel([previous.pending])
            if group not in self._polls:
                tokens = [self._tokens[shard] for shard in shards]
                plan = watch_plan(self._prefixes_of(shards), tokens, shards, _return_call, POLL_TIMEOUT_S)
                if is_idle_poll := self._allow_idle_polls and group[0] in self._quiet and not self._backoff:
                    plan.ack, plan.timeout_s = wire.WATCH_IDLE_POLL, POLL_TIMEOUT_S + wire.IDLE_POLL_MS / 1000
                self._quiet.discard(group[0])
                self._polls[group] = _Poll((yield Begin(plan)), shards, now_s, is_idle_poll)
                self._unpolled.difference_update(shards)

    def _max_wait_s(self) -> float:
        """Return how long the watch may sleep if no reply arrives."""
        if not self._backoff:
            return CHECK_S
        now_s = now_ms() / 1000
        delays = [self._backoff[shard][1] - now_s for shard in self._unpolled if shard in self._backoff]
        return max(0.001, min(delays, default=CHECK_S))

    def _collect_steps(self) -> Generator[Step, Any, None]:
        """Process the replies that have arrived.

        A shard that is missing from a reply has moved or is unavailable. It goes into backoff and is polled separately.
        """
        for group, poll in list(self._polls.items()):
            call: Call = poll.pending.call
            if call.done and self._handle_empty_reply(poll, call):
                self._quiet.add(group[0])
                self._unpolled.update(poll.shards)
                del self._polls[group]
                continue
            replies = _shard_replies(call)
            if call.done or replies:
                self._handle_reply(poll, call, replies)
                self._unpolled.update(poll.shards)
                del self._polls[group]
                if not call.done:
                    yield Cancel([poll.pending])

    def _handle_empty_reply(self, poll: _Poll, call: Call) -> bool:
        """Process a reply without events, which is the common case. Return False if the reply needs `_handle_reply`."""
        versions, values, statuses, _ = call.columns()
        if (
            call.failures
            or self._backoff
            or any(statuses)
            or any(values)
            or now_ms() / 1000 - poll.started_s < BACKOFF_S
        ):
            return False
        for shard, version in zip(poll.shards, versions, strict=True):
            if version > self._tokens[shard]:
                self._enqueue_events(shard, version, None)
        return True

    def _handle_reply(self, poll: _Poll, call: Call, replies: Mapping[int, _ShardReply]) -> None:
        now_s = now_ms() / 1000
        # A node without events delays its reply, unless it has too many watches or is being replaced.
        returned_early = now_s - poll.started_s < BACKOFF_S and not any(reply.value for reply in replies.values())
        for place, shard in enumerate(poll.shards):
            failure = call.failures.get(place)
            reply = replies.get(place)
            if failure is not None or reply is None:
                if failure is not None and failure.kind == REFUSED:
                    if not poll.is_idle_poll:
                        raise error_of(failure, self._client.manager)
                    self._allow_idle_polls = False  # the cluster's timeout limit is too low for them
                times = self._backoff.get(shard, (0, 0.0))[0]
                pause_s = min(BACKOFF_S * 2.0 ** min(times, 10), MAX_BACKOFF_S)
                self._backoff[shard] = times + 1, now_s + pause_s
                continue
            if returned_early:
                self._backoff[shard] = 0, now_s + BACKOFF_S
            else:
                self._backoff.pop(shard, None)
            if reply.status == wire.GONE:
                self._lost_shard = shard
            else:
                self._enqueue_events(shard, reply.version, reply.value)

    def _enqueue_events(self, shard: int, version: int, value: Any) -> None:
        """Queue the events of one shard for delivery and advance its token.

        Raise ProtocolError if they are malformed.
        """
        token = self._tokens[shard]
        if value is None:
            if version > token:
                # There are no events up to this version. Mark it as delivered, unless earlier events are still queued.
                if self._ready:
                    self._ready.append(_Fetched(shard, version, None))
                else:
                    self._delivered_up_to[shard] = version
                self._tokens[shard] = version
            return
        events = self._events_of(value)
        fetched = [_Fetched(shard, at, (kind, key, what)) for at, kind, key, what in events if at > token]
        fetched.append(_Fetched(shard, max(version, token, *(change.version for change in fetched)), None))
        self._ready.extend(fetched)
        self._tokens[shard] = fetched[-1].version

    def _events_of(self, value: Any) -> Sequence[tuple[int, int, Key, Any]]:
        namespace = self._client.namespace
        events = events_of(value, stored_key(namespace, self._prefix))
        if not is_tuple(self._prefix):
            return events
        if self._only_shard is None:  # the nodes send the events of the tuple keys of all namespaces
            events = [event for event in events if split(event[2])[0] == namespace]
        return [(version, kind, user_key(key), what) for version, kind, key, what in events]

    # --- delivering ------------------------------------------------------------------------------------------------

    def _pop_event(self) -> Event | None:
        """Return the next fetched event, or None if there is none."""
        ready, reached = self._ready, self._delivered_up_to
        while ready and not self._closed:
            shard, version, event = ready.popleft()
            if event is None:
                reached[shard] = max(version, reached[shard])
            elif version > reached[shard]:
                kind, key, value = event
                reached[shard] = version
                return Event(KINDS[kind], key, listed_values(self._client._codec, [value])[0], version)
        return None

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._client!r}, {self.prefix!r}{', closed' if self._closed else ''})"


def _shard_replies(call: Call) -> dict[int, _ShardReply]:
    """Return the replies that a call has received so far, by index of the operation."""
    answered = [
        place
        for batch in call.batches
        if batch.remaining is not None
        for index, place in enumerate(batch.positions)
        if index not in batch.remaining
    ]
    versions, values, statuses, _ = call.columns()  # read last, because another thread may be adding replies
    return {place: _ShardReply(versions[place], values[place], statuses[place]) for place in answered}


def _return_call(call: Call, _: ShardMap) -> Call:
    return call


def _checked_position(since: Any) -> dict[str, Any]:
    """Return a validated copy of a stored position. Raise UsageError if it is invalid."""
    versions = since.get("versions") if isinstance(since, Mapping) else None
    if (
        not isinstance(versions, Sequence)
        or isinstance(versions, str | bytes)
        or not all(type(version) is int and 0 <= version < wire.NOW for version in versions)
        or not isinstance(since.get("cluster"), str)
    ):
        raise UsageError("since= must be the `position` of an earlier watch")
    return _position(since["cluster"], versions, since.get("namespace"), since.get("shard"))


def _position(cluster: str, versions: Sequence[int], namespace: str | None, shard: int | None) -> dict[str, Any]:
    fields = {"cluster": cluster, "versions": list(versions), "namespace": namespace, "shard": shard}
    return {name: value for name, value in fields.items() if value is not None}


class Watch(WatchOperations, Blocking):
    """A stream of the changes of the keys with a prefix. It is a blocking iterator and a context manager.

    A watch has no background thread: it runs in the thread that asks for events, and only one thread may do so at a
    time. It continues without gaps or duplicates if a node fails, a shard moves or the manager is down. It raises
    WatchLost if it falls so far behind that the nodes no longer have the events that it missed.

    >>> with kv.watch("color:") as events:
    ...     puts = kv.mput({"color:a": "green", "size:a": 5, "color:b": "blue"})
    ...     sorted((event.key, event.value) for event in (next(events), next(events)))
    [('color:a', 'green'), ('color:b', 'blue')]
    """

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Event:
        event = None if self._has_waiter else self._pop_event()
        if event is None and (event := self._next_event()) is None:
            raise StopIteration
        return event

    def __enter__(self) -> Self:
        self._begin()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


class AsyncWatch(WatchOperations, Awaiting):
    """A `Watch` for use with `async with` and `async for`. Its methods are coroutines.

    The watch starts when its block is entered or the first event is requested.

    >>> async def first():
    ...     async with AsyncClient(cluster.manager) as kv, kv.watch("color") as events:
    ...         await kv.put("color", "green")
    ...         async for event in events:
    ...             return event.value
    >>> asyncio.run(first())
    'green'
    """

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        event = None if self._has_waiter else self._pop_event()
        if event is None and (event := await self._next_event()) is None:
            raise StopAsyncIteration
        return event

    async def __aenter__(self) -> Self:
        await self._begin()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()


bind_operations(Watch, lambda watch, plan: watch._client._run(plan))
bind_operations(AsyncWatch, lambda watch, plan: watch._client._run(plan))

__all__ = ["AsyncWatch", "Watch"]
