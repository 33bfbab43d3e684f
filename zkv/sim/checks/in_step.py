"""Nodes and clients that are checked during a turn, for states that are gone at its end.

The checks are statements of docs/SAFETY.md that follow from one node's own knowledge.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Final

from zkv.core.client.batches import Attempt, Batch
from zkv.core.client.calls import Call
from zkv.core.client.client import ClientCore
from zkv.core.client.links import Link
from zkv.core.client.routing import Router
from zkv.core.client.sending import Sender
from zkv.core.node.fast_path import FastPath
from zkv.core.node.node import Node
from zkv.core.node.serving.watch_history import History
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import Address
from zkv.core.protocol.messages import Ack, ReadGrant, Request, WritesPart, read, read_parts
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import ShardMap
from zkv.linearizability import Violation
from zkv.sim.checks.lease_safety import ROUNDING_MS

if TYPE_CHECKING:
    from zkv.sim.checks.replies import ReplyChecker


class RecordingHistory(History):
    """A history that also keeps all that was added since the last look: one turn may add more than a history holds."""

    def __init__(self, limit_bytes: int) -> None:
        super().__init__(limit_bytes)
        self.added: list[WritesPart] = []

    def add(self, part: WritesPart, value_bytes: int) -> None:
        super().add(part, value_bytes)
        self.added.append(part)


FAST_PATH_COUNTERS: Final = {
    wire.REQUEST: "requests that went alone",
    wire.BATCH: "batches that went alone",
    wire.ACK: "acknowledgements that went alone",
}


class RandomFastPath(FastPath):
    """Opens the short way to only half of the frames, so that each run takes both ways."""

    node: CheckedNode

    def try_handle(self, source: Address, frame: bytes) -> bool:
        if self.node.fast_path_rng.random() < 0.5 or not super().try_handle(source, frame):
            return False
        self.state.counters[FAST_PATH_COUNTERS[frame[3]]] += 1
        if frame[3] == wire.REQUEST:
            self.node.record_request(source, wire.decode_header(frame), frame)
        return True


class CheckedNode(Node):
    """A node that reports the requests it gets, and checks itself when it learns a map."""

    reply_checker: ReplyChecker
    record_commits: Callable[[], None]
    """Notes what this node takes for committed."""
    fast_path_class = RandomFastPath

    def __init__(self, name: str, boot: int, *rest: Any, **named: Any) -> None:
        self.fast_path_rng = random.Random(boot)
        super().__init__(name, boot, *rest, **named)
        self.primary_since: dict[int, int] = {}
        """shard -> the map version from which on this node has been its primary in every epoch."""
        self.joined_shards: list[int] = []
        """Shards whose set it has joined since the last look."""
        self._frame_order: dict[int, int | None] = {}
        """id of a frame -> its place among those of this turn; None if it came twice, or waits for a newer map."""
        self._last_handled: dict[Address, int] = {}
        """Source -> place of its last request that this turn has handled."""

    def _create_roles(self, settings: ClusterSettings, shard_map: ShardMap) -> None:
        super()._create_roles(settings, shard_map)
        self.recording_history = self.state.history = RecordingHistory(settings.history_bytes)
        assert isinstance(self.fast_path, RandomFastPath)
        self.fast_path.node = self

    def step(
        self, frames: Iterable[tuple[Address, bytes]], now_ms: float, clock: Callable[[], float] = float
    ) -> list[tuple[Address, bytes]]:
        frames = list(frames)
        self._frame_order, self._last_handled = {}, {}
        for place, (_, frame) in enumerate(frames):
            waits = wire.decode_header(frame).map_version > self.map.version
            self._frame_order[id(frame)] = None if waits or id(frame) in self._frame_order else place
        return super().step(frames, now_ms, clock)

    def record_request(self, source: Address, header: wire.Header, frame: bytes) -> None:
        """Report a request. Check that it overtakes none of the same connection (SAFETY 24)."""
        self.reply_checker.record_request(source, self, header.sender, read(Request, frame))
        if (place := self._frame_order.get(id(frame))) is not None:
            if place < self._last_handled.get(source, 0):
                raise Violation(f"{self.name} handles a request before one that came earlier on the same connection")
            self._last_handled[source] = place

    def _on_read_lease(self, source: Address, header: wire.Header, frame: bytes) -> None:
        before = len(self.state.out)
        super()._on_read_lease(source, header, frame)
        for _, answer in self.state.out[before:]:
            grant = read(ReadGrant, answer)
            until_ms = min(group.until_ms for shard in grant.shards if (group := self.primary.group_of[shard]))
            if self.state.now_ms + grant.duration_ms > until_ms + ROUNDING_MS:
                raise Violation(f"{self.name} gives a read lease until after the end of its own (SAFETY 13)")

    def _on_request(self, source: Address, header: wire.Header, frame: bytes) -> None:
        self.record_request(source, header, frame)
        super()._on_request(source, header, frame)

    def _on_ack(self, source: Address, header: wire.Header, frame: bytes) -> None:
        if read(Ack, frame).refusals:
            self.record_commits()  # a refusal may end the shard's service: note first what is committed
        super()._on_ack(source, header, frame)

    def _change_roles(self, old: ShardMap, new: ShardMap, changed: Sequence[int]) -> None:
        self.record_commits()  # it may lose shards: note first what is committed
        for shard in changed:
            after, before = new.shards[shard], old.shards[shard] if old.shards else None
            if after.primary != self.boot:
                self.primary_since.pop(shard, None)
            elif before is None or before.primary != self.boot or after.epoch != before.epoch + 1:
                if before is not None and after.epoch > before.epoch + 1:
                    self.state.counters["epochs skipped"] += 1
                self.primary_since[shard] = new.version
        super()._change_roles(old, new, changed)
        for shard in changed:
            if self.boot in new.shards[shard].replicas and old.shards and self.boot not in old.shards[shard].replicas:
                self.joined_shards.append(shard)
            after, before = new.shards[shard], old.shards[shard] if old.shards else None
            if self.boot in after.learners or (before is not None and after.created_epoch > before.epoch):
                self._check_empty(shard)

    def _check_empty(self, shard: int) -> None:
        """Check that nothing is left of a shard when its fill or its new life begins: no entries, tails or session
        records (SAFETY 20, 33)."""
        local = self.state
        records = [
            record
            for client in local.sessions.clients()
            for record in local.sessions.find(client).records.values()  # type: ignore[union-attr]
        ]
        left = local.tails.collect((shard,), lambda _: 0)[shard]
        if local.store.tables[shard] or left or any(record.of_shards((shard,)) for record in records):
            raise Violation(f"{self.name} begins anew with shard {shard}, and has kept what it had of it")

    def check_batch_header(self, frame: bytes) -> None:
        """Check that the header of a batch names the map under which its entries were made (SAFETY 3)."""
        if wire.decode_header(frame).map_version != self.map.version:
            return
        for part in read_parts(frame):
            if not isinstance(part, WritesPart):
                continue
            for shard, version in zip(part.shards, part.versions, strict=True):
                if wire.epoch_of(version) != self.map.shards[shard].epoch:
                    raise Violation(f"{self.name} vouches by map {self.map.version} for {version:#x} of shard {shard}")

    def check_primary_term(self, shard: int) -> None:
        """Check that this node refuses routes older than its unbroken reign (SAFETY 19)."""
        if self.primary.term_start[shard] < self.primary_since.get(shard, 0):
            raise Violation(f"{self.name} takes its reign over shard {shard} for older than it is")


class RecordingRouting(Router):
    """Remembers the calls of the operations in a batch."""

    def __init__(self, *rest: Any, **named: Any) -> None:
        super().__init__(*rest, **named)
        self.owners: dict[Batch, Sequence[Call]] = {}
        """Batch of writes -> the call of each operation."""

    def register(self, batch: Batch) -> None:
        super().register(batch)
        if batch.number:
            self.owners[batch] = list(batch.calls) if batch.call is None else [batch.call] * len(batch.keys)


class CheckedSending(Sender):
    """Checks every try that leaves."""

    def register(self, link: Link, request: int, attempt: Attempt, sent_ms: float) -> None:
        super().register(link, request, attempt, sent_ms)
        left = attempt.batch.remaining
        if left is not None and not left.issuperset(attempt.indices):
            # Its caller may have been told that it is not done.
            raise Violation(f"a client sends an operation again that has ended (SAFETY 25): {attempt.batch.keys}")


class CheckedClient(ClientCore):
    """A client that remembers the calls of its batches, and checks what it sends."""

    router_class = RecordingRouting
    sender_class = CheckedSending
    router: RecordingRouting


__all__ = ["CheckedClient", "CheckedNode"]
