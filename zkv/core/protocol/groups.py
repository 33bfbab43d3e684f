"""Define how a stream stores its consumer groups, and the results of their verbs. The stored formats never change.

Groups are members of their stream, whose suffixes sort before those of the entries:

    SUMMARY                          -> `StreamSummary`
    DELETED + number                 -> b"", until the trimmer has removed the members of that deleted group
    GROUP + name                     -> `GroupRecord`
    SCOPE + number + RUN + last id   -> `Run`
    SCOPE + number + CAUSE + id      -> the cause of the last failure of that entry
    SCOPE + number + CONSUMER + name -> `Consumer`

The other members in the scope of a group are indexes of its runs (`zkv.core.node.collections.streams.group_runs`). Only
causes have values of 256 bytes or more, so nothing else is ever spilled to disk.
"""

from __future__ import annotations

from collections.abc import Sequence
from struct import Struct
from typing import Any, Final, NamedTuple, Self

from zkv.core.protocol.streams import ZERO_ID

SUMMARY: Final = b"\1"
DELETED: Final = b"A"
SWAP_VERSION: Final = SUMMARY + b"v"
"""The suffix of the version at which a stream that was built aside has replaced its key. Other streams have none."""
GROUP: Final = b"B"
SCOPE: Final = b"C"
NUMBER_BYTES: Final = 8
RUN: Final = b"P"
CAUSE: Final = b"F"
CONSUMER: Final = b"C"

GROUP_NAME_BYTES: Final = 180
"""Maximum length of the name of a group or a consumer. A longer name would make a `Run` large enough to be spilled."""
MAX_GROUPS: Final = 256
"""Maximum number of groups of one stream. A removal may split a run in each, and must end well within a lease."""
MAX_CONSUMERS: Final = 2**16
"""Maximum number of consumers of one group."""
RUN_ENTRIES: Final = 128
"""Maximum number of entries in a run."""
CLAIMS_AT_ONCE: Final = 256
"""Maximum number of pending entries that one call names, and of runs that it changes."""
WORKERS: Final = b"zkv"
"""The consumer that holds the entries of the verb `group.take`, which are those of all Python workers."""
NEVER_MS: Final = 2**62
"""The due time of an entry that a Redis consumer holds. It stays there until a command acknowledges or claims it."""
GONE_LINE: Final = b"X"
"""The line of the pending entries that have been removed from the stream."""

# The values of `Run.cause`
NO_CAUSE: Final = 0
CLAIM_EXPIRED: Final = 1
CAUSE_IS_STORED: Final = 2

_SUMMARY: Final = Struct("<Q16sIQ??")
_RECORD: Final = Struct("<Q16sqQQIQ")
_RUN: Final = Struct("<16s16sBcQQQBQ")
_CONSUMER: Final = Struct("<QQQ")


class StreamSummary(NamedTuple):
    """What a stream knows besides its `StreamState`. Those that are trimmed by size, and some others, lack it."""

    removed: int = 0
    """The number of entries that have been trimmed or deleted."""
    max_deleted: bytes = ZERO_ID
    """The highest id that `stream.delete` has removed."""
    groups: int = 0
    last_number: int = 0
    """The number of the newest group. Numbers are not used again."""
    keeps_unhandled: bool = False
    """Whether trimming stops at the first entry that some group has not handled."""
    has_garbage: bool = False
    """Whether members of deleted groups remain."""

    def packed(self) -> bytes:
        """Return the summary as a stored value."""
        return _SUMMARY.pack(*self)

    @classmethod
    def unpacked(cls, value: bytes | None) -> Self:
        """Return the summary that a stored value holds."""
        return cls() if value is None else cls._make(_SUMMARY.unpack(value))


class GroupRecord(NamedTuple):
    """The state of a group besides its pending entries."""

    number: int
    position: bytes
    """The entries after this id have not been delivered yet."""
    entries_read: int = -1
    """What Redis reports under that name, or -1 if it is unknown. Nothing depends on it."""
    pending: int = 0
    """The number of entries that were delivered and are not done."""
    trimmed: int = 0
    """The number of entries that were removed before they were done, without those that are still pending."""
    consumers: int = 0
    last_claim: int = 0

    def packed(self) -> bytes:
        """Return the record as a stored value."""
        return _RECORD.pack(*self)

    @classmethod
    def unpacked(cls, value: bytes) -> Self:
        """Return the record that a stored value holds."""
        return cls._make(_RECORD.unpack(value))


class Run(NamedTuple):
    """Consecutive pending entries that are in the same state. The next four fields after `size` are as for a job."""

    first: bytes
    last: bytes
    size: int
    line: bytes
    due_ms: int
    tries: int
    claim: int
    cause: int
    """Why the last attempt failed. Only a run of one entry can have `CAUSE_IS_STORED`."""
    delivered_ms: int
    """The cluster time at which it was last delivered or extended."""
    consumer: bytes

    def packed(self) -> bytes:
        """Return the run as a stored value."""
        return _RUN.pack(*self[:-1]) + self.consumer

    @classmethod
    def unpacked(cls, value: bytes) -> Self:
        """Return the run that a stored value holds."""
        return cls._make((*_RUN.unpack_from(value), value[_RUN.size :]))


class Consumer(NamedTuple):
    """A named reader of a group. Its times are cluster times."""

    pending: int = 0
    seen_ms: int = 0
    active_ms: int = 0
    """When it last got an entry, or 0 for never."""

    def packed(self) -> bytes:
        """Return the consumer as a stored value."""
        return _CONSUMER.pack(*self)

    @classmethod
    def unpacked(cls, value: bytes) -> Self:
        """Return the consumer that a stored value holds."""
        return cls._make(_CONSUMER.unpack(value))


# --- results ----------------------------------------------------------------------------------------------------------


class StreamInfo(NamedTuple):
    """The result of `stream.info`."""

    generation: int
    length: int
    last: bytes
    """The highest id that this stream has had. Unlike in a `StreamPage`, earlier streams of its name do not count."""
    added: int
    """The number of entries that it has ever had."""
    max_deleted: bytes
    groups: int
    keeps_unhandled: bool


class GroupCounts(NamedTuple):
    """The result of `group.counts`. Each entry that the group has not handled is in one of five states."""

    name: bytes
    ready: int
    delayed: int
    taken: int
    dead: int
    trimmed: int
    """These are the five. `trimmed` counts the entries that were removed, unless a worker still holds them."""
    lag: int
    """The number of ready entries that have not been delivered yet."""
    pending: int
    consumers: int
    position: bytes
    entries_read: int
    """These four are those of the `GroupRecord`."""


class PendingRun(NamedTuple):
    """A run as `group.pending` returns it and as `group.put` accepts it."""

    first: bytes
    last: bytes
    consumer: bytes
    tries: int
    is_last: bool
    """Whether it has no attempts left."""
    is_taken: bool
    """Whether it was last delivered, as opposed to released."""
    due_in_ms: int | None
    """The time until its claim or its delay ends, 0 if that is past, or None if a Redis consumer holds it."""
    idle_ms: int
    cause: bytes


class ConsumerPage(NamedTuple):
    """The result of `consumer.page`."""

    pending: int
    lowest: bytes | None
    highest: bytes | None
    """These three describe the pending entries of the whole group."""
    consumers: Sequence[Sequence[Any]]
    """Each is (name, pending, milliseconds since it was seen, milliseconds since it was active or -1)."""
    has_more: bool
