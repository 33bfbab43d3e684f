"""Writes the changes of a restore. Each write applies only if the key is still as it was saved, or is missing.

Keys are deleted first, because that frees room for the others. The undo file has them by then.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Any

from zkv.client.internal.plans import fetch_map, result_of, run_plan
from zkv.client.internal.stored_keys import try_execute
from zkv.core import operations
from zkv.core.namespaces import Key
from zkv.core.protocol import wire
from zkv.core.protocol.groups import StreamInfo
from zkv.core.protocol.ttls import FIXED
from zkv.data.dump_source.sorting import SortedCollections
from zkv.data.dump_source.source import DumpSource
from zkv.data.loading.batches import BATCH_BYTES, BATCH_KEYS, LoadBatch, prepare_put, stored_size
from zkv.data.loading.rebuilding import Copy
from zkv.data.loading.replacing import Replacer
from zkv.data.loading.source import Reading
from zkv.data.restoring.changes import DELETE, Changes, Condition
from zkv.data.staging import Staging, temporary_database
from zkv.data.tally import Loaded, LoadTally, main_error
from zkv.errors import WrongType, ZkvError

if TYPE_CHECKING:
    from zkv.client import Client


@dataclass(frozen=True, kw_only=True)
class Rewrites(DumpSource):
    """The keys of the point that are created or changed, as the source of a load."""

    changes: Changes

    @classmethod
    def of(cls, changes: Changes) -> Rewrites:
        """Return the source for some changes."""
        dump = changes.point.dump
        return cls(dump.file, dump.contents, dump.clock, dump.selection, dump.begin, changes=changes)

    @contextmanager
    def read(self) -> Iterator[Reading]:
        """Begin a reading, which stages the collections that it meets."""
        with temporary_database() as db:
            collections = SortedCollections(Staging(db), self.clock)
            yield Reading(self._batches(collections), collections)

    def _batches(self, collections: SortedCollections) -> Iterator[LoadBatch]:
        batch = LoadBatch([], [], [])
        size = 0
        for key, value, expires_ms, _ in self.changes.point.staging(
            collections, self.changes.wanted, self._is_rewritten
        ):
            batch.keys.append(key)
            batch.values.append(value)
            batch.expiries.append(expires_ms)
            size += stored_size(key) + stored_size(value)
            if len(batch.keys) == BATCH_KEYS or size >= BATCH_BYTES:
                yield batch
                batch = LoadBatch([], [], [])
                size = 0
        if batch.keys:
            yield batch

    def _is_rewritten(self, key: Key) -> bool:
        change = self.changes.get(key)
        return change is not None and change.effect != DELETE


class Applier:
    """Applies changes, and counts them in `tally`. A key that a program has written meanwhile counts as kept.

    Its methods raise ZkvError or OSError.
    """

    def __init__(self, kv: Client, changes: Changes, tally: LoadTally) -> None:
        self._kv = kv
        self._changes = changes
        self._tally = tally
        self._now_ms: Callable[[], int] = changes.point.dump.now_ms

    def delete(self) -> None:
        """Delete the keys that the point does not have."""
        keys = (change.key for change in self._changes.each(DELETE))
        while batch := list(islice(keys, BATCH_KEYS)):
            self._delete(batch)

    def write(self) -> None:
        """Create and change the other keys."""
        with Rewrites.of(self._changes).read() as reading:
            for batch in reading.batches:
                self._put(batch)
            replacer = Replacer(self._kv.manager, self._now_ms, self._tally, if_absent=True, timeout_s=None)
            replacer.on_replaced = self._changes.note_written
            expired: list[Key] = []
            run_plan(self._kv, replacer.write(self._conditional(reading.collections, expired)))
            self._delete(expired)

    def _conditional(self, copies: Iterable[Copy], expired: list[Key]) -> Iterator[Copy]:
        """Yield the copies with their conditions. Add those that have expired since the comparison to `expired`."""
        for copy in copies:
            if copy.has_expired(self._now_ms()):
                expired.append(copy.key)
            else:
                yield copy._replace(replaces=self._condition(copy.key))

    def _put(self, batch: LoadBatch) -> None:
        now_ms = self._now_ms()
        put = prepare_put(batch, now_ms)
        if put.ttls:  # unlike a duration, a fixed expiry does not move if the write has to wait
            fixed_now = FIXED + now_ms + self._changes.offset_ms
            put = put._replace(ttls=[fixed_now + ttl_ms if ttl_ms else 0 for ttl_ms in put.ttls])
        versions = list(map(self._version, put.keys))
        unmet = self._send(operations.PUT_IF_VERSION, put.keys, values=put.values, ttls=put.ttls, operands=versions)
        # A key may also have another version because it has expired or was evicted, and then nothing is overwritten.
        keys = [put.keys[at] for at in unmet]
        values = [put.values[at] for at in unmet]
        ttls = [put.ttls[at] for at in unmet] if put.ttls else None
        kept = self._send(operations.PUT_IF_ABSENT, keys, values=values, ttls=ttls)
        self._tally.settle(0, Loaded(kept=len(kept)))
        if put.expired:
            self._delete(list(set(batch.keys).difference(put.keys)))

    def _delete(self, keys: Sequence[Key]) -> None:
        kept = self._send(operations.DELETE_IF_VERSION, keys, operands=list(map(self._version, keys)))
        self._tally.settle(0, Loaded(kept=len(kept)))

    def _send(self, op: int, keys: Sequence[Key], **columns: Any) -> list[int]:
        """Send conditional writes, count those that apply, and return the places of the others."""
        if not keys:
            return []
        with self._tally.sending(len(keys)):
            replies = try_execute(self._kv, op, keys, **columns)
        errors = [reply for reply in replies if isinstance(reply, ZkvError)]
        unmet = [at for at, reply in enumerate(replies) if getattr(reply, "status", None) == wire.UNMET]
        done = Loaded(keys=len(keys) - len(errors) - len(unmet))
        self._tally.settle(len(keys), done, sum(error.outcome_unknown for error in errors))
        error = main_error(errors)
        if error:
            raise error
        return unmet

    def _condition(self, key: Key) -> Condition:
        change = self._changes.get(key)
        assert change is not None
        return change.condition

    def _version(self, key: Key) -> int:
        """Return the version that a key has if no program has written it since it was saved."""
        condition = self._condition(key)
        if isinstance(condition, int):
            return condition
        kv = self._kv
        call = wire.pack([(operations.COLLECTION, wire.pack(("stream.info",)), 0)])
        (reply,) = try_execute(kv, operations.EVALUATE, [key], values=[call])
        if isinstance(reply, WrongType):
            return operations.MISSING_VERSION
        if isinstance(reply, ZkvError):
            raise reply
        info = result_of(reply, key, fetch_map(kv))
        has_no_new_entry = info and StreamInfo(*info).last == condition
        return int(reply.version) if has_no_new_entry else operations.MISSING_VERSION
