"""A store and a rendezvous backend for `torch.distributed`, which otherwise keeps this state on one host of the job."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from typing import Final

import torch.distributed as dist
from torch.distributed.elastic.rendezvous import RendezvousConnectionError, RendezvousStateError, dynamic_rendezvous

from zkv import Client, TimedOut, WrongType, ZkvError
from zkv._release import require_same_release

require_same_release(__name__)

_STORES: Final[list[Store]] = []
"""Keeps stores alive. torch references only the C++ half of a store, whose calls fail if the Python half is
collected.
"""


@contextmanager
def _raising(kind: type[Exception]) -> Iterator[None]:
    """Convert zkv's exceptions to `kind`, which is the type that torch catches."""
    try:
        yield
    except ZkvError as error:
        origin = "zkv timeout" if isinstance(error, TimedOut) else "zkv"
        raise kind(f"{origin}: {error}") from error


def _bytes(value: bytes | str | int) -> bytes:
    return value if isinstance(value, bytes) else str(value).encode()


class Store(dist.Store):
    """A store like `TCPStore`, but without its queues. zkv's errors are raised as `DistStoreError`.

    Counters are stored as numbers, so that `add` is one atomic operation however many ranks call it. They are read back
    as decimal digits.

    Args:
        kv: the client, which must not be raw and which the caller must close. Its `read` and `ack` are ignored in
            favour of the strictest modes.
        prefix: the prefix of the keys. The keys outlive the job, so each run needs its own prefix.
        timeout: how long `get` and `wait` wait for keys. Zero means no limit.
    """

    def __init__(self, kv: Client, prefix: str, timeout: timedelta = timedelta(minutes=5)) -> None:
        super().__init__()
        self._kv = kv
        self._prefix = prefix
        self.set_timeout(timeout)
        _STORES.append(self)

    def clone(self) -> Store:
        return Store(self._kv, self._prefix, self.timeout)

    def has_extended_api(self) -> bool:
        return True

    def set(self, key: str, value: bytes | str) -> None:
        self.multi_set([key], [value])

    def get(self, key: str) -> bytes:
        return self.multi_get([key])[0]

    @_raising(dist.DistStoreError)
    def multi_set(self, keys: Sequence[str], values: Sequence[bytes | str]) -> None:
        self._kv.mput(dict(zip(self._names(keys), map(_bytes, values), strict=True)), ack="all")

    @_raising(dist.DistStoreError)
    def multi_get(self, keys: Sequence[str]) -> list[bytes]:
        while None in (values := self._kv.mget(self._names(keys), read="primary")):
            self.wait(keys)
        return [*map(_bytes, values)]

    @_raising(dist.DistStoreError)
    def wait(self, keys: Sequence[str], timeout: timedelta | None = None) -> None:
        limit = self.timeout if timeout is None else timeout
        if not self.check(keys):  # torch also waits with a timeout of 1 ms, which may be less than a round trip
            self._kv.wait(self._names(keys), timeout_s=limit.total_seconds() or math.inf)

    @_raising(dist.DistStoreError)
    def check(self, keys: Sequence[str]) -> bool:
        return None not in self._kv.mget(self._names(keys), read="primary")

    @_raising(dist.DistStoreError)
    def add(self, key: str, value: int) -> int:
        name = self._prefix + key
        while True:
            try:
                return int(self._kv.incr(name, value, ack="all"))
            except WrongType:  # the value is a string of digits that `set` stored
                old = self._kv.entry(name, read="primary")
                if old and self._kv.cas(name, int(old.value) + value, version=old.version, ack="all"):
                    return int(old.value) + value

    @_raising(dist.DistStoreError)
    def append(self, key: str, value: bytes | str) -> None:
        name = self._prefix + key
        piece = _bytes(value)
        while True:
            try:
                self._kv.append(name, piece, ack="all")
                return
            except WrongType:  # the value is a counter
                old = self._kv.entry(name, read="primary")
                if old and self._kv.cas(name, _bytes(old.value) + piece, version=old.version, ack="all"):
                    return

    @_raising(dist.DistStoreError)
    def compare_set(self, key: str, expected_value: bytes | str, desired_value: bytes | str) -> bytes:
        name = self._prefix + key
        expected = _bytes(expected_value)
        desired = _bytes(desired_value)
        while True:
            old = self._kv.entry(name, read="primary")
            if old is None and expected:
                return expected  # the same result as TCPStore
            if old and _bytes(old.value) != expected:
                return _bytes(old.value)
            if self._kv.put(name, desired, if_absent=not old, if_version=old.version if old else None, ack="all"):
                return desired

    @_raising(dist.DistStoreError)
    def delete_key(self, key: str) -> bool:
        return self._kv.delete(self._prefix + key, ack="all").existed

    @_raising(dist.DistStoreError)
    def num_keys(self) -> int:
        return self._kv.count(self._prefix)

    @_raising(dist.DistStoreError)
    def list_keys(self) -> list[str]:
        return [str(name).removeprefix(self._prefix) for name in self._kv.keys(self._prefix)]

    deleteKey, getNumKeys = delete_key, num_keys  # the names that torch's C++ code calls

    def _names(self, keys: Sequence[str]) -> list[str]:
        return [self._prefix + key for key in keys]


class RendezvousBackend(dynamic_rendezvous.RendezvousBackend):
    """Stores the state of a rendezvous in one key, whose version serves as torch's fencing token."""

    name = "zkv"

    def __init__(self, kv: Client, key: str) -> None:
        self._kv = kv
        self._key = key

    @_raising(RendezvousConnectionError)
    def get_state(self) -> tuple[bytes, int] | None:
        entry = self._kv.entry(self._key, read="primary")
        if entry and not isinstance(entry.value, bytes):
            raise RendezvousStateError(f"the value under {self._key!r} is not a rendezvous state")
        return (entry.value, entry.version) if entry else None

    @_raising(RendezvousConnectionError)
    def set_state(self, state: bytes, token: object = None) -> tuple[bytes, int, bool] | None:
        if token is None or isinstance(token, int):
            put = self._kv.put(self._key, state, if_absent=token is None, if_version=token, ack="all")
            if put:
                return state, put.version, True
        current = self.get_state()
        return (*current, False) if current else None
