"""Checks the records of an import, and stages them as the source of a load.

Staging finds duplicate keys in bounded memory. It also means that the input is parsed only once, so a file that changes
during the import cannot lead to unchecked writes.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, NamedTuple

from zkv.client.internal.items import Item
from zkv.client.internal.keys import TTL_LIMIT_S, checked_key, stored_key, user_key
from zkv.core.namespaces import is_reserved, split
from zkv.core.operations import PLAIN_VALUE
from zkv.core.protocol import wire
from zkv.core.protocol.collections import STREAM
from zkv.core.settings import MAX_KEY_BYTES, MAX_VALUE_BYTES, ClusterSettings
from zkv.data.dump_source.selection import is_coordination_entry
from zkv.data.importing.records import BadInput, CollectionPart, Record, starts_key
from zkv.data.importing.stream_parts import StreamParts, in_writing_order
from zkv.data.loading.batches import BATCH_BYTES, BATCH_KEYS, LoadBatch, stored_size
from zkv.data.loading.rebuilding import Copy, check_item_name
from zkv.data.loading.source import Reading
from zkv.data.staging import Staging
from zkv.errors import TooLarge, UsageError
from zkv.migrations.loaded_jobs import LoadedJobs

_PART: Final = b"part"
"""Begins the suffix of the member that holds a part of a collection, and is followed by the part's number."""
_STREAM_HEADS: Final = b"heads"
"""The suffix of the member that holds the bounds and the groups of a stream."""


class _Staged(NamedTuple):
    """What is staged with a key."""

    kind: int
    """The kind of its collection, or PLAIN_VALUE."""
    value: Any
    """None for a collection."""
    expires_ms: int
    ttl_ms: int
    line: int

    def has_contents_of(self, other: _Staged) -> bool:
        """Return whether both are stored as the same bytes, which `==` does not tell for 1 and 1.0, or for NaN."""
        return wire.pack(self._replace(line=0)) == wire.pack(other._replace(line=0))


class ImportSource:
    """The checked records of one import, in the order of the input. It can be read after `finish`.

    `settings` has the cluster's size limits; without it, the highest possible limits apply. `duplicates` says what to
    do if a key appears again with another value or expiry: "refuse", or keep the "first" or the "last".
    """

    def __init__(
        self, db: sqlite3.Connection, settings: ClusterSettings | None, now_ms: Callable[[], int], duplicates: str
    ) -> None:
        self._staging = Staging(db)
        self._old_jobs = LoadedJobs(db, now_ms)
        self._key_limit = settings.key_limit_bytes if settings else MAX_KEY_BYTES
        self._value_limit = settings.value_limit_bytes if settings else MAX_VALUE_BYTES
        self._now_ms = now_ms
        self._duplicates = duplicates
        self.keys = 0
        self.namespaces: set[str] = set()
        self.repeated = 0
        """The number of records whose key had appeared before."""
        self._unfinished: Record | None = None
        """The latest record, if it is a part that another must follow."""
        self._keeps_parts = False
        """Whether the collection that is being added is kept, rather than skipped as a duplicate."""
        self._is_skipping = False
        """Whether `add_or_skip` has left out the latest key."""
        self._streams = StreamParts(db)

    # --- adding -----------------------------------------------------------------------------------------------------

    def add(self, record: Record) -> None:
        """Check a record and keep it. Raises BadInput."""
        key = _stored_key(record)
        value = record.value
        self._check(record, key)
        self._check_order(record)
        if not isinstance(value, CollectionPart):
            self._add_key(record, key, PLAIN_VALUE, value)
            return
        if value.kind == STREAM:
            value = self._streams.checked(record, value)
        if value.number == 1:
            self._keeps_parts = self._add_key(record, key, value.kind, None)
        if self._keeps_parts:
            owner = _owner(key)
            self._staging.add_members([(owner, _PART + value.number.to_bytes(8), (value.has_more, value.items))])
            if value.kind == STREAM and not value.has_more:
                self._staging.add_members([(owner, _STREAM_HEADS, self._streams.heads())])

    def add_or_skip(self, record: Record) -> BadInput | None:
        """Like `add`, but leave out a key that cannot be stored, with all its parts. Return the reason, once."""
        if self._is_skipping and not starts_key(record):
            return None
        self._is_skipping = False
        try:
            self.add(record)
        except BadInput as error:
            self._is_skipping = True
            self._unfinished = None
            if not starts_key(record):
                key = _stored_key(record)
                self._staging.remove_members(_owner(key))
                if self._staging.remove(key):
                    self.keys -= 1
            return error
        return None

    def finish(self) -> None:
        """Raise BadInput if the input has ended within a collection."""
        self._check_order(None)

    def _add_key(self, record: Record, key: str | bytes, kind: int, value: Any) -> bool:
        """Stage the key of a record, and return whether it is kept."""
        staged = _Staged(kind, value, record.expires_ms, record.ttl_ms, record.line)
        is_collection = kind != PLAIN_VALUE
        if self._staging.add(key, staged, is_collection=is_collection):
            self.keys += 1
            self.namespaces.add(record.namespace or "")
            return True
        self.repeated += 1
        if self._duplicates == "last":
            self._staging.replace(key, staged, is_collection=is_collection)
            self._staging.remove_members(_owner(key))
        elif self._duplicates == "refuse":
            earlier = _Staged(*self._staging.details_of(key))
            if is_collection or not staged.has_contents_of(earlier):
                what = "already appears" if is_collection else "has another value or TTL"
                cause = f"the key {record.name} {what} in line {earlier.line}"
                raise BadInput(f"{cause}: remove one of them, or pass --duplicates with first or last", record.line)
        return self._duplicates == "last"

    def _check_order(self, record: Record | None) -> None:
        """Raise BadInput if a part of a collection is missing before `record`, which is None at the end."""
        before = self._unfinished
        part = record.value if record and isinstance(record.value, CollectionPart) else None
        advice = "keep the lines of a collection complete, together and in order"
        if before and isinstance(before.value, CollectionPart):
            expected = before.key, before.namespace, before.value.kind, before.value.number + 1
            if not (record and part and (record.key, record.namespace, part.kind, part.number) == expected):
                cause = f"part {expected[-1]} of the collection {before.name} does not follow this line"
                raise BadInput(f"{cause}: {advice}", before.line)
        elif record and part and part.number > 1:
            cause = f"part {part.number - 1} of the collection {record.name} does not precede this line"
            raise BadInput(f"{cause}: {advice}", record.line)
        self._unfinished = record if part and part.has_more else None

    def _check(self, record: Record, key: str | bytes) -> None:
        if not isinstance(record.key, tuple) and is_reserved(record.key):
            raise BadInput(f"the key {record.name} has the prefix reserved for namespaces: rename it", record.line)
        if record.expires_ms and record.expires_ms > self._now_ms() + 1000 * TTL_LIMIT_S:
            raise BadInput(f"the key {record.name} expires in over 100 years: remove its expiry", record.line)
        sizes = [("the key", "key", stored_size(key))]
        if isinstance(record.value, CollectionPart):
            try:
                for item in record.value.items:
                    check_item_name(key, record.value.kind, item)
            except TooLarge as error:
                raise BadInput(str(error), record.line) from None
            sizes.append(("an item", "value", max(stored_size(item[1]) for item in record.value.items)))
        else:
            sizes.append(("the value", "value", stored_size(record.value)))
        for subject, what, size in sizes:
            limit = self._key_limit if what == "key" else self._value_limit
            if size > limit:
                raise BadInput(
                    f"{subject} of the entry {record.name} has {size:,} bytes, and the limit is {limit:,}: "
                    f"shorten it, or use a cluster with a higher --{what}-limit-bytes",
                    record.line,
                )

    # --- reading ----------------------------------------------------------------------------------------------------

    def now_ms(self) -> int:
        """Return the date."""
        return self._now_ms()

    @contextmanager
    def read(self) -> Iterator[Reading]:
        """Begin a reading. A TTL starts when its key is read."""
        yield Reading(self._batches(), self._collections(), old_jobs=self._old_jobs)

    def records(self) -> Iterator[Record]:
        """Yield the records that were kept."""
        for key, details in self._staging.entries():
            staged = _Staged(*details)
            values = [staged.value] if staged.kind == PLAIN_VALUE else self._parts(key, staged.kind)
            for value in values:
                yield Record(user_key(key), value, split(key)[0], staged.expires_ms, staged.ttl_ms, staged.line)

    def _batches(self) -> Iterator[LoadBatch]:
        batch = LoadBatch([], [], [])
        size = 0
        for key, details in self._staging.entries(of_collections=False):
            staged = _Staged(*details)
            if is_coordination_entry(user_key(key), staged.value):
                yield LoadBatch([key], [staged.value], [self._expiry(staged)], if_absent=True)
                continue
            batch.keys.append(key)
            batch.values.append(staged.value)
            batch.expiries.append(self._expiry(staged))
            size += len(key) + stored_size(staged.value)
            if len(batch.keys) >= BATCH_KEYS or size >= BATCH_BYTES:
                yield batch
                batch = LoadBatch([], [], [])
                size = 0
        if batch.keys:
            yield batch

    def _collections(self) -> Iterator[Copy]:
        for key, details in self._staging.entries(of_collections=True):
            staged = _Staged(*details)
            yield Copy(key, staged.kind, self._expiry(staged), partial(self._items, key, staged.kind))

    def _items(self, key: str | bytes, kind: int) -> Iterator[Item]:
        items = (item for part in self._parts(key, kind) for item in part.items)
        if kind != STREAM:
            return items
        heads = self._staging.member(_owner(key), _STREAM_HEADS)
        return in_writing_order(list(map(tuple, heads)), items)

    def _parts(self, key: str | bytes, kind: int) -> Iterator[CollectionPart]:
        for number, (has_more, items) in self._staging.members(_owner(key), _PART):
            yield CollectionPart(kind, list(map(tuple, items)), int.from_bytes(number), has_more)

    def _expiry(self, staged: _Staged) -> int:
        return self._now_ms() + staged.ttl_ms if staged.ttl_ms else staged.expires_ms


def _owner(key: str | bytes) -> bytes:
    return wire.pack(key)


def _stored_key(record: Record) -> str | bytes:
    try:
        return stored_key(record.namespace, checked_key(record.key) if isinstance(record.key, tuple) else record.key)
    except UsageError as error:
        raise BadInput(str(error), record.line) from None
