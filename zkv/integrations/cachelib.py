"""A cache for cachelib, and so for Flask-Caching (docs/RECIPES.md).

Flask-Caching passes CACHE_OPTIONS to the class itself because the name of this module has "cachelib" in it.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import timedelta
from typing import Any

from cachelib import BaseCache
from cachelib.serializers import BaseSerializer

from zkv.client.arguments import TTL_LIMIT_S
from zkv.integrations.clients import client_at, is_counter

Timeout = int | timedelta | None


class ZkvCache(BaseCache):
    """Further options are those of `Client`. Values are pickled, unless `serializer` is set to another."""

    serializer = BaseSerializer()

    def __init__(
        self,
        manager: str | list[str] | None = None,
        default_timeout: int | timedelta = 300,
        key_prefix: str | None = None,
        ignore_delete_many_errors: bool = True,
        **options: Any,
    ) -> None:
        super().__init__(default_timeout, ignore_delete_many_errors)
        self.kv = client_at(manager, **options)
        self._prefix = f"cachelib:{key_prefix or ''}:"

    def _ttl_s(self, timeout: Timeout) -> float | None:
        """To cachelib 0 is for ever, and less is over already."""
        seconds: int = self._normalize_timeout(timeout)
        return min(max(seconds, 0.001), TTL_LIMIT_S) if seconds else None

    def _stored(self, value: Any) -> Any:
        """None if the serializer refuses it."""
        return value if is_counter(value) else self.serializer.dumps(value)

    def get(self, key: str) -> Any:
        return self.get_many(key)[0]

    def get_many(self, *keys: str) -> list[Any]:
        found = self.kv.mget([self._prefix + key for key in keys])
        return [self.serializer.loads(stored) if isinstance(stored, bytes | str) else stored for stored in found]

    def has(self, key: str) -> bool:
        return self.kv.exists(self._prefix + key)

    def set(self, key: str, value: Any, timeout: Timeout = None) -> bool:
        return bool(self.set_many({key: value}, timeout))

    def set_many(self, mapping: Mapping[str, Any], timeout: Timeout = None) -> list[str]:
        items = {key: stored for key, value in mapping.items() if (stored := self._stored(value)) is not None}
        self.kv.mput({self._prefix + key: stored for key, stored in items.items()}, ttl_s=self._ttl_s(timeout))
        return list(items)

    def add(self, key: str, value: Any, timeout: Timeout = None) -> bool:
        if (stored := self._stored(value)) is None:
            return False
        return self.kv.put(self._prefix + key, stored, if_absent=True, ttl_s=self._ttl_s(timeout)) is not None

    def inc(self, key: str, delta: int = 1) -> Any:
        return self.kv.incr(self._prefix + key, delta)

    def dec(self, key: str, delta: int = 1) -> Any:
        return self.inc(key, -delta)

    def delete(self, key: str) -> bool:
        return self.kv.delete(self._prefix + key).existed

    def delete_many(self, *keys: str) -> list[str]:
        self.kv.mdelete([self._prefix + key for key in keys])
        return list(keys)

    def clear(self) -> bool:
        self.kv.flush(self._prefix)
        return True
