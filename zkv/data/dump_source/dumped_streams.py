"""Converts the members of a dumped stream to the items of its copy (`zkv.client.streams.copies`)."""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator
from itertools import islice
from typing import Any, TypeVar

from zkv.client.internal.items import Item
from zkv.client.internal.streams import Bounds, GroupPart
from zkv.core.key_names import name_of
from zkv.core.protocol.collections import portable_run
from zkv.core.protocol.groups import (
    CAUSE,
    CAUSE_IS_STORED,
    CLAIMS_AT_ONCE,
    CONSUMER,
    GROUP,
    NUMBER_BYTES,
    RUN,
    SCOPE,
    SUMMARY,
    GroupRecord,
    PendingRun,
    Run,
    StreamSummary,
)
from zkv.core.protocol.streams import STATE, ZERO_ID, StreamState
from zkv.data.format import BadDump

T = TypeVar("T")
MembersOf = Callable[[bytes], Iterator[tuple[bytes, Any]]]
"""Yields the rest of each suffix that begins with its argument, in order, with the value of that member."""


class DumpedStream:
    """One stream of a dump, which has `length` entries. `now_ms` returns the origin time. Raises BadDump."""

    def __init__(self, key: str | bytes, length: int, members: MembersOf, now_ms: Callable[[], int]) -> None:
        self._key = key
        self._length = length
        self._members = members
        self._now_ms = now_ms

    def around(self, entries: Iterator[Item]) -> Iterator[Item]:
        """Yield all items of the stream, given its entries."""
        state = self._unpacked(StreamState.unpacked, self._value(STATE), "the state")
        summary = self._unpacked(StreamSummary.unpacked, self._value(SUMMARY), "the summary")
        groups = {name: self._unpacked(GroupRecord.unpacked, value, "a group") for name, value in self._members(GROUP)}
        if len(groups) != summary.groups:
            raise self._damaged("a group")
        ends = (ZERO_ID, ZERO_ID, True) if state.origin == ZERO_ID else (state.last, state.trimmed, state.is_exact)
        added = min(summary.removed + self._length, 2**63 - 1) if summary.removed else 0
        yield Bounds(*ends, state.max_age_ms, added, summary.max_deleted, summary.keeps_unhandled).item()
        for name, record in groups.items():
            yield GroupPart(name, record.position, record.entries_read, min(record.trimmed, 2**63 - 1)).item()
        yield from entries
        for name, record in groups.items():
            scope = SCOPE + record.number.to_bytes(NUMBER_BYTES)
            consumers = self._members(scope + CONSUMER)
            runs = self._runs(scope, record.pending)
            while names := [consumer for consumer, _ in islice(consumers, CLAIMS_AT_ONCE)]:
                yield GroupPart(name, consumers=names).item()
            while pending := list(islice(runs, CLAIMS_AT_ONCE)):
                yield GroupPart(name, pending=pending).item()

    def _runs(self, scope: bytes, pending: int) -> Iterator[PendingRun]:
        for _, value in self._members(scope + RUN):
            run = self._unpacked(Run.unpacked, value, "a pending entry")
            cause = self._value(scope + CAUSE + run.first) if run.cause == CAUSE_IS_STORED else None
            yield portable_run(run, cause or b"", self._now_ms())
            pending -= run.size
        if pending:
            raise self._damaged("a pending entry")

    def _value(self, suffix: bytes) -> Any:
        return dict(islice(self._members(suffix), 1)).get(b"")

    def _unpacked(self, unpack: Callable[[Any], T], value: Any, what: str) -> T:
        try:
            return unpack(value)
        except (struct.error, TypeError):
            raise self._damaged(what) from None

    def _damaged(self, what: str) -> BadDump:
        return BadDump(f"the dump is damaged: it lacks {what} of the stream {name_of(self._key).describe()}")
