"""Let a key expire at a moment of this machine's clock, however long its write is delayed (SAFETY 28)."""

from __future__ import annotations

from math import ceil
from typing import Final

from zkv.client.arguments import FixedTtl, checked_key
from zkv.client.async_client import AsyncClient
from zkv.client.plans import One
from zkv.client.results import Key
from zkv.client.transactions.interface import AsyncTransaction
from zkv.core import features, operations
from zkv.core.protocol import ttls
from zkv.runtime.clock import now_s

SHORTEST_TTL_S: Final = 0.001
TRUSTED_S: Final = 5.0
"""How long a measurement of cluster time is used."""
FAST_READ_S: Final = 0.1
MAX_READS: Final = 3
"""A key expires late by at most the duration of the best read, so a slow one is repeated."""


class Expiry:
    """When a key is to expire: `ttl_s` from now if it `is_fixed`, and otherwise `ttl_s` after its write."""

    def __init__(self, ttl_s: float, *, is_fixed: bool) -> None:
        self._ttl_s = ttl_s
        self._until_s = now_s() + ttl_s
        self._is_fixed = is_fixed and ttl_s > 0

    def known_ttl_s(self, client: AsyncClient) -> float | None:
        """Return what `ttl_s` would, or None if that needs a request."""
        if not self._is_fixed:
            return self._ttl_s
        if not client._knows_feature(features.FIXED_EXPIRIES):
            return None
        shared = client._shared_state()
        if now_s() > shared.time_measured_s + TRUSTED_S:
            return None
        ttl_s = FixedTtl(self._ttl_s)
        ttl_s.cluster_ms = ceil(1000 * self._until_s + shared.time_offset_ms)
        return ttl_s

    async def ttl_s(self, tx: AsyncTransaction, key: Key) -> float:
        """Return the `ttl_s` for a write to `key`. It is not positive if the time had passed from the start.

        If it has passed since, the key lasts until the commit. A later write would otherwise create it without a TTL.
        Without the feature `fixed-expiries`, it is the duration that remains once the key's primary has answered.
        """
        client = tx._client
        assert isinstance(client, AsyncClient)
        if self.known_ttl_s(client) is None:
            await _measure_time(client, key)
        known_s = self.known_ttl_s(client)
        return max(self.left_s(), SHORTEST_TTL_S) if known_s is None else known_s

    async def apply(self, tx: AsyncTransaction, key: Key) -> None:
        """Set the expiry of a key, or delete the key if the time had passed from the start."""
        ttl_s = await self.ttl_s(tx, key)
        await (tx.touch(key, ttl_s) if ttl_s > 0 else tx.delete(key))

    def left_s(self) -> float:
        """Return how long a key would live that is written now."""
        return round(self._until_s - now_s(), 3) if self._is_fixed else self._ttl_s


async def _measure_time(client: AsyncClient, key: Key) -> None:
    """Learn an upper bound on cluster time from the primary of a key, so that nothing expires early."""
    if not client._knows_feature(features.FIXED_EXPIRIES):
        await client.exists(key)  # a new client knows no feature yet
        if not client._knows_feature(features.FIXED_EXPIRIES):
            return
    offsets_ms = []
    for _ in range(MAX_READS):
        sent_s = now_s()
        read = One(operations.TTL, checked_key(key), lambda reply, _: reply.value, operand=ttls.FIXED)
        offsets_ms.append(await client._run(read) - 1000 * sent_s)
        if now_s() - sent_s <= FAST_READ_S:
            break
    shared = client._shared_state()
    shared.time_offset_ms, shared.time_measured_s = min(offsets_ms), now_s()
