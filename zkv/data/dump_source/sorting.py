"""Assembles the collections of a dump, whose headers and members are scattered over the blocks of their shard."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, NamedTuple

from zkv.client.internal.items import Item
from zkv.core.key_names import name_of
from zkv.core.limits import TTL_LIMIT_MS
from zkv.core.protocol.collections import (
    DEQUE,
    EXPIRED_CAUSE,
    JOB_CAUSE,
    JOB_FIELDS,
    JOB_STATE,
    JOB_VALUE,
    LAST_LINE,
    QUEUE,
    READY_LINE,
    SCORE,
    SORTED_SET,
    STREAM,
    TAKEN_LINE,
    Header,
)
from zkv.core.protocol.streams import ENTRY
from zkv.data.dump_source.dumped_streams import DumpedStream, MembersOf
from zkv.data.format import BadDump, Members
from zkv.data.loading.rebuilding import Copy
from zkv.data.staging import Staging

ClaimCalls = Callable[[int, MembersOf], Iterator[tuple[bytes, int]]]
"""Yields `Copy.claims` for a kind of collection and its members."""


class _Staged(NamedTuple):
    """What is staged with the key of a collection."""

    owner: bytes
    kind: int
    length: int
    expires_ms: int


class SortedCollections:
    """The collections of one dump. `now_ms` returns the origin time. Without `claims`, no worker keeps its job."""

    def __init__(self, staging: Staging, now_ms: Callable[[], int], claims: ClaimCalls | None = None) -> None:
        self._staging = staging
        self._now_ms = now_ms
        self._claims = claims

    def add_header(self, shard: int, key: str | bytes, header: Header, expires_ms: int) -> None:
        """Add a collection. Members without a header are ignored."""
        staged = _Staged(_owner(shard, header.generation), header.kind, header.length, expires_ms)
        self._staging.replace(key, staged, is_collection=True)

    def add_members(self, block: Members) -> None:
        """Add the members of a block."""
        owners = (_owner(block.shard, generation) for generation in block.generations)
        self._staging.add_members(zip(owners, block.suffixes, block.values, strict=True))

    def __iter__(self) -> Iterator[Copy]:
        return (self._copy(key, _Staged(*details)) for key, details in self._staging.entries())

    def get(self, key: str | bytes) -> Copy | None:
        """Return the collection under a key, if one was added."""
        details = self._staging.details_of(key)
        return None if details is None else self._copy(key, _Staged(*details))

    def _copy(self, key: str | bytes, staged: _Staged) -> Copy:
        members = partial(self._staging.members, staged.owner)
        copy = Copy(key, staged.kind, staged.expires_ms, partial(self._all_items, key, staged, members))
        if self._claims:
            copy = copy._replace(claims=partial(self._claims, staged.kind, members))
        return copy

    def _all_items(self, key: str | bytes, staged: _Staged, members: MembersOf) -> Iterator[Item]:
        found = self._jobs(staged.owner) if staged.kind == QUEUE else _items(staged.kind, members)
        items = _complete(key, found, staged.length)
        if staged.kind == STREAM:
            return DumpedStream(key, staged.length, members, self._now_ms).around(items)
        return items

    def _jobs(self, owner: bytes) -> Iterator[Item]:
        """Yield the jobs in their order of arrival. A job that was taken becomes ready when its claim would end."""
        by_arrival = owner + b" by arrival"
        is_sorted = next(self._staging.members(by_arrival), None) is not None
        if not is_sorted:
            self._staging.add_members(
                (by_arrival, JOB_FIELDS.unpack(state)[2].to_bytes(8), (name, state))
                for name, state in self._staging.members(owner, JOB_STATE)
                if type(state) is bytes and len(state) == JOB_FIELDS.size
            )
        for _, (name, state) in self._staging.members(by_arrival):
            line, priority, _, due_ms, tries, _ = JOB_FIELDS.unpack(state)
            delay_ms = 0 if line == READY_LINE else min(max(0, due_ms - self._now_ms()), TTL_LIMIT_MS)
            is_taken = line.upper() in (TAKEN_LINE, LAST_LINE) and due_ms > 0
            cause = EXPIRED_CAUSE if is_taken and not delay_ms else self._staging.member(owner, JOB_CAUSE + name)
            value = self._staging.member(owner, JOB_VALUE + name)
            if value is not None:
                job = name, value, priority, delay_ms, tries, line == LAST_LINE
                yield (*job, cause) if cause else job


def _owner(shard: int, generation: int) -> bytes:
    return b"%d %d" % (shard, generation)


def _items(kind: int, members: MembersOf) -> Iterator[Item]:
    found = members({SORTED_SET: SCORE, STREAM: ENTRY}.get(kind, b""))
    return ((b"", value) for _, value in found) if kind == DEQUE else found


def _complete(key: Any, items: Iterator[Item], length: int) -> Iterator[Item]:
    """Yield `items`, and raise BadDump unless there are as many as their header says."""
    found = 0
    for item in items:
        found += 1
        yield item
    if found != length:
        raise BadDump(f"the dump is damaged: it has {found} of the {length} items of {name_of(key).describe()}")
