"""The memory and the keys of the cluster, as INFO and CONFIG GET report them to one account.

The nodes decide what an account may learn. Each request is short, because a node answers from its last census. A caller
waits for at most `limits.USAGE_WAIT_S`, and then gets the last figures that are known.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from math import inf
from typing import Final, NamedTuple

from zkv import AsyncClient
from zkv.client.internal.cluster import read_rooms, read_usage
from zkv.client.internal.plans import run_plan
from zkv.core.protocol.usage import Keyspace, NodeTotals, NodeUsage, Room
from zkv.core.shardmap import ShardMap
from zkv.errors import AccessDenied, ZkvError
from zkv.gateway import limits
from zkv.runtime.clock import now_s

_POLICIES: Final = {"none": "noeviction", "lru": "allkeys-lru", "ttl": "volatile-ttl"}
_POLL_S: Final = 0.05


class Memory(NamedTuple):
    """The sums over all nodes that are primaries."""

    limit_bytes: int
    """0 if a node has no limit."""
    least_limit_bytes: int
    """The lowest limit of a node, or 0 if no node has one."""
    policy: str
    """The eviction policy, as Redis names it."""
    totals: NodeTotals | None
    """None for a user."""


class Figures(NamedTuple):
    """What Redis reports about `maxmemory`. A figure is None if it is unknown, or if the account may not see it."""

    limit_bytes: int
    policy: str
    used_bytes: int | None = None
    peak_bytes: int | None = None
    expired: int | None = None
    evicted: int | None = None


class Keyspaces(NamedTuple):
    """The databases that an account may read."""

    by_number: dict[int, Keyspace]
    used_bytes: int
    """Their memory on all replicas."""
    is_exact: bool
    counted_s: float
    """When the oldest of the nodes' censuses began."""


class UsageReader:
    """Asks the nodes on behalf of all connections of one account, with one request at a time."""

    def __init__(self, namespaces: Sequence[str]) -> None:
        self._namespaces = namespaces
        """The namespace of each database."""
        self.memory: Memory | None = None
        self.keyspaces: Keyspaces | None = None
        self._rooms: dict[int, list[Room]] = {}
        """The last replies of the primaries about each database."""
        self._selected: set[int] = set()
        """The databases for which callers have asked."""
        self.answered_s = -inf
        """When the last request has ended."""
        self._is_counting = self._has_failed = False
        self._has_census = False
        """Whether `keyspaces` comes from the last replies of the nodes."""
        self._request: asyncio.Task[None] | None = None
        self._asked_s = inf
        """When the request in progress has begun. That of a held command does not fail during an outage."""

    def figures(self, selected: int) -> Figures | None:
        """Return the figures of a database's quota, or those of the cluster if it has none."""
        memory = self.memory
        if memory is None:
            return None
        number = self._described(selected)
        rooms = [] if number is None else self._rooms.get(number, [])
        policy = _POLICIES[rooms[0].eviction] if rooms else memory.policy
        quota_bytes = min((room.quota_bytes for room in rooms), default=0)
        if quota_bytes:
            return Figures(
                quota_bytes,
                policy,
                used_bytes=sum(room.namespace_bytes for room in rooms),
                expired=sum(room.namespace_expired for room in rooms),
                evicted=sum(room.namespace_evicted for room in rooms),
            )
        if memory.totals is not None:
            return Figures(memory.limit_bytes, policy, *memory.totals)
        return Figures(memory.limit_bytes, policy, self.keyspaces.used_bytes if self.keyspaces else None)

    @property
    def sees_everything(self) -> bool:
        """Whether the nodes have confirmed that the account is not confined to some namespaces."""
        return self.memory is not None and self.memory.totals is not None

    def _described(self, selected: int) -> int | None:
        """Return the selected database, or else the first that the account may read. Nodes log any other request."""
        readable = self.keyspaces.by_number if self.keyspaces else {}
        return selected if self.sees_everything or selected in readable else min(readable, default=None)

    async def refresh(self, client: AsyncClient, max_age_s: float = inf, selected: int | None = None) -> None:
        """Update the figures. If the keyspaces are older than `max_age_s`, wait for a census that has begun."""
        if selected is not None:
            self._selected.add(selected)
        is_away = self._has_failed or now_s() - self._asked_s > limits.USAGE_WAIT_S
        wait_s = limits.USAGE_AWAY_WAIT_S if is_away else limits.USAGE_WAIT_S
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                if self._request is not None:  # it may miss the caller's last write
                    await asyncio.shield(self._request)
                while True:
                    self._request = self._request or asyncio.create_task(self._ask(client))
                    await asyncio.shield(self._request)
                    age_s = now_s() - self.keyspaces.counted_s if self._has_census and self.keyspaces else inf
                    if not self._is_counting or age_s <= max_age_s:
                        return
                    await asyncio.sleep(_POLL_S)

    async def _ask(self, client: AsyncClient) -> None:
        self._asked_s = now_s()
        try:
            nodes, shard_map = await run_plan(client, read_usage(client, self._namespaces))
            self._is_counting = any(node.is_counting for node in nodes)
            self._has_failed = False
            if nodes:
                self.memory = _memory_of(nodes)
            self._has_census = sum(node.shards for node in nodes) == len(shard_map.shards)
            if self._has_census:
                self.keyspaces = _keyspaces_of(nodes, shard_map)
            for number in {self._described(selected) for selected in self._selected}:
                if number is not None:
                    await self._ask_about(client, number)
        except ZkvError as error:
            self._is_counting = False
            self._has_failed = True
            if isinstance(error, AccessDenied):
                self.memory = self.keyspaces = None
        finally:
            self._request = None
            self._asked_s = inf
            self.answered_s = now_s()

    async def _ask_about(self, client: AsyncClient, number: int) -> None:
        try:
            self._rooms[number] = await run_plan(client, read_rooms(client, self._namespaces[number]))
        except AccessDenied:
            self._rooms.pop(number, None)


def _memory_of(nodes: Sequence[NodeUsage]) -> Memory:
    limits_bytes = [node.limit_bytes for node in nodes]
    totals = [node.totals for node in nodes if node.totals is not None]
    return Memory(
        sum(limits_bytes) if all(limits_bytes) else 0,
        min(filter(None, limits_bytes), default=0),
        _POLICIES[nodes[0].eviction],
        NodeTotals(*map(sum, zip(*totals, strict=True))) if len(totals) == len(nodes) else None,
    )


def _keyspaces_of(nodes: Sequence[NodeUsage], shard_map: ShardMap) -> Keyspaces:
    by_number = {
        number: Keyspace(*map(sum, zip(*parts, strict=True)))
        for number, parts in enumerate(zip(*(node.keyspaces for node in nodes), strict=True))
        if None not in parts
    }
    copies = sum(len(shard.replicas) for shard in shard_map.shards) / len(shard_map.shards)
    return Keyspaces(
        by_number,
        round(copies * sum(keyspace.size_bytes for keyspace in by_number.values())),
        all(node.is_exact for node in nodes),
        now_s() - max(node.age_ms for node in nodes) / 1000,
    )
