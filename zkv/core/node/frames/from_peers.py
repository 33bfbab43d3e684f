"""Decode the frames of other nodes, and pass each message to its component."""

from __future__ import annotations

from dataclasses import dataclass

from zkv.core.node.frames.intake import Handler
from zkv.core.node.memory.memory_limit import MemoryLimit
from zkv.core.node.replication.acks import AckHandler
from zkv.core.node.replication.backfill import Backfills
from zkv.core.node.replication.backup import Backup
from zkv.core.node.replication.lease_renewal import LeaseRenewal
from zkv.core.node.replication.read_leases import ReadLeases
from zkv.core.node.replication.takeover import Takeovers
from zkv.core.node.state import NodeState
from zkv.core.node.transactions.resolver import Resolver
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import MANAGER, Address
from zkv.core.protocol.messages import (
    Ack,
    DigestPull,
    Digests,
    Fence,
    Fenced,
    Grant,
    Lease,
    ReadGrant,
    ReadLease,
    ReadRecall,
    ReadReturn,
    Resolve,
    TailPull,
    Tails,
    Tally,
    TallyPull,
    read,
)


@dataclass
class PeerFrames:
    """The handlers for all frames of other nodes, except batches and maps."""

    state: NodeState
    backup: Backup
    acks: AckHandler
    lease_renewal: LeaseRenewal
    read_leases: ReadLeases
    takeovers: Takeovers
    backfills: Backfills
    resolver: Resolver
    memory: MemoryLimit

    def handlers(self) -> dict[int, Handler]:
        """Return the handler of each kind of frame."""
        return {
            wire.ACK: self._on_ack,
            wire.LEASE: self._on_lease,
            wire.CACHE_LEASE: self._on_cache_lease,
            wire.GRANT: self._on_grant,
            wire.TAIL_PULL: self._on_tail_pull,
            wire.TAILS: self._on_tails,
            wire.FENCE: self._on_fence,
            wire.FENCED: self._on_fenced,
            wire.READ_LEASE: self._on_read_lease,
            wire.READ_GRANT: self._on_read_grant,
            wire.READ_RECALL: self._on_read_recall,
            wire.READ_RETURN: self._on_read_return,
            wire.DIGEST_PULL: self._on_digest_pull,
            wire.DIGESTS: self._on_digests,
            wire.RESOLVE: self._on_resolve,
            wire.TALLY_PULL: self._on_tally_pull,
            wire.TALLY: self._on_tally,
            wire.HELLO_ACK: self._on_hello_ack,
        }

    def _on_ack(self, source: Address, header: wire.Header, frame: bytes) -> None:
        self.acks.primary.commits.require_map(header.map_version)
        if header.map_version > self.state.map.version:
            self.acks.primary.commits.record_newer_map(header.map_version)
        self.acks.on_ack(header.sender, read(Ack, frame))

    def _on_lease(self, source: Address, header: wire.Header, frame: bytes) -> None:
        self.lease_renewal.on_lease(source, header, read(Lease, frame), self.memory.spare_bytes_per_primary())

    def _on_cache_lease(self, source: Address, header: wire.Header, frame: bytes) -> None:
        """Handle a request for a grant from a primary whose clients may cache its keys (SAFETY 65)."""
        self.state.peers.cache_notices.record_notice()
        self._on_lease(source, header, frame)

    def _on_grant(self, source: Address, header: wire.Header, frame: bytes) -> None:
        self.lease_renewal.on_grant(header, read(Grant, frame))

    def _on_tail_pull(self, source: Address, header: wire.Header, frame: bytes) -> None:
        self.backup.on_tail_pull(source, header, read(TailPull, frame))

    def _on_tails(self, source: Address, header: wire.Header, frame: bytes) -> None:
        for tail in read(Tails, frame).tails:
            self.takeovers.on_tail(header.sender, tail)

    def _on_fence(self, source: Address, header: wire.Header, frame: bytes) -> None:
        self.backup.on_fence(source, read(Fence, frame))

    def _on_fenced(self, source: Address, header: wire.Header, frame: bytes) -> None:
        self.takeovers.on_fenced(header.sender, *read(Fenced, frame))

    def _on_read_lease(self, source: Address, header: wire.Header, frame: bytes) -> None:
        (token,) = read(ReadLease, frame)
        self.read_leases.grant(source, header.sender, token)

    def _on_read_grant(self, source: Address, header: wire.Header, frame: bytes) -> None:
        leases = read(ReadGrant, frame)
        most_ms = 2.0 * self.state.settings.lease_ms  # at most `lease_ms`, apart from rounding
        if leases.duration_ms > most_ms and header.map_version != self.state.map.version:
            return  # the sender's map may have other timers
        wire.real(leases.duration_ms, most_ms)  # raises `Malformed` if the lease is longer
        self.read_leases.on_grant(leases)

    def _on_read_recall(self, source: Address, header: wire.Header, frame: bytes) -> None:
        self.read_leases.on_recall(source, *read(ReadRecall, frame))

    def _on_read_return(self, source: Address, header: wire.Header, frame: bytes) -> None:
        self.read_leases.on_return(header.sender, *read(ReadReturn, frame))

    def _on_digest_pull(self, source: Address, header: wire.Header, frame: bytes) -> None:
        self.backup.catch_up.on_pull(source, header.sender, read(DigestPull, frame))

    def _on_digests(self, source: Address, header: wire.Header, frame: bytes) -> None:
        self.backfills.on_digests(header.sender, read(Digests, frame))

    def _on_resolve(self, source: Address, header: wire.Header, frame: bytes) -> None:
        self.resolver.on_frame(read(Resolve, frame), header, is_from_manager=source == MANAGER)

    def _on_tally_pull(self, source: Address, header: wire.Header, frame: bytes) -> None:
        pull = read(TallyPull, frame)
        quota = self.memory.policies.quotas.get(pull.namespace)
        if quota:
            self.state.outbox.send(source, quota.answer(pull))

    def _on_tally(self, source: Address, header: wire.Header, frame: bytes) -> None:
        tally = read(Tally, frame)
        quota = self.memory.policies.quotas.get(tally.namespace)
        if quota and header.map_version == self.state.map.version:
            quota.tallies.record(header.sender, tally)

    def _on_hello_ack(self, source: Address, header: wire.Header, frame: bytes) -> None:
        """Ignore the reply of a peer that was asked for its direct port and has none."""
