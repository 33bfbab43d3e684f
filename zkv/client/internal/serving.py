"""An asyncio client that serves many callers, as in the gateway, and what it knows about an outage."""

from __future__ import annotations

from collections.abc import Iterable
from contextvars import ContextVar
from typing import Final

from zkv.client.async_client import AsyncClient
from zkv.client.async_runner import ALLOWANCE
from zkv.client.namespaces import stored_key
from zkv.client.results import StoredKey
from zkv.client.transactions.contention.shared import SharedState
from zkv.core.operations import LONG_POLLS
from zkv.core.shardmap import shard_of

HELD_TIMEOUT_S: Final[ContextVar[float | None]] = ContextVar("zkv held timeout", default=None)
"""The timeout of the current task's calls while its command is held. `EXTRA_TIME` adds to that of a transaction."""


class HoldingClient(AsyncClient):
    """The gateway's client. Its calls have a long timeout if they are made for a held command."""

    @property
    def timeout_s(self) -> float:
        """The timeout of a call that the current task makes."""
        return HELD_TIMEOUT_S.get() or self._usual_timeout_s

    @timeout_s.setter
    def timeout_s(self, timeout_s: float) -> None:
        self._usual_timeout_s = timeout_s

    def _shared_state(self) -> SharedState:
        shared = super()._shared_state()
        shared.is_of_gateway = True
        return shared


def inherit_map(client: AsyncClient, others: Iterable[AsyncClient]) -> None:
    """Start a client's first connection with the newest shard map of the others, so that it needs no manager."""
    client._map_sources = others


def is_silent(client: AsyncClient) -> bool:
    """Return whether a client has not reached its cluster, or gets no answer from the primary of some shard."""
    return not client._get_connection().map.version or has_silent_primary(client)


def has_silent_primary(client: AsyncClient) -> bool:
    """Return whether a client knows a primary from which it gets no answer."""
    return bool(client._shared_state().silent_primaries())


def is_key_silent(client: AsyncClient, key: StoredKey) -> bool:
    """Return whether a client that knows its cluster gets no answer from the primary of a checked key."""
    shards = len(client._get_connection().map.shards)
    return client._shared_state().is_silent(shard_of(stored_key(client.namespace, key), shards))


def longest_wait_s(client: AsyncClient) -> float:
    """Return the age of the oldest call on a client's connection that a healthy node would answer at once."""
    calls = (call for call in client._get_connection().core.calls if call.op not in LONG_POLLS)
    oldest = next(calls, None)
    return 0.0 if oldest is None else (client._shared_state().clock() - oldest.started_ms) / 1000
