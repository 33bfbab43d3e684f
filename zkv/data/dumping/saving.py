"""Saves the keys with some prefixes as a dump, and then deletes them, for `zkv flush --save`.

Invariant: a key is deleted only if the complete and synced file holds its present version. The deletes are read from
that file and are conditional, so a key that was written after it was saved stays. Every change of a collection gives
its key a new version.

Nodes send the members of collections only in the dump of a whole namespace, and a member may precede the header that
tells whose it is. The dump therefore goes to a temporary file, and only the wanted members are copied from there.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable, Sequence, Sized
from itertools import compress
from pathlib import Path
from typing import IO, TYPE_CHECKING, NamedTuple, TypeVar

from zkv.client.internal.plans import Many, error_of, rejection_of, run_plan
from zkv.client.internal.scans import Announcement
from zkv.core import operations
from zkv.core.client.calls import Call
from zkv.core.dates import TimeAndDate
from zkv.core.keys import is_member, is_tuple, member_prefix
from zkv.core.namespaces import Key, split
from zkv.core.protocol import wire
from zkv.core.protocol.collections import header_of
from zkv.core.shardmap import ShardMap
from zkv.data.atomic_file import AtomicFile
from zkv.data.dumping.cluster import dump
from zkv.data.format import DumpWriter, End, Entries, Head, Members, Reader, Sink
from zkv.data.format.summary import verify
from zkv.data.loading.batches import BATCH_KEYS
from zkv.data.tally import WriteCounts, WriteTally, main_error
from zkv.errors import ProtocolError, UsageError, ZkvError

if TYPE_CHECKING:
    from zkv.client import Client

_Deletions = tuple[int, list[ZkvError]]
"""The number of keys that a call has deleted, and the errors of its failed deletes."""
_Finish = Callable[[Call, ShardMap], _Deletions]
_Batch = TypeVar("_Batch", bound=Sized)


class Prefixes(NamedTuple):
    """The keys of one namespace for a flush or an export. A prefix selects only keys of its own type."""

    namespace: str | None
    starts: Sequence[Key]
    """As `checked_prefix` returns them."""

    def selects(self, stored: Key) -> bool:
        """Return whether a stored key is among them."""
        namespace, key = split(stored)
        return namespace == self.namespace and any(
            type(key) is type(start) and is_tuple(key) == is_tuple(start) and key[: len(start)] == start
            for start in self.starts
        )


def check_unused(file: str) -> None:
    """Raise UsageError if `file` exists. It may hold the only copy of the keys that an earlier flush has deleted."""
    if os.path.exists(file):
        raise UsageError(f"{file} already exists: save to a new file")


def save(kv: Client, prefixes: Prefixes, file: str, *, now: TimeAndDate) -> None:
    """Write the selected keys to a new file, which appears only when it is complete. Raises ZkvError or OSError."""
    with AtomicFile(file) as target:
        dump_selected(kv, prefixes, target, target.path.parent, now=now)
        check_unused(file)
        target.commit()


def dump_selected(kv: Client, prefixes: Prefixes, sink: Sink, directory: Path | None, *, now: TimeAndDate) -> None:
    """Write a dump of the selected keys, using a temporary file in `directory`. Raises ZkvError or OSError."""
    generations: set[tuple[int, int]] = set()

    def without_other_keys(page: Entries) -> Entries:
        page = _only(page, [is_member(key) or prefixes.selects(key) for key in page.keys])
        generations.update((page.shard, header.generation) for header in map(header_of, page.values) if header)
        return page

    with tempfile.TemporaryFile(dir=directory) as spool:
        namespace = prefixes.namespace or ""
        dump(kv, spool, namespace=namespace, cluster_ms=now.cluster_ms, date_ms=now.date_ms, narrow=without_other_keys)
        _copy(spool, sink, prefixes, generations)


def _only(page: Entries, wanted: Sequence[bool]) -> Entries:
    """Return the entries of a page for which `wanted` is true."""
    return page._replace(
        keys=list(compress(page.keys, wanted)),
        versions=wire.pack_u64(list(compress(wire.unpack_u64(page.versions), wanted))),
        values=list(compress(page.values, wanted)),
        expiries=wire.pack_u64(list(compress(wire.unpack_u64(page.expiries), wanted))),
    )


def _copy(spool: IO[bytes], sink: Sink, prefixes: Prefixes, generations: set[tuple[int, int]]) -> None:
    """Copy a dump without its void attempts, and with only the members of the given (shard, generation)."""
    spool.seek(0)
    attempts = verify(spool).attempts
    spool.seek(0)
    writer = DumpWriter(sink)
    for _, block in Reader(spool):
        if isinstance(block, Head):
            writer.head(block)
        elif isinstance(block, End):
            writer.end(block.shard, block.attempt, block.position, list(filter(prefixes.selects, block.ephemeral)))
        elif isinstance(block, Entries | Members) and block.attempt == attempts[block.shard]:
            if isinstance(block, Members):
                block = _only(_as_entries(block), [(block.shard, each) in generations for each in block.generations])
            if block.keys:
                writer.entries(block)
    writer.foot()


def _as_entries(members: Members) -> Entries:
    """Return members as a page, in which `DumpWriter` takes them. It stores no versions or expiries for them."""
    shard, attempt, generations, suffixes, values, _ = members
    keys: list[Key] = [member_prefix(shard, each) + suffix for each, suffix in zip(generations, suffixes, strict=True)]
    zeros = wire.pack_u64([0] * len(keys))
    return Entries(shard, attempt, keys, zeros, values, zeros)


def delete_saved(
    kv: Client,
    prefixes: Prefixes,
    file: str,
    announcement: Announcement,
    tally: WriteTally,
    show: Callable[[int], object],
) -> int:
    """Verify a file that `save` has written, and delete its keys unless they have changed. Return how many it has.

    `show` receives the number of keys deleted so far. Raises ZkvError or OSError.
    """
    with open(file, "rb") as source:
        saved = tally.total = verify(source).keys
        source.seek(0)
        versions: dict[Key, int] = {}
        for _, block in Reader(source):
            if isinstance(block, Entries):
                rows = zip(block.keys, wire.unpack_u64(block.versions), strict=True)
                versions.update(row for row in rows if prefixes.selects(row[0]))  # in case the file was replaced
            if versions and (len(versions) >= BATCH_KEYS or not isinstance(block, Entries | Members)):
                run_plan(kv, announcement.send_once(prefixes.namespace or ""))
                delete_counted(kv, versions, _delete_if_unchanged, tally)
                versions = {}
                show(tally.counts.done)
    return saved


def _delete_if_unchanged(versions: dict[Key, int], finish: _Finish) -> Many[_Deletions]:
    return Many(operations.DELETE_IF_VERSION, list(versions), finish, operands=list(versions.values()), stored=True)


def delete_counted(
    kv: Client, batch: _Batch, plan_of: Callable[[_Batch, _Finish], Many[_Deletions]], tally: WriteTally
) -> None:
    """Run the plan that deletes a batch of stored keys. Count those that are missing or that it keeps as skipped."""

    def finish(call: Call, shard_map: ShardMap) -> _Deletions:
        _, results, statuses, sources = call.columns()
        errors = [error_of(failure, kv.manager) for failure in call.failures.values()]
        answered = [index for index in range(call.count) if index not in call.failures]
        for index in answered:
            status = statuses[index]
            if status not in (wire.OK, wire.UNMET):
                refusal = rejection_of(status, results[index], sources[index], call.keys[index], shard_map)
                errors.append(refusal or ProtocolError(f"a delete has the status {status}", outcome_unknown=True))
        return sum(statuses[index] == wire.OK for index in answered), errors

    with tally.sending(len(batch)):
        deleted, errors = run_plan(kv, plan_of(batch, finish))
    unknown = sum(error.outcome_unknown for error in errors)
    tally.end(len(batch), WriteCounts(deleted, unknown, len(batch) - deleted - len(errors)))
    error = main_error(errors)
    if error:
        raise error
