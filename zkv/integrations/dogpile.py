"""The backend "zkv" of dogpile.cache, with a mutex by which one of all processes computes a value (docs/RECIPES.md)."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterable, Mapping
from typing import Any, Final

from dogpile.cache.api import NO_VALUE, BytesBackend

from zkv.client import Client
from zkv.integrations.clients import client_at

VALUES: Final = "dogpile:value:"
MUTEXES: Final = "dogpile:mutex:"
LOOK_S: Final = 0.05


class ZkvBackend(BytesBackend):
    """Arguments: `manager` and the options of `Client`; `ttl_s`, after which the cluster forgets a value (never);
    `distributed_lock` (True); `lock_ttl_s`, after which the mutex is free again (30)."""

    def __init__(self, arguments: Mapping[str, Any]) -> None:
        options = dict(arguments)
        self._ttl_s = options.pop("ttl_s", None)
        self._lock_ttl_s = options.pop("lock_ttl_s", 30.0)
        self._is_distributed = options.pop("distributed_lock", True)
        self.kv = client_at(options.pop("manager", None), **options)

    def get_mutex(self, key: str) -> Mutex | None:
        return Mutex(self.kv, MUTEXES + key, self._lock_ttl_s) if self._is_distributed else None

    def get_serialized(self, key: str) -> Any:
        return self.kv.get(VALUES + key, NO_VALUE)

    def get_serialized_multi(self, keys: Iterable[str]) -> list[Any]:
        return self.kv.mget([VALUES + key for key in keys], NO_VALUE)

    def set_serialized(self, key: str, value: bytes) -> None:
        self.kv.put(VALUES + key, value, ttl_s=self._ttl_s)

    def set_serialized_multi(self, mapping: Mapping[str, bytes]) -> None:
        self.kv.mput({VALUES + key: value for key, value in mapping.items()}, ttl_s=self._ttl_s)

    def delete(self, key: str) -> None:
        self.kv.delete(VALUES + key)

    def delete_multi(self, keys: Iterable[str]) -> None:
        self.kv.mdelete([VALUES + key for key in keys])


class Mutex:
    """A key that expires. Not `kv.lock`: only who waits takes that from a dead holder, and dogpile does not wait while
    it has a stale value."""

    def __init__(self, kv: Client, key: str, ttl_s: float) -> None:
        self._kv, self._key, self._ttl_s = kv, key, ttl_s
        self._versions: deque[int] = deque()
        """Threads share this object, and one whose time is over must not release for the next."""

    def acquire(self, wait: bool = True) -> bool:
        while not (taken := self._kv.put(self._key, True, if_absent=True, ttl_s=self._ttl_s, ack="all")):
            if not wait:
                return False
            time.sleep(LOOK_S)
        self._versions.append(taken.version)
        return True

    def release(self) -> None:
        self._kv.delete(self._key, if_version=self._versions.popleft())

    def locked(self) -> bool:
        return self._kv.exists(self._key)
