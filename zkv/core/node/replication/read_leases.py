"""Reads at a backup: leases from the primary, and what may be shown under them (SAFETY 13, 14).

A backup with a read lease for a shard answers a read itself if it knows that the version is committed. Otherwise it
sends the client to the primary. This is linearizable because a write is acknowledged only after this backup has applied
it: so no client has seen anything newer than the committed version that the backup holds.

An early acknowledgement (`ack="primary"`, SAFETY 27) does not wait for backups. So it is given only if no backup holds
a read lease: the primary has them returned first, and gives no new ones while writes are acknowledged early.

A read lease names shard and epoch, and lasts at most as long as the primary's own lease. After a member is dropped from
a set, the primary waits for the read leases that it gave to that member (SAFETY 15). A backup asks for read leases only
while clients read there.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Any, Final

from zkv.core.node.replication.primary import Primary
from zkv.core.node.serving.replies import Reply
from zkv.core.node.state import NodeState
from zkv.core.node.storage.entries import ABSENT, expires_ms_of, location_of, version_of
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import Address
from zkv.core.protocol.messages import ReadGrant, ReadLease, ReadRecall, ReadReturn

RENEW_AFTER_READ_MS: Final = 2000.0
"""How long after the last read at this backup its leases are renewed."""
TOKENS_LIMIT: Final = 64
EARLY_ACK_PAUSE_MS: Final = 1000.0
"""After a write with early acknowledgement, a primary gives no read leases for this long: the next one would have to
wait until they are returned."""
EXPIRY_MARGIN_MS: Final = 100
"""A backup shows no entry that expires this soon: its cluster time may be a little behind the primary's."""


class ReadLeases:
    """Both sides of the read leases of one node: those it holds as a backup, and those it gave as a primary."""

    def __init__(self, state: NodeState, primary: Primary) -> None:
        self.state = state
        self.primary = primary
        self._renew_until_ms = float("-inf")
        self._token = 0
        self._pending: dict[int, float] = {}
        """Request token -> when it was sent."""
        self._requested_ms: dict[int, float] = {}
        """primary -> when it was asked last."""
        self._held: dict[int, tuple[int, float]] = {}
        """shard -> (epoch, until when) of leases held here."""
        self._granted_until_ms: dict[int, float] = {}
        """member -> until when, drift included, it may hold a read lease from this node."""
        self._tokens: dict[int, int] = {}
        """member -> token of the newest read lease from this node."""
        self.early_ack_ms = float("-inf")
        """When a client last asked for an early acknowledgement."""

    # --- as a backup -----------------------------------------------------------------------------------------------

    def tick(self, primaries: Collection[int]) -> float:
        """While clients read here, ask the primaries of shards backed up here for leases. Return when this must run
        next."""
        state = self.state
        if state.now_ms >= self._renew_until_ms:
            return float("inf")
        interval_ms = state.settings.lease_ms / 5
        for primary in primaries:
            if state.now_ms - self._requested_ms.get(primary, float("-inf")) >= interval_ms:
                self._token += 1
                self._pending[self._token] = self._requested_ms[primary] = state.now_ms
                state.send(primary, ReadLease(self._token))
        while len(self._pending) > TOKENS_LIMIT:
            del self._pending[next(iter(self._pending))]
        return min((self._requested_ms[primary] + interval_ms for primary in primaries), default=float("inf"))

    def on_grant(self, leases: ReadGrant) -> None:
        """Take leases from a primary. They last from the moment the request was sent."""
        sent_ms = self._pending.pop(leases.token, None)
        if sent_ms is not None:
            until_ms = sent_ms + leases.duration_ms
            epochs = zip(leases.shards, leases.epochs, strict=True)
            self._held.update((shard, (epoch, until_ms)) for shard, epoch in epochs)

    def on_recall(self, route: Address, token: int) -> None:
        """Return a primary's leases, up to the one that answers request `token`, which may still be under way."""
        self._held.clear()  # also those of other primaries: the next request renews them
        self._pending = {asked: sent_ms for asked, sent_ms in self._pending.items() if asked > token}
        self.state.send(route, ReadReturn(token))

    def may_read(self, shard: int) -> bool:
        """Whether a read lease covers `shard` now; a newer epoch ends it."""
        epoch, until_ms = self._held.get(shard, (0, float("-inf")))
        entry = self.state.map.shards[shard]
        return self.state.now_ms < until_ms and entry.epoch == epoch and self.state.boot in entry.replicas

    def read(self, reply: Reply, keys: Sequence[Any], *, stale: bool = False) -> None:
        """Answer a GET_ANY with what is known to be committed. For the rest, send the client to the primary.

        `stale`: a GET_STALE, which needs no lease. It may show a committed value that was replaced elsewhere.
        """
        state, store = self.state, self.state.store
        if not stale:
            self._renew_until_ms = state.now_ms + RENEW_AFTER_READ_MS
        reply.versions, reply.values, reply.entries = [0] * len(keys), None, [ABSENT] * len(keys)
        first: dict[int, int] = {}
        # Only the primary expires entries (SAFETY 28). Without cluster time any entry may be about to expire.
        near_ms = state.cluster_ms + EXPIRY_MARGIN_MS if state.cluster_ms else float("inf")
        for position, (shard, key) in enumerate(zip(reply.shards, keys, strict=True)):
            entry = store.tables[shard].get(key, ABSENT)
            version, expires_ms = version_of(entry), expires_ms_of(entry)
            may_read = self.is_in_sync(shard) if stale else self.may_read(shard)
            is_shown = may_read and location_of(entry) is None and not 0 < expires_ms <= near_ms
            if is_shown and self.is_committed(shard, version, first):
                reply.versions[position], reply.entries[position] = version, entry
                state.counters["stale reads" if stale else "replica reads"] += 1
            else:
                reply.set_status(position, wire.MOVED)
        state.send_reply(reply)

    def is_in_sync(self, shard: int) -> bool:
        """Whether this node's copy of `shard` is in sync, by the map that it knows."""
        return self.state.boot in self.state.map.shards[shard].replicas

    def is_committed(self, shard: int, version: int, first: dict[int, int]) -> bool:
        """Whether this replica knows `version` to be committed under the present epoch (SAFETY 14).

        A version of an earlier epoch is committed if the activation's position covers it. One of this epoch is
        committed if the primary's stream has released every batch that may contain it. `first` caches, for one request,
        each primary's lowest counter not released. The primary itself knows its group's commit point. That says nothing
        of a shard that a member has refused under a newer epoch: the group went on without it (SAFETY 6).
        """
        if version <= self.state.store.committed[shard]:
            return True
        entry = self.state.map.shards[shard]
        if wire.epoch_of(version) != entry.epoch:
            return False
        if entry.primary == self.state.boot:
            group = self.primary.group_of[shard]
            if group is None or shard not in self.primary.active:
                return False
            return version <= self.primary.bases[shard] + group.committed
        if entry.primary not in first:
            first[entry.primary] = self.state.tails.lowest_counter(entry.primary)
        return version & wire.COUNTER_MASK < first[entry.primary]

    # --- as a primary ----------------------------------------------------------------------------------------------

    def grant(self, route: Address, sender: int, token: int) -> None:
        """Give a backup read leases for what is served here, for no longer than this node's own leases. It gets none
        while it may lack writes that were acknowledged early."""
        state = self.state
        if state.now_ms < self.early_ack_ms + EARLY_ACK_PAUSE_MS:
            return
        groups = [
            group
            for group in self.primary.groups
            if sender in group.backups and state.now_ms < group.until_ms and group.early_acked <= group.committed
        ]
        shards = sorted(shard for group in groups for shard in group.shards if shard in self.primary.active)
        if not shards:
            return
        lasting_ms = min(group.until_ms for group in groups) - state.now_ms
        until_ms = state.now_ms + lasting_ms * (1 + state.settings.drift_margin)
        self._granted_until_ms[sender] = max(until_ms, self._granted_until_ms.get(sender, float("-inf")))
        self._tokens[sender] = max(token, self._tokens.get(sender, 0))  # an older request may arrive again
        epochs = [state.map.shards[shard].epoch for shard in shards]
        state.send(route, ReadGrant(token, lasting_ms, shards, epochs))

    def has_backup_readers(self, shards: Iterable[int]) -> bool:
        """Whether a backup may be reading some of `shards`, so that no write of them may be acknowledged early."""
        return bool(self._granted_until_ms) and self.granted_until_ms(self._backups(shards)) > self.state.now_ms

    def recall(self, shards: Iterable[int]) -> None:
        """Recall the read leases that prevent an early acknowledgement."""
        state = self.state
        for peer in sorted(self._backups(shards)):
            if self._granted_until_ms.get(peer, float("-inf")) > state.now_ms:
                state.send(peer, ReadRecall(self._tokens[peer]))

    def on_return(self, sender: int, token: int) -> None:
        """Note that a backup has given up its read leases, up to the one with `token`."""
        if self._tokens.get(sender) == token and self._granted_until_ms.pop(sender, None) is not None:
            self.state.counters["read leases returned"] += 1

    def _backups(self, shards: Iterable[int]) -> set[int]:
        groups = {self.primary.group_of[shard] for shard in shards}
        return {peer for group in groups if group is not None for peer in group.backups}

    def granted_until_ms(self, members: Iterable[int]) -> float:
        """Until when any of `members` may hold a read lease from this node (-inf: none can)."""
        return max((self._granted_until_ms.get(boot, float("-inf")) for boot in members), default=float("-inf"))

    def forget(self, members: Iterable[int]) -> None:
        """Drop what is known of members that left the map."""
        for boot in members:
            self._granted_until_ms.pop(boot, None)
            self._tokens.pop(boot, None)
            self._requested_ms.pop(boot, None)
