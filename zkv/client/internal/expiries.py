"""Reads and copies the time at which a key expires."""

from __future__ import annotations

from typing import Any

from zkv.client.operations.expiries import DateReader, Expiry, copy_expiry, date_of
from zkv.client.results import Key


def expires_ms(kv: Any, key: Key) -> Any:
    """Read the cluster time at which a key expires, on a client, a pipeline or a transaction. See `date_of`."""
    return kv._expires_ms(key)
