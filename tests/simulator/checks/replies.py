"""Check the replies of nodes, and the outcomes that clients derive from them (SAFETY 8, 11-14, 18, 24-28).

A wrong reply often causes harm only if the correct one is lost and the client then gives up. These checks treat sending
it as a violation.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import compress
from typing import Any, NamedTuple

from tests.checkers.violations import Violation
from tests.simulator.checks.committed_state import CommitChecker
from tests.simulator.checks.in_step import CheckedClient, CheckedNode
from tests.simulator.checks.lease_safety import LeaseChecker
from zkv.core import operations
from zkv.core.client.calls import Call
from zkv.core.protocol import wire
from zkv.core.protocol.messages import Reply, Request, read
from zkv.core.shardmap import shards_of


class Arrival(NamedTuple):
    """When a request arrived at a node."""

    true_ms: float
    cluster_ms: int
    setbacks: int
    """How often the node had set its cluster time back by then."""

    def lowest_ms(self, core: CheckedNode) -> int:
        """Return the lowest cluster time at which the node can have executed the request."""
        corrected = (after_ms for _, after_ms in core.setbacks[self.setbacks :])
        return min(self.cluster_ms, core.state.cluster_ms, *corrected)


class SeenRequest(NamedTuple):
    """A request that a node has received."""

    client: int
    batch: int
    """0 if the request only reads."""
    places: Sequence[int]
    """The index of each operation in the client's batch."""
    shards: Sequence[int]
    """The shard of each operation; empty for operations that read whole shards."""
    arrival: Arrival
    is_multi_shard_scan: bool
    writes: bool
    """Whether the request has writes. The retry of a pipeline may have a batch number but only reads left."""
    ordered: Sequence[Any]
    """The keys, if the operations must take effect in order; otherwise empty."""
    leased: Sequence[int]
    """The shard of each operation, if a result requires a lease; otherwise empty."""
    any_replica: bool
    """Whether a backup may serve the request."""
    newest: Sequence[int]
    """For a linearizable read of keys, the newest committed version of each when the request arrived."""


class ReplyChecker:
    """Records the requests of a run, and checks the replies to them."""

    def __init__(self, commits: CommitChecker, leases: LeaseChecker) -> None:
        self._commits = commits
        self._leases = leases
        self._requests: dict[tuple[Any, int, int], SeenRequest] = {}
        """(route, request number, attempt) -> the request."""
        self._arrivals: dict[tuple[int, int, int, int], Arrival] = {}
        """(boot id, client, request number, attempt) -> the arrival of its first copy."""
        self._shown: list[tuple[int, int]] = []
        """(shard, version) of each entry that was returned to a reader in this step."""
        self._read: list[tuple[int, int, int]] = []
        """(shard, version, oldest acceptable version) of each linearizable read that this step has answered."""

    def record_request(self, route: Any, core: CheckedNode, client: int, request: Request, now_ms: float) -> None:
        """Record a request that a node has received at the true time `now_ms`."""
        number, attempt, batch, _, _, op, indices, of, keys, *_ = request
        places = range(len(of)) if indices is None else indices
        if batch:
            self._commits.attempts[client, batch].add(attempt)
        shows = op not in operations.SHARD_READS and op != operations.HOLD  # the result of a HOLD is only a delay
        # If a request arrives twice, the reply may belong to the first copy. That of a write may even have come on the
        # client's other connection, because its result is stored.
        earlier = self._requests.get((route, number, attempt))
        arrival = Arrival(now_ms, core.state.cluster_ms, len(core.setbacks)) if earlier is None else earlier.arrival
        if batch:
            arrival = self._arrivals.setdefault((core.boot, client, number, attempt), arrival)
        # A watch promises only committed events, and the reply to a SURVEY names the shards that it serves.
        leased = () if op in (operations.GET_STALE, operations.SURVEY, operations.HOLD, *operations.LONG_POLLS) else of
        newest = list(map(self._commits.newest_version, leased, keys)) if shows and not batch else ()
        newest = () if op == operations.RANGE else newest  # its key is only a bound
        self._requests[route, number, attempt] = SeenRequest(
            client,
            batch,
            places,
            of if shows else (),
            arrival,
            is_multi_shard_scan=op == operations.SURVEY,
            writes=not operations.WRITES.isdisjoint(op if isinstance(op, bytes) else (op,)),
            ordered=keys if isinstance(op, bytes) else (),
            leased=leased,
            any_replica=op in operations.REPLICA_READS,
            newest=newest if earlier is None else earlier.newest,
        )

    def check_reply(self, route: Any, frame: bytes, core: CheckedNode) -> None:
        """Check a reply that a node sends.

        The reply must not refuse a write that this attempt has applied (SAFETY 18, 25), return an expired entry (SAFETY
        28), or acknowledge a write on a shard with too few in-sync replicas (SAFETY 27). A result needs a lease or
        another confirmation, whichever path produced it (SAFETY 11, 13).
        """
        number, attempt, _, statuses, versions, values = read(Reply, frame)
        request = self._requests.get((route, number, attempt))
        if request is None:
            return
        served = [status in (wire.OK, wire.UNMET) for status in statuses or bytes(len(request.leased))]
        since_ms = request.arrival.true_ms
        for shard in set(compress(request.leased, served)):
            self._leases.check_served(core.boot, core.step_maps, shard, since_ms, any_replica=request.any_replica)
        self._read += compress(zip(request.leased, versions, request.newest, strict=False), served)
        client, batch, places = request[:3]
        session = core.state.storage.sessions.find(client)
        if batch and session is not None and batch < session.watermark:
            return  # a late duplicate, for which no client waits
        for place, status in zip(places, statuses or (), strict=False):
            if not batch or status not in wire.DEFINITE:
                continue
            self._commits.refused[client, batch, place].add(attempt)
            if self._commits.made_by.get((client, batch, place), frozenset()) == {attempt}:
                what = f"write {batch}.{place}, which attempt {attempt} applied"
                raise Violation("failed-write-applied", f"{core.name} replied with definite status {status} to {what}")
        if request.is_multi_shard_scan:
            for keys, packed, *_ in values or ():
                of = shards_of(keys or (), len(core.map.shards))
                for shard in set(of):
                    self._leases.check_served(core.boot, core.step_maps, shard, since_ms, any_replica=False)
                if packed:
                    self._shown += zip(of, wire.unpack_u64(packed), strict=True)
        all_ok = statuses or bytes(len(request.shards))
        reached: dict[Any, int] = {}
        for key, status, version in zip(request.ordered, all_ok, versions, strict=False):
            if status in (wire.OK, wire.UNMET) and version:
                if version < reached.get(key, 0):
                    raise Violation(
                        "out-of-order", f"{core.name} executed the operations of one call out of order: {versions}"
                    )
                reached[key] = version
        arrived_ms = request.arrival.lowest_ms(core)
        same_map = wire.decode_header(frame).map_version == core.map.version
        for shard, status, version in zip(request.shards, all_ok, versions, strict=False):
            write = self._commits.writes[shard].get(version)
            if write is None or status not in (wire.OK, wire.UNMET):
                continue
            # A retry may be given the result of an earlier attempt.
            is_evaluated_now = not batch or (status == wire.UNMET and attempt == 1)
            if 0 < write.expires_ms <= arrived_ms and is_evaluated_now:
                raise Violation(
                    "late-expiry", f"{core.name} returned {write}, which had expired before the request arrived"
                )
            if status == wire.UNMET:
                continue
            min_in_sync = min(core.step_min_in_sync, core.state.settings.min_in_sync)
            if request.writes and same_map and len(core.map.shards[shard].replicas) < min_in_sync:
                raise Violation(
                    "under-replicated",
                    f"{core.name} acknowledged a write to shard {shard}, which has too few in-sync replicas",
                )
            if request.writes and same_map:
                self._commits.check_logged(core, shard, version)
            if not batch:
                self._shown.append((shard, version))

    def check_shown(self) -> None:
        """Check that everything that this step returned to readers is committed and current (SAFETY 8, 14)."""
        reads = self._read
        self._read = []
        for returned in reads:
            self._commits.check_fresh(*returned)
        shown = self._shown
        self._shown = []
        for shard, version in shown:
            self._commits.check_committed(shard, version)

    def check_finished_call(self, core: CheckedClient, call: Call, statuses: Sequence[int]) -> None:
        """Check that the writes that a call reports as failed are never applied (SAFETY 24, 25)."""
        unmet = {place for place, status in enumerate(statuses) if status in wire.FAILED and place not in call.failures}
        unmet.update(place for place, failure in call.failures.items() if not failure.unknown)
        for batch in call.batches if unmet else ():
            for index, place in enumerate(batch.positions if batch.number else ()):
                if place in unmet and core.router.owners[batch][index] is call:
                    self._commits.record_failed_write(batch.shards[index], (core.client, batch.number, index))


__all__ = ["ReplyChecker"]
