"""Choose which operations of a served request are executed (SAFETY 8, 11, 19, 24, 25).

An operation is executed only if its shard is served here and routed by a recent enough map, and if `deduplication`
has no result for it from an earlier attempt. These conditions are the same for all kinds of requests. The request's
handler executes the chosen operations, and `Primary` sends the reply after they are committed and confirmed.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Any, Final

from zkv.core.node.execution.validation import limit_details
from zkv.core.node.memory.budgets import Budgets
from zkv.core.node.replication.groups import ReplicaGroup
from zkv.core.node.replication.primary import REPLIES_LIMIT, Primary
from zkv.core.node.requests.replies import PendingReply
from zkv.core.node.requests.request import ClientRequest
from zkv.core.node.serving.deduplication import Deduplicator
from zkv.core.node.serving.scan_pace import ScanPace
from zkv.core.node.storage.sessions import BatchRecord, Session
from zkv.core.protocol import wire

_NEWEST: Final = 2**64
"""A number above all versions."""

Execute = Callable[[ClientRequest, PendingReply, Sequence[int]], dict[ReplicaGroup, int]]
"""Executes the operations at some positions of a request, and returns the commits that the reply must wait for."""


class Admission:
    """Admits the operations that a node executes as the primary of their shards."""

    def __init__(self, primary: Primary, budgets: Budgets, deduplicator: Deduplicator, scan_pace: ScanPace) -> None:
        self.state = primary.state
        self.primary = primary
        self.budgets = budgets
        self.deduplicator = deduplicator
        self._scan_pace = scan_pace
        self._expiry = self.state.storage.store.expiry

    def is_served(self, request: ClientRequest) -> bool:
        """Return whether all shards of a request are served here now and it was routed by a recent enough map."""
        return self.primary.serves(request.shards) and request.routed_by >= self.primary.newest_term_start

    def admits_all(self, shards: Collection[int], routed_by: int, writes: bool, uses_clock: bool) -> bool:
        """Return whether this node may execute new operations on all of `shards` now (SAFETY 11, 19, 27, 28).

        This is the admission check of both the fast and the general path. If it fails, the general path decides for
        each operation. `routed_by` is the version of the client's map. The caller must check the locks.
        """
        state = self.state
        primary = self.primary
        if primary.unreachable:  # the replies for some shards could not be confirmed (SAFETY 11)
            return False
        if routed_by < primary.newest_term_start:  # the client's map may predate a primary term (SAFETY 19)
            return False
        if not primary.active.issuperset(shards):
            return False
        if len(primary.replies.waiting) + len(primary.replies.unconfirmed) >= REPLIES_LIMIT:
            return False
        # A shard is below `min_in_sync`, the stream to some backup is full, or the versions have run out.
        if writes and (primary.is_under_replicated(shards) or primary.is_full):
            return False
        needs_clock = uses_clock or self._expiry.count > 0  # see `_lacks_clock`
        if needs_clock and not state.cluster_ms:  # noqa: SIM103
            return False
        return True

    def execute(
        self, request: ClientRequest, reply: PendingReply, execute: Execute, *, is_background: bool = False
    ) -> None:
        """Execute or refuse each operation of a request, and pass its reply to the primary.

        `is_background` means that the request does not count as load of the clients (see `pacing`).
        """
        session: Session | None = None
        admission = wire.OK
        if reply.writes:
            self.state.quotas.writer = request.client, request.batch
            session, admission = self.deduplicator.open_session(request, reply)
        record = session.records.get(request.batch) if session is not None else None
        is_admitted = self.admits_all(request.distinct_shards, request.routed_by, reply.writes, request.uses_clock)
        is_new = record is None and admission == wire.OK
        chosen: Sequence[int]
        if is_admitted and is_new and not request.too_large:
            chosen = range(len(request.shards))  # the common case, in which no operation needs a check of its own
        else:
            chosen = self._select_executable(request, reply, record, admission)
        waits = execute(request, reply, chosen)
        if session is not None and admission == wire.OK:
            session.record(request.batch).attempt = reply.attempt  # a later copy is then a duplicate (SAFETY 25)
        self.primary.reply_after_commit(reply, waits)
        self.record_load(request, is_background=is_background)

    def record_load(self, request: ClientRequest, *, is_background: bool = False) -> None:
        """Count a request for the statistics and for pacing, and send the step's writes early if they are large."""
        self.state.stats.operations += len(request.keys)
        self.state.stats.traffic.add(request.op, request.keys, request.values)
        if not is_background:
            self._scan_pace.record_request(request)
        self.primary.flush_if_large(len(request.arrival.frame))

    def _select_executable(
        self, request: ClientRequest, reply: PendingReply, record: BatchRecord | None, admission: int
    ) -> list[int]:
        """Return the positions of the operations to execute. Give the others a refusal or their stored result.

        `record` holds the results of earlier attempts, and `admission` is the status from `Deduplicator.open_session`.
        """
        count = len(reply.shards)
        reply.versions = [0] * count
        reply.values = [None] * count
        full = {peer for peer, stream in self.state.peers.outgoing.items() if stream.full}
        overtaken = self.deduplicator.find_overtaken(request, record, count)
        lacks_clock = self._lacks_clock(request)
        if admission == wire.MAYBE and isinstance(request.op, bytes):  # `op` is bytes if operations are mixed
            record = None  # a duplicate gets no results: returning only some would reorder the rest
        reached: dict[Any, int] = {}
        """Key -> the version that earlier operations of this request have reached."""
        chosen = []
        for position, shard in enumerate(reply.shards):
            if position in request.too_large:  # this refusal does not depend on any state
                reply.values[position] = limit_details(wire.TOO_LARGE, self.budgets)
                reply.set_status(position, wire.TOO_LARGE)
                continue
            status = self._shard_status(shard, request.routed_by, full, writes=reply.writes)
            if status == wire.OK and lacks_clock:
                status = wire.NOT_READY
            if status == wire.OK and record is not None:
                # Evaluate a failed condition again if it failed before an earlier operation on the key was executed.
                after = reached.get(request.keys[position], 0)
                if self.deduplicator.replay_result(reply, request, record, position, after):
                    reached[request.keys[position]] = max(after, reply.versions[position])
                    continue
            if status == wire.OK and position in overtaken:
                self.state.counters["overtaken operations"] += 1
                status = wire.OVERTAKEN
            # The session's status comes last, except that no refusal of a duplicate is definite (SAFETY 25).
            if status == wire.OK or admission == wire.MAYBE:
                status = admission
            if status == wire.OK:
                chosen.append(position)
                if isinstance(request.op, bytes):
                    reached[request.keys[position]] = _NEWEST  # later failed conditions on this key are evaluated again
            else:
                reply.set_status(position, status)
        return chosen

    def _shard_status(self, shard: int, routed_by: int, full: set[int], *, writes: bool) -> int:
        """Return the status with which operations on `shard` are refused now, or OK.

        `routed_by` is the version of the client's map, and `full` holds the peers whose streams are full.

        The status is the same for all of a request's operations on the shard, which preserves their order.
        """
        state = self.state
        entries = state.map.shards
        if shard >= len(entries) or entries[shard].primary != state.boot:
            return wire.MOVED
        group = self.primary.group_of[shard]
        if group is None or not self.primary.serves((shard,)):
            return wire.NOT_READY
        if routed_by < self.primary.term_start.get(shard, 0):  # the client's map predates this term (SAFETY 19)
            state.counters["old routes refused"] += 1
            return wire.OLD_ROUTE
        if writes and self.primary.is_out_of_versions:
            return wire.NOT_READY
        if writes and self.primary.is_under_replicated((shard,)):  # it is below `min_in_sync` (SAFETY 27)
            return wire.THIN
        if writes and state.wal.disk.refuses_writes:
            return wire.BUSY  # a retry that has only shards of this node gets the error
        if self.primary.replies.count >= REPLIES_LIMIT:
            return wire.BUSY
        if writes and not full.isdisjoint(group.receivers):  # a stream of the shard has no room for the write
            return wire.BUSY
        return wire.OK

    def _lacks_clock(self, request: ClientRequest) -> bool:
        """Return whether a request needs cluster time, and this node, having just started, does not know it yet.

        If any stored entry has a TTL, every request needs cluster time, because the entry may have expired.
        """
        return not self.state.cluster_ms and (request.uses_clock or self._expiry.count > 0)
