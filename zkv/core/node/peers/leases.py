"""Track the leases that let a primary serve on its own and tell its successor how long to wait (SAFETY 11, 12, 15).

`LeaseRenewal` requests and grants leases, and this module records them. Before `Primary` sends a reply, it checks that
they cover the time at which the request was executed. A grant that arrives after its own expiry therefore still counts
for the requests that were executed before that expiry.

A primary requests a *grant* from every peer to which it replicates. A grant applies to all shards that the two share,
and carries the grantor's map version. It covers a shard only if the grantor knew the shard's latest change and the
holder's map is at least as new as the grantor's. Once a grantor knows of a takeover, its grants to the former primary
therefore stop covering that shard but still cover the others.

The holder measures a lease from the time it sent the request, and the grantor from the later time of its reply, so the
lease expires at the holder first. Both clocks keep running during sleep, and their rates may differ by at most the
drift margin (SAFETY 29).

See Gray & Cheriton, "Leases" (SOSP 1989). Leases come from the replicas rather than a master, as in Spanner and in
Moraru et al., "Paxos Quorum Leases" (SoCC 2014).
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

MAX_PENDING_REQUESTS: Final = 64
"""Maximum number of pending requests per peer. Beyond it, every second request is forgotten and its reply is ignored.
The oldest is kept, so that some replies count however late they arrive.
"""
MAX_FUTURE_GRANTS: Final = 8
"""Maximum number of grants kept from a peer whose map is newer than this node's."""


class PeerLease:
    """The lease that this node holds from one peer."""

    __slots__ = (
        "confirmed_ms",
        "expiry_ms",
        "future_grants",
        "pending",
        "replied_ms",
        "requested_ms",
        "version",
        "waiting_since_ms",
    )

    def __init__(self) -> None:
        self.pending: dict[int, float] = {}
        """Request token -> send time."""
        self.requested_ms = float("-inf")
        self.confirmed_ms = float("-inf")
        """The send time of the newest request that got a reply."""
        self.waiting_since_ms = float("inf")
        """The send time of the oldest pending request after that one."""
        self.replied_ms = float("-inf")
        """When the last reply arrived."""
        self.expiry_ms = float("-inf")
        self.version = -1
        """The grantor's map version in the current grant, or -1 if there is none."""
        self.future_grants: list[tuple[int, float]] = []
        """(map version, expiry) of grants given under newer maps. Each takes effect when this node has its map."""


class Leases:
    """The holder's side: the grants received from all peers."""

    __slots__ = ("_longer_since", "_peers", "_shortest_ms", "_token", "lease_ms")

    def __init__(self, lease_ms: float) -> None:
        self.lease_ms = self._shortest_ms = lease_ms
        self._longer_since = 0
        """The map version with which `lease_ms` last grew. Older grants last only `_shortest_ms`."""
        self._peers: dict[int, PeerLease] = {}
        self._token = 0

    def set_duration(self, lease_ms: float, version: int) -> None:
        """Take the duration of leases from the map `version`.

        A shorter one also applies to earlier grants, which would otherwise keep those under newer maps from counting.
        """
        excess_ms = self.lease_ms - lease_ms
        if excess_ms > 0:
            for lease in self._peers.values():
                lease.expiry_ms -= excess_ms
                lease.future_grants = [(granted, expiry_ms - excess_ms) for granted, expiry_ms in lease.future_grants]
        elif excess_ms < 0:
            self._longer_since = version
        self.lease_ms = lease_ms
        self._shortest_ms = min(lease_ms, self._shortest_ms)

    def record_request(self, peer: int, now_ms: float) -> int:
        """Record that a request is being sent to `peer`, and return its token."""
        lease = self._peers.setdefault(peer, PeerLease())
        self._token += 1
        lease.pending[self._token] = lease.requested_ms = now_ms
        lease.waiting_since_ms = min(lease.waiting_since_ms, now_ms)
        if len(lease.pending) > MAX_PENDING_REQUESTS:
            for token in list(lease.pending)[1::2]:  # thin them out, but keep the oldest
                del lease.pending[token]
        return self._token

    def requested_ms(self, peer: int) -> float:
        """Return when the last request was sent to `peer`, or -inf if none was."""
        lease = self._peers.get(peer)
        return lease.requested_ms if lease else float("-inf")

    def renew_soon(self, changed: int) -> None:
        """Make a request due at once for each peer whose grant predates map version `changed`. Used by takeovers."""
        for lease in self._peers.values():
            if lease.version < changed:
                lease.requested_ms = float("-inf")

    def confirmed_ms(self, peer: int) -> float:
        """Return the send time of the newest request to which `peer` has replied, or -inf if there is none."""
        lease = self._peers.get(peer)
        return lease.confirmed_ms if lease else float("-inf")

    def waiting_since_ms(self, peer: int) -> float:
        """Return since when a reply from `peer` has been outstanding, or inf if none is."""
        lease = self._peers.get(peer)
        return lease.waiting_since_ms if lease else float("inf")

    def record_reply(self, peer: int, now_ms: float) -> None:
        """Record that a grant of `peer` has arrived, however late."""
        self._peers[peer].replied_ms = now_ms

    def silent_since(self, since_ms: float) -> set[int]:
        """Return the peers that have owed a reply since a time, and have sent none."""
        return {peer for peer, lease in self._peers.items() if max(lease.waiting_since_ms, lease.replied_ms) < since_ms}

    def record_grant(self, peer: int, token: int, grantor_version: int, own_version: int) -> bool:
        """Record a grant. Return False if it matches no pending request."""
        lease = self._peers.get(peer)
        if lease is None:
            return False
        sent_ms = lease.pending.pop(token, None)
        if sent_ms is None:
            return False
        lease.confirmed_ms = max(lease.confirmed_ms, sent_ms)
        lease.waiting_since_ms = min(
            (ms for ms in lease.pending.values() if ms > lease.confirmed_ms), default=float("inf")
        )
        expiry_ms = sent_ms + self._duration_ms(grantor_version)
        # A grant that is not usable yet must not replace one that is.
        lease.future_grants.append((grantor_version, expiry_ms))
        self._apply_grants(lease, own_version)
        del lease.future_grants[:-MAX_FUTURE_GRANTS]
        return True

    def _duration_ms(self, grantor_version: int) -> float:
        """Return how long a grant lasts that was given under this map version (SAFETY 11)."""
        return self.lease_ms if grantor_version >= self._longer_since else self._shortest_ms

    def on_map_installed(self, own_version: int) -> None:
        """Put into effect the grants given under maps up to `own_version`, which this node has just installed."""
        for lease in self._peers.values():
            self._apply_grants(lease, own_version)

    def _apply_grants(self, lease: PeerLease, own_version: int) -> None:
        """Take the longest-lasting grant that is usable under map `own_version`, and keep those of newer maps."""
        waiting = []
        for version, expiry_ms in lease.future_grants:
            if not self.is_usable(version, own_version):
                waiting.append((version, expiry_ms))
            elif (expiry_ms, version) > (lease.expiry_ms, lease.version):
                lease.version = version
                lease.expiry_ms = expiry_ms
        lease.future_grants = waiting

    def is_usable(self, grantor_version: int, own_version: int) -> bool:
        """Return whether a grant is usable: the holder's map must be at least as new as the grantor's (SAFETY 12)."""
        return grantor_version <= own_version

    def until_ms(self, peers: Iterable[int], changed: int) -> float:
        """Return the time until which all `peers` cover a shard that last changed at map version `changed`.

        Return -inf if some peer has given no grant since it learned of that change. Return inf if `peers` is empty,
        because then no other replica could take over.
        """
        until = float("inf")
        for peer in peers:
            lease = self._peers.get(peer)
            if lease is None or lease.version < changed:
                return float("-inf")
            until = min(until, lease.expiry_ms)
        return until

    def forget(self, peers: Iterable[int]) -> None:
        """Forget peers that have left the map."""
        for peer in peers:
            self._peers.pop(peer, None)


class LeaseGrants:
    """The grantor's side: the grants given, which determine how long this node waits as a new primary (SAFETY 15)."""

    __slots__ = ("_grants", "_since", "_wait_from")

    def __init__(self) -> None:
        self._grants: dict[int, float] = {}
        """Peer -> when this node last gave it a grant."""
        self._since: dict[int, float] = {}
        """Shard -> when this node learned that it is an in-sync replica."""
        self._wait_from: dict[int, float] = {}
        """Shard -> when this node last gave a grant to a former primary before it learned of the successor."""

    def record_grant(self, peer: int, now_ms: float) -> None:
        """Record that a grant is being given to `peer`."""
        self._grants[peer] = now_ms

    def granted_ms(self, peer: int) -> float:
        """Return when `peer` was last given a grant, or -inf if it never was."""
        return self._grants.get(peer, float("-inf"))

    def on_joined(self, shard: int, now_ms: float) -> None:
        """Record that this node has become an in-sync replica of `shard`."""
        self._since[shard] = now_ms

    def on_primary_changed(self, shard: int, former: int) -> None:
        """Record that `former` is no longer the primary of `shard`, so that later grants to it do not cover the
        shard.
        """
        self._wait_from[shard] = max(self._wait_from.get(shard, float("-inf")), self.granted_ms(former))

    def on_left(self, shard: int) -> None:
        """Forget a shard of which this node is no longer a replica."""
        self._since.pop(shard, None)
        self._wait_from.pop(shard, None)

    def wait_from_ms(self, shard: int) -> float:
        """Return the time from which a new primary of `shard` must wait one lease duration plus the drift margin."""
        return max(self._wait_from.get(shard, float("-inf")), self._since.get(shard, float("-inf")))

    def forget(self, peers: Iterable[int]) -> None:
        """Forget peers that have left the map."""
        for peer in peers:
            self._grants.pop(peer, None)
