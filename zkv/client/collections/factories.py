"""The methods by which clients, transactions and pipelines open collections. The classes are imported on first use."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import TYPE_CHECKING, Any, TypeVar, cast

from zkv.client.results import Key
from zkv.core.durations import Duration

if TYPE_CHECKING:
    from zkv.client.collections.base import CollectionOwner
    from zkv.client.collections.deques import AsyncDeque, Deque
    from zkv.client.collections.hashes import AsyncHash, Hash
    from zkv.client.collections.queued import QueuedDeque, QueuedHash, QueuedSet, QueuedSortedSet, QueuedStream
    from zkv.client.collections.sets import AsyncSet, Set
    from zkv.client.collections.sorted_sets import AsyncSortedSet, SortedSet
    from zkv.client.streams.stream import AsyncStream, Stream

F = TypeVar("F", bound=Callable[..., Any])


def _hinting_at_put(open_set: F) -> F:
    """Make `set(key, value)`, which users of Redis will type, raise an error that names `put`."""

    @wraps(open_set)
    def method(self: Any, /, *arguments: Any, **options: Any) -> Any:
        if len(arguments) > 1 or "value" in options:
            text = "set(name) opens a set, and takes no value: use put(key, value, ttl_s=…)"
            raise AttributeError(text, name=None)  # without a name, Python suggests no other attribute
        return open_set(self, *arguments, **options)

    return cast(F, method)


class BlockingCollections:
    """Opens the collections of a `Client` or a `Transaction`. This sends nothing, and a missing key counts as empty."""

    def hash(self: CollectionOwner, name: Key, *, ttl_s: Duration | None = None) -> Hash:
        """Return the hash under the key `name`.

        If `ttl_s` is given, each write through this object sets the whole hash to expire `ttl_s` seconds later.

        >>> kv.hash("cart:1", ttl_s=600)["lamp"] = 1
        >>> 599 < kv.ttl("cart:1") <= 600
        True
        """
        from zkv.client.collections.hashes import Hash

        return Hash(self, name, ttl_s=ttl_s)

    def deque(self: CollectionOwner, name: Key, maxlen: int | None = None, *, ttl_s: Duration | None = None) -> Deque:
        """Return the deque under the key `name`.

        If `maxlen` is given, adding items through this object discards the items beyond that length at the other end.
        If `ttl_s` is given, each write through this object sets the whole deque to expire `ttl_s` seconds later.

        >>> kv.deque("recent", maxlen=100).append("page 1")
        1
        """
        from zkv.client.collections.deques import Deque

        return Deque(self, name, maxlen, ttl_s=ttl_s)

    @_hinting_at_put
    def set(self: CollectionOwner, name: Key, *, ttl_s: Duration | None = None) -> Set:
        """Return the set under the key `name`. To store a value under a key, use `put`.

        If `ttl_s` is given, each write through this object sets the whole set to expire `ttl_s` seconds later.

        >>> kv.set("tags").add("sale")
        True
        >>> kv.set("color", "green")
        Traceback (most recent call last):
        AttributeError: set(name) opens a set, and takes no value: use put(key, value, ttl_s=…)
        """
        from zkv.client.collections.sets import Set

        return Set(self, name, ttl_s=ttl_s)

    def sorted_set(self: CollectionOwner, name: Key, *, ttl_s: Duration | None = None) -> SortedSet:
        """Return the sorted set under the key `name`.

        If `ttl_s` is given, each write through this object sets the whole set to expire `ttl_s` seconds later.

        >>> kv.sorted_set("scores").add("ada", 30)
        True
        """
        from zkv.client.collections.sorted_sets import SortedSet

        return SortedSet(self, name, ttl_s=ttl_s)

    def stream(
        self: CollectionOwner, name: Key, maxlen: int | None = None, max_age_s: Duration | None = None
    ) -> Stream:
        """Return the stream under the key `name`.

        If `maxlen` is given, adding entries through this object removes all but the newest `maxlen`. If `max_age_s` is
        given, adding entries stores that limit with the stream. The cluster then removes each entry when it is
        `max_age_s` seconds old. Both limits also remove entries that a consumer group has not handled, unless you call
        `Stream.keep_unhandled`.

        >>> kv.stream("chat", max_age_s=3600).add("hello") == kv.stream("chat").read()[0].id
        True
        """
        from zkv.client.streams.stream import Stream

        return Stream(self, name, maxlen, max_age_s)


class AwaitingCollections:
    """Opens the collections of an `AsyncClient` or an `AsyncTransaction`, with the arguments of `Client`'s methods."""

    def hash(self: CollectionOwner, name: Key, *, ttl_s: Duration | None = None) -> AsyncHash:
        """Return the hash under the key `name`. Its methods are coroutines.

        >>> async def main():
        ...     async with AsyncClient(cluster.manager) as kv:
        ...         return await kv.hash("user:1").incr("logins")
        >>> asyncio.run(main())
        1
        """
        from zkv.client.collections.hashes import AsyncHash

        return AsyncHash(self, name, ttl_s=ttl_s)

    def deque(
        self: CollectionOwner, name: Key, maxlen: int | None = None, *, ttl_s: Duration | None = None
    ) -> AsyncDeque:
        """Return the deque under the key `name`. Its methods are coroutines.

        >>> async def main():
        ...     async with AsyncClient(cluster.manager) as kv:
        ...         await kv.deque("recent").extend("ab")
        ...         return await kv.deque("recent")[-1]
        >>> asyncio.run(main())
        'b'
        """
        from zkv.client.collections.deques import AsyncDeque

        return AsyncDeque(self, name, maxlen, ttl_s=ttl_s)

    @_hinting_at_put
    def set(self: CollectionOwner, name: Key, *, ttl_s: Duration | None = None) -> AsyncSet:
        """Return the set under the key `name`. Its methods are coroutines.

        >>> async def main():
        ...     async with AsyncClient(cluster.manager) as kv:
        ...         return await kv.set("tags").add("sale")
        >>> asyncio.run(main())
        True
        """
        from zkv.client.collections.sets import AsyncSet

        return AsyncSet(self, name, ttl_s=ttl_s)

    def sorted_set(self: CollectionOwner, name: Key, *, ttl_s: Duration | None = None) -> AsyncSortedSet:
        """Return the sorted set under the key `name`. Its methods are coroutines.

        >>> async def main():
        ...     async with AsyncClient(cluster.manager) as kv:
        ...         await kv.sorted_set("scores").add("ada", 30)
        ...         return await kv.sorted_set("scores").top(1)
        >>> asyncio.run(main())
        [('ada', 30)]
        """
        from zkv.client.collections.sorted_sets import AsyncSortedSet

        return AsyncSortedSet(self, name, ttl_s=ttl_s)

    def stream(
        self: CollectionOwner, name: Key, maxlen: int | None = None, max_age_s: Duration | None = None
    ) -> AsyncStream:
        """Return the stream under the key `name`. Its methods are coroutines, except `follow` and `group`.

        >>> async def main():
        ...     async with AsyncClient(cluster.manager) as kv:
        ...         return await kv.stream("chat").add("hello", id="5-0")
        >>> asyncio.run(main())
        '5-0'
        """
        from zkv.client.streams.stream import AsyncStream

        return AsyncStream(self, name, maxlen, max_age_s)


class QueuedCollections:
    """Opens the collections of a pipeline, with the arguments of `Client`'s methods."""

    def hash(self: Any, name: Key, *, ttl_s: Duration | None = None) -> QueuedHash:
        """Return the hash under the key `name`. Its methods queue a call and return a `Handle`.

        >>> with kv.pipeline() as p:
        ...     handle = p.hash("user:1").incr("logins")
        >>> handle.result()
        1
        """
        from zkv.client.collections.queued import QueuedHash

        return QueuedHash(self, name, ttl_s=ttl_s)

    def deque(self: Any, name: Key, maxlen: int | None = None, *, ttl_s: Duration | None = None) -> QueuedDeque:
        """Return the deque under the key `name`. Its methods queue a call and return a `Handle`.

        `index`, `remove` and `discard` raise UsageError, because they must first read the items.

        >>> with kv.pipeline() as p:
        ...     handle = p.deque("recent").append("page 1")
        >>> handle.result()
        1
        """
        from zkv.client.collections.queued import QueuedDeque

        return QueuedDeque(self, name, maxlen, ttl_s=ttl_s)

    @_hinting_at_put
    def set(self: Any, name: Key, *, ttl_s: Duration | None = None) -> QueuedSet:
        """Return the set under the key `name`. Its methods queue a call and return a `Handle`.

        >>> with kv.pipeline() as p:
        ...     handle = p.set("tags").add("sale")
        >>> handle.result()
        True
        """
        from zkv.client.collections.queued import QueuedSet

        return QueuedSet(self, name, ttl_s=ttl_s)

    def sorted_set(self: Any, name: Key, *, ttl_s: Duration | None = None) -> QueuedSortedSet:
        """Return the sorted set under the key `name`. Its methods queue a call and return a `Handle`.

        >>> with kv.pipeline() as p:
        ...     handle = p.sorted_set("scores").incr("ada", 5)
        >>> handle.result()
        5
        """
        from zkv.client.collections.queued import QueuedSortedSet

        return QueuedSortedSet(self, name, ttl_s=ttl_s)

    def stream(self: Any, name: Key, maxlen: int | None = None, max_age_s: Duration | None = None) -> QueuedStream:
        """Return the stream under the key `name`. Its methods queue a call and return a `Handle`.

        A pipeline cannot follow the stream or open its consumer groups.

        >>> with kv.pipeline() as p:
        ...     handle = p.stream("chat").add("hello", id="5-0")
        >>> handle.result()
        '5-0'
        """
        from zkv.client.collections.queued import QueuedStream

        return QueuedStream(self, name, maxlen, max_age_s)
