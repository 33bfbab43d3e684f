"""Define the mutations of replication, leases, takeovers and watches."""

from __future__ import annotations

from typing import Any

from tests.mutations.registry import mutation
from tests.simulator.faults import random_reconfig
from tests.simulator.patch import Patch, overridden
from zkv.core import operations
from zkv.core.manager.shards import reconfigure
from zkv.core.manager.shards.primary_reports import PrimaryReports
from zkv.core.node.frames.from_peers import PeerFrames
from zkv.core.node.node import Node
from zkv.core.node.peers.leases import LeaseGrants, Leases
from zkv.core.node.peers.streams import InStream, OutStream
from zkv.core.node.reconfiguration import map_installer
from zkv.core.node.replication.backup import Backup
from zkv.core.node.replication.commits import Commits
from zkv.core.node.replication.primary import Primary
from zkv.core.node.replication.read_leases import ReadLeases
from zkv.core.node.replication.takeover import Takeover, Takeovers
from zkv.core.node.requests.replies import PendingReply
from zkv.core.node.serving.executor import Executor
from zkv.core.node.serving.fast_path.reads import FastReads
from zkv.core.node.serving.fast_path.replication import FastReplication
from zkv.core.node.storage.watch_history import History, Track
from zkv.core.node.waits.watch import Poll, Watches
from zkv.core.protocol import wire
from zkv.core.shardmap import ShardMap


def take_writes_for_committed(patch: Patch, method: str) -> None:
    """Make a method of the node's fast path run as if all writes to its shard were committed."""
    patch.set_within((FastReads, method), FastReads, "_are_committed", lambda *_: True)


@mutation
def rule_01_learners_promoted_before_backfill(patch: Patch) -> None:
    """The manager promotes learners to in-sync replicas before their backfill is reported complete."""

    def on_delta(self: PrimaryReports, delta: Any, map: ShardMap) -> None:
        original(self, delta, map)
        for number in delta.shards:
            self.backfilled[number] = set(map.shards[number].learners)

    original = patch.set(PrimaryReports, "on_delta", on_delta)


@mutation
def rule_01_wait_list_forgotten(patch: Patch) -> None:
    """The manager leaves the wait list of every map entry empty."""
    for module in (reconfigure, random_reconfig):
        patch.set(module, "wait_list", lambda *args, **kwargs: ())


@mutation
def rule_03_stale_epochs_accepted(patch: Patch) -> None:
    """A backup accepts entries whose epoch is older than the one that it knows."""
    patch.set(Backup, "_filter_by_epoch", lambda self, stream, sender, seq, shards, versions: list(range(len(shards))))


@mutation
def rule_05_commit_on_one_ack(patch: Patch) -> None:
    """A primary commits a write as soon as one backup has acknowledged it."""

    def acked_by_any(self: Commits, streams: list[OutStream], seqs: list[int]) -> bool:
        return any(stream.acked >= seq for stream, seq in zip(streams, seqs, strict=True))

    patch.set(Commits, "_acked_by_all", acked_by_any)


@mutation
def rule_06_refusal_not_counted(patch: Patch) -> None:
    """A backup does not report refusals, so its cumulative acknowledgement covers the refused entries."""
    patch.set(Backup, "refusals", lambda self, stream: [])


@mutation
def rule_06_unsent_entries_not_orphaned(patch: Patch) -> None:
    """After a refusal, a primary orphans the entries that it has sent, but not those of the current step."""
    patch.set(Primary, "_orphan_tail", lambda self, shards: self.state.storage.orphan_tails(shards))


@mutation
def rule_07_gaps_accepted(patch: Patch) -> None:
    """A backup accepts a batch although earlier batches are missing."""

    def in_order(self: Backup, stream: InStream, seq: int) -> bool:
        newer = seq > stream.received
        stream.received = max(stream.received, seq)
        return newer

    patch.set(Backup, "_in_order", in_order)


@mutation
def rule_08_reads_before_commit(patch: Patch) -> None:
    """A read returns uncommitted writes."""
    patch.set_within((Executor, "execute"), Primary, "depend_on_versions", lambda self, waits, shown: None)


@mutation
def rule_08_multi_shard_scans_before_commit(patch: Patch) -> None:
    """A multi-shard scan returns uncommitted writes."""
    patch.set(Primary, "depend_on_groups", lambda self, waits, shards: None)


@mutation
def rule_11_leases_never_expire(patch: Patch) -> None:
    """A primary's leases never expire."""

    def duration_ms(self: Leases, grantor_version: int) -> float:
        return 1e9 if grantor_version >= self._longer_since else self._shortest_ms

    patch.set(Leases, "_duration_ms", duration_ms)


@mutation
def rule_11_lease_starts_when_grant_arrives(patch: Patch) -> None:
    """A primary starts a lease when the grant arrives, instead of when it sent the request."""
    original = patch.set(PeerFrames, "_on_grant", None)

    def on_grant(self: PeerFrames, source: Any, header: wire.Header, frame: bytes) -> None:
        lease = self.state.peers.leases._peers.get(header.sender)
        if lease is not None:
            lease.pending = dict.fromkeys(lease.pending, self.state.now_ms)
        original(self, source, header, frame)

    patch.set(PeerFrames, "_on_grant", on_grant)


@mutation
def rule_12_grants_ignore_map_versions(patch: Patch) -> None:
    """A primary uses a grant regardless of the map versions of the two nodes."""
    patch.set(Leases, "is_usable", lambda self, grantor_version, own_version: True)


@mutation
def rule_13_read_leases_not_waited_for(patch: Patch) -> None:
    """A primary does not wait for the read lease of a removed backup to expire."""
    patch.set(ReadLeases, "granted_until_ms", lambda self, members: float("-inf"))


@mutation
def rule_13_newer_epoch_keeps_lease(patch: Patch) -> None:
    """A backup serves reads under a lease that has expired or belongs to an earlier epoch."""
    patch.set(ReadLeases, "may_read", lambda self, shard: shard in self._held)


@mutation
def rule_14_replica_shows_uncommitted(patch: Patch) -> None:
    """A replica read returns uncommitted writes."""
    patch.set(ReadLeases, "is_committed", lambda self, shard, version, first: True)


@mutation
def rule_15_no_wait(patch: Patch) -> None:
    """A new primary does not wait for the former primary's lease to expire."""
    patch.set(Takeovers, "_is_wait_over", lambda self, takeover: True)


@mutation
def rule_15_wait_too_short(patch: Patch) -> None:
    """A new primary waits for only three quarters of a lease."""

    def wait_until_ms(self: Takeovers, shard: int) -> float:
        return self.state.peers.grants.wait_from_ms(shard) + 0.75 * self.state.longest_timers.lease_ms

    patch.set(Takeovers, "wait_until_ms", wait_until_ms)


@mutation
def rule_15_last_grant_forgotten(patch: Patch) -> None:
    """A new primary forgets when it last granted a lease to the former primary."""
    patch.set(LeaseGrants, "on_primary_changed", lambda self, shard, former: None)


@mutation
def rule_15_wait_ignores_grants_of_others(patch: Patch) -> None:
    """A new primary waits only from its last grant, although others may have granted leases until it was in sync."""
    patch.set(LeaseGrants, "wait_from_ms", lambda self, shard: self._wait_from.get(shard, float("-inf")))


@mutation
def rule_16_longest_tail_not_adopted(patch: Patch) -> None:
    """A new primary keeps its own tail, although another replica has a longer one."""

    def reconcile(self: Takeovers, takeover: Takeover) -> None:
        takeover.resent = {}

    patch.set(Takeovers, "reconcile", reconcile)


@mutation
def rule_16_adopted_tail_not_resent(patch: Patch) -> None:
    """A new primary adopts the longest tail, but does not send it to the replicas that lack it."""

    def send_lacking(self: Takeovers) -> None:
        for items in self._resend.values():
            for shard, _, _ in items:
                self.running[shard].resent = {}
        self._resend.clear()

    patch.set(Takeovers, "_send_lacking", send_lacking)


@mutation
def rule_18_demotion_says_not_done(patch: Patch) -> None:
    """A demoted primary reports uncommitted writes as not done, although their outcome is unknown."""

    def set_status(self: PendingReply, position: int, status: int) -> None:
        original(self, position, wire.MOVED)

    original = patch.set_within((PendingReply, "demote"), PendingReply, "set_status", set_status)


@mutation
def rule_19_primary_term_spans_skipped_epochs(patch: Patch) -> None:
    """A primary that skips an epoch assumes that its primary term includes that epoch."""
    patch.set(map_installer, "_is_next_epoch", lambda before, after: after.epoch > before.epoch)


@mutation
def rule_06_stale_reads_of_refused_entries(patch: Patch) -> None:
    """A primary applies the commit point of a group to a shard whose entries a backup has refused."""

    def is_committed(self: ReadLeases, shard: int, version: int, first: dict[int, int]) -> Any:
        with overridden(self.primary, "active", self.primary.active | self.primary.fenced):
            return original(self, shard, version, first)

    original = patch.set(ReadLeases, "is_committed", is_committed)


@mutation
def rule_09_conditions_ignored(patch: Patch) -> None:
    """A compare-and-swap ignores the expected version."""
    patch.set_item(operations.EVALUATIONS, operations.PUT_IF_VERSION, operations.EVALUATIONS[operations.PUT])


@mutation
def rule_09_conditions_ignore_earlier_operations(patch: Patch) -> None:
    """An operation does not see the effects of earlier operations in the same request."""
    original: Any = patch.set(
        Executor, "_current_entry", lambda self, shard, key, fresh: original(self, shard, key, {})
    )


@mutation
def rule_09_removals_not_replicated(patch: Patch) -> None:
    """Expiries and evictions are not replicated."""
    patch.set_within((Primary, "remove"), Primary, "write", lambda self, waits, part: self.state.storage.apply(part))


@mutation
def watch_history_not_stored_by_learner(patch: Patch) -> None:
    """A learner claims to have the history from before its backfill, but stores none of those events."""
    original = patch.set(History, "inherit", None)
    patch.set(History, "inherit", lambda self, shard, floor, events: original(self, shard, floor, ()))


@mutation
def watch_token_passes_commit_point(patch: Patch) -> None:
    """A watch token points to the newest entry, even if that is uncommitted."""
    original = patch.set(Watches, "_send_reply", None)

    def send_reply(self: Watches, poll: Poll) -> None:
        positions = self.state.storage.store.positions
        reply = poll.reply
        reply.versions = [
            max(version, positions[shard]) for version, shard in zip(reply.versions, reply.shards, strict=True)
        ]
        original(self, poll)

    patch.set(Watches, "_send_reply", send_reply)


@mutation
def watch_repeats_last_event(patch: Patch) -> None:
    """A watch repeats the last event in its next reply."""
    original = patch.set(Track, "after", None)
    patch.set(Track, "after", lambda self, version: original(self, version - 1))


@mutation
def rule_07_streams_restarted(patch: Patch) -> None:
    """A node without data restarts its streams when it receives a map that does not follow its own."""
    original = patch.set(Node, "_install_map", None)

    def install_map(self: Node, new: ShardMap, *args: Any) -> None:
        holds = any(self.boot in entry.replicas for entry in self.installer.held.values())
        if 0 < self.map.version < new.version and not new.follows(self.map) and not holds:
            self._reset(self.state.settings, new.cluster)
            self.state.peers.outgoing = {}
            self.state.peers.incoming = {}
        original(self, new, *args)

    patch.set(Node, "_install_map", install_map)


@mutation
def rule_11_old_lease_requests_forgotten(patch: Patch) -> None:
    """A primary remembers only its last two lease requests, so it ignores grants that arrive late."""
    original = patch.set(Leases, "record_request", None)

    def record_request(self: Leases, peer: int, now_ms: float) -> int:
        token = int(original(self, peer, now_ms))
        pending = self._peers[peer].pending
        for old in list(pending)[:-2]:
            del pending[old]
        return token

    patch.set(Leases, "record_request", record_request)


@mutation
def rule_08_fast_path_reads_before_commit(patch: Patch) -> None:
    """A get on the fast path returns uncommitted writes."""
    take_writes_for_committed(patch, "try_get")


@mutation
def rule_07_fast_path_accepts_gaps(patch: Patch) -> None:
    """A backup accepts a write on the fast path although the preceding batch is missing."""
    original = patch.set(FastReplication, "try_batch", None)

    def try_batch(self: FastReplication, source: Any, sender: int, frame: bytes) -> bool:
        stream = self.state.peers.incoming.get(sender)
        (seq, _) = wire.STREAM.unpack_from(frame, wire.HEADER.size)
        if stream is None or seq <= stream.received:
            return bool(original(self, source, sender, frame))
        received = stream.received
        stream.received = seq - 1
        accepted = bool(original(self, source, sender, frame))
        if not accepted:
            stream.received = received
        return accepted

    patch.set(FastReplication, "try_batch", try_batch)
