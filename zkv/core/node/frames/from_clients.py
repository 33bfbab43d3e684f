"""Reply to the frames of clients and monitors that are not requests."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from zkv.core.node.cluster.introductions import Introductions
from zkv.core.node.cluster.map_sync import MapSync
from zkv.core.node.frames.intake import Handler
from zkv.core.node.measurements.latency_stats import REPORTED_USERS
from zkv.core.node.memory.memory_limit import MemoryLimit
from zkv.core.node.reconfiguration.idle_mode import IdleMode
from zkv.core.node.replication.primary import Primary
from zkv.core.node.reports.reporter import UsageReporter
from zkv.core.node.serving.deduplication import Deduplicator
from zkv.core.node.state import NodeState
from zkv.core.node.transactions.resolver import Resolver
from zkv.core.node.waits.watch import Watches
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import Address
from zkv.core.protocol.messages import (
    ClientHello,
    DirectPort,
    Hello,
    HelloAck,
    Status,
    StatusPull,
    read,
    released_watermark,
)

DirectOffer = Callable[[bytes, object, float], DirectPort | None]
"""Takes the route, the body and the time of a HELLO. Returns the reply if the HELLO asks for the direct listener."""


@dataclass
class ClientFrames:
    """The handlers for HELLO, STATUS_PULL, and the first frames of a process that takes this node for a manager."""

    state: NodeState
    map_sync: MapSync
    introductions: Introductions
    idle_mode: IdleMode
    primary: Primary
    deduplicator: Deduplicator
    watches: Watches
    resolver: Resolver
    usage: UsageReporter
    memory: MemoryLimit
    offer_direct: DirectOffer | None

    def handlers(self) -> dict[int, Handler]:
        """Return the handler of each kind of frame."""
        for_manager = dict.fromkeys((wire.LEADER_PULL, wire.JOIN, wire.ADMIN), self.introductions.on_request)
        return {wire.HELLO: self._on_hello, wire.STATUS_PULL: self._on_status_pull, **for_manager}

    def _on_hello(self, source: Address, header: wire.Header, frame: bytes) -> None:
        """Reply to a client's HELLO with this node's clock, in which the client expresses deadlines (SAFETY 26)."""
        (sent,) = read(Hello, frame)
        if type(sent) is dict and tuple(sent) == ClientHello._fields:
            self.introductions.on_request(source, header, frame)
            return
        # A HELLO may also be a release, which lets the replicas forget results of the client's writes (SAFETY 24).
        watermark = released_watermark(sent)
        if watermark is not None and self.deduplicator.release(source, header.sender, watermark):
            self.idle_mode.on_client_activity()
        offer = None
        if self.offer_direct is not None and isinstance(source, bytes):
            offer = self.offer_direct(source, sent, self.state.now_ms)
        self.state.outbox.send(source, offer or HelloAck(sent, int(self.state.now_ms), self.state.name))

    def _on_status_pull(self, source: Address, header: wire.Header, frame: bytes) -> None:
        """Reply with the statistics that are too large for heartbeats. This does not end idle mode."""
        state = self.state
        (census_age_ms,) = read(StatusPull, frame)
        if self.map_sync.pull_limiter.take(source, state.now_ms):  # a source that asks too often gets no reply
            behind = [
                stream
                for peer, stream in state.peers.outgoing.items()
                if stream.unacked and peer in state.peers.backups
            ]
            waiting = {
                "lag_bytes": sum(stream.bytes for stream in behind),
                "lag_ms": max((state.now_ms - stream.progress_ms for stream in behind), default=0.0),
                "active_shards": sorted(self.primary.active),
                "thin_shards": self.primary.thin_shards,
                "lasting_bytes": self.memory.lasting_bytes(),
                "refused": state.stats.refused,
                "watches": self.watches.waiting,
                "watch_events": sum(len(track.events) for track in state.storage.history.tracks.values()),
                "clock_ms": state.now_ms,
                "committed_transactions": state.stats.commits,
                "conflicts": state.stats.conflicts,
                "denied": dict(state.stats.refusals.counts.most_common(REPORTED_USERS)),
                "largest_partitions": state.storage.store.index.largest_partitions(self.primary.active),
                "top": None if census_age_ms is None else self.usage.report(census_age_ms),
                **self.resolver.report(),
            }
            state.outbox.send(source, Status(state.stats.latency.report(state.now_ms) | waiting))
