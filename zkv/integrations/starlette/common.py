"""What sessions and rate limits share."""

from __future__ import annotations

import hashlib

from zkv.client import AsyncClient
from zkv.errors import UsageError


def hashed(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def check_async_client(kv: object) -> None:
    if not isinstance(kv, AsyncClient):
        raise UsageError(f"kv must be an AsyncClient, not a {type(kv).__name__}")
