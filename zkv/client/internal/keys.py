"""Checks keys and their times to live, and adds and strips their namespace."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from zkv.client.arguments import TTL_LIMIT_S, checked_key, checked_prefix, checked_ttl_ms, reject_pattern
from zkv.client.namespaces import stored_key, user_key
from zkv.client.results import Key, StoredKey
from zkv.core.namespaces import QualifiedKey

if TYPE_CHECKING:
    from zkv.client.async_client import AsyncClient


def qualified_key(client: AsyncClient, key: tuple[str, int]) -> QualifiedKey:
    """Return the name under which the clients of other namespaces can write a key of this client."""
    stored = stored_key(client.namespace, checked_key(key))
    assert isinstance(stored, bytes)
    return QualifiedKey(stored)


def incr_decimal(kv: Any, key: Key, by: float) -> Any:
    """Add to a number as `operations.decimal_sum` does, on a client or a pipeline."""
    return kv._incr_decimal(key, by)
