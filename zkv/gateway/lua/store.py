"""The sources of scripts. They are stored in the cluster by their hash, so that EVALSHA works on every gateway.

A gateway trusts its cache for `limits.SCRIPT_TRUST_S`. For that long, it may still run a script that SCRIPT FLUSH has
removed through another gateway. It never runs the wrong one, because the hash determines the source.

Each user has a cache of its own, so it knows only the scripts that it has sent or that the nodes let it read. A script
that its user may not store, or for which the cluster has no room, is known only to that user on this gateway.

A counter beside the stored scripts keeps their total size below that at which a node would evict them. Scripts that
were stored without updating the counter are not included in it.
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Hashable
from contextlib import suppress
from hashlib import sha1
from typing import Final, NamedTuple

from zkv import AsyncClient
from zkv.core.gateway_keys import SCRIPTS as PARTITION
from zkv.core.gateway_keys import SCRIPTS_SHARE
from zkv.errors import AccessDenied, OutOfMemory
from zkv.gateway import limits
from zkv.gateway.accounts import Account
from zkv.gateway.monitoring.usage import UsageReader
from zkv.runtime.clock import now_s

_LOG: Final = logging.getLogger("zkv.gateway.scripts")
_FULL: Final = (
    "the stored scripts have reached their limit of %d bytes, so other gateways will not know further ones: remove "
    "them with SCRIPT FLUSH, and pass values that vary as arguments instead of generating scripts"
)
_TOTAL: Final = PARTITION, "total bytes"
_PAGE: Final = 256
_LIMIT_AGE_S: Final = 1.0
"""How long a gateway relies on the memory limits that the nodes have reported."""


def digest_of(source: bytes) -> bytes:
    """Return the name of a script."""
    return sha1(source, usedforsecurity=False).hexdigest().encode()


async def _find_limit(kv: AsyncClient, usage: UsageReader) -> int:
    """Return the size that the stored scripts may have in all."""
    if now_s() >= usage.answered_s + _LIMIT_AGE_S:
        await usage.refresh(kv)
    if usage.memory is None or not usage.memory.least_limit_bytes:
        return limits.STORED_SCRIPTS_BYTES
    return min(limits.STORED_SCRIPTS_BYTES, int(SCRIPTS_SHARE * usage.memory.least_limit_bytes))


async def _store(kv: AsyncClient, digest: bytes, source: bytes, limit_bytes: int) -> bool:
    """Store a script unless the total would exceed a limit. After a failure, the total may be too high."""
    size = len(source) + limits.SCRIPT_OVERHEAD_BYTES
    if await kv.get(_TOTAL, 0) + size > limit_bytes:
        return False
    fits = await kv.incr(_TOTAL, size) <= limit_bytes
    is_new = False
    try:
        if fits:
            is_new = await kv.put((PARTITION, digest.decode()), source, if_absent=True) is not None
    except OutOfMemory:
        await kv.incr(_TOTAL, -size, if_present=True)
        raise
    if not is_new:
        await kv.incr(_TOTAL, -size, if_present=True)
    return bool(fits)


class _Cached(NamedTuple):
    source: bytes
    is_stored: bool
    trusted_until_s: float


class _Cache:
    """The scripts that one user knows, least recently used first."""

    def __init__(self) -> None:
        self.by_digest: OrderedDict[bytes, _Cached] = OrderedDict()
        self.size = 0

    def put(self, digest: bytes, cached: _Cached) -> None:
        self.forget(digest)
        self.by_digest[digest] = cached
        self.size += len(cached.source) + limits.SCRIPT_OVERHEAD_BYTES

    def forget(self, digest: bytes) -> None:
        cached = self.by_digest.pop(digest, None)
        if cached is not None:
            self.size -= len(cached.source) + limits.SCRIPT_OVERHEAD_BYTES


class ScriptStore:
    """The scripts of one gateway. The users of database 0 share those that are stored, as in Redis."""

    def __init__(self) -> None:
        self._caches: dict[Hashable, _Cache] = {}
        """By `Account.user`."""
        self._has_warned = False

    def is_recent(self, account: Account, digest: bytes) -> bool:
        """Return whether a script was added or found a moment ago."""
        cached = self._cached(account, digest)
        return cached is not None and now_s() < cached.trusted_until_s

    async def add(self, account: Account, digest: bytes, source: bytes, *, is_eval: bool) -> None:
        """Cache a script, and store it if possible. EVAL may use half of the limit, so that SCRIPT LOAD finds room."""
        kv = account.database().client
        is_stored = False
        with suppress(AccessDenied, OutOfMemory):
            is_stored = await self._read(kv, digest) is not None
            if not is_stored:
                limit_bytes = await _find_limit(kv, account.usage)
                usable_bytes = limit_bytes // 2 if is_eval else limit_bytes
                is_stored = await _store(kv, digest, source, usable_bytes)
                if not (is_stored or is_eval or self._has_warned):
                    self._has_warned = True
                    _LOG.warning(_FULL, limit_bytes)
        self._remember(account, digest, source, is_stored)

    async def find(self, account: Account, digest: bytes, *, trusts_cache: bool) -> bytes | None:
        """Return the source of a script, or None."""
        cached = self._cached(account, digest)
        if cached is not None:
            is_trusted = trusts_cache and now_s() < cached.trusted_until_s
            if is_trusted or not cached.is_stored:  # only the cache has a script that is not stored
                self._caches[account.user].by_digest.move_to_end(digest)
                return cached.source
        try:
            source = await self._read(account.database().client, digest)
        except AccessDenied:
            return None if cached is None else cached.source
        if source is not None:
            self._remember(account, digest, source, True)
        elif account.user in self._caches:
            self._caches[account.user].forget(digest)
        return source

    async def flush(self, account: Account) -> None:
        """Remove the stored scripts, and those that only this account's user knows. Those added meanwhile may remain.

        The member secret also removes those that only other users know.
        """
        kv = account.database().client
        while True:
            entries = await kv.range((PARTITION,), limit=_PAGE)
            await kv.mdelete([entry.key for entry in entries])
            if len(entries) < _PAGE:
                break
        self._caches.pop(account.user, None)
        for cache in self._caches.values():
            for digest, cached in list(cache.by_digest.items()):
                if cached.is_stored or not account.user:
                    cache.forget(digest)
        self._has_warned = False

    async def _read(self, kv: AsyncClient, digest: bytes) -> bytes | None:
        source = await kv.get((PARTITION, digest.decode()))
        # Otherwise, a user that may write this key could have code run with the rights of another user.
        return source if type(source) is bytes and digest_of(source) == digest else None

    def _cached(self, account: Account, digest: bytes) -> _Cached | None:
        return self._caches[account.user].by_digest.get(digest) if account.user in self._caches else None

    def _remember(self, account: Account, digest: bytes, source: bytes, is_stored: bool) -> None:
        """Cache a script. If all caches together are then too large, the largest loses its oldest scripts."""
        self._caches = {user: cache for user, cache in self._caches.items() if cache.size}
        cached = _Cached(source, is_stored, now_s() + limits.SCRIPT_TRUST_S)
        self._caches.setdefault(account.user, _Cache()).put(digest, cached)
        while sum(cache.size for cache in self._caches.values()) > limits.CACHED_SCRIPTS_BYTES:
            largest = max(self._caches.values(), key=lambda cache: cache.size)
            largest.forget(next(iter(largest.by_digest)))
