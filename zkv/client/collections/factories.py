"""The methods by which clients and transactions open collections. The classes are imported on first use."""

from __future__ import annotations

from typing import TYPE_CHECKING

from zkv.client.results import Key

if TYPE_CHECKING:
    from zkv.client.collections.base import CollectionOwner
    from zkv.client.collections.deques import AsyncDeque, Deque
    from zkv.client.collections.hashes import AsyncHash, Hash
    from zkv.client.collections.sorted_sets import AsyncSortedSet, SortedSet


class BlockingCollections:
    """Opens the collections of a `Client` or a `Transaction`. This sends nothing, and a missing key counts as empty."""

    def hash(self: CollectionOwner, name: Key) -> Hash:
        """Return the hash under the key `name`. It is a mutable mapping. See docs/guide/collections.md.

        >>> kv.hash("user:1")["name"] = "Ada"
        """
        from zkv.client.collections.hashes import Hash

        return Hash(self, name)

    def deque(self: CollectionOwner, name: Key, maxlen: int | None = None) -> Deque:
        """Return the deque under the key `name`. Adding items through this object trims it to `maxlen`.

        >>> kv.deque("recent", maxlen=100).append("page 1")
        """
        from zkv.client.collections.deques import Deque

        return Deque(self, name, maxlen)

    def sorted_set(self: CollectionOwner, name: Key) -> SortedSet:
        """Return the sorted set under the key `name`.

        >>> kv.sorted_set("scores").add("ada", 30)
        """
        from zkv.client.collections.sorted_sets import SortedSet

        return SortedSet(self, name)


class AwaitingCollections:
    """Opens the collections of an `AsyncClient` or an `AsyncTransaction`."""

    def hash(self: CollectionOwner, name: Key) -> AsyncHash:
        """Return the hash under the key `name`. Its methods are coroutines.

        >>> async def main():
        ...     async with AsyncClient(cluster.manager) as kv:
        ...         return await kv.hash("user:1").incr("logins")
        >>> asyncio.run(main())
        1
        """
        from zkv.client.collections.hashes import AsyncHash

        return AsyncHash(self, name)

    def deque(self: CollectionOwner, name: Key, maxlen: int | None = None) -> AsyncDeque:
        """Return the deque under the key `name`. Its methods are coroutines. `maxlen` is as for `Client.deque`.

        >>> async def main():
        ...     async with AsyncClient(cluster.manager) as kv:
        ...         await kv.deque("recent").extend("ab")
        ...         return await kv.deque("recent")[-1]
        >>> asyncio.run(main())
        'b'
        """
        from zkv.client.collections.deques import AsyncDeque

        return AsyncDeque(self, name, maxlen)

    def sorted_set(self: CollectionOwner, name: Key) -> AsyncSortedSet:
        """Return the sorted set under the key `name`. Its methods are coroutines.

        >>> async def main():
        ...     async with AsyncClient(cluster.manager) as kv:
        ...         await kv.sorted_set("scores").add("ada", 30)
        ...         return await kv.sorted_set("scores").top(1)
        >>> asyncio.run(main())
        [('ada', 30)]
        """
        from zkv.client.collections.sorted_sets import AsyncSortedSet

        return AsyncSortedSet(self, name)
