"""Planted bugs: each breaks one rule of docs/SAFETY.md, in the way a plausible mistake would, and must be caught.

A plant is a function that takes a `Patch` and replaces methods of the production classes for the length of a run. If
the simulator found nothing with a planted bug, it would prove nothing to find nothing without.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from inspect import getsource
from textwrap import dedent
from typing import Any, Final

from zkv.core import operations
from zkv.core.client import failure_outcome
from zkv.core.client.calls import Batch
from zkv.core.client.links import Link
from zkv.core.client.routing import Router
from zkv.core.manager.cluster_clock import ClusterClock
from zkv.core.manager.effects import Persist, Publish
from zkv.core.manager.frame_handler import FrameHandler
from zkv.core.manager.manager import Manager
from zkv.core.manager.membership import admission
from zkv.core.manager.membership.foreign_nodes import ForeignNodes
from zkv.core.manager.membership.probes import Probes
from zkv.core.manager.shards import lost_shards, reconfigure
from zkv.core.manager.shards.disk_rejoin import DiskRejoin
from zkv.core.manager.shards.primary_reports import PrimaryReports
from zkv.core.manager.state.election import Election
from zkv.core.manager.state.leadership import Leadership
from zkv.core.node import map_installer
from zkv.core.node.cluster_clock import ClusterClock as Clock
from zkv.core.node.fast_path import FastPath
from zkv.core.node.map_installer import MapInstaller
from zkv.core.node.node import Node
from zkv.core.node.replication import backfill_reuse
from zkv.core.node.replication.backfill import Backfill, Backfills
from zkv.core.node.replication.backup import Backup
from zkv.core.node.replication.groups import Group
from zkv.core.node.replication.leases import LeaseGrants, Leases
from zkv.core.node.replication.primary import Primary
from zkv.core.node.replication.read_leases import ReadLeases
from zkv.core.node.replication.streams import InStream
from zkv.core.node.replication.tails import Tails
from zkv.core.node.replication.takeover import Takeover, Takeovers
from zkv.core.node.serving import scan
from zkv.core.node.serving.admission import Admission
from zkv.core.node.serving.deduplication import Deduplicator
from zkv.core.node.serving.executor import Executor
from zkv.core.node.serving.replies import Reply
from zkv.core.node.serving.scan import ShardScan
from zkv.core.node.serving.sessions import Session, Sessions
from zkv.core.node.serving.watch import Poll, Watches
from zkv.core.node.serving.watch_history import History, Track
from zkv.core.node.storage.entries import is_live
from zkv.core.node.storage.expiration import Expiration
from zkv.core.node.storage.storage import Storage
from zkv.core.node.storage.store import Store
from zkv.core.node.storage.timing_wheel import TimingWheel
from zkv.core.node.storage.tombstone_gc import TombstoneCollector
from zkv.core.node.wal.port import WalPort
from zkv.core.protocol import wire
from zkv.core.shardmap import ShardMap
from zkv.dump import load_batches
from zkv.dump.load_batches import Batches
from zkv.dump.snapshots import SnapshotWriter
from zkv.sim.faults import random_reconfig


class Patch:
    """Replaces attributes and puts them back."""

    def __init__(self) -> None:
        self.replaced: list[tuple[Any, str, Any]] = []
        """(class or module, name, what was there), in order."""
        self._items: list[tuple[dict[Any, Any], Any, Any]] = []

    def set(self, owner: Any, name: str, value: Any) -> Any:
        """Replace `owner.name`, of a class or a module; returns what was there."""
        former = owner.__dict__[name]
        self.replaced.append((owner, name, former))
        setattr(owner, name, value)
        return former

    def edit(self, owner: Any, name: str, old: str, new: str) -> None:
        """Replace `old`, which stands once in the source of the function `owner.name`, by `new`."""
        function = owner.__dict__[name]
        source = dedent(getsource(function))
        assert source.count(old) == 1, f"{old!r} stands {source.count(old)} times in {function.__qualname__}"
        made: dict[str, Any] = {}
        # The names of the module are those of the function, and annotations are not evaluated there.
        exec(f"from __future__ import annotations\n{source.replace(old, new)}", function.__globals__, made)
        self.set(owner, name, made[name])

    def set_item(self, table: dict[Any, Any], key: Any, value: Any) -> None:
        """Replace an entry of a table."""
        self._items.append((table, key, table[key]))
        table[key] = value

    def undo(self) -> None:
        """Put everything back."""
        for owner, name, former in reversed(self.replaced):
            setattr(owner, name, former)
        for table, key, item in reversed(self._items):
            table[key] = item


Mutation = Callable[[Patch], None]
MUTATIONS: Final[dict[str, Mutation]] = {}


def mutation(function: Mutation) -> Mutation:
    """Register a plant under its name, with dashes."""
    MUTATIONS[function.__name__.replace("_", "-")] = function
    return function


REQUIRED_VARIANT: Final[dict[str, str]] = {}
"""Plant -> the only kind of campaign that can catch it."""


def _for_variant(variant: str) -> Callable[[Mutation], Mutation]:
    def register(function: Mutation) -> Mutation:
        REQUIRED_VARIANT[function.__name__.replace("_", "-")] = variant
        return mutation(function)

    return register


dump_mutation, disk_mutation, standby_mutation = map(_for_variant, ("dumps", "disks", "standbys"))


@contextmanager
def mutated(name: str) -> Iterator[None]:
    """Run with one bug in place. Raises KeyError for an unknown name."""
    patch = Patch()
    MUTATIONS[name](patch)
    try:
        yield
    finally:
        patch.undo()


@mutation
def rule_01_named_learners_join(patch: Patch) -> None:
    """The manager takes learners for members of the set before they were reported filled."""
    patch.edit(
        PrimaryReports,
        "on_delta",
        "self.backfilled.pop(number, None)",
        "self.backfilled[number] = set(map.shards[number].learners)",
    )


@mutation
def rule_01_wait_list_forgotten(patch: Patch) -> None:
    """The wait list of every entry is empty."""
    for module in (reconfigure, random_reconfig):
        patch.set(module, "wait_list", lambda *rest, **named: ())


@mutation
def rule_03_stale_epochs_accepted(patch: Patch) -> None:
    """A backup takes entries of an epoch below the one it knows."""
    patch.edit(Backup, "_filter_by_epoch", "self._is_current_primary(sender, shard, wire.epoch_of(version))", "True")


@mutation
def rule_05_commit_on_one_ack(patch: Patch) -> None:
    """A write commits when the first member has acknowledged it."""
    patch.edit(Primary, "_acked_by_all", "return all(", "return any(")


@mutation
def rule_06_refusal_not_counted(patch: Patch) -> None:
    """A backup forgets to say that it refused: its cumulative acknowledgement covers the refused entry."""
    patch.set(Backup, "refusals", lambda self, stream: [])


@mutation
def rule_06_entries_of_the_turn_not_stranded(patch: Patch) -> None:
    """After a refusal a primary puts aside what it has sent of the shard, but not what it made in the same turn."""
    patch.edit(Primary, "fence", "self.flush()", "pass")


@mutation
def rule_07_gaps_accepted(patch: Patch) -> None:
    """A backup takes batches in any order."""

    def in_order(self: Backup, stream: InStream, seq: int) -> bool:
        newer = seq > stream.received
        stream.received = max(stream.received, seq)
        return newer

    patch.set(Backup, "_in_order", in_order)


@mutation
def rule_08_reads_before_commit(patch: Patch) -> None:
    """A read shows what is applied, committed or not."""
    patch.set(Executor, "_depend_on_versions", lambda self, waits, shards, shown: None)


@mutation
def rule_08_surveys_before_commit(patch: Patch) -> None:
    """A survey shows what is applied, committed or not."""
    patch.set(Primary, "depend_on_groups", lambda self, waits, shards: None)


@mutation
def rule_11_leases_never_expire(patch: Patch) -> None:
    """A primary trusts a grant for ever."""
    patch.edit(Leases, "record_grant", "sent_ms + self.lease_ms", "sent_ms + 1e9")


@mutation
def rule_11_leases_from_their_arrival(patch: Patch) -> None:
    """A primary counts its lease from the arrival of the grant, not from the sending of the request."""
    former = patch.set(Node, "_on_grant", None)

    def on_grant(self: Node, source: Any, header: wire.Header, frame: bytes) -> None:
        lease = self.state.peers.leases._peers.get(header.sender)
        if lease is not None:
            lease.pending = dict.fromkeys(lease.pending, self.state.now_ms)
        former(self, source, header, frame)

    patch.set(Node, "_on_grant", on_grant)


@mutation
def rule_12_grants_count_for_all(patch: Patch) -> None:
    """A grant counts whatever map versions the two sides have."""
    patch.set(Leases, "is_usable", lambda self, grantor_version, own_version: True)


@mutation
def rule_13_read_leases_not_waited_for(patch: Patch) -> None:
    """A primary drops a member without waiting for the read lease it gave to it."""
    patch.set(ReadLeases, "granted_until_ms", lambda self, members: float("-inf"))


@mutation
def rule_13_newer_epoch_keeps_lease(patch: Patch) -> None:
    """A backup goes on reading under a lease of an earlier epoch, or after its end."""
    patch.set(ReadLeases, "may_read", lambda self, shard: shard in self._held)


@mutation
def rule_14_replica_shows_uncommitted(patch: Patch) -> None:
    """A backup shows what it holds, committed or not."""
    patch.set(ReadLeases, "is_committed", lambda self, shard, version, first: True)


@mutation
def rule_15_no_wait(patch: Patch) -> None:
    """A new primary does not wait for the old one's lease."""
    patch.set(Takeovers, "_is_wait_over", lambda self, takeover: True)


@mutation
def rule_15_wait_too_short(patch: Patch) -> None:
    """A new primary waits a quarter of a lease too little."""
    patch.edit(Takeovers, "wait_until_ms", "(1 + settings.drift_margin)", "0.75")


@mutation
def rule_15_last_grant_forgotten(patch: Patch) -> None:
    """A successor forgets when it last granted to the former primary."""
    patch.set(LeaseGrants, "on_primary_changed", lambda self, shard, former: None)


@mutation
def rule_15_waits_from_its_last_grant_alone(patch: Patch) -> None:
    """A successor does not count from when it learned that it is in sync. Others may have granted for longer before."""
    patch.set(LeaseGrants, "wait_from_ms", lambda self, shard: self._wait_from.get(shard, float("-inf")))


@mutation
def rule_16_longest_tail_not_adopted(patch: Patch) -> None:
    """A new primary keeps its own tail, though another member's is longer."""

    def reconcile(self: Takeovers, takeover: Takeover) -> None:
        takeover.resent = {}

    patch.set(Takeovers, "reconcile", reconcile)


@mutation
def rule_16_lacking_not_resent(patch: Patch) -> None:
    """A new primary adopts the longest tail, but does not send it to members who lack it."""

    def send_lacking(self: Takeovers) -> None:
        for items in self._resend.values():
            for shard, _, _ in items:
                self.running[shard].resent = {}
        self._resend.clear()

    patch.set(Takeovers, "_send_lacking", send_lacking)


@mutation
def rule_18_demotion_says_not_done(patch: Patch) -> None:
    """Held replies of a lost shard are answered "not done here"."""
    patch.edit(Reply, "demote", "wire.MAYBE", "wire.MOVED")


@mutation
def rule_19_reigns_over_skipped_epochs(patch: Patch) -> None:
    """A primary that skips an epoch believes that it was primary in that epoch, too."""
    patch.edit(MapInstaller, "_change_roles", "after.epoch == before.epoch + 1", "after.epoch > before.epoch")


@mutation
def rule_20_fills_onto_what_is_there(patch: Patch) -> None:
    """A learner keeps what it had of the shard from an earlier membership, or from a fill that was broken off."""

    def forget(self: Storage, shards: Any) -> None:
        for shard in shards:
            if self._context.boot not in self._context.map.shards[shard].learners:
                self.store.clear(shard)

    patch.set(Storage, "clear_shards", forget)


@mutation
def rule_20_sessions_kept(patch: Patch) -> None:
    """A learner forgets the entries it had, but its sessions still say that they were made."""
    patch.set(Sessions, "forget", lambda self, shards: None)


@mutation
def rule_20_tails_kept(patch: Patch) -> None:
    """A learner forgets the entries it had, and still offers their tail to a successor."""
    patch.set(Tails, "forget", lambda self, shards: None)


@mutation
def rule_20_shards_that_left_count_as_sent(patch: Patch) -> None:
    """A shard that leaves a group during a fill, and comes back to it, is not sent again."""
    patch.set(Backfill, "remove_shards", lambda self, shards: None)


@mutation
def rule_20_tombstones_dropped_while_filling(patch: Patch) -> None:
    """A primary drops tombstones although a learner of the shard does not have them yet."""
    former = patch.set(TombstoneCollector, "drop", None)

    def drop(self: TombstoneCollector, **named: Any) -> None:
        learners = {group: group.learners for group in self.primary.groups}
        for group in learners:
            group.learners = ()
        former(self, **named)
        for group, filling in learners.items():
            group.learners = filling

    patch.set(TombstoneCollector, "drop", drop)


@mutation
def rule_21_chunks_overwrite_newer(patch: Patch) -> None:
    """Fills send a shard as it was when its turn came, and chunks overwrite newer entries that batches have brought."""
    now = "table = self.state.storage.store.tables[backfill.shard]"
    when = "backfill.learner, backfill.shard, self.state.map.shards[backfill.shard].epoch"
    then = f"table = vars(self).setdefault(({when}), dict(self.state.storage.store.tables[backfill.shard]))"
    patch.edit(Backfills, "_next_entries_batch", now, then)
    patch.edit(Store, "apply_chunk", "version_of(table.get(key, ABSENT)) < version", "True")


@mutation
def rule_22_reported_before_it_has_all(patch: Patch) -> None:
    """A learner counts as filled once everything was sent to it."""

    def promote(self: Backfills, fill: Backfill) -> None:
        if fill.all_sent and not fill.reported:
            fill.joined = fill.reported = True
            self.primary.join(fill.group, fill.learner)
            self._report(fill)

    patch.set(Backfills, "_promote", promote)


@mutation
def rule_22_reported_before_the_commit_point(patch: Patch) -> None:
    """A learner is reported once it has its chunks, though it lacks writes that were committed without it."""
    patch.set(Backfills, "is_caught_up", lambda self, fill, acked: True)


@mutation
def rule_22_stale_reports_count(patch: Patch) -> None:
    """The manager counts reports of an earlier epoch."""
    patch.edit(PrimaryReports, "record_backfilled", "shard.epoch == epoch and ", "")


@mutation
def rule_22_filled_learners_not_required(patch: Patch) -> None:
    """Writes commit without the learner that was reported filled."""
    patch.set(Group, "join", lambda self, learner: None)


@mutation
def rule_22_filled_only_when_nothing_is_under_way(patch: Patch) -> None:
    """A learner counts as filled once it has acknowledged every batch sent, which never happens under load."""

    def has_all(self: Backfills, fill: Backfill, acked: int) -> bool:
        return acked >= self.state.peers.stream_to(fill.learner).last_seq

    patch.set(Backfills, "is_caught_up", has_all)


@mutation
def rule_23_sessions_not_filled(patch: Patch) -> None:
    """A fill copies the entries without the sessions: the new holder does not recognise retries."""
    patch.set(Backfills, "_next_sessions_batch", lambda self, fill: None)


@mutation
def rule_24_sessions_not_replicated(patch: Patch) -> None:
    """Only the primary remembers what it has executed."""

    def remember(self: Sessions, client: int, batch: int, watermark: int, *rest: Any) -> None:
        self.open(client, watermark, 0.0)

    patch.set(Sessions, "remember", remember)


@mutation
def rule_24_record_blanked(patch: Patch) -> None:
    """A demoted primary overwrites the columns of a held reply, which are also the session's record."""
    patch.edit(Reply, "demote", "self.versions = list(self.versions)", "pass")


@mutation
def rule_24_watermark_ignored(patch: Patch) -> None:
    """Operations below the watermark are executed, such as late tries of finished batches."""
    patch.edit(Session, "advance", "self.watermark = watermark", "pass")


@mutation
def misses_of_former_reigns_count(patch: Patch) -> None:
    """The answer of a failed condition still counts after another primary has done an operation that precedes it."""
    patch.edit(Deduplicator, "replay_result", "stored_result.version < after", "after >= 2**64")


@mutation
def rule_24_any_miss_counts(patch: Patch) -> None:
    """A client takes "missing" from any of its tries."""
    patch.set(Batch, "is_latest", lambda self, index, attempt: True)

    def forget(self: Deduplicator, *rest: Any) -> None:
        """The primary does not remember failures."""

    patch.set(Deduplicator, "remember_failures", forget)


@mutation
def rule_25_duplicates_denied(patch: Patch) -> None:
    """A duplicate of a write that waits for its commit gets a definite refusal."""
    patch.edit(Deduplicator, "open_session", "session, wire.MAYBE", "session, wire.NOT_READY")


@mutation
def rule_25_turned_away_and_done_later(patch: Patch) -> None:
    """A write that a busy node has refused is done when a duplicate of the request arrives."""
    patch.edit(Admission, "_refuse_attempt", "session.record(request.batch).attempt = reply.attempt", "pass")


@mutation
def rule_25_timeouts_reported_as_not_done(patch: Patch) -> None:
    """A client reports a write as not done when there was only no answer."""
    patch.set(failure_outcome, "in_doubt", lambda batch, under_way: frozenset())


@mutation
def rule_25_new_identity_for_retries(patch: Patch) -> None:
    """A client retries under a new batch number."""
    former = patch.set(Router, "retry", None)

    def retry(self: Router, batch: Batch, indices: Any) -> None:
        if batch.number and batch.attempts:
            self.open_writes.pop(batch.number, None)
            self._batches += 1
            batch.number = self._batches
            self.open_writes[batch.number] = batch
        former(self, batch, indices)

    patch.set(Router, "retry", retry)


@mutation
def rule_27_copies_not_counted_again(patch: Patch) -> None:
    """A write is acknowledged although there are too few copies by then."""
    patch.edit(Primary, "_send_reply", " and not (reply.writes and self.is_under_replicated(answered))", "")


@mutation
def rule_27_early_writes_read(patch: Patch) -> None:
    """A write that was acknowledged early counts as committed for readers, too."""
    patch.edit(Executor, "execute", "group.early_acked = counter", "group.early_acked = group.committed = counter")


@mutation
def rule_27_backups_read_beside_early_writes(patch: Patch) -> None:
    """Backups go on reading under their leases while writes are acknowledged early."""
    patch.set(ReadLeases, "has_backup_readers", lambda self, shards: False)
    former = patch.set(ReadLeases, "grant", None)

    def grant(self: ReadLeases, *rest: Any) -> None:
        self.early_ack_ms = float("-inf")
        for group in self.primary.groups:
            group.early_acked = 0
        former(self, *rest)

    patch.set(ReadLeases, "grant", grant)


@mutation
def rule_06_stale_reads_of_refused_entries(patch: Patch) -> None:
    """A primary takes the commit point of a group for that of a shard which a member refused."""
    patch.edit(
        ReadLeases, "is_committed", "not in self.primary.active", "not in self.primary.active | self.primary.fenced"
    )


@mutation
def rule_09_conditions_not_looked_at(patch: Patch) -> None:
    """A put ignores its condition on the version."""
    patch.set_item(operations.EVALUATIONS, operations.PUT_IF_VERSION, operations.EVALUATIONS[operations.PUT])


@mutation
def rule_09_conditions_looked_at_before_the_batch(patch: Patch) -> None:
    """Operations of a request see the state before the request, not what earlier ones in it did."""
    patch.edit(Executor, "_current_entry", "fresh.get(key) or ", "")


@mutation
def rule_24_results_not_replicated(patch: Patch) -> None:
    """Backups learn what was written, and not what it returned."""
    former = patch.set(Primary, "replicate", None)
    patch.set(Primary, "replicate", lambda self, waits, part: former(self, waits, part._replace(results=None)))


@mutation
def rule_24_results_lost_in_takeovers(patch: Patch) -> None:
    """A node that adopts a tail forgets what its writes returned."""
    former = patch.set(Storage, "_remember_adopted", None)
    patch.set(Storage, "_remember_adopted", lambda self, shard, row: former(self, shard, row._replace(result=None)))


@mutation
def rule_24_reads_overtaken_by_their_own_writes(patch: Patch) -> None:
    """A read is done again although a later write of the same call is done."""
    patch.set(Deduplicator, "find_overtaken", lambda self, request, record, count: set())
    patch.set(Deduplicator, "remember_overtaken", lambda self, reply, request, overtaken: None)


@mutation
def rule_24_batches_of_one_call_not_in_order(patch: Patch) -> None:
    """The batches of a call whose operations have an order are sent together, and retried separately."""
    patch.edit(Router, "_route_own_batches", "last is None or not ordered", "True")


@mutation
def scans_by_place(patch: Patch) -> None:
    """A page ends at a position in the table, and the next begins there."""

    former = patch.set(ShardScan, "page", None)

    def page(self: ShardScan, table: dict[Any, Any], cursor: int, cluster_ms: int, *most: Any) -> Any:
        if self.mode == wire.SCAN_FROZEN:
            return former(self, table, cursor, cluster_ms, *most)
        keys = [key for key, entry in table.items() if is_live(entry, cluster_ms)]
        last = cursor + scan.PAGE_KEYS
        return (
            keys[cursor:last],
            [table[key] for key in keys[cursor:last]],
            last if last < len(keys) else None,
            len(keys),
        )

    patch.set(ShardScan, "page", page)


@mutation
def rule_09_removals_not_replicated(patch: Patch) -> None:
    """Expiries and evictions are not replicated."""
    patch.edit(Primary, "remove", "self.replicate({}, part)", "pass")


@mutation
def rule_28_expiries_lost_in_takeovers(patch: Patch) -> None:
    """A node that adopts a tail forgets when its entries expire."""
    patch.edit(Store, "adopt", "row.expires_ms", "0")


@mutation
def rule_28_expiries_lost_in_fills(patch: Patch) -> None:
    """Filled copies never expire."""
    former = patch.set(Store, "apply_chunk", None)

    def fill(self: Store, shard: int, keys: Any, versions: Any, values: Any, expiries: Any) -> list[int]:
        return list(former(self, shard, keys, versions, values, [0] * len(keys)))

    patch.set(Store, "apply_chunk", fill)


@mutation
def rule_28_own_clocks(patch: Patch) -> None:
    """Each node takes its own clock for cluster time."""
    patch.set(Clock, "at", lambda self, now_ms: int(now_ms))


@mutation
def rule_28_the_wall_clock_counts(patch: Patch) -> None:
    """A manager that starts again takes cluster time from the wall clock, and nodes believe it at once."""

    def settle(self: ClusterClock, now_ms: float, wall_ms: float, living: Any) -> str:
        self._offset_ms = wall_ms - now_ms
        return "the wall clock"

    def learn(self: Clock, cluster_ms: float, now_ms: float) -> None:
        if cluster_ms:
            self._offset_ms = cluster_ms - now_ms

    patch.set(ClusterClock, "resolve", settle)
    patch.set(Clock, "record_reply", learn)


@mutation
def rule_28_due_entries_forgotten_in_takeovers(patch: Patch) -> None:
    """What had expired at a backup before it became primary is never deleted."""
    patch.set(TimingWheel, "unpark", lambda self, shard: None)


@mutation
def rule_28_operations_do_not_look(patch: Patch) -> None:
    """Operations show expired entries until they are deleted."""
    patch.set(Expiration, "expire_on_access", lambda self, shards, keys: None)


@mutation
def watches_told_before_commit(patch: Patch) -> None:
    """Watches report events before their commit."""
    patch.set(Watches, "committed", lambda self, shard: self.state.storage.store.positions[shard])


@mutation
def watches_not_told_of_adopted_tails(patch: Patch) -> None:
    """What a takeover adopts is missing in the history."""
    patch.edit(Storage, "adopt", "self.history.add(part, 0)", "pass")


@mutation
def watches_believe_in_any_history(patch: Patch) -> None:
    """A watch goes on although the history does not reach back to its token."""
    patch.set(History, "floor", lambda self, shard: 0)


@mutation
def watches_inherit_nothing(patch: Patch) -> None:
    """A filled learner claims to know the earlier history, and was sent nothing of it."""
    former = patch.set(History, "inherit", None)
    patch.set(History, "inherit", lambda self, shard, floor, events: former(self, shard, floor, ()))


@mutation
def watches_inherit_before_they_subscribe(patch: Patch) -> None:
    """The history sent to a learner names the epoch of the moment of sending, not the one that it was made for."""
    former = patch.set(Backfills, "_iter_history", None)

    def past(self: Backfills, shards: list[int], epochs: list[int]) -> Iterator[bytes]:
        batches = former(self, shards, epochs)
        while True:
            epochs[:] = [self.state.map.shards[shard].epoch for shard in shards]
            if (batch := next(batches, None)) is None:
                return
            yield batch

    patch.set(Backfills, "_iter_history", past)


@mutation
def watches_tokens_run_ahead(patch: Patch) -> None:
    """A token names the newest entry, committed or not."""
    former = patch.set(Watches, "_send_reply", None)

    def answer(self: Watches, poll: Poll) -> None:
        positions, reply = self.state.storage.store.positions, poll.reply
        reply.versions = [
            max(version, positions[shard]) for version, shard in zip(reply.versions, reply.shards, strict=True)
        ]
        former(self, poll)

    patch.set(Watches, "_send_reply", answer)


@mutation
def watches_told_twice(patch: Patch) -> None:
    """An event is reported again with the next answer."""
    former = patch.set(Track, "after", None)
    patch.set(Track, "after", lambda self, version: former(self, version - 1))


@mutation
def rule_30_told_before_durable(patch: Patch) -> None:
    """The manager publishes a change before it is durable."""
    former = patch.set(Manager, "step", None)

    def step(self: Manager, *rest: Any) -> list[Any]:
        effects = former(self, *rest)
        return sorted(effects, key=lambda effect: (isinstance(effect, Persist), not isinstance(effect, Publish)))

    patch.set(Manager, "step", step)


@mutation
def members_kept_apart_for_changes_of_others(patch: Patch) -> None:
    """A member that knows a change which the manager has lost is refused, whatever the change was about."""
    patch.set(ForeignNodes, "may_still_adopt", lambda self, boot, now_ms: False)


@mutation
def rule_32_forwarders_taken_for_nodes(patch: Patch) -> None:
    """A port that refuses connections proves a death, even if it is a forwarder's."""
    patch.edit(Probes, "request", "member.owns_port and member.stack", "True")


@mutation
def rule_33_former_life_kept(patch: Patch) -> None:
    """A member keeps its data of a shard that was created anew since."""
    patch.edit(map_installer, "_must_clear_copy", " or after.created_epoch > before.epoch", "")


@mutation
def rule_33_reset_on_silence(patch: Patch) -> None:
    """Lost shards are created anew although a node that has the data is only silent."""
    patch.set(lost_shards, "is_proven_lost", lambda *rest: True)


@mutation
def stranded_tails_forgotten(patch: Patch) -> None:
    """A member lets its sender's commit point release entries of a shard whose epoch has changed (SAFETY 17)."""
    patch.set(Storage, "orphan_tails", lambda self, shards: None)


@mutation
def epochs_worn_out(patch: Patch) -> None:
    """A primary does not ask for new epochs before its versions are used up."""
    patch.set(Takeovers, "request_new_epochs", lambda self: None)


@mutation
def batches_sent_under_the_next_map(patch: Patch) -> None:
    """A node that learns a map during a turn sends what it made before under the new header, which vouches for its
    epochs."""
    patch.edit(MapInstaller, "install", "self.primary.flush()", "pass")


@mutation
def rule_07_streams_begin_anew(patch: Patch) -> None:
    """A node without data whose map the manager never knew begins from nothing, and its streams too."""
    former = patch.set(Node, "_install_map", None)

    def install(self: Node, new: ShardMap, *rest: Any) -> None:
        holds = any(self.boot in entry.replicas for entry in self.installer.held.values())
        if 0 < self.map.version < new.version and not new.follows(self.map) and not holds:
            self._reset(self.state.settings, new.cluster)
            self.state.peers.outgoing, self.state.peers.incoming = {}, {}
        former(self, new, *rest)

    patch.set(Node, "_install_map", install)


@mutation
def rule_11_old_questions_forgotten(patch: Patch) -> None:
    """A primary remembers only its last sixteen requests for a grant: later answers never count."""
    former = patch.set(Leases, "record_request", None)

    def ask(self: Leases, peer: int, now_ms: float) -> int:
        token = int(former(self, peer, now_ms))
        asked = self._peers[peer].pending
        for old in list(asked)[:-16]:
            del asked[old]
        return token

    patch.set(Leases, "record_request", ask)


@mutation
def rule_26_any_greeting_tells_the_time(patch: Patch) -> None:
    """A client prefers every new estimate of a node's clock to one that is a second old."""
    patch.edit(
        Link, "record_clock", "self.offset_ms is None", "self.offset_ms is None or now_ms - self.clock_ms > 1000.0"
    )


# --- the short way of single operations ------------------------------------------------------------------------------


@mutation
def rule_08_alone_before_the_commit(patch: Patch) -> None:
    """A single get is answered with what is there, committed or not."""
    patch.edit(FastPath, "try_get", " or version_of(entry) > primary.bases[shard] + group.committed", "")


@mutation
def rule_24_looks_overtake_writes(patch: Patch) -> None:
    """The short way takes whatever it can of a turn's frames, before the others."""
    patch.edit(Node, "_try_fast_path", "held.add(source)", "pass")


@mutation
def rule_24_alone_once_more(patch: Patch) -> None:
    """The retry of a single write is executed like the first try."""
    patch.edit(FastPath, "try_write", "or batch in session.records", "or False")


@mutation
def rule_07_alone_takes_gaps(patch: Patch) -> None:
    """A backup takes a single write although the batch before it is missing."""
    former = patch.set(FastPath, "_try_batch", None)

    def batch(self: FastPath, source: Any, sender: int, frame: bytes) -> bool:
        stream, (seq, _) = self.state.peers.incoming.get(sender), wire.STREAM.unpack_from(frame, wire.HEADER.size)
        if stream is None or seq <= stream.received:
            return bool(former(self, source, sender, frame))
        received, stream.received = stream.received, seq - 1
        taken = bool(former(self, source, sender, frame))
        if not taken:
            stream.received = received
        return taken

    patch.set(FastPath, "_try_batch", batch)


@mutation
def rule_28_alone_does_not_look(patch: Patch) -> None:
    """Single operations see entries that have expired."""
    patch.edit(FastPath, "_is_eligible", "(self.expiration.is_behind or not state.cluster_ms)", "False")


@dump_mutation
def dumps_of_several_moments(patch: Patch) -> None:
    """A picture goes on after a takeover, with what the new primary has now."""
    patch.edit(SnapshotWriter, "_write_page", "shard.position != version", "False")


@dump_mutation
def dumps_of_walks_that_thaw(patch: Patch) -> None:
    """A frozen walk shows the values that its keys have when their page is fetched."""
    patch.edit(ShardScan, "sort", "(_hash_of(key), key, entry)", "(_hash_of(key), key, None)")


@dump_mutation
def loads_renew_lifetimes(patch: Patch) -> None:
    """Loaded entries live for as long as they had left when they were dumped."""
    dumped_ms = 0
    begin = patch.set(Batches, "__init__", None)
    former = patch.set(load_batches, "remaining_ttls", None)

    def begun(self: Batches, source: Any, contents: Any, *rest: Any, **named: Any) -> None:
        nonlocal dumped_ms
        dumped_ms = contents.head.cluster_ms
        begin(self, source, contents, *rest, **named)

    patch.set(Batches, "__init__", begun)
    patch.set(load_batches, "remaining_ttls", lambda expiries, now_ms: former(expiries, dumped_ms or now_ms))


@dump_mutation
def loads_drop_expiries(patch: Patch) -> None:
    """Loaded entries never expire."""
    patch.set(load_batches, "remaining_ttls", lambda expiries, now_ms: None)


@dump_mutation
def loads_of_void_attempts(patch: Patch) -> None:
    """A load also puts the entries of void attempts."""
    patch.set(Batches, "_is_final_attempt", lambda self, entries: True)


@disk_mutation
def rule_20_remnants_taken_for_newer_values(patch: Patch) -> None:
    """A value from an earlier start stands in for any other of its length."""
    patch.set(backfill_reuse, "digest", lambda version, value: len(value))


@disk_mutation
def rule_34_answers_before_notes(patch: Patch) -> None:
    """What a turn has done is written down when the next one ends."""
    take = patch.set(WalPort, "take_records", None)

    def late(self: WalPort) -> bytes | None:
        self.state.wal.records, self.late = getattr(self, "late", []), self.state.wal.records  # type: ignore[attr-defined]
        return take(self)  # type: ignore[no-any-return]

    patch.set(WalPort, "take_records", late)


@disk_mutation
def rule_35_whoever_comes_back_first(patch: Patch) -> None:
    """The manager takes the data of whoever had it once, whether its set goes on with others or not."""
    patch.edit(DiskRejoin, "restore", " and not replicas.isdisjoint(claim.formers)", "")


@disk_mutation
def rule_36_a_successor_of_the_living(patch: Patch) -> None:
    """Whoever comes with the data of a member is taken for its next start, though it still speaks."""
    patch.edit(admission, "_retire_formers", "if roster.is_responsive(former.boot):", "if False:")


@disk_mutation
def rule_37_not_the_furthest(patch: Patch) -> None:
    """Of those that come back the ones that lack most form the new set."""
    patch.edit(DiskRejoin, "restore", "max(returned.values())", "min(returned.values())")


@mutation
def rule_38_the_manager_believes_clients(patch: Patch) -> None:
    """A proof of death counts from anybody."""
    patch.edit(FrameHandler, "receive", "isinstance(route, ClientRoute)", "False")


@mutation
def rule_38_nodes_believe_clients(patch: Patch) -> None:
    """Whoever names the boot id of a member is taken for it."""
    patch.edit(Node, "_receive", "isinstance(source, ClientRoute)", "False")


@standby_mutation
def rule_39_a_refused_swap_is_repeated(patch: Patch) -> None:
    """A leader whose swap is refused reads the new version, and tries again with that, whoever leads by then."""
    patch.edit(Election, "_observe", "not (self.leads and is_same)", "not self.leads")


@standby_mutation
def rule_39_claims_on_an_earlier_reading(patch: Patch) -> None:
    """A standby takes over with the pages that it has read a while ago."""
    patch.edit(Election, "_as_standby", "if self._is_whole else", "if self._is_whole or self.pages else")


@standby_mutation
def rule_39_told_before_it_is_durable(patch: Patch) -> None:
    """What the leader says does not wait for the register."""
    patch.edit(Leadership, "_release", " and self._held[0][0] <= self.election.durable", "")


@standby_mutation
def rule_40_unanswered_counts_as_done(patch: Patch) -> None:
    """If the head still names this leader, its swap is taken to have succeeded."""
    patch.edit(Election, "_observe", "(self._boot, self._writing.head.serial)", "(self._boot, head.serial)")


__all__ = ["REQUIRED_VARIANT", "MUTATIONS", "mutated"]
