"""Check that the followers of streams have received every added entry once and in order."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise, zip_longest
from typing import NamedTuple

from tests.checkers.serializability import NOT_DONE, OK
from tests.checkers.violations import Violation
from zkv.client.streams.ids import StreamEntry


class Add(NamedTuple):
    """A call that adds one value to each of some streams. It is a transaction if there are several."""

    streams: Sequence[str]
    start_ms: float
    end_ms: float
    outcome: str
    id: str | None = None
    """The id that the call has returned, if any."""


Received = Mapping[str, Mapping[str, Sequence[StreamEntry]]]
"""Stream -> follower -> the entries that it has received, from the first to the last."""


def check_streams(adds: Mapping[str, Add], received: Received) -> Iterator[Violation]:
    """Yield the violations. `adds` has the call that was made with each value."""
    ids: dict[str, dict[str, str]] = {}
    for stream, followers in received.items():
        longest, entries = max(followers.items(), key=lambda item: len(item[1]))
        for follower, others in followers.items():
            for ours, theirs in zip_longest(others, entries):
                if ours != theirs:
                    yield Violation("wrong-stream", f"in {stream}, {follower} got {ours} where {longest} got {theirs}")
                    break
        yield from _check_entries(stream, entries, adds)
        ids[stream] = {entry.value: entry.id for entry in entries}
    for value, add in adds.items():
        found = [ids[stream][value] for stream in add.streams if value in ids[stream]]
        if 0 < len(found) < len(add.streams):
            yield Violation("partial-transaction", f"{value} is only in some of its streams: {add}")
        elif add.outcome == OK and not found:
            yield Violation("lost-write", f"no follower got {value}: {add}")
        elif add.id is not None and found != [add.id]:
            yield Violation("wrong-stream", f"the followers got {value} as {found}: {add}")


def _check_entries(stream: str, entries: Sequence[StreamEntry], adds: Mapping[str, Add]) -> Iterator[Violation]:
    for before, after in pairwise(entries):
        if after.id <= before.id:
            yield Violation("wrong-stream", f"in {stream}, {after} follows {before}")
    seen: set[str] = set()
    started_ms = 0.0
    """The latest start of the calls whose entries came so far."""
    for entry in entries:
        add = adds.get(entry.value)
        if add is None or stream not in add.streams:
            yield Violation("phantom-read", f"nobody has added {entry} to {stream}")
            continue
        if entry.value in seen:
            yield Violation("duplicate-write", f"{stream} has {entry.value} twice")
        elif add.outcome == NOT_DONE:
            yield Violation("failed-write-applied", f"{stream} has {entry}, which was not added: {add}")
        elif add.outcome == OK and add.end_ms < started_ms:
            yield Violation("wrong-stream", f"in {stream}, {entry} follows an entry that was added later: {add}")
        seen.add(entry.value)
        started_ms = max(started_ms, add.start_ms)
