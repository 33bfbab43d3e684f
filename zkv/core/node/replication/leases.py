"""Leases between peers: they let a primary answer alone, and tell its successor how long to wait (SAFETY 11, 12, 15).

`Node` asks for leases and grants them, this module remembers them, and `Primary` checks them before a request is
executed and again before its answer leaves.

A primary asks every peer it replicates to for a *grant*. A grant covers all shards of the pair at once and carries the
grantor's map version: it counts for a shard only if the grantor knew the shard's latest change, and if the holder's map
is at least as new as the grantor's. So the grants of a member that knows of a takeover no longer cover that shard for
the former primary, but still cover the other shards that they share.

The holder measures a lease from the sending of its request, the grantor from its later answer. So the lease ends at the
holder first. Both clocks count sleep; their rates may differ within the stated margin (SAFETY 29).

Source: Gray & Cheriton, "Leases" (SOSP 1989); leases from the replicas instead of a master as in Spanner's and Moraru
et al.'s "Paxos Quorum Leases" (SoCC 2014).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

MAX_PENDING_REQUESTS: Final = 64
"""Remembered requests to one peer. Beyond this every second one is forgotten, and its answer ignored. The oldest is
kept, so that some answers count however late they arrive."""
MAX_FUTURE_GRANTS: Final = 8
"""Grants kept for each peer whose map is newer than this node's."""


class PeerLease:
    """What one peer has granted to this node."""

    __slots__ = ("confirmed_ms", "expiry_ms", "future_grants", "pending", "requested_ms", "version", "waiting_since_ms")

    def __init__(self) -> None:
        self.pending: dict[int, float] = {}
        """Request token -> when it was sent."""
        self.requested_ms = float("-inf")
        self.confirmed_ms = float("-inf")
        """When the newest request was sent that was answered."""
        self.waiting_since_ms = float("inf")
        """When the oldest request after that was sent."""
        self.expiry_ms = float("-inf")
        self.version = -1
        """Map version of the grantor in the grant that counts now."""
        self.future_grants: list[tuple[int, float]] = []
        """(map version, expiry) of grants under newer maps than this node's: they count once it has these."""


class Leases:
    """The holder's side: grants from all peers, and until when they cover a shard."""

    __slots__ = ("_peers", "_token", "lease_ms")

    def __init__(self, lease_ms: float) -> None:
        self.lease_ms = lease_ms
        self._peers: dict[int, PeerLease] = {}
        self._token = 0

    def record_request(self, peer: int, now_ms: float) -> int:
        """Note that a request is sent to `peer` now, and return its token."""
        lease = self._peers.setdefault(peer, PeerLease())
        self._token += 1
        lease.pending[self._token] = lease.requested_ms = now_ms
        lease.waiting_since_ms = min(lease.waiting_since_ms, now_ms)
        if len(lease.pending) > MAX_PENDING_REQUESTS:
            for token in list(lease.pending)[1::2]:
                del lease.pending[token]
        return self._token

    def requested_ms(self, peer: int) -> float:
        """When `peer` was last asked (-inf: never)."""
        lease = self._peers.get(peer)
        return lease.requested_ms if lease else float("-inf")

    def renew_soon(self, changed: int) -> None:
        """Have peers asked at once whose grant does not know map version `changed`, because a takeover needs it."""
        for lease in self._peers.values():
            if lease.version < changed:
                lease.requested_ms = float("-inf")

    def confirmed_ms(self, peer: int) -> float:
        """When the newest request was sent that `peer` has answered (-inf: none)."""
        lease = self._peers.get(peer)
        return lease.confirmed_ms if lease else float("-inf")

    def waiting_since_ms(self, peer: int) -> float:
        """Since when `peer` owes an answer (inf: it owes none)."""
        lease = self._peers.get(peer)
        return lease.waiting_since_ms if lease else float("inf")

    def drop_lapsed(self, now_ms: float) -> int:
        """Forget expired grants, as if there had never been any. Return their number. They will be requested again."""
        lapsed = [lease for lease in self._peers.values() if lease.version >= 0 and lease.expiry_ms <= now_ms]
        for lease in lapsed:
            lease.version = -1
        return len(lapsed)

    def record_grant(self, peer: int, token: int, grantor_version: int, own_version: int) -> bool:
        """Take a grant. Return False if it answers no known request."""
        lease = self._peers.get(peer)
        sent_ms = lease.pending.pop(token, None) if lease else None
        if lease is None or sent_ms is None:
            return False
        lease.confirmed_ms = max(lease.confirmed_ms, sent_ms)
        lease.waiting_since_ms = min(
            (ms for ms in lease.pending.values() if ms > lease.confirmed_ms), default=float("inf")
        )
        # A grant that does not count yet must not replace one that does.
        lease.future_grants.append((grantor_version, sent_ms + self.lease_ms))
        self._apply_grants(lease, own_version)
        del lease.future_grants[:-MAX_FUTURE_GRANTS]
        return True

    def on_map_installed(self, own_version: int) -> None:
        """This node has map `own_version` now: count grants under maps up to it."""
        for lease in self._peers.values():
            self._apply_grants(lease, own_version)

    def _apply_grants(self, lease: PeerLease, own_version: int) -> None:
        waiting = []
        for version, expiry_ms in lease.future_grants:
            if not self.is_usable(version, own_version):
                waiting.append((version, expiry_ms))
            elif (expiry_ms, version) > (lease.expiry_ms, lease.version):
                lease.version, lease.expiry_ms = version, expiry_ms
        lease.future_grants = waiting

    def is_usable(self, grantor_version: int, own_version: int) -> bool:
        """The holder's map must be at least as new as the grantor's (SAFETY 12)."""
        return grantor_version <= own_version

    def until_ms(self, peers: Iterable[int], changed: int) -> float:
        """Until when all `peers` cover a shard whose latest change was at map version `changed`.

        -inf where one of them has not granted, or granted without knowing that change; inf where `peers` is empty:
        no other member exists that could take over.
        """
        until = float("inf")
        for peer in peers:
            lease = self._peers.get(peer)
            if lease is None or lease.version < changed:
                return float("-inf")
            until = min(until, lease.expiry_ms)
        return until

    def forget(self, peers: Iterable[int]) -> None:
        """Drop what is known of peers that left the map."""
        for peer in peers:
            self._peers.pop(peer, None)


class LeaseGrants:
    """The grantor's side: the grants given, and how long this node must wait as a new primary (SAFETY 15)."""

    __slots__ = ("_grants", "_since", "_wait_from")

    def __init__(self) -> None:
        self._grants: dict[int, float] = {}
        """peer -> when this node last gave it a grant."""
        self._since: dict[int, float] = {}
        """shard -> when this node learned that it is in sync."""
        self._wait_from: dict[int, float] = {}
        """shard -> when a former primary last got a grant here before this node learned of its successor."""

    def record_grant(self, peer: int, now_ms: float) -> None:
        """Note that a grant is given to `peer` now."""
        self._grants[peer] = now_ms

    def granted_ms(self, peer: int) -> float:
        """When `peer` was last given a grant (-inf: never)."""
        return self._grants.get(peer, float("-inf"))

    def on_joined(self, shard: int, now_ms: float) -> None:
        """Note that this node is now in sync for `shard`."""
        self._since[shard] = now_ms

    def on_primary_changed(self, shard: int, former: int) -> None:
        """Note that `former` is no longer the primary: later grants to it do not count for this shard."""
        self._wait_from[shard] = max(self._wait_from.get(shard, float("-inf")), self.granted_ms(former))

    def on_left(self, shard: int) -> None:
        """Forget a shard whose set this node has left."""
        self._since.pop(shard, None)
        self._wait_from.pop(shard, None)

    def wait_from_ms(self, shard: int) -> float:
        """The moment from which a new primary waits for a lease plus the margin."""
        return max(self._wait_from.get(shard, float("-inf")), self._since.get(shard, float("-inf")))

    def forget(self, peers: Iterable[int]) -> None:
        """Drop what is known of peers that left the map."""
        for peer in peers:
            self._grants.pop(peer, None)
