"""The key behind a lock: what one owner reads and writes to take it, keep it and give it back.

The value names the owner and its lifetime; the version changes with each renewal. Locks are read at the primary, are
acknowledged by all copies, and have the typed encoding, whatever options their client has.
"""

from __future__ import annotations

import secrets
from typing import Any, Final

from zkv.client.plans import One
from zkv.client.results import Entry
from zkv.client.translate import check_status
from zkv.core import operations
from zkv.core.client.calls import OpResult
from zkv.core.protocol import wire
from zkv.core.shardmap import ShardMap
from zkv.values import TYPED

LOCK_PREFIX: Final = "zkv:lock:"
"""What the keys of all locks begin with."""


class LockRecord:
    """The key of the lock `name`, for a new owner of its own."""

    def __init__(self, name: str, ttl_s: float) -> None:
        self._key = LOCK_PREFIX + name
        self._ttl_s = ttl_s
        self._owner = secrets.token_hex(8)

    def read(self, timeout_s: float | None = None) -> One[Entry | None]:
        """Read the key."""

        def finish(answer: OpResult, shard_map: ShardMap) -> Entry | None:
            value = TYPED.decode(answer.value)
            return None if value is None else Entry(self._key, value, answer.version, shard_map.name_of(answer.source))

        return One(operations.GET, self._key, finish, timeout_s=timeout_s)

    def write(self, version: int, timeout_s: float | None = None) -> One[int | None]:
        """Take or renew the lock, if it still has `version`. The result is its new version; None: it had another."""
        return One(
            operations.PUT_IF_VERSION,
            self._key,
            _new_version,
            value=TYPED.encode([self._owner, self._ttl_s]),
            operand=version,
            timeout_s=timeout_s,
            ack=wire.ACK_ALL,
        )

    def delete(self, version: int, timeout_s: float | None = None) -> One[int | None]:
        """Delete the lock, if it still has `version`. The result is None if it had another."""
        return One(
            operations.DELETE_IF_VERSION,
            self._key,
            _new_version,
            operand=version,
            timeout_s=timeout_s,
            ack=wire.ACK_ALL,
        )

    def state(self, version: int, value: Any = None) -> str:
        """Return a text that identifies one write of the lock. Without a `value`, the write is this owner's."""
        owner = self._owner if value is None else value[0] if isinstance(value, list) and value else ""
        return f"{version} {owner!s:.32}"

    def is_ours(self, entry: Entry | None) -> bool:
        """Whether this owner has the lock."""
        return entry is not None and isinstance(entry.value, list) and entry.value[:1] == [self._owner]

    def lifetime_s(self, value: Any) -> float:
        """How long the present holder may keep the lock without renewing it."""
        if isinstance(value, list) and len(value) == 2 and isinstance(value[1], int | float):
            return float(value[1])
        return self._ttl_s  # this key was not written by a lock


def _new_version(answer: OpResult, shard_map: ShardMap) -> int | None:
    """The new version; None where the condition did not hold."""
    if answer.status:
        check_status(answer, "", shard_map)
        return None
    return answer.version


__all__ = ["LOCK_PREFIX", "LockRecord"]
