"""The Celery result backend `zkv://` (see docs/RECIPES.md).

Chords are joined by Celery's task that polls their results, not by a counter. With a counter, a task that runs again
after its worker crashed would be counted twice.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from celery.backends.base import KeyValueStoreBackend
from kombu.utils.encoding import bytes_to_str

from zkv.errors import TimedOut, Unavailable
from zkv.integrations.clients import client_at


class ZkvBackend(KeyValueStoreBackend):
    """Stores each task result in a key that expires after `result_expires`."""

    key_t = staticmethod(bytes_to_str)
    supports_autoexpire = True
    supports_native_join = True

    def __init__(self, app: Any = None, url: str | None = None, **options: Any) -> None:
        super().__init__(app=app, url=url, **options)
        self.kv = client_at(url)

    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None) -> Any:
        return super().__reduce__(args, {**(kwargs or {}), "url": self.url, "expires": self.expires})

    def as_uri(self, include_password: bool = False) -> str:
        """Return the backend's URL. Celery's implementation cannot parse a list of managers."""
        return self.url or "zkv://"

    def exception_safe_to_retry(self, exc: Exception) -> bool:
        return isinstance(exc, Unavailable | TimedOut)

    def get(self, key: str) -> Any:
        return self.kv.get(key)

    def mget(self, keys: Sequence[str]) -> list[Any]:
        return self.kv.mget(keys)

    def set(self, key: str, value: str | bytes) -> None:
        self.kv.put(key, value, ttl_s=self.expires or None)

    def delete(self, key: str) -> None:
        self.kv.delete(key)
