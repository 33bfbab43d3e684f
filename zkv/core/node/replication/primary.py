"""The primary role: replicate writes, advance the commit point and acknowledge clients (SAFETY 5-12, 18, 19).

This is where a write is acknowledged. An executor passes the write to `write`, and `Admission` passes its reply to
`reply_after_commit`; the fast path calls both itself. At the end of the step, `flush` sends one batch per group. When
the last backup has acknowledged the batch and this node has logged it, `Commits.advance` commits it, and
`HeldReplies.send` sends the reply.

A shard is *active* once `Takeovers` has reconciled it under its current epoch. The primary serves and writes only
active shards. It executes their requests with or without a lease, but sends a result only when the shard is *confirmed*
for the time of the execution. A lease is such a confirmation in advance (SAFETY 11).

Several methods take `waits`, which maps each group to the counter that it must commit before a reply may be sent.
"""

from __future__ import annotations

from bisect import insort
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from operator import attrgetter, itemgetter, or_
from typing import Final

from zkv.core.columns import is_one_shard, picker
from zkv.core.epochs import COUNTER_LIMIT, first_counter
from zkv.core.node.entries.sizes import size_of_all
from zkv.core.node.entries.stored import version_of
from zkv.core.node.replication.commits import Commits
from zkv.core.node.replication.groups import ReplicaGroup
from zkv.core.node.replication.held_replies import HeldReplies
from zkv.core.node.replication.joined_steps import join_steps
from zkv.core.node.requests.replies import PendingReply
from zkv.core.node.state import NodeState
from zkv.core.protocol import wire
from zkv.core.protocol.messages import (
    ActivePart,
    DropPart,
    NoOpResultsPart,
    SuffixesPart,
    WatchesPart,
    WritesPart,
    packed_parts,
)

REPLIES_LIMIT: Final = 16_384
"""Maximum number of replies that wait for a commit or a confirmation. Further requests are refused as BUSY."""
FLUSH_BYTES: Final = 4 * 1024 * 1024
"""Batches are flushed within a step after this many request bytes, so that no batch is too large for the queues."""
_COUNTER: Final = itemgetter(0)
_FULL: Final = attrgetter("full")


class Primary:
    """The primary role of one node."""

    def __init__(self, state: NodeState) -> None:
        self.state = state
        shards = state.settings.shards
        self._storage = state.storage
        self._store = state.storage.store
        self.active: set[int] = set()
        """The shards that are reconciled under their current epoch and not fenced."""
        self.fenced: set[int] = set()
        """The shards for which a replica has reported a newer epoch. They are not served until that epoch is known."""
        self.before_write: Callable[[WritesPart], None] | None = None
        """Is told of each write while clients have shared waits here."""
        self.before_dumped_write: Callable[[WritesPart], None] | None = None
        """Is told of each write while a dump runs (SAFETY 49)."""
        self.deactivated: set[int] = set()
        """The shards that this node has stopped serving since the last `Watches.tick`."""
        self.groups: dict[ReplicaGroup, None] = {}
        self._open: dict[tuple[tuple[int, ...], tuple[int, ...]], ReplicaGroup] = {}
        """(backups, learners) -> the group to which further shards with these are added."""
        self.group_of: list[ReplicaGroup | None] = [None] * shards
        self.bases: list[int] = [0] * shards
        """For each active shard, `epoch << COUNTER_BITS`. A version is this base combined with a counter."""
        self.counter = 0
        """The counter of the newest version that this primary has allocated. All of its shards share it."""
        self.term_start: dict[int, int] = {}
        """Shard -> the map version since which this node has been its primary without interruption (SAFETY 19)."""
        self.newest_term_start = 0
        """The greatest `term_start` of the active shards. A route at least this new is valid for all of them."""
        self.covered_until_ms = float("-inf")
        """The time until which leases cover all groups. It reduces the lease check to one comparison in most cases."""
        self.changed_with: dict[int, int] = {}
        """Peer -> the map version that its grant must have in order to cover all of its groups."""
        self.unreachable: set[int] = set()
        """The peers that have long left all requests for grants unanswered. Their shards refuse new requests."""
        self._under_replicated: set[int] = set()
        """Active shards with fewer than `min_in_sync` replicas. Writes to them are neither accepted nor
        acknowledged.
        """
        self.unflushed_bytes = 0
        """The size of the requests, and of the values that they have read, since `flush_if_large` last flushed."""
        self._dirty: dict[ReplicaGroup, None] = {}
        """The groups that have parts for the next `flush`."""
        self._sources = 0
        """The `ReplicaGroup.source` of the newest group. It counts down from 0."""
        self.replies = HeldReplies(state, self)
        self.commits = Commits(state, self.groups, self.fenced, self.replies)

    # --- replies ---------------------------------------------------------------------------------------------------

    @property
    def has_uncommitted(self) -> bool:
        """Whether any group has uncommitted changes."""
        return bool(self.commits.uncommitted_groups or self._dirty)

    def reply_after_commit(self, reply: PendingReply, waits: dict[ReplicaGroup, int]) -> None:
        """Send the reply to a request that was just executed, once each group in `waits` has committed its counter."""
        reply.executed_ms = self.state.now_ms
        if not waits:
            self.replies.send(reply)
            return
        reply.pending = len(waits)
        self.replies.waiting[reply] = None
        if reply.values is not None or reply.entries is not None:
            self.state.counters["held reads"] += 1
        for group, counter in waits.items():
            # Keep counter order, so that commits pop from the head. A read may need a lower counter than earlier
            # replies.
            insort(group.waiters, (counter, reply), key=_COUNTER)

    # --- replication -----------------------------------------------------------------------------------------------

    def depend_on_shard(self, waits: dict[ReplicaGroup, int], shard: int) -> None:
        """Add to `waits` the commit of everything written to `shard` so far."""
        self.depend_on_versions(waits, [(shard, self._store.positions[shard])])

    def depend_on_key(self, waits: dict[ReplicaGroup, int], shard: int, key: str | bytes) -> None:
        """Add to `waits` the commit of the last write or delete of a key."""
        self.depend_on_versions(waits, [(shard, version_of(self._store.entry(shard, key)))])

    def depend_on_versions(self, waits: dict[ReplicaGroup, int], shown: Iterable[tuple[int, int]]) -> None:
        """Add to `waits` the commit of each (shard, version) in `shown`, unless it has committed (SAFETY 8)."""
        bases = self.bases
        group_of = self.group_of
        for shard, version in shown:
            # A version is its epoch's base plus a counter. Those of earlier epochs were committed by the activation.
            base = bases[shard]
            if version > base:
                group = group_of[shard]
                counter = version - base
                if group is not None and counter > group.committed and counter > waits.get(group, 0):
                    waits[group] = counter

    def depend_on_groups(self, waits: dict[ReplicaGroup, int], shards: Iterable[int]) -> None:
        """Do what `depend_on_shard` does for many shards, with one check per group instead of one per shard."""
        if not self.has_uncommitted:
            return
        for group in self.groups:
            if (group in self._dirty or group.pending) and not group.shards.isdisjoint(shards):
                # Parts that are not flushed yet commit with the present counter. Otherwise wait for the last batch
                # sent.
                waits[group] = self.counter if group in self._dirty else group.pending[-1][0]

    def next_versions(self, shards: Sequence[int]) -> list[int]:
        """Allocate one new version for each item of `shards`, all of which must be active."""
        first = self.counter + 1
        self.counter += len(shards)
        assert self.counter <= wire.COUNTER_MASK, "the version counter overflowed although writes were refused"
        if len(shards) == 1:
            return [self.bases[shards[0]] | first]
        if is_one_shard(shards):
            version = self.bases[shards[0]] | first
            return list(range(version, version + len(shards)))
        bases = picker(shards)(self.bases)
        if bases and bases.count(bases[0]) == len(bases):  # the shards are in the same epoch
            return list(range(bases[0] + first, bases[0] + first + len(bases)))
        return list(map(or_, bases, range(first, first + len(shards))))

    def write(self, waits: dict[ReplicaGroup, int], part: WritesPart, short: SuffixesPart | None = None) -> None:
        """Apply new writes to this node and queue them for replication. Add the commits that they need to `waits`.

        Every write of a primary passes through here (SAFETY 9). `short` is `part` with appends as their suffixes.
        """
        if self.before_write is not None:
            self.before_write(part)
        if self.before_dumped_write is not None:
            self.before_dumped_write(part)
        if short is None:
            self._storage.apply(part)
            self._replicate(waits, part)
        else:
            self._storage.apply_appends(part, short)
            self._replicate(waits, part)
            self._send_as_suffixes(short)

    def _replicate(self, waits: dict[ReplicaGroup, int], part: WritesPart) -> None:
        """Queue each group's share of `part` for the next flush, and add the commits that it needs to `waits`."""
        for group, positions in self._split_by_group(part.shards).items():
            assert group is not None, "writes must go to active shards"
            last = part.versions[positions[-1]] & wire.COUNTER_MASK
            # A sole replica needs no acknowledgement, but must wait for its WAL (SAFETY 34).
            commits_at_once = not (group.members or self.state.wal.exists)
            if commits_at_once:
                group.committed = last
                if not group.receivers:  # otherwise learners still need the write
                    continue
            if len(positions) == len(part.shards):
                share = part
            else:
                share = part.pick(positions)
            group.parts.append(share)
            self._dirty[group] = None
            if not commits_at_once:
                waits[group] = last

    def _split_by_group(self, shards: Sequence[int]) -> Mapping[ReplicaGroup | None, Sequence[int]]:
        """Return the positions in `shards` that belong to each group. Shards without a group are listed under None."""
        group_of = self.group_of
        if len(shards) == 1:
            return {group_of[shards[0]]: (0,)}
        if is_one_shard(shards):
            return {group_of[shards[0]]: range(len(shards))}
        groups = picker(shards)(group_of)
        if groups and groups.count(groups[0]) == len(groups):
            return {groups[0]: range(len(groups))}
        split: dict[ReplicaGroup | None, list[int]] = defaultdict(list)
        for position, group in enumerate(groups):
            split[group].append(position)
        return split

    def _send_as_suffixes(self, short: SuffixesPart) -> None:
        """Send `short` in place of the part that was just queued, to the groups that hold its bases (SAFETY 41).

        In-sync backups have every earlier write before this one arrives. A learner may not have been sent the base yet.
        """
        for group, positions in self._split_by_group(short.shards).items():
            if group is None or not any(short.bases[at] for at in positions):  # none of its rows is a suffix
                continue
            if self._may_lack_bases(group):
                self.state.counters["appends sent whole to learners"] += 1
            elif group.backups:
                group.suffixes[len(group.parts) - 1] = short.pick(positions)

    def _may_lack_bases(self, group: ReplicaGroup) -> bool:
        """Return whether a receiver of the group may lack the values that suffixes extend (SAFETY 41)."""
        return bool(group.learners)

    def remove(self, rows: Sequence[tuple[int, str | bytes]], kind: int, *, is_for_quota: bool = False) -> None:
        """Delete expired or evicted entries as a replicated write (SAFETY 9). `kind` is the kind of watch event."""
        shards = [shard for shard, _ in rows]
        keys = [key for _, key in rows]
        versions = self.next_versions(shards)
        self.write({}, WritesPart.removal(kind, shards, versions, keys, is_for_quota=is_for_quota))

    def notify(self, group: ReplicaGroup, notice: ActivePart | DropPart | NoOpResultsPart | WatchesPart) -> None:
        """Queue a part that creates no version for the group's next batch."""
        if group.receivers:
            group.parts.append(notice)
            self._dirty[group] = None

    def announce_drops(self, part: DropPart) -> None:
        """Queue each group's share of dropped tombstones. Those of shards that have no group here are left out."""
        for group, positions in self._split_by_group(part.shards).items():
            if group is None:
                continue
            if len(positions) == len(part.keys):
                self.notify(group, part)
            else:
                self.notify(group, DropPart(*map(picker(positions), part)))

    def flush_if_large(self, request_bytes: int) -> None:
        """Count the size of an executed request, and send the pending batches if they have grown large."""
        self.unflushed_bytes += request_bytes
        if self.unflushed_bytes > FLUSH_BYTES:
            self.unflushed_bytes = 0
            self.flush()

    def flush(self) -> None:
        """Encode one batch per group and send it to all receivers. This must happen before the map changes."""
        state = self.state
        for group in self._dirty:
            if group.suffixes:
                parts = [group.suffixes.get(at, part) for at, part in enumerate(group.parts)]
            elif len(group.parts) > 1:
                parts = join_steps(group.parts)
            else:
                parts = group.parts
            packed = b""
            if group.receivers:
                packed = packed_parts(parts)
                if not group.suffixes:  # `Storage.apply_appends` decides in which form appends are logged
                    state.wal.share_packed(group.parts, packed)
            if not group.pending:
                self.commits.uncommitted_groups += 1
            seqs = tuple([state.peers.send_batch(peer, packed) for peer in group.receivers])
            # The batch commits all writes to the group up to this counter.
            group.pending.append((self.counter, seqs, state.wal.last_append, state.now_ms))
            if group.suffixes:
                self._record_omitted(group)
            writes = [part for part in group.parts if type(part) is WritesPart]
            if writes:
                self._storage.tails.keep(group.source, self.counter, writes)  # for a takeover, until they commit
            else:
                for peer in group.receivers:
                    state.peers.outgoing[peer].record_notice()  # so that such batches cannot starve the writes
            group.parts = []
            if not group.members:
                self.commits.advance(group)  # a sole replica waits for no acknowledgement
        self._dirty.clear()

    def _record_omitted(self, group: ReplicaGroup) -> None:
        """Count the values that the group's last batch has shortened against the windows of its streams.

        The batch carries only the suffixes of appends, but the tails hold their whole values until it commits.
        """
        size = 0
        for at, short in group.suffixes.items():
            whole = group.parts[at]
            assert isinstance(whole, WritesPart)
            size += size_of_all(whole.values) - size_of_all(short.values)
        group.suffixes.clear()
        for peer in group.receivers:
            self.state.peers.outgoing[peer].record_omitted(size)

    # --- leases ----------------------------------------------------------------------------------------------------

    def refresh_leases(self) -> None:
        """Recompute each group's lease expiry after a grant or a map change, and send the replies that waited for
        it.
        """
        leases = self.state.peers.leases
        until = float("inf")
        changed_with: dict[int, int] = {}
        self.changed_with = changed_with
        for group in self.groups:
            group.until_ms = leases.until_ms(group.members, group.changed)
            until = min(until, group.until_ms)
            for peer in group.receivers:
                changed_with[peer] = max(group.changed, changed_with.get(peer, 0))
        self.covered_until_ms = until
        self.replies.retry_unconfirmed()

    @property
    def thin_shards(self) -> int:
        """The number of active shards that have too few in-sync replicas to accept a write."""
        return len(self._under_replicated)

    def is_under_replicated(self, shards: Iterable[int]) -> bool:
        """Return whether any of `shards` has too few in-sync replicas to accept a write (SAFETY 27)."""
        return bool(self._under_replicated) and not self._under_replicated.isdisjoint(shards)

    @property
    def is_out_of_versions(self) -> bool:
        """Whether the version counter is exhausted. Writes then wait until the manager assigns new epochs."""
        return self.counter >= COUNTER_LIMIT

    @property
    def is_full(self) -> bool:
        """Whether some backup's stream is full or the version counter is exhausted."""
        return self.counter >= COUNTER_LIMIT or any(map(_FULL, self.state.peers.outgoing.values()))

    def has_full_stream(self, group: ReplicaGroup) -> bool:
        """Return whether the stream to one of the group's own backups or learners is full."""
        outgoing = self.state.peers.outgoing
        return any(map(_FULL, filter(None, map(outgoing.get, group.receivers))))

    def serves(self, shards: Collection[int]) -> bool:
        """Return whether this node executes requests for all of `shards`: they are active, and their replicas reply."""
        if not self.active.issuperset(shards):
            return False
        if not self.unreachable:
            return True
        cut_off = (group for group in self.groups if not self.unreachable.isdisjoint(group.members))
        return all(group.shards.isdisjoint(shards) for group in cut_off)

    def is_activating(self, shards: Collection[int]) -> bool:
        """Return whether this node is the primary of any of `shards` but is still reconciling it."""
        entries = self.state.map.shards
        boot = self.state.boot
        for shard in set(shards):
            # The shard is unknown, has another primary, or is not to be served by any node.
            if shard >= len(entries) or entries[shard].primary != boot or entries[shard].withheld:
                continue
            if self.group_of[shard] is None:  # a fenced shard has a group, and may get another primary
                return True
        return False

    def covers(self, shards: Collection[int]) -> bool:
        """Return whether all of `shards` are active and confirmed for the present, so that a result need not wait."""
        return self.is_confirmed(shards, self.state.now_ms)

    def is_confirmed(self, shards: Collection[int], at_ms: float) -> bool:
        """Return whether all of `shards` are active, and certainly had no later primary at the time `at_ms`."""
        if not self.active.issuperset(shards):
            return False
        if at_ms < self.covered_until_ms:
            return True
        return all(self._is_shard_confirmed(shard, at_ms) for shard in set(shards))

    def _is_shard_confirmed(self, shard: int, at_ms: float) -> bool:
        """Return whether grants or acknowledgements confirm an active shard for a time (SAFETY 11, 12)."""
        group = self.group_of[shard]
        assert group is not None, "an active shard has a group"
        if at_ms < group.until_ms or at_ms <= group.confirmed_ms:
            return True
        # The group needs grants from after the latest change of any of its shards. An older one may cover this shard.
        if at_ms < self.state.peers.leases.until_ms(group.members, self.state.map.shards[shard].changed):
            return True
        self.state.counters["lease expiries"] += 1
        return False

    # --- map changes --------------------------------------------------------------------------------------------------

    def fence(self, shard: int) -> None:
        """Stop serving `shard`, because a replica with a newer epoch has refused its entries (SAFETY 6)."""
        if shard not in self.active:
            return
        shards = self._bound_to(shard)
        self._orphan_tail(shards)
        self.state.cache_leases.end_generation()  # recalls all keys that clients cache (SAFETY 65)
        self.active -= shards
        self.deactivated |= shards
        self.fenced |= shards
        self.replies.block(shards)

    def _bound_to(self, shard: int) -> set[int]:
        """Return the active shards whose epochs change with that of `shard`, including itself (SAFETY 76)."""
        return set(self.active) if self.state.map.bond else {shard}

    def _orphan_tail(self, shards: set[int]) -> None:
        """Keep the uncommitted entries of `shards` in their tails, whatever their group commits later (SAFETY 6)."""
        # Flush first: this step's entries are not in a tail yet, and must be orphaned with the others.
        self.flush()
        self._storage.orphan_tails(shards)

    def suspend(self, shards: set[int]) -> None:
        """Stop serving `shards`, whose epoch has changed, and hold their replies until they are activated again."""
        self._remove_shards(shards)
        self.replies.block(shards)

    def demote(self, shards: set[int]) -> None:
        """Give up `shards`, because this node is no longer their primary."""
        self._remove_shards(shards)
        for shard in shards:
            self.term_start.pop(shard, None)
        self.replies.demote(shards)

    def _remove_shards(self, shards: set[int]) -> None:
        """Remove `shards` from their groups.

        A group that becomes empty is dissolved without waiting for acknowledgements, because the next takeover re-sends
        its entries.
        """
        if not shards.isdisjoint(self.active):
            self.state.cache_leases.end_generation()  # recalls all keys that clients cache (SAFETY 65)
        self.deactivated |= shards & self.active
        self.active -= shards
        self.fenced -= shards
        self._under_replicated -= shards
        for shard in shards:
            group = self.group_of[shard]
            self.group_of[shard] = None
            if group is None:
                continue
            group.shards.discard(shard)
            if not group.shards:
                self._dissolve(group)
        self.newest_term_start = max((self.term_start.get(shard, 0) for shard in self.active), default=0)
        if not self.groups:
            self.counter = 0  # later versions will have higher epochs

    def _dissolve(self, group: ReplicaGroup) -> None:
        self.groups.pop(group, None)
        key = group.backups, group.learners
        if self._open.get(key) is group:
            del self._open[key]
        self.commits.abandon(group)

    def activate(self, shard: int, term_start: int) -> None:
        """Start serving `shard`, which has been reconciled under its current epoch.

        `term_start` is the map version since which this node has been its primary without interruption (SAFETY 19).
        """
        state = self.state
        entry = state.map.shards[shard]
        backups = tuple(sorted(boot for boot in entry.replicas if boot != state.boot))
        learners = tuple(sorted(entry.learners))
        group = self._open.get((backups, learners))
        if group is None or group.joined:  # a learner that has joined would count as a replica without this shard
            self._sources -= 1
            group = ReplicaGroup(backups, learners, self._sources)
            self._open[backups, learners] = group
            self.groups[group] = None
        group.shards.add(shard)
        group.changed = max(group.changed, entry.changed)
        self.group_of[shard] = group
        self.bases[shard] = entry.epoch << wire.COUNTER_BITS
        if not self.counter:  # this is the only active shard, so the counter starts afresh
            # Any time that the manager has sent is later than the end of an earlier cluster, so it need not be
            # accurate.
            self.counter = first_counter(state.clock.estimate(state.now_ms), state.map.version, entry.epoch)
        self.active.add(shard)
        group.copies = self.copies_among(entry.replicas)
        if self._is_thin(group):
            self._under_replicated.add(shard)
        self.term_start[shard] = term_start
        self.newest_term_start = max(self.newest_term_start, term_start)

    def apply_min_in_sync(self) -> None:
        """Judge the active shards by a changed `min_in_sync`, and send the replies that it no longer holds."""
        self._under_replicated = {shard for group in self.groups if self._is_thin(group) for shard in group.shards}
        self.replies.retry_unconfirmed()

    def copies_among(self, replicas: Sequence[int]) -> int:
        """Return how many of these in-sync replicas count. With a WAL, those are the ones with a disk (SAFETY 70)."""
        if not self.state.wal.exists:
            return len(replicas)
        members = self.state.map.members
        return sum(boot in members and members[boot].disk for boot in replicas)

    def _is_thin(self, group: ReplicaGroup) -> bool:
        """Return whether a group has too few copies to accept a write."""
        return group.copies < self.state.settings.min_in_sync

    def count_copies(self) -> None:
        """Count the copies of each group under a new map, which may list other members with a disk."""
        for group in self.groups:
            copies = self.copies_among((self.state.boot, *group.backups))
            if copies == group.copies:
                continue
            group.copies = copies
            if self._is_thin(group):
                self._under_replicated |= group.shards
            else:
                self._under_replicated -= group.shards
        if self.commits.is_held:
            self.state.timer.request()

    def join(self, group: ReplicaGroup, learner: int) -> None:
        """Require the acknowledgements and grants of `learner` from now on (SAFETY 5, 11)."""
        group.join(learner)
        self.refresh_leases()

    def group_of_committed(self, shard: int, version: int) -> ReplicaGroup | None:
        """Return the group of `shard` if the shard is active and `version` is committed, and otherwise None."""
        if shard not in self.active:
            return None
        group = self.group_of[shard]
        if group is None or version > self.bases[shard] + group.committed:
            return None
        return group
