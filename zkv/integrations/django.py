"""Django's cache and sessions (docs/RECIPES.md).

Cached values are pickled, as by all of Django's backends. Sessions are signed JSON, and are no part of the cache.
"""

from __future__ import annotations

import pickle
from collections.abc import Iterable, Mapping
from math import inf
from typing import Any, Final

from asgiref.sync import sync_to_async
from django.conf import settings
from django.contrib.sessions.backends.base import CreateError, SessionBase, UpdateError
from django.core.cache import caches
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.exceptions import ImproperlyConfigured

from zkv.client.arguments import TTL_LIMIT_S
from zkv.integrations.clients import client_at, is_counter

SESSIONS: Final = "django:session:"
SESSION_KEY_MOST: Final = 40
"""As in Django's table. A cookie may be longer than any key."""


class ZkvCache(BaseCache):
    """LOCATION names the managers; OPTIONS are those of `Client`. `clear` empties all Django caches of a cluster."""

    def __init__(self, location: str | list[str], params: dict[str, Any]) -> None:
        super().__init__(params)
        self.kv = client_at(location, **params.get("OPTIONS", {}))

    def _key(self, key: str, version: int | None) -> str:
        return f"django:cache:{self.make_and_validate_key(key, version)}"

    def _ttl_s(self, timeout: Any) -> float | None:
        """None: for ever; 0: not at all."""
        seconds = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return None if seconds is None else _lifetime_s(seconds)

    def get(self, key: str, default: Any = None, version: int | None = None) -> Any:
        stored = self.kv.get(self._key(key, version))
        return default if stored is None else _loaded(stored)

    def get_many(self, keys: Iterable[str], version: int | None = None) -> dict[str, Any]:
        keys = list(keys)
        found = self.kv.mget([self._key(key, version) for key in keys])
        return {key: _loaded(stored) for key, stored in zip(keys, found, strict=True) if stored is not None}

    def has_key(self, key: str, version: int | None = None) -> bool:
        return self.kv.exists(self._key(key, version))

    def set(self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        self.set_many({key: value}, timeout, version)

    def set_many(
        self, data: Mapping[str, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[str]:
        if (ttl_s := self._ttl_s(timeout)) == 0:
            self.delete_many(data, version)
        else:
            self.kv.mput({self._key(key, version): _stored(value) for key, value in data.items()}, ttl_s=ttl_s)
        return []

    def add(self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        if (ttl_s := self._ttl_s(timeout)) == 0:
            return not self.has_key(key, version)
        return self.kv.put(self._key(key, version), _stored(value), if_absent=True, ttl_s=ttl_s) is not None

    def touch(self, key: str, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        if (ttl_s := self._ttl_s(timeout)) == 0:
            return self.delete(key, version)
        name = self._key(key, version)
        return (self.kv.persist(name) if ttl_s is None else self.kv.touch(name, ttl_s)) is not None

    def incr(self, key: str, delta: int = 1, version: int | None = None) -> Any:
        name = self._key(key, version)
        if (before_s := self.kv.ttl(name)) is not None:
            with self.kv.pipeline() as p:
                total, after_s = p.incr(name, delta), p.ttl(name)
            if before_s == inf or after_s.result() != inf:
                return total.result()
            self.kv.delete(name)  # it expired in between, and the one that incr has made never would
        raise ValueError(f"Key {key!r} not found")

    async def aincr(self, key: str, delta: int = 1, version: int | None = None) -> Any:
        """Django's own would get and set, which loses counts."""
        return await sync_to_async(self.incr)(key, delta, version)

    def delete(self, key: str, version: int | None = None) -> bool:
        return self.kv.delete(self._key(key, version)).existed

    def delete_many(self, keys: Iterable[str], version: int | None = None) -> None:
        self.kv.mdelete([self._key(key, version) for key in keys])

    def clear(self) -> None:
        self.kv.flush("django:cache:")


class SessionStore(SessionBase):
    """Sessions in the cluster of the cache that SESSION_CACHE_ALIAS names.

    Unlike with Django's sessions in a cache, neither `cache.clear()` nor a failed read logs anybody out, and a slow
    request cannot undo a logout.
    """

    _session_key: str | None

    def __init__(self, session_key: str | None = None) -> None:
        super().__init__(session_key if len(session_key or "") <= SESSION_KEY_MOST else None)
        cache = caches[settings.SESSION_CACHE_ALIAS]
        if not isinstance(cache, ZkvCache):
            raise ImproperlyConfigured(f"SESSION_CACHE_ALIAS must name a cache whose BACKEND is {__name__}.ZkvCache")
        self._kv = cache.kv

    def load(self) -> Any:
        stored = self.session_key and self._kv.get(SESSIONS + self.session_key, read="primary")
        if stored is None:
            self._session_key = None
            return {}
        return self.decode(stored)

    def exists(self, session_key: str | None) -> bool:
        return session_key is not None and self._kv.exists(SESSIONS + session_key)

    def create(self) -> None:
        self._session_key = self._get_new_session_key()
        self.save(must_create=True)
        self.modified = True

    def save(self, must_create: bool = False) -> None:
        data = self._get_session(no_load=must_create)  # first, because loading forgets a key that is unknown
        if self.session_key is None:
            self.create()
        elif not (ttl_s := _lifetime_s(self.get_expiry_age())):
            self.delete()
        elif not self._kv.put(
            SESSIONS + self.session_key,
            self.encode(data),
            if_absent=must_create,
            if_present=not must_create,
            ttl_s=ttl_s,
        ):
            raise CreateError if must_create else UpdateError

    def delete(self, session_key: str | None = None) -> None:
        if key := session_key or self.session_key:
            self._kv.delete(SESSIONS + key)

    @classmethod
    def clear_expired(cls) -> None:
        """The cluster does that."""


def _lifetime_s(seconds: float) -> float:
    return min(seconds, TTL_LIMIT_S) if seconds >= 0.001 else 0


def _stored(value: Any) -> Any:
    return value if is_counter(value) else pickle.dumps(value, pickle.HIGHEST_PROTOCOL)


def _loaded(stored: Any) -> Any:
    return pickle.loads(stored) if isinstance(stored, bytes) else stored
