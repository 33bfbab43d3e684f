"""Subclasses of the node and client cores that check states which do not outlast a step.

Each check is a statement of docs/internals/safety.md that follows from the knowledge of a single process.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from typing import Any, Final

from tests.checkers.violations import Violation
from tests.simulator.checks.lease_safety import ROUNDING_MS
from tests.simulator.checks.request_order import ExecutionOrder
from tests.simulator.checks.step_work import MeteredNode
from zkv.core import operations
from zkv.core.client.attempts import BatchAttempt
from zkv.core.client.calls import Batch, Call
from zkv.core.client.client import ClientCore
from zkv.core.client.links import Link
from zkv.core.client.routing import Router
from zkv.core.client.timeouts import Timeouts
from zkv.core.node.entries.stored import version_of
from zkv.core.node.environment.events import Event
from zkv.core.node.frames.from_peers import PeerFrames
from zkv.core.node.reconfiguration.map_installer import MapInstaller
from zkv.core.node.serving.fast_path.frames import FastPath
from zkv.core.node.storage.watch_history import History
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import Address, ClientRoute
from zkv.core.protocol.messages import Ack, ReadGrant, Request, SuffixesPart, WritesPart, read, read_parts
from zkv.core.shardmap import ShardMap


class RecordingHistory(History):
    """A watch history that also collects new writes for the checks, because one step may add more than it retains."""

    def __init__(self, limit_bytes: int, cluster_ms: Callable[[], int]) -> None:
        super().__init__(limit_bytes)
        self._cluster_ms = cluster_ms
        self.added: list[WritesPart] = []
        self.added_ms: dict[int, int] = {}
        """`id` of a part that the last step has added -> the cluster time at that point of the step."""

    def add(self, part: WritesPart, value_bytes: int) -> None:
        super().add(part, value_bytes)
        self.added.append(part)
        self.added_ms[id(part)] = self._cluster_ms()


FAST_PATH_COUNTERS: Final = {
    wire.REQUEST: "requests on the fast path",
    wire.BATCH: "batches on the fast path",
    wire.ACK: "acknowledgements on the fast path",
}
"""Kind of frame -> the counter of those that took the fast path."""
FAST_CALL_COUNTERS: Final[dict[int | bytes, str]] = {
    operations.EVALUATE: "collection reads on the fast path",
    operations.PREPARE: "steps on the fast path",
    operations.COMMIT: "steps on the fast path",
}
"""The same for operations that only the runs with transactions have."""
NODE_STEPS: Final = "node steps"
QUIET_STEPS: Final = "quiet steps"
QUIET_COUNTERS: Final[dict[int | None, str]] = {
    wire.REQUEST: "requests in quiet steps",
    wire.BATCH: "batches in quiet steps",
    wire.ACK: "acknowledgements in quiet steps",
}
"""Kind of frame -> the counter of the quiet steps that a node without a WAL has taken for it."""
QUIET_WAL_COUNTERS: Final = {
    **{kind: f"{counter} with a WAL" for kind, counter in QUIET_COUNTERS.items()},
    None: "ends of syncs in quiet steps",
}
WITHHELD_SHARES: Final = (0.0, 0.5)
"""The shares of its frames that a node may keep from the fast path. A real node keeps none."""


class RandomFastPath(FastPath):
    """Is offered only half of the frames in some nodes, so that simple requests take the general path too."""

    node: CheckedNode

    def try_handle(self, source: Address, frame: bytes) -> bool:
        if self.node.fast_path_rng.random() < self.node.withheld_share or not super().try_handle(source, frame):
            return False
        self.state.counters[FAST_PATH_COUNTERS[frame[wire.KIND_OFFSET]]] += 1
        if frame[wire.KIND_OFFSET] == wire.REQUEST:
            header = wire.decode_header(frame)
            request = read(Request, frame)
            self.node.record_request(source, header, frame)
            guard = self.node.dispatcher.guard
            client = guard.client_id(source, header.sender) if isinstance(source, ClientRoute) else header.sender
            for key in request.keys:
                self.node.execution_order.record_fast(client, key, self.node.arrivals)
            counter = FAST_CALL_COUNTERS.get(request.op)
            if counter:
                self.state.counters[counter] += 1
        return True


class CheckedInstaller(MapInstaller):
    """Records the changes of a node's roles, and checks that cleared shards are empty."""

    node: CheckedNode

    def _change_roles(self, old: ShardMap, new: ShardMap, changed: Sequence[int]) -> None:
        self.node.step_maps.append(new)
        self.node.record_commits()  # the node may lose shards, so record their commits first
        self.node.record_contents(changed)
        for shard in changed:
            after = new.shards[shard]
            before = old.shards[shard] if old.shards else None
            if after.primary != self.boot:
                self.node.primary_since.pop(shard, None)
            elif before is None or before.primary != self.boot or after.epoch != before.epoch + 1:
                if before is not None and after.epoch > before.epoch + 1:
                    self.state.counters["epochs skipped"] += 1
                self.node.primary_since[shard] = new.version
        super()._change_roles(old, new, changed)
        for shard in changed:
            if self.boot in new.shards[shard].replicas and old.shards and self.boot not in old.shards[shard].replicas:
                self.node.joined_shards.append(shard)
            after = new.shards[shard]
            before = old.shards[shard] if old.shards else None
            if self.boot in after.learners or (before is not None and after.created_epoch > before.epoch):
                self._check_empty(shard)

    def _check_empty(self, shard: int) -> None:
        """Check that a backfill or a reset starts with nothing but kept entries of earlier epochs (SAFETY 20, 33).

        The whole copy is compared with that of the primary at the activation after the node has joined the set.
        """
        storage = self.state.storage
        records = [
            record
            for client in storage.sessions.clients()
            for record in storage.sessions.find(client).records.values()  # type: ignore[union-attr]
        ]
        left = storage.tails.collect((shard,), lambda _: 0)[shard]
        first = self.state.map.shards[shard].epoch << wire.COUNTER_BITS if shard in storage.kept else 0
        has_entries = any(version_of(entry) >= first for entry in storage.store.tables[shard].values())
        if has_entries or left or any(record.of_shards((shard,)) for record in records):
            raise Violation(
                "leftover-state", f"{self.node.name} kept old state of shard {shard}, which must start empty"
            )


class CheckedPeerFrames(PeerFrames):
    """Checks the read leases that a node grants, and records its commits before a refusal."""

    node: CheckedNode

    def _on_read_lease(self, source: Address, header: wire.Header, frame: bytes) -> None:
        before = len(self.state.outbox.frames)
        super()._on_read_lease(source, header, frame)
        for _, reply in self.state.outbox.frames[before:]:
            grant = read(ReadGrant, reply)
            groups = (self.node.primary.group_of[shard] for shard in grant.shards)
            until_ms = min(group.until_ms for group in groups if group)
            if self.state.now_ms + grant.duration_ms > until_ms + ROUNDING_MS:
                raise Violation(
                    "invalid-lease", f"{self.node.name} granted a read lease that outlasts its own lease (SAFETY 13)"
                )

    def _on_ack(self, source: Address, header: wire.Header, frame: bytes) -> None:
        if read(Ack, frame).refusals:
            self.node.record_commits()  # a refusal may deactivate the shard, so record its commits first
        super()._on_ack(source, header, frame)


class CheckedNode(MeteredNode):
    """A node that records the requests that it receives, and checks itself when it installs a map."""

    on_request_seen: Callable[[Address, CheckedNode, int, Request], None]
    """Called with (source, this node, client id, request) for each request."""
    record_commits: Callable[[], None]
    """Records what this node considers committed."""
    record_contents: Callable[[Sequence[int]], None]
    """Records the entries of shards that this node may be about to set aside."""
    fast_path_class = RandomFastPath
    installer_class = CheckedInstaller
    peer_frames_class = CheckedPeerFrames

    def __init__(self, name: str, boot: int, *args: Any, **kwargs: Any) -> None:
        self.fast_path_rng = random.Random(boot)
        self.withheld_share = self.fast_path_rng.choice(WITHHELD_SHARES)
        """The share of its frames that this node does not offer to the fast path."""
        super().__init__(name, boot, *args, **kwargs)
        self.primary_since: dict[int, int] = {}
        """Shard -> the map version since which this node has been its primary in every epoch."""
        self.joined_shards: list[int] = []
        """Shards of which this node has become an in-sync replica since it was last checked."""
        self.step_maps: list[ShardMap] = []
        """The maps that this node has had during its last step."""
        self.step_min_in_sync = self.state.settings.min_in_sync
        """The setting at the start of its last step, during which the manager may have raised it."""
        self.step_start_ms = 0
        """The cluster time at the start of its last step, during which the manager may have corrected it."""
        self.setbacks: list[tuple[int, int]] = []
        """The cluster time before and after each correction that has set it back."""
        self._frame_order: dict[int, int | None] = {}
        """`id` of a frame -> its position in this step's input; None if it arrived twice or waits for a newer map."""
        self._last_handled: dict[Address, int] = {}
        """Source -> position of the last request from that source that this step has handled."""

    def _create_roles(self) -> None:
        self.recording_history = RecordingHistory(self.state.settings.history_bytes, lambda: self.state.cluster_ms)
        self.state.storage.history = self.recording_history  # before the components take their references to it
        super()._create_roles()
        self.execution_order = ExecutionOrder(self.name, self.admission)
        assert isinstance(self.fast_path, RandomFastPath) and isinstance(self.installer, CheckedInstaller)
        assert isinstance(self.from_peers, CheckedPeerFrames)
        self.fast_path.node = self.installer.node = self.from_peers.node = self

    def step(
        self,
        frames: Sequence[tuple[Address, bytes]],
        now_ms: float,
        clock: Callable[[], float] = float,
        events: Sequence[Event] = (),
    ) -> list[tuple[Address, bytes]]:
        frames = list(frames)
        self.step_maps = [self.map]
        self.step_min_in_sync = self.state.settings.min_in_sync
        self._frame_order = {}
        self._last_handled = {}
        self.step_start_ms = self.state.clock.at(now_ms)
        self.recording_history.added_ms.clear()
        for place, (_, frame) in enumerate(frames):
            waits = wire.decode_header(frame).map_version > self.map.version
            self._frame_order[id(frame)] = None if waits or id(frame) in self._frame_order else place
        sent = super().step(frames, now_ms, clock, events)
        self.state.counters[NODE_STEPS] += 1
        corrected_ms = self.state.clock.at(now_ms)
        if 0 < corrected_ms < self.step_start_ms:
            self.setbacks.append((self.step_start_ms, corrected_ms))
        return sent

    def _end_quiet_step(self, kind: int | None) -> list[tuple[Address, bytes]]:
        self.state.counters[QUIET_STEPS] += 1
        self.state.counters[QUIET_WAL_COUNTERS[kind] if self.state.wal.exists else QUIET_COUNTERS[kind]] += 1
        return super()._end_quiet_step(kind)

    def record_request(self, source: Address, header: wire.Header, frame: bytes) -> None:
        """Record a request, and check that it does not overtake an earlier one on the same connection (SAFETY 24)."""
        self.on_request_seen(source, self, header.sender, read(Request, frame))
        place = self._frame_order.get(id(frame))
        if place is not None:
            if place < self._last_handled.get(source, 0):
                raise Violation("out-of-order", f"{self.name} handled two requests from one connection out of order")
            self._last_handled[source] = place

    def _on_request(self, source: Address, header: wire.Header, frame: bytes) -> None:
        self.record_request(source, header, frame)
        super()._on_request(source, header, frame)

    def check_batch_header(self, frame: bytes) -> None:
        """Check that the header of a batch names the map version under which its entries were written (SAFETY 3)."""
        if wire.decode_header(frame).map_version != self.map.version:
            return
        for part in read_parts(frame):
            if not isinstance(part, WritesPart | SuffixesPart):
                continue
            for shard, version in zip(part.shards, part.versions, strict=True):
                if wire.epoch_of(version) != self.map.shards[shard].epoch:
                    raise Violation(
                        "fencing",
                        f"{self.name} sent {version:#x} of shard {shard} under map {self.map.version}, "
                        "which has another epoch",
                    )

    def check_primary_term(self, shard: int) -> None:
        """Check that this node refuses requests routed by a map older than its current primary term (SAFETY 19)."""
        if self.primary.term_start[shard] < self.primary_since.get(shard, 0):
            raise Violation("fencing", f"{self.name} accepts routes to shard {shard} from before its primary term")


class RecordingRouting(Router):
    """Routing that records which call each operation of a batch belongs to."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.owners: dict[Batch, Sequence[Call]] = {}
        """Batch of writes -> the call of each operation."""

    def register(self, batch: Batch) -> None:
        super().register(batch)
        if batch.number:
            self.owners[batch] = list(batch.calls) if batch.call is None else [batch.call] * len(batch.keys)


class CheckedTimeouts(Timeouts):
    """Checks every attempt that is sent."""

    def register(self, link: Link, request: int, attempt: BatchAttempt, sent_ms: float, deadline_ms: float) -> None:
        super().register(link, request, attempt, sent_ms, deadline_ms)
        left = attempt.batch.remaining
        if left is not None and not left.issuperset(attempt.indices):
            # The caller may already have been told that the operation was not done.
            raise Violation(
                "failed-write-applied",
                f"a client resent an operation that has already finished (SAFETY 25): {attempt.batch.keys}",
            )


class CheckedClient(ClientCore):
    """A client core that records the calls of its batches and checks what it sends."""

    router_class = RecordingRouting
    timeouts_class = CheckedTimeouts
    router: RecordingRouting


__all__ = ["CheckedClient", "CheckedNode"]
