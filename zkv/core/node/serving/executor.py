"""Execute the operations of a client request that `admission` has accepted (SAFETY 8, 9).

Writes are applied to the store at once and passed to `Primary`, which replicates them. A reply never shows a version
before that version has committed.

If all operations of a request are admitted, its puts or gets are executed in bulk, with a few loops in C. The same
applies to a mix of puts and gets on distinct keys. Otherwise the operations are executed one at a time, as defined in
`zkv.core.operations`. Operations on the same key in one request take effect in their order.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any, Final

from zkv.core import operations
from zkv.core.node.replication.groups import Group
from zkv.core.node.replication.primary import Primary
from zkv.core.node.serving.deduplication import Deduplicator
from zkv.core.node.serving.deferred import DeferredRequests
from zkv.core.node.serving.ranges import read_ranges
from zkv.core.node.serving.replies import MAX_REPLY_BYTES, Reply
from zkv.core.node.serving.scan import Budget, Scans
from zkv.core.node.serving.validation import Request, limit_details
from zkv.core.node.serving.watch import Watches
from zkv.core.node.state import NodeState
from zkv.core.node.storage.entries import (
    ABSENT,
    SPILLED,
    TUPLE_BYTES,
    Entry,
    StoredEntry,
    is_tombstone,
    location_of,
    unpack_entry,
    versions_of,
)
from zkv.core.node.storage.expiration import Expiration
from zkv.core.node.storage.memory_limit import WAITS_FOR_ROOM, MemoryLimit
from zkv.core.node.storage.sizes import ENTRY_BYTES, EXPIRY_BYTES, NUMBER_BYTES, size_of, size_of_all
from zkv.core.node.storage.suffixes import MIN_BASE_BYTES, shorten
from zkv.core.operations import Arguments, Outcome
from zkv.core.protocol import wire
from zkv.core.protocol.messages import Page, WritesPart

GETS_AND_PUTS: Final = frozenset((operations.GET, operations.PUT))
FLUSH_BYTES: Final = 4 * 1024 * 1024
"""Batches are flushed within a step after this many request bytes, so that no batch is too large for the queues."""
MAX_ENTRY_OVERHEAD: Final = ENTRY_BYTES + TUPLE_BYTES + NUMBER_BYTES + EXPIRY_BYTES
"""Maximum memory of an entry in addition to its key and value."""


class Executor:
    """Executes admitted operations at a primary."""

    def __init__(
        self,
        state: NodeState,
        primary: Primary,
        expiration: Expiration,
        memory: MemoryLimit,
        watches: Watches,
        scans: Scans,
        deferred: DeferredRequests,
        deduplicator: Deduplicator,
    ) -> None:
        self.state = state
        self.primary = primary
        self.expiration = expiration
        self.memory = memory
        self.watches = watches
        self.scans = scans
        self.deferred = deferred
        self.deduplicator = deduplicator
        self._unflushed_bytes = 0

    def execute(self, reply: Reply, request: Request, chosen: Sequence[int], *, whole: bool) -> dict[Group, int]:
        """Execute the operations at the positions `chosen`, and put their results into `reply`.

        `whole` means that all positions are chosen. Return the counter that each group must commit before the reply may
        be sent.
        """
        state, op, shards = self.state, request.op, reply.shards
        waits: dict[Group, int] = {}
        if op == operations.RANGE:
            return read_ranges(self.primary, self.expiration, reply, request, chosen)
        whole = whole and not state.storage.store.locks.any_in(shards)
        if self.expiration.is_behind and op not in operations.SHARD_READS:
            self.expiration.expire_on_access(shards, request.keys)
        has_room = True
        if self.memory.limited:
            self.memory.record_access(shards, request.keys)
            has_room = self.memory.has_room(self._evict_for(request, shards, chosen))
        if whole and op == operations.PUT and has_room:
            assert request.values is not None
            versions = reply.versions = self.primary.next_versions(shards)
            reply.values = None
            self._replicate(
                waits, request, request.indices, shards, versions, request.keys, request.values, None, request.expiries
            )
        elif whole and op == operations.GET:
            self._read_entries(reply, request)
            if state.storage.store.spilled_bytes:
                _omit_spilled(reply)
        elif whole and op == operations.DELETE and self._try_bulk_delete(waits, reply, request):
            pass
        elif whole and has_room and _is_unordered(request):
            self._execute_gets_and_puts(waits, reply, request)
        elif op == operations.SCAN:
            self._execute_scans(waits, reply, request, chosen)
        elif op in operations.DUMP_CONTROL:
            self.scans.dumps.execute(reply, request, chosen)
            self.primary.depend_on_groups(waits, shards)
        elif op == operations.WATCH:
            self._begin_watches(waits, reply, request, chosen)
        else:
            state.timer.request()
            self._execute_each(waits, reply, request, chosen)
        if request.early_ack:
            state.counters["early acknowledgements"] += 1
            for group, counter in waits.items():
                group.early_acked = counter
            waits = {}
            self._depend_on_versions(waits, reply.shards, reply.seen.items())
        elif (
            self.primary.has_uncommitted
            and op not in operations.SHARD_READS
            and not (op in (operations.PUT, operations.DELETE) and whole and reply.statuses is None)
        ):
            self._depend_on_versions(waits, reply.shards, enumerate(reply.versions))
        return waits

    def flush_after(self, request_bytes: int) -> None:
        """Count the size of an executed request, and send the pending batches if they have grown large."""
        self._unflushed_bytes += request_bytes
        if self._unflushed_bytes > FLUSH_BYTES:
            self._unflushed_bytes = 0
            self.primary.flush()

    def _read_entries(self, reply: Reply, request: Request) -> list[StoredEntry]:
        """Put the entries stored under the request's keys into the reply, and return them."""
        tables = map(self.state.storage.store.tables.__getitem__, reply.shards)
        reply.entries = [table.get(key, ABSENT) for table, key in zip(tables, request.keys, strict=True)]
        reply.versions, reply.values = versions_of(reply.entries), None
        return reply.entries

    def _execute_gets_and_puts(self, waits: dict[Group, int], reply: Reply, request: Request) -> None:
        """Execute a pipeline of gets and puts on distinct keys in bulk: first all gets, then all puts."""
        state, ops, shards, keys, values = self.state, request.op, reply.shards, request.keys, request.values
        assert isinstance(ops, bytes)
        entries = self._read_entries(reply, request)
        if request.early_ack:
            reply.seen = {at: reply.versions[at] for at, op in enumerate(ops) if op == operations.GET}
        puts = [at for at, op in enumerate(ops) if op == operations.PUT]
        if state.storage.store.spilled_bytes:
            for at in puts:
                entries[at] = ABSENT
            _omit_spilled(reply)
        if not puts:
            return
        assert values is not None
        expiries, of_puts = request.expiries, [shards[at] for at in puts]
        versions = self.primary.next_versions(of_puts)
        for at, version in zip(puts, versions, strict=True):
            reply.versions[at], entries[at] = version, ABSENT  # a put returns only its version
        self._replicate(
            waits,
            request,
            puts if request.indices is None else [request.indices[at] for at in puts],
            of_puts,
            versions,
            [keys[at] for at in puts],
            [values[at] for at in puts],
            None,
            None if expiries is None else [expiries[at] for at in puts],
        )

    def _try_bulk_delete(self, waits: dict[Group, int], reply: Reply, request: Request) -> bool:
        """Delete the keys in bulk if they are distinct and all exist. Otherwise do nothing and return False."""
        shards, keys = reply.shards, request.keys
        tables = map(self.state.storage.store.tables.__getitem__, shards)
        entries = [table.get(key, ABSENT) for table, key in zip(tables, keys, strict=True)]
        if any(map(is_tombstone, entries)) or len(set(keys)) < len(keys):
            return False
        if request.early_ack:
            reply.seen = dict(enumerate(versions_of(entries)))
        reply.versions = self.primary.next_versions(shards)
        nothing = [None] * len(keys)
        self._replicate(waits, request, request.indices, shards, reply.versions, keys, nothing, None, None)
        return True

    def _execute_each(self, waits: dict[Group, int], reply: Reply, request: Request, chosen: Iterable[int]) -> None:
        """Execute the chosen operations one at a time. Each sees the effects of those before it."""
        state, locks = self.state, self.state.storage.store.locks
        count, limit_bytes, cluster_ms = len(reply.shards), state.settings.value_limit_bytes, state.cluster_ms
        if not reply.versions:
            reply.versions = [0] * count
        if reply.values is None:
            reply.values = [None] * count
        given, operands, expiries = request.values, request.operands, request.expiries
        done: list[int] = []
        versions: list[int] = []
        outcomes: list[Outcome] = []
        fresh: dict[Any, Entry] = {}
        suffixes: dict[int, tuple[int, Any]] = {}
        """Index in `done` -> (version of the base, suffix), for the appends that have a short form."""
        grown = handled = 0
        busy: set[int] = set()
        """Shards on which an operation was refused as BUSY. Later operations on them are refused to preserve order."""
        failed: list[tuple[int, int]] = []
        unchanged: dict[Any, list[int]] = defaultdict(list)
        """Key -> the operations that have left it unchanged since it was last written."""
        overtaken: list[int] = []
        for position in chosen:
            op, shard, key = request.op_at(position), reply.shards[position], request.keys[position]
            operand = 0 if operands is None else operands[position]
            if shard in busy:
                reply.set_status(position, wire.BUSY)
                continue
            entry = self._current_entry(shard, key, fresh)
            version = entry[0]
            if locks.by_shard and (
                locks.blocks(shard, key, writes=op in operations.WRITES) or 0 < entry[2] <= cluster_ms
            ):  # only a lock can have kept an expired entry (SAFETY 44, 45)
                reply.set_status(position, wire.BUSY)
                busy.add(shard)
                continue
            if op in operations.NEEDS_VALUE:
                # The value is spilled and the disk queue is full, or this request has already copied too many bytes.
                if entry[1] is SPILLED or handled > MAX_REPLY_BYTES:
                    reply.set_status(position, wire.BUSY)
                    busy.add(shard)
                    continue
                handled += size_of(entry[1])
            until_ms = expiries[position] if expiries else 0
            arguments = Arguments(given[position] if given else None, operand, until_ms, limit_bytes, cluster_ms)
            outcome = operations.EVALUATIONS[op](*entry, arguments)
            if op == operations.RENEW:
                self.memory.evictor.protected.record_renewal(key, until_ms)
            if op not in operations.BLIND_WRITES:
                reply.seen[position] = version
            if outcome.changes and self.memory.limited:
                growth = self.memory.growth(shard, key, entry[1:], (outcome.value, outcome.expires_ms))
                if refusal := self.memory.admit(growth, unapplied=grown):
                    outcome, reply.busy_cause = Outcome(refusal), WAITS_FOR_ROOM
                else:
                    grown += growth
            if outcome.changes:
                if op == operations.APPEND and self._has_short_form(entry[1]):
                    suffixes[len(done)] = version, arguments.value
                (version,) = self.primary.next_versions((shard,))
                fresh[key] = version, outcome.value, outcome.expires_ms
                done.append(position)
                versions.append(version)
                outcomes.append(outcome)
                overtaken += unchanged.pop(key, ())
            elif outcome.status in wire.FINAL_STATUSES:
                unchanged[key].append(position)
            reply.versions[position] = version
            reply.values[position] = limit_details(outcome.status, self.memory) if outcome.status else outcome.result
            if outcome.status:
                reply.set_status(position, outcome.status)
                if outcome.status in wire.FAILED:
                    failed.append((position, outcome.status))
                else:
                    busy.add(shard)
        self._unflushed_bytes += handled
        if failed:
            self.deduplicator.remember_failures(reply, request, failed)
        if done:
            columns = [reply.shards[at] for at in done], versions, [request.keys[at] for at in done]
            whole = request.indices is None and len(done) == count
            places = None if whole else [request.index_at(at) for at in done]
            self._replicate(waits, request, places, *columns, *_columns_of(outcomes), suffixes)
        if overtaken:
            self.deduplicator.remember_overtaken(reply, request, overtaken)
        if not any(value is not None for value in reply.values):
            reply.values = None

    def _has_short_form(self, base: str | bytes | None) -> bool:
        """Return whether an append to the value `base` is sent and logged as its suffix (SAFETY 41)."""
        if base is None or len(base) < MIN_BASE_BYTES or not self.state.may_send_suffixes:
            return False
        # Backups spill their copies first, and would have to read the base. Turning overflow off loads none.
        if self.state.settings.overflow == "disk" or self.state.storage.overflow.was_on:
            self.state.counters["appends sent whole for overflow"] += 1
            return False
        return True

    def _execute_scans(self, waits: dict[Group, int], reply: Reply, request: Request, chosen: Iterable[int]) -> None:
        """Execute the chosen SCANs."""
        budget, exclusive = Budget(), not self.deferred.has_other_clients(request.client)
        prefixes, scan_ids, cursors = request.keys, request.values or (), request.operands or ()
        reply.versions, reply.values = reply.versions or [0] * len(prefixes), reply.values or [None] * len(prefixes)
        for at in chosen:
            shard = reply.shards[at]
            if not self.expiration.catch_up((shard,)):  # an expired entry must be deleted before a scan can pass it
                reply.values[at] = Page([], next=cursors[at])
                continue
            found = self.scans.scan(
                request.client, shard, prefixes[at], cursors[at], scan_ids[at], budget, exclusive=exclusive
            )
            reply.versions[at], reply.values[at] = found
            self.primary.depend_on_shard(waits, shard)

    def _begin_watches(self, waits: dict[Group, int], reply: Reply, request: Request, chosen: Iterable[int]) -> None:
        """Reply with tokens but no events. Used when some of the watched shards are not served here."""
        reply.versions = reply.versions or [0] * len(reply.shards)
        for at in chosen:
            reply.versions[at] = self.watches.begin(waits, reply.shards[at], (request.operands or ())[at])
        reply.values = None

    def _current_entry(self, shard: int, key: Any, fresh: dict[Any, Entry]) -> Entry:
        """Return the entry that an operation sees. `fresh` holds the entries written earlier in the same request."""
        return fresh.get(key) or unpack_entry(self.state.storage.store.tables[shard].get(key, ABSENT))

    def _evict_for(self, request: Request, shards: Sequence[int], chosen: Sequence[int]) -> int:
        """Evict entries if the chosen operations need room. Return an upper bound on the growth of their puts."""
        keys, values, memory = request.keys, request.values, self.memory
        if not (chosen and request.writes) or (values is None and request.expiries is None):
            return 0
        values, expiries = values or [None] * len(keys), request.expiries or [0] * len(keys)
        bound = size_of_all(values) + size_of_all(keys) + MAX_ENTRY_OVERHEAD * len(keys)
        if memory.has_room(bound):
            return bound
        olds = [self._current_entry(shards[at], keys[at], {})[1:] for at in chosen]
        growths = [
            memory.growth(shards[at], keys[at], old, (values[at], expiries[at]))
            for at, old in zip(chosen, olds, strict=True)
        ]
        memory.evict_for(growths, keys)
        return sum(growth for growth in growths if growth > 0)

    def _replicate(
        self,
        waits: dict[Group, int],
        request: Request,
        indices: Sequence[int] | None,
        shards: Sequence[int],
        versions: Sequence[int],
        keys: Sequence[Any],
        values: Sequence[Any],
        results: Sequence[Any] | None,
        expiries: Sequence[int] | None,
        suffixes: dict[int, tuple[int, Any]] | None = None,
    ) -> None:
        """Apply writes to this node's state and queue them for replication. See `shorten` for `suffixes`."""
        client, batch, watermark = request.client, request.batch, request.watermark
        part = WritesPart(client, batch, watermark, indices, shards, versions, keys, values, results, expiries)
        if suffixes:
            short = shorten(part, suffixes)
            self.state.storage.apply_appends(part, short)
            self.primary.replicate(waits, part)
            self.primary.send_as_suffixes(short)
        else:
            self.state.storage.apply(part)
            self.primary.replicate(waits, part)

    def _depend_on_versions(
        self, waits: dict[Group, int], shards: Sequence[int], shown: Iterable[tuple[int, int]]
    ) -> None:
        """Add to `waits` the commit of each (position, version) in `shown`. This costs one comparison for each."""
        bases, group_of = self.primary.bases, self.primary.group_of
        for position, version in shown:
            shard = shards[position]
            base = bases[shard]
            if version > base:
                group = group_of[shard]
                if group is not None and version > base + group.committed:
                    counter = version - base
                    if counter > waits.get(group, 0):
                        waits[group] = counter


def _omit_spilled(reply: Reply) -> None:
    """Mark the values that are spilled to disk as BUSY, so that the client requests them again."""
    for index, entry in enumerate(reply.entries or ()):
        if location_of(entry) is not None:
            reply.set_status(index, wire.BUSY)


def _is_unordered(request: Request) -> bool:
    """Return whether a request consists of gets and puts on distinct keys, so that their order is irrelevant."""
    ops = request.op
    return isinstance(ops, bytes) and GETS_AND_PUTS.issuperset(ops) and len(set(request.keys)) == len(request.keys)


def _columns_of(outcomes: Sequence[Outcome]) -> tuple[list[Any], list[Any] | None, list[int] | None]:
    """Return the values, results and expiries of `outcomes`. The last two are None if no outcome has one."""
    results = [outcome.result for outcome in outcomes]
    expiries = [outcome.expires_ms for outcome in outcomes]
    return (
        [outcome.value for outcome in outcomes],
        results if any(result is not None for result in results) else None,
        expiries if any(expiries) else None,
    )
