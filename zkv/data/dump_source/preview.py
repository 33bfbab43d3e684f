"""Finds out what a load would do to a running cluster, by looking up each key that it would write.

Programs keep writing, so the result describes the moment of each lookup and is no promise.
"""

from __future__ import annotations

from collections.abc import Sequence
from heapq import nsmallest
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from zkv.client.internal.stored_keys import read_collections, read_values
from zkv.core import operations
from zkv.core.namespaces import Key
from zkv.core.protocol.collections import PREFIX_OF, QUEUE, STREAM, header_of
from zkv.data.dump_source.source import DumpSource
from zkv.data.format import has_headers
from zkv.data.format.summary import OnProgress, ignore_progress
from zkv.data.loading.batches import prepare_put
from zkv.data.loading.rebuilding import unused_streams
from zkv.data.tally import Loaded

if TYPE_CHECKING:
    from zkv.client import Client

REWOUND_LISTED: Final = 20
_LOG_KINDS: Final = (QUEUE, STREAM)


class Rewound(NamedTuple):
    """A queue or stream that a load sets back to its state in the dump, or replaces with something else."""

    key: Key
    """In stored form."""
    kind: int
    exists: bool
    """Whether the cluster has it. A queue does not exist while it is empty, although workers may be waiting on it."""
    dumped_length: int | None
    """None if the dump has something else under the key."""
    length: int = 0


class KeptCollection(NamedTuple):
    """A collection or queue of which a load with `if_absent` restores no item, because its key exists."""

    key: Key
    """In stored form."""
    kind: int
    dumped_length: int


class Preview(NamedTuple):
    """What a load would do."""

    outcome: Loaded
    overwritten: int
    """How many of the keys that would be written exist."""
    rewound: list[Rewound]
    """At most `REWOUND_LISTED`, with those that exist first."""
    rewound_count: int
    kept_collections: list[KeptCollection]
    """The `REWOUND_LISTED` longest ones."""
    kept_collections_count: int
    kept_items: int
    """The number of items that the dump has in all of them."""

    @property
    def created(self) -> int:
        """How many of the keys that would be written do not exist."""
        return self.outcome.keys - self.overwritten


def preview(kv: Client, dump: DumpSource, *, if_absent: bool = False, show: OnProgress = ignore_progress) -> Preview:
    """Compare a dump with the cluster, without writing. Raises ZkvError."""
    batches = dump.entries()
    now_ms = dump.now_ms()
    written = expired = kept = overwritten = rewound_count = kept_count = kept_items = 0
    longest: list[KeptCollection] = []
    rewound: list[Rewound] = []
    for batch in batches:
        put = prepare_put(batch, now_ms)
        kinds = read_values(kv, operations.KIND, put.keys)
        if if_absent and STREAM in kinds:
            kinds = _without_unused_streams(kv, put.keys, put.values, kinds)
        existing = len(kinds) - kinds.count(None)
        keeps_existing = if_absent or batch.if_absent
        expired += put.expired
        if keeps_existing:
            kept += existing
            written += len(kinds) - existing
        else:
            overwritten += existing
            written += len(kinds)
        if has_headers(put.values) or any(kind in kinds for kind in _LOG_KINDS):
            rows = zip(put.keys, put.values, kinds, strict=True)
            candidates = (_rewound(*row) for row in rows)
            found = [each for each in candidates if each and not (each.exists and keeps_existing)]
            rewound_count += len(found)
            rewound = nsmallest(REWOUND_LISTED, rewound + found, key=lambda each: (not each.exists, repr(each.key)))
        if keeps_existing and has_headers(put.values):
            skipped = [
                KeptCollection(key, header.kind, header.length)
                for key, header, kind in zip(put.keys, map(header_of, put.values), kinds, strict=True)
                if header and header.length and kind is not None
            ]
            kept_count += len(skipped)
            kept_items += sum(each.dumped_length for each in skipped)
            longest = nsmallest(REWOUND_LISTED, longest + skipped, key=lambda each: -each.dumped_length)
        show(written + expired + kept + batches.skipped, dump.contents.keys)
    outcome = Loaded(written, expired, kept, batches.left_out, batches.coordination)
    rewound = [_with_length(kv, each) for each in rewound]
    return Preview(outcome, overwritten, rewound, rewound_count, longest, kept_count, kept_items)


def _rewound(key: Key, value: Any, kind: int | None) -> Rewound | None:
    """Describe the write of a dumped value over a key of the given kind, if it concerns a queue or a stream."""
    header = header_of(value)
    if kind in _LOG_KINDS:
        return Rewound(key, kind, True, header.length if header and header.kind == kind else None)
    if kind is None and header and header.kind == QUEUE:
        return Rewound(key, QUEUE, False, header.length)
    return None


def _without_unused_streams(
    kv: Client, keys: Sequence[Key], values: Sequence[Any], kinds: Sequence[int | None]
) -> list[int | None]:
    """Return `kinds` with None for the streams that a load with `if_absent` fills although they exist."""
    rows = zip(keys, map(header_of, values), kinds, strict=True)
    unused = unused_streams(kv, [key for key, header, kind in rows if header and header.kind == kind == STREAM])
    return [None if key in unused else kind for key, kind in zip(keys, kinds, strict=True)]


def _with_length(kv: Client, rewound: Rewound) -> Rewound:
    """Add the number of items that the cluster has."""
    if not rewound.exists:
        return rewound
    (length,) = read_collections(kv, f"{PREFIX_OF[rewound.kind]}.length", [rewound.key])
    return rewound._replace(length=length or 0)
