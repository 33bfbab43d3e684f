"""Record by how much the transactions that are not applied yet will grow in a budget (SAFETY 60).

The bytes of a namespace include neither intents nor members that are written ahead. A quota therefore *reserves* their
growth, so that other writes cannot use the same room, and a prepared transaction can commit within the quota. The other
budgets only add up the growth of a transaction in its shards.

A reservation lasts as long as its record or intent is prepared or lists members that are written ahead. It is not
replicated: a new primary commits what it finds prepared, even if that exceeds the quota.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from zkv.core.keys import internal_key, split_internal
from zkv.core.node.storage.locks import Locks, OpenTransaction
from zkv.core.protocol.steps import LOCKED

MIN_FORGOTTEN: Final = 64
"""`add` forgets the transactions that have ended once their number has doubled, and has grown by at least this."""


def intents_of(locks: Locks, key: bytes) -> Iterator[OpenTransaction]:
    """Yield the record and intents that this node stores for the transaction with the internal key `key`."""
    transaction = split_internal(key)[1]
    return filter(None, (locks.find(shard, internal_key(shard, transaction)) for shard in locks.by_shard))


class Reservations:
    """The growth of the open transactions in one budget at one primary. Each `key` is an internal key."""

    def __init__(self, locks: Locks) -> None:
        self._locks = locks
        self._growths: dict[bytes, dict[int, int]] = {}
        """Transaction id -> shard -> growth, which may be negative."""
        self._postponed: set[bytes] = set()
        """The transactions whose growth is yet to be admitted (see `execution.room`). They reserve nothing."""
        self.bytes = 0
        """The reserved room. It includes the transactions that have ended since the last `update`."""
        self._most_transactions = MIN_FORGOTTEN

    def __bool__(self) -> bool:
        return bool(self._growths)

    def add(self, key: bytes, growth: int, *, is_postponed: bool = False) -> None:
        """Record the growth of a transaction in one shard. The caller must store its record or intent at once."""
        if len(self._growths) > self._most_transactions:
            self.update()
        shard, transaction = split_internal(key)
        self.bytes -= self.reserved_by(key)
        self._growths[transaction] = self._open_growths(transaction) | {shard: growth}
        if is_postponed:
            self._postponed.add(transaction)
        else:
            self._postponed.discard(transaction)
        self.bytes += self.reserved_by(key)

    def reserved_by(self, key: bytes) -> int:
        """Return the part of `bytes` that belongs to one transaction."""
        transaction = split_internal(key)[1]
        if transaction in self._postponed:
            return 0
        return max(0, sum(self._growths.get(transaction, {}).values()))

    def reserved_by_others(self, key: bytes | None) -> int:
        """Return the rest of `bytes`."""
        if key is None:
            return self.bytes
        return self.bytes - self.reserved_by(key)

    def growth_elsewhere(self, key: bytes) -> int:
        """Return the growth of a transaction in the shards other than that of `key`."""
        shard, transaction = split_internal(key)
        return sum(growth for at, growth in self._open_growths(transaction).items() if at != shard)

    def postponed_growth(self, key: bytes) -> int | None:
        """Return the growth of a transaction if it is yet to be admitted, or else None."""
        transaction = split_internal(key)[1]
        return sum(self._open_growths(transaction).values()) if transaction in self._postponed else None

    def confirm(self, key: bytes) -> None:
        """Reserve the growth of a transaction whose admission was postponed."""
        self._postponed.discard(split_internal(key)[1])
        self.bytes += self.reserved_by(key)

    def postponed_by_others(self, key: bytes | None) -> int:
        """Return the growth of the other transactions that are yet to be admitted."""
        others = self._postponed
        if key:
            others = others - {split_internal(key)[1]}
        return sum(max(0, sum(self._open_growths(transaction).values())) for transaction in others)

    def update(self) -> None:
        """Forget the records and intents that have been applied or discarded."""
        remaining = {name: self._open_growths(name) for name in self._growths}
        self._growths = {name: growths for name, growths in remaining.items() if growths}
        self._most_transactions = 2 * len(self._growths) + MIN_FORGOTTEN
        self._postponed.intersection_update(self._growths)
        admitted = (growths for name, growths in self._growths.items() if name not in self._postponed)
        self.bytes = sum(max(0, sum(growths.values())) for growths in admitted)

    def _open_growths(self, transaction: bytes) -> dict[int, int]:
        growths = self._growths.get(transaction, {})
        return {shard: growth for shard, growth in growths.items() if self._is_open(shard, transaction)}

    def _is_open(self, shard: int, transaction: bytes) -> bool:
        lock = self._locks.find(shard, internal_key(shard, transaction))
        if lock is None:
            return False
        if lock.is_prepared:
            return True
        return lock.intent.state == LOCKED and bool(lock.intent.anchors)  # it has written members ahead
