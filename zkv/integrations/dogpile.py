"""The dogpile.cache backend "zkv" (see docs/guide/frameworks.md).

Its distributed mutex lets only one process compute a value.

Regions share their keys unless they have different namespaces or a `key_mangler`, which may return text, bytes or a
number.
"""

from __future__ import annotations

import os
import time
from collections import deque
from collections.abc import Iterable, Mapping
from typing import Any, Final

from dogpile.cache.api import NO_VALUE, BytesBackend

from zkv._release import require_same_release
from zkv.client import Client
from zkv.client.internal.keys import Key, checked_ttl_ms
from zkv.core.durations import Duration, seconds
from zkv.errors import UsageError
from zkv.integrations.clients import client_at

require_same_release(__name__)

VALUES: Final = "dogpile:value:"
MUTEXES: Final = "dogpile:mutex:"
POLL_S: Final = 0.05


class ZkvBackend(BytesBackend):
    """A dogpile.cache backend in zkv.

    It accepts `manager`, the options of `Client`, and these arguments:

    - `ttl_s`: the time after which the cluster removes a value. By default, values do not expire.
    - `distributed_lock`: whether to use the distributed mutex. The default is True.
    - `lock_ttl_s`: the time after which the mutex is released automatically. The default is 30 seconds.
    """

    def __init__(self, arguments: Mapping[str, Any]) -> None:
        options = dict(arguments)
        self._ttl_s = seconds(options.pop("ttl_s", None))
        self._lock_ttl_s = seconds(options.pop("lock_ttl_s", 30.0))
        checked_ttl_ms(self._ttl_s)
        checked_ttl_ms(self._lock_ttl_s)
        self._is_distributed = options.pop("distributed_lock", True)
        self.kv = client_at(options.pop("manager", None), **options)

    def get_mutex(self, key: str) -> Mutex | None:
        return Mutex(self.kv, _key(MUTEXES, key), self._lock_ttl_s) if self._is_distributed else None

    def get_serialized(self, key: str) -> Any:
        return self.kv.get(_key(VALUES, key), NO_VALUE)

    def get_serialized_multi(self, keys: Iterable[str]) -> list[Any]:
        return self.kv.mget([_key(VALUES, key) for key in keys], NO_VALUE)

    def set_serialized(self, key: str, value: bytes) -> None:
        self.kv.put(_key(VALUES, key), value, ttl_s=self._ttl_s)

    def set_serialized_multi(self, mapping: Mapping[str, bytes]) -> None:
        self.kv.mput({_key(VALUES, key): value for key, value in mapping.items()}, ttl_s=self._ttl_s)

    def delete(self, key: str) -> None:
        self.kv.delete(_key(VALUES, key))

    def delete_multi(self, keys: Iterable[str]) -> None:
        self.kv.mdelete([_key(VALUES, key) for key in keys])


def _key(prefix: str, key: object) -> Key:
    """Return the zkv key for a dogpile key, which may have the same types as with Redis.

    Raise UsageError for others.
    """
    if isinstance(key, bytes):
        return prefix.encode() + key
    if isinstance(key, str):
        return prefix + key
    if isinstance(key, int | float):
        return f"{prefix}{key}"
    raise UsageError(f"cannot use {key!r} as a key: give the region a key_mangler that returns str or bytes")


class Mutex:
    """A mutex stored in an expiring key.

    Unlike `kv.lock`, another thread may release it, as dogpile's async runners do.
    """

    def __init__(self, kv: Client, key: Key, ttl_s: Duration | None) -> None:
        self._kv = kv
        self._key = key
        self._ttl_s = seconds(ttl_s)
        self._versions: deque[int] = deque()
        """The versions of unreleased acquisitions, oldest first.

        A thread whose TTL has passed must not release the next holder's acquisition.
        """
        self._pid = os.getpid()

    def acquire(self, wait: bool = True) -> bool:
        while not (taken := self._kv.put(self._key, True, if_absent=True, ttl_s=self._ttl_s, ack="all")):
            if not wait:
                return False
            time.sleep(POLL_S)
        if self._pid != os.getpid():  # the inherited versions are outdated, or this put would have failed
            self._pid = os.getpid()
            self._versions = deque()
        self._versions.append(taken.version)
        return True

    def release(self) -> None:
        self._kv.delete(self._key, if_version=self._versions.popleft())

    def locked(self) -> bool:
        return self._kv.version(self._key) > 0  # unlike `exists`, this never reads from the cache
