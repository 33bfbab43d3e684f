"""Reduces a key to a digest and an expiry, which are the same whether it was read from Redis or from a dump."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from hashlib import blake2b
from typing import Any, Final, NamedTuple

from zkv.client.internal.items import Item
from zkv.client.internal.streams import Bounds, GroupPart
from zkv.core.limits import TTL_LIMIT_MS
from zkv.core.namespaces import Key
from zkv.core.operations import PLAIN_VALUE
from zkv.core.protocol import wire
from zkv.core.protocol.collections import DEQUE, SORTED_SET, STREAM
from zkv.core.protocol.streams import ZERO_ID
from zkv.data.loading.source import Reading

EXPIRY_TOLERANCE_MS: Final = 5000
"""By how much the expiries of a key may differ on the two sides. Each is read and written as a duration from now."""
_DISTANT_MS: Final = TTL_LIMIT_MS * 99 // 100
"""Expiries beyond this count as equal, because the reader shortens a TTL to the limit anew each time."""
_DIGEST_BYTES: Final = 16


class State(NamedTuple):
    """What a key holds."""

    kind: int
    digest: bytes
    expires_ms: int
    """A date, or 0 for none."""
    length: int
    """About the number of its items."""

    def expires_soon(self, now_ms: int) -> bool:
        """Return whether the key may have expired on one side already."""
        return 0 < self.expires_ms <= now_ms + EXPIRY_TOLERANCE_MS


def states_of(reading: Reading) -> Iterator[tuple[Key, State]]:
    """Yield each stored key with its state."""
    for batch in reading.batches:
        for key, value, expires_ms in zip(batch.keys, batch.values, batch.expiries, strict=True):
            yield key, _state(PLAIN_VALUE, [value], expires_ms)
    for copy in reading.collections:
        yield copy.key, _state(copy.kind, _facts(copy.kind, copy.items()), copy.expires_ms)


def agree(first: State | None, second: State | None, now_ms: int, tolerance_ms: int = EXPIRY_TOLERANCE_MS) -> bool:
    """Return whether two states of a key differ in no more than the time of their expiry. None means missing."""
    if first is None or second is None:
        present = first or second
        return present is None or 0 < present.expires_ms <= now_ms + tolerance_ms
    if (first.kind, first.digest) != (second.kind, second.digest):
        return False
    earlier, later = sorted((first.expires_ms, second.expires_ms))
    if not earlier:
        return not later
    return later - earlier <= tolerance_ms or earlier > now_ms + _DISTANT_MS


def hash_of(fact: Any) -> int:
    """Return a number for anything that msgpack can pack. Sums of such numbers do not depend on the order."""
    return int.from_bytes(blake2b(wire.pack(fact), digest_size=_DIGEST_BYTES).digest())


def as_digest(total: int) -> bytes:
    """Return a sum of hashes in a fixed size."""
    return (total % 256**_DIGEST_BYTES).to_bytes(_DIGEST_BYTES)


def _state(kind: int, facts: Iterable[Any], expires_ms: int) -> State:
    total = 0
    length = 0
    for fact in facts:
        total += hash_of(fact)
        length += 1
    return State(kind, as_digest(total), expires_ms, length)


def _facts(kind: int, items: Iterable[Item]) -> Iterable[Any]:
    """Return what a collection consists of, in a form that does not depend on how it is stored or in which order."""
    if kind == DEQUE:
        return enumerate(items)
    if kind == SORTED_SET:
        return ((member, score + 0.0) for member, score in items)  # the sum turns an int or -0.0 into a plain float
    if kind == STREAM:
        return _stream_facts(items)
    return items


def _stream_facts(items: Iterable[Item]) -> Iterator[Any]:
    """Yield the entries, the groups and the last id. Idle times and the counters for statistics are left out."""
    last = ZERO_ID
    for item in items:
        bounds = Bounds.of(item)
        group = GroupPart.of(item)
        if bounds:
            last = max(last, bounds.last, bounds.trimmed, bounds.max_deleted)
        elif group:
            if group.position is not None:
                yield "group", group.name, group.position
            yield from (("consumer", group.name, name) for name in group.consumers)
            yield from (("pending", group.name, run.first, run.last, run.consumer, run.tries) for run in group.pending)
        else:
            last = max(last, item[0])
            yield item
    yield "last", last
