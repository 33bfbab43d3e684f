"""Share the numbers of subscribers among the gateways, for the PUBSUB commands.

While a gateway has subscribers, it keeps a hash in database 0 that maps each channel and pattern to their number. It
renews the TTL of that hash, so the hash of a gateway that has died disappears. A gateway without subscribers sends
nothing.

The gateway has no rights of its own, so it writes the hash with the first account that may.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Final

from zkv import AsyncClient, AsyncHash
from zkv.core.gateway_keys import SUBSCRIBERS
from zkv.errors import AccessDenied, ZkvError
from zkv.gateway import limits
from zkv.gateway.accounts import Account

_LOG: Final = logging.getLogger("zkv.gateway")
_RENEWALS_PER_TTL: Final = 4
_FIELDS_AT_ONCE: Final = 400


def _field(letter: bytes, name: bytes) -> bytes:
    """`letter` is that of a kind of subscription."""
    return b"%b:%b" % (letter, name)


class SubscriberCounts:
    """The counts that one gateway shares, and the reading of those of the others."""

    def __init__(self, accounts: Callable[[], Iterable[Account]]) -> None:
        """`accounts` returns those that are open."""
        self._accounts = accounts
        self._writer: Account | None = None
        self._key = SUBSCRIBERS, secrets.token_hex(8)
        self._counts: dict[bytes, int] = {}
        self._changed: set[bytes] = set()
        self._is_stored = False
        """Whether the hash is believed to exist, and to differ from `_counts` only in the changed fields."""
        self._has_changes = asyncio.Event()
        self._next_write = asyncio.Event()
        self._write_in_progress: asyncio.Event | None = None
        self._task: asyncio.Task[None] | None = None

    def set(self, letter: bytes, name: bytes, count: int) -> None:
        """Change a count. It is stored in the background."""
        field = _field(letter, name)
        self._counts[field] = count
        if not count:
            del self._counts[field]
        self._changed.add(field)
        self._has_changes.set()
        if self._task is None:
            self._task = asyncio.create_task(self._keep_stored())

    async def wait_until_stored(self) -> None:
        """Return when the changes so far are stored, or when an attempt to store them has failed."""
        write = self._next_write if self._has_changes.is_set() else self._write_in_progress
        if write is not None:
            with suppress(TimeoutError):
                async with asyncio.timeout(limits.DEADLINE_S):
                    await write.wait()

    async def close(self) -> None:
        """Try to delete the hash. Otherwise it expires."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
            if self._writer is not None and self._writer in self._accounts():
                with suppress(ZkvError):
                    await self._writer.database().client.delete(self._key, timeout_s=limits.PUBLISH_CHECK_S)

    # --- writing ------------------------------------------------------------------------------------------------------

    async def _keep_stored(self) -> None:
        """Store the changes, all that have accumulated at once, and renew the TTL in between."""
        was_failing = False
        while self._counts or self._has_changes.is_set():
            with suppress(TimeoutError):
                async with asyncio.timeout(limits.SUBSCRIBERS_TTL_S / _RENEWALS_PER_TTL):
                    await self._has_changes.wait()
            self._has_changes.clear()
            changed = self._changed
            self._changed = set()
            self._write_in_progress = self._next_write
            self._next_write = asyncio.Event()
            try:
                await self._write_with_any_account(changed)
                was_failing = False
            except ZkvError as error:
                if not was_failing:
                    _LOG.warning("other gateways cannot count the subscribers of this one: %s", error)
                was_failing = True
                # The other counts stay in the hash, unless there is too much to write again.
                if len(self._changed) + len(changed) > limits.SUBSCRIPTIONS:
                    self._is_stored = False
                if self._is_stored:
                    self._changed |= changed
            finally:
                self._write_in_progress.set()
        self._task = None

    async def _write_with_any_account(self, changed: Iterable[bytes]) -> None:
        denial = AccessDenied("no user is logged in")
        for account in sorted(self._accounts(), key=lambda account: account is not self._writer):
            try:
                await self._write(account.database().client, changed)
            except AccessDenied as error:
                denial = error
            else:
                self._writer = account
                return
        raise denial

    async def _write(self, kv: AsyncClient, changed: Iterable[bytes]) -> None:
        """Write the changed fields, or all of them if the hash may be missing or incomplete."""
        if self._is_stored and await self._write_fields(kv, sorted(changed)):
            return
        self._is_stored = False
        await kv.delete(self._key)
        await self._write_fields(kv, list(self._counts))
        self._is_stored = True

    async def _write_fields(self, kv: AsyncClient, fields: Sequence[bytes]) -> bool:
        """Write some fields and renew the TTL. Return False if other fields should be in the hash, but it was gone."""
        pipeline = kv.pipeline()
        renewed = pipeline.touch(self._key, limits.SUBSCRIBERS_TTL_S)
        stored = pipeline.hash(self._key, ttl_s=limits.SUBSCRIBERS_TTL_S)
        counts = [(field, self._counts[field]) for field in fields if field in self._counts]
        ended = [field for field in fields if field not in self._counts]
        is_everything = len(counts) == len(self._counts)
        for at in range(0, len(counts), _FIELDS_AT_ONCE):
            stored.update(counts[at : at + _FIELDS_AT_ONCE])
        for at in range(0, len(ended), _FIELDS_AT_ONCE):
            stored.delete(*ended[at : at + _FIELDS_AT_ONCE])
        await pipeline.execute()
        return is_everything or renewed.result() is not None

    # --- reading ------------------------------------------------------------------------------------------------------

    async def _other_hashes(self, kv: AsyncClient) -> list[AsyncHash]:
        entries = await kv.range((SUBSCRIBERS,), limit=limits.COUNTED_GATEWAYS)
        return [kv.hash(entry.key) for entry in entries if entry.key != self._key]

    async def totals(self, kv: AsyncClient, letter: bytes, names: Sequence[bytes]) -> list[int]:
        """Return the number of subscribers of each name on all gateways. `kv` is a client of database 0."""
        fields = [_field(letter, name) if len(name) <= limits.CHANNEL_BYTES else b"" for name in names]
        others = await asyncio.gather(*(other.mget(fields, 0) for other in await self._other_hashes(kv)))
        own = [self._counts.get(field, 0) for field in fields]
        return [sum(counts) for counts in zip(own, *others, strict=True)]

    async def names(self, kv: AsyncClient, letter: bytes) -> list[bytes]:
        """Return the names that have a subscriber on any gateway. `kv` is a client of database 0."""
        start = _field(letter, b"")
        fields = dict.fromkeys(self._counts)
        for other in await self._other_hashes(kv):
            after = letter or None
            while True:
                page, after = await other.page(after)
                fields |= dict.fromkeys(page)
                if after is None or not after.startswith(start):
                    break
        return [field[len(start) :] for field in fields if field.startswith(start)]
