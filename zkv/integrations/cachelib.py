"""A cache backend for cachelib and Flask-Caching (see docs/guide/frameworks.md).

Because the name of this module contains "cachelib", Flask-Caching passes only CACHE_OPTIONS to the class. It does not
pass CACHE_KEY_PREFIX, and there may be no application context, so the cache reads that setting from its caller's frame.

Keys of any type are converted to text. `clear()` deletes the keys of the current prefix, and of prefixes that continue
it after a colon: `shop` includes `shop:eu`. A counter that `inc` creates does not expire.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from datetime import timedelta
from typing import Any, Final

from cachelib import BaseCache
from cachelib.serializers import BaseSerializer

from zkv._release import require_same_release
from zkv.client.internal.keys import TTL_LIMIT_S
from zkv.errors import UsageError
from zkv.integrations.clients import client_at, is_counter

require_same_release(__name__)

Timeout = int | timedelta | None
Prefix = str | Callable[[], str] | None
FLASK_DEFAULT_PREFIX: Final = "flask_cache_"
"""Flask-Caching's default for a site without CACHE_KEY_PREFIX. It is not included in the keys."""


class ZkvCache(BaseCache):
    """A cachelib cache in zkv.

    Additional options are passed to `Client`. Values are pickled unless `serializer` is replaced.

    `key_prefix` and Flask's CACHE_KEY_PREFIX both apply. Each may be a function, which is called for every operation.
    """

    serializer = BaseSerializer()

    def __init__(
        self,
        manager: str | list[str] | None = None,
        default_timeout: int | timedelta = 300,
        key_prefix: Prefix = None,
        ignore_delete_many_errors: bool = True,
        **options: Any,
    ) -> None:
        super().__init__(default_timeout, ignore_delete_many_errors)
        self.kv = client_at(manager, **options)
        self.key_prefix = key_prefix or ""
        self._flask_prefix = _flask_prefix(self)

    def _prefix(self) -> str:
        site, own = (f"{prefix() if callable(prefix) else prefix}" for prefix in (self._flask_prefix, self.key_prefix))
        return f"cachelib:{site}/{own}:" if site and own and site != own else f"cachelib:{site or own}:"

    def _key(self, key: object) -> str:
        if isinstance(key, list | set):  # otherwise delete_many(["a", "b"]) would silently delete nothing
            raise TypeError(f"a cache key cannot be a {type(key).__name__}: pass several keys as separate arguments")
        return f"{self._prefix()}{key}"

    def _ttl_s(self, timeout: Timeout) -> float | None:
        """Return the TTL in seconds, or None for cachelib's 0 (no expiry). A negative result means already expired."""
        seconds: int = self._normalize_timeout(timeout)
        return min(seconds, TTL_LIMIT_S) if seconds else None

    def _serialize(self, value: Any) -> Any:
        """Return the value to store, or None if the serializer rejects it."""
        return value if is_counter(value) else self.serializer.dumps(value)

    def get(self, key: str) -> Any:
        return self.get_many(key)[0]

    def get_many(self, *keys: str) -> list[Any]:
        found = self.kv.mget([self._key(key) for key in keys])
        return [self.serializer.loads(stored) if isinstance(stored, bytes | str) else stored for stored in found]

    def has(self, key: str) -> bool:
        return self.kv.exists(self._key(key))

    def set(self, key: str, value: Any, timeout: Timeout = None) -> bool:
        return bool(self.set_many({key: value}, timeout))

    def set_many(self, mapping: Mapping[str, Any], timeout: Timeout = None) -> list[str]:
        serialized = {key: self._serialize(value) for key, value in mapping.items()}
        items = {key: stored for key, stored in serialized.items() if stored is not None}
        ttl_s = self._ttl_s(timeout)
        if ttl_s is not None and ttl_s < 0:
            self.delete_many(*items)
        else:
            self.kv.mput({self._key(key): stored for key, stored in items.items()}, ttl_s=ttl_s)
        return list(items)

    def add(self, key: str, value: Any, timeout: Timeout = None) -> bool:
        stored = self._serialize(value)
        if stored is None:
            return False
        ttl_s = self._ttl_s(timeout)
        if ttl_s is not None and ttl_s < 0:
            return not self.has(key)
        return self.kv.put(self._key(key), stored, if_absent=True, ttl_s=ttl_s) is not None

    def inc(self, key: str, delta: int = 1) -> Any:
        return self.kv.incr(self._key(key), delta)

    def dec(self, key: str, delta: int = 1) -> Any:
        return self.inc(key, -delta)

    def delete(self, key: str) -> bool:
        return self.kv.delete(self._key(key)).existed

    def delete_many(self, *keys: str) -> list[str]:
        self.kv.mdelete([self._key(key) for key in keys])
        return list(keys)

    def clear(self) -> bool:
        self.kv.flush(self._prefix())
        return True


def _flask_prefix(cache: ZkvCache) -> Prefix:
    """Return CACHE_KEY_PREFIX if Flask-Caching is constructing `cache`, or else "".

    Raise UsageError if it is unreadable.
    """
    frame = sys._getframe(1)
    while frame.f_back is not None and frame.f_code.co_name == "__init__" and frame.f_locals.get("self") is cache:
        frame = frame.f_back
    if frame.f_globals.get("__name__", "").partition(".")[0] != "flask_caching":
        return ""
    config = frame.f_locals.get("config")
    if not isinstance(config, Mapping) or "CACHE_KEY_PREFIX" not in config:
        raise UsageError("cannot read CACHE_KEY_PREFIX from this version of Flask-Caching: install version 2.5")
    prefix: Prefix = config["CACHE_KEY_PREFIX"]
    return "" if prefix in (None, FLASK_DEFAULT_PREFIX) else prefix
