"""Ephemeral keys, which exist only while their process is alive and inside a `with` block.

The key has a time to live, which a background thread or task renews. A key belongs to its holder for as long as it has
the holder's value: a key that was overwritten is neither renewed nor deleted, and a key that is missing, for example
after a long pause, is written again.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import suppress
from typing import Any, Final, Self

from zkv.client.arguments import checked_key, checked_ttl_ms
from zkv.client.plans import Step
from zkv.client.recipes.background import repeat
from zkv.client.recipes.forks import Process, this_process
from zkv.client.recipes.raw_ops import raise_errors, raw_plan
from zkv.client.results import Key
from zkv.core import operations
from zkv.core.client.calls import OpResult
from zkv.core.durations import Duration
from zkv.errors import TimedOut, Unavailable, UsageError

RENEWALS_PER_TTL: Final = 3


class _EphemeralOperations:
    """The implementation that `Ephemeral` and `AsyncEphemeral` share."""

    def __init__(self, client: Any, key: Key, value: Any, ttl_s: Duration) -> None:
        self.key = key
        self._client, self._key, self._value = client, checked_key(key), client._codec.encode(value)
        self._ttl_ms = checked_ttl_ms(ttl_s, required=True)
        self._holder: Process | None = None
        """The process that is inside the block, or None."""
        self._stop_renewing: Callable[[], object] = lambda: None

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._client!r}, {self.key!r})"

    def _send(self, op: int, **columns: Any) -> Generator[Step, Any, OpResult]:
        if op in operations.TAKES_TTL:
            columns |= {"values": [self._value], "ttls": [self._ttl_ms]}
        return raise_errors((yield raw_plan(self._client, op, [self._key], **columns)))[0]

    def _enter_steps(self) -> Generator[Step, Any, None]:
        if self._holder == this_process():
            raise UsageError(f"{self} is already in use: call ephemeral() again for another block")
        yield from self._send(operations.RENEW)  # fails on a cluster that cannot renew, before anything is written
        yield from self._send(operations.PUT)
        self._holder = this_process()
        self._stop_renewing = repeat(self._client, self._ttl_ms / 1000 / RENEWALS_PER_TTL, self._renew_steps)

    def _renew_steps(self) -> Generator[Step, Any, bool]:
        if (yield from self._send(operations.RENEW)).status and self._holder is not None:
            yield from self._send(operations.PUT_IF_ABSENT)
            if self._holder != this_process():  # the block has ended meanwhile
                yield from self._delete_steps()
        return True

    def _exit_steps(self) -> Generator[Step, Any, None]:
        if self._holder == this_process():
            self._holder = None
            self._stop_renewing()
            with suppress(TimedOut, Unavailable):  # the key then expires
                yield from self._delete_steps()

    def _delete_steps(self) -> Generator[Step, Any, None]:
        """Delete the key if it has this value. A renewal that is still in flight may change its version once."""
        for _ in range(2):
            found = yield from self._send(operations.GET)
            if not operations.is_same_value(found.value, self._value):
                return
            if not (yield from self._send(operations.DELETE_IF_VERSION, operands=[found.version])).status:
                return


class Ephemeral(_EphemeralOperations):
    """The context manager that `Client.ephemeral` returns. If the process forks inside it, the key is the parent's."""

    def __enter__(self) -> Self:
        self._client._run(self._enter_steps())
        return self

    def __exit__(self, *_: object) -> None:
        self._client._run(self._exit_steps())


class AsyncEphemeral(_EphemeralOperations):
    """The asynchronous context manager that `AsyncClient.ephemeral` returns."""

    async def __aenter__(self) -> Self:
        await self._client._run(self._enter_steps())
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._client._run(self._exit_steps())
