"""The primary's role: which shards this node serves, what it replicates, and what is committed (SAFETY 5-12, 18, 19).

A shard is *active* here once its takeover has reconciled it under the present epoch (`Takeovers` says when); only
active shards are served, and entries are made only for them.
"""

from __future__ import annotations

from bisect import insort
from collections import defaultdict
from collections.abc import Iterable, Sequence
from operator import attrgetter, itemgetter, or_
from typing import Any, Final

from zkv.core.epochs import COUNTER_LIMIT, first_counter
from zkv.core.node.replication.groups import Group
from zkv.core.node.serving.replies import Reply
from zkv.core.node.serving.watch_history import SYSTEM
from zkv.core.node.state import NodeState
from zkv.core.protocol import wire
from zkv.core.protocol.messages import ActivePart, DropPart, NoOpResultsPart, WritesPart, packed_parts

REPLIES_LIMIT: Final = 16_384
"""Replies that may wait for commits before further requests are turned away."""
_FULL: Final = attrgetter("full")


class Primary:
    """The primary's role of one node."""

    def __init__(self, state: NodeState) -> None:
        self.state = state
        shards = state.settings.shards
        self.active: set[int] = set()
        """Shards that are reconciled under their present epoch, and not fenced."""
        self.fenced: set[int] = set()
        """Shards that a member refused under a newer epoch: not served until that epoch is known here."""
        self.deactivated: set[int] = set()
        """Shards that this node has stopped serving since `Watches` last looked."""
        self.groups: dict[Group, None] = {}
        self._open: dict[tuple[tuple[int, ...], tuple[int, ...]], Group] = {}
        """(backups, learners) -> the group to which further shards with these are added."""
        self.group_of: list[Group | None] = [None] * shards
        self.bases: list[int] = [0] * shards
        """epoch << 40 of each active shard: or-ed with a counter it is a version."""
        self.counter = 0
        self.term_start: dict[int, int] = {}
        """shard -> first map version of this primary's unbroken reign (SAFETY 19)."""
        self.newest_term_start = 0
        self.covered_until_ms = float("-inf")
        """Until when leases cover all groups: one comparison for most requests."""
        self.changed_with: dict[int, int] = {}
        """peer -> newest map version that its grant has to know to cover all groups it is in."""
        self.waiting: dict[Reply, None] = {}
        self.unleased: dict[Reply, None] = {}
        """Replies that are committed, but wait for a lease or for enough in-sync copies."""
        self._under_replicated: set[int] = set()
        """Active shards with fewer in-sync copies than `min_in_sync`: no write of them is taken or acknowledged."""
        self._uncommitted_groups = 0
        """Number of groups with uncommitted batches."""
        self._dirty: dict[Group, None] = {}
        self._deferred: list[tuple[int, int]] = []
        """(peer, sequence number) of batches that streams may count as committed once the new map is in place."""
        self._sources = 0

    # --- replies ---------------------------------------------------------------------------------------------------

    @property
    def has_uncommitted(self) -> bool:
        """Whether any group has something uncommitted."""
        return bool(self._uncommitted_groups or self._dirty)

    def reply_after_commit(self, reply: Reply, waits: dict[Group, int]) -> None:
        """Send a reply once each group has committed up to the counter named for it; at once if there are none."""
        if not waits:
            self._send_reply(reply)
            return
        reply.pending = len(waits)
        self.waiting[reply] = None
        if reply.values is not None or reply.entries is not None:
            self.state.counters["held reads"] += 1
        for group, counter in waits.items():
            # In counter order, so that commits pop from the head. A read may depend on less than earlier replies.
            insort(group.waiters, (counter, reply), key=itemgetter(0))

    def _send_reply(self, reply: Reply) -> None:
        """Send a reply whose versions are all committed, if leases and epochs still stand (SAFETY 5)."""
        self.waiting.pop(reply, None)
        answered = reply.result_shards() if reply.statuses is not None else reply.shards
        if self.covers(answered) and not (reply.writes and self.is_under_replicated(answered)):
            self.unleased.pop(reply, None)
            self.state.send_reply(reply)
        else:
            self.unleased[reply] = None

    # --- replication -----------------------------------------------------------------------------------------------

    def depend_on_shard(self, waits: dict[Group, int], shard: int) -> None:
        """Have a reply wait for the commit of all that was written to `shard` so far."""
        group, version = self.group_of[shard], self.state.store.positions[shard]
        base = self.bases[shard]
        if group is not None and version > base + group.committed:
            waits[group] = max(version - base, waits.get(group, 0))

    def depend_on_groups(self, waits: dict[Group, int], shards: Iterable[int]) -> None:
        """The same for many shards: checks each group, not each shard."""
        if not self.has_uncommitted:
            return
        for group in self.groups:
            if (group in self._dirty or group.pending) and not group.shards.isdisjoint(shards):
                waits[group] = self.counter if group in self._dirty else group.pending[-1][0]

    def next_versions(self, shards: Sequence[int]) -> list[int]:
        """New versions for operations on `shards`, all of them active."""
        first = self.counter + 1
        self.counter += len(shards)
        assert self.counter <= wire.COUNTER_MASK, "the version counter wrapped although it took no more writes"
        return list(map(or_, map(self.bases.__getitem__, shards), range(first, first + len(shards))))

    def replicate(self, waits: dict[Group, int], part: WritesPart) -> None:
        """Hand each group its share of `part`; it leaves at the end of the turn."""
        split: dict[Group | None, list[int]] = defaultdict(list)
        for position, group in enumerate(map(self.group_of.__getitem__, part.shards)):
            split[group].append(position)
        for group, positions in split.items():
            assert group is not None, "entries are made only for active shards"
            last = part.versions[positions[-1]] & wire.COUNTER_MASK
            if not group.members:
                group.committed = last
                if not group.receivers:
                    continue
            if len(positions) == len(part.shards):
                share = part
            else:
                share = part.pick(positions)
            group.parts.append(share)
            self._dirty[group] = None
            if group.members:
                waits[group] = last

    def remove(self, rows: Sequence[tuple[int, str | bytes]], kind: int) -> None:
        """Delete expired or evicted entries, and replicate this like any write (SAFETY 9). `kind`: of the event."""
        shards, keys = [shard for shard, _ in rows], [key for _, key in rows]
        versions = self.next_versions(shards)
        part = WritesPart(SYSTEM, kind, 0, None, shards, versions, keys, [None] * len(rows))
        self.state.apply(part)
        self.replicate({}, part)

    def notify(self, group: Group, notice: ActivePart | DropPart | NoOpResultsPart) -> None:
        """Send a part that creates no version in the group's streams."""
        if group.receivers:
            group.parts.append(notice)
            self._dirty[group] = None

    def flush(self) -> None:
        """Send one batch for each group, encoded once, to all receivers, under the map under which it was made."""
        state = self.state
        for group in self._dirty:
            packed = packed_parts(group.parts)
            if not group.pending:
                self._uncommitted_groups += 1
            group.pending.append((self.counter, tuple([state.send_batch(peer, packed) for peer in group.receivers])))
            if writes := [part for part in group.parts if type(part) is WritesPart]:
                state.tails.keep(group.source, self.counter, writes)
            group.parts = []
            if not group.members:
                self._advance_commit(group)  # a set of one: committed as it is made
        self._dirty.clear()

    def on_ack(self, peer: int) -> None:
        """Commit what an acknowledgement of `peer` completes."""
        for group in list(self.groups):
            if group.pending and peer in group.members:
                self._advance_commit(group)

    def _advance_commit(self, group: Group) -> None:
        """Commit the batches that *every* member has acknowledged, in order (SAFETY 5, 8)."""
        outgoing = self.state.outgoing
        pending = group.pending
        streams = [outgoing[peer] for peer in group.receivers]
        required = group.required
        needed = streams if required is None else [streams[place] for place in required]
        moved = False
        while pending:
            counter, seqs = pending[0]
            if needed and not self._acked_by_all(needed, seqs if required is None else [seqs[at] for at in required]):
                break
            pending.popleft()
            moved = True
            group.committed = max(group.committed, counter)
            group.committed_seqs = seqs
            for peer, stream, seq in zip(group.receivers, streams, seqs, strict=True):
                if self.fenced:
                    self.defer(((peer, seq),))
                else:
                    stream.settle(seq)
        if not moved:
            return
        if not pending:
            self._uncommitted_groups -= 1
        self.state.tails.release(group.source, group.committed)
        waiters = group.waiters
        while waiters and waiters[0][0] <= group.committed:
            self._resolve(waiters.popleft()[1])

    def _acked_by_all(self, streams: Sequence[Any], seqs: Sequence[int]) -> bool:
        return all(stream.acked >= seq for stream, seq in zip(streams, seqs, strict=True))

    def _resolve(self, reply: Reply) -> None:
        reply.pending -= 1
        if not reply.pending and not reply.blocked:
            self._send_reply(reply)

    # --- leases ----------------------------------------------------------------------------------------------------

    def refresh_leases(self) -> None:
        """Grants or the map changed: compute until when leases cover each group, and send replies that waited."""
        leases = self.state.leases
        until = float("inf")
        changed_with = self.changed_with = {}
        for group in self.groups:
            group.until_ms = leases.until_ms(group.members, group.changed)
            until = min(until, group.until_ms)
            for peer in group.receivers:
                changed_with[peer] = max(group.changed, changed_with.get(peer, 0))
        self.covered_until_ms = until
        for reply in list(self.unleased):
            if self.state.now_ms > reply.deadline_ms:
                del self.unleased[reply]  # the client has given up by now, and does not know the outcome
            else:
                self._send_reply(reply)

    def is_under_replicated(self, shards: Iterable[int]) -> bool:
        """Whether some of `shards` has too few in-sync copies for a write (SAFETY 27)."""
        return bool(self._under_replicated) and not self._under_replicated.isdisjoint(shards)

    @property
    def is_out_of_versions(self) -> bool:
        """Whether there are no more versions for writes, until the manager has given our shards new epochs."""
        return self.counter >= COUNTER_LIMIT

    @property
    def is_full(self) -> bool:
        """Whether some backup's stream is full, or there are no more versions."""
        return self.is_out_of_versions or any(map(_FULL, self.state.outgoing.values()))

    def is_covered(self, shard: int, group: Group) -> bool:
        """Whether leases cover `shard` now (SAFETY 11, 12)."""
        now_ms = self.state.now_ms
        if now_ms < group.until_ms:
            return True
        if now_ms < self.state.leases.until_ms(group.members, self.state.map.shards[shard].changed):
            return True
        self.state.counters["lease expiries"] += 1
        return False

    def is_activating(self, shards: Sequence[int]) -> bool:
        """Whether this node is primary of some of `shards` but cannot serve them yet, because their epoch has only
        begun: they are being reconciled, or no grant covers the change yet."""
        entries, boot = self.state.map.shards, self.state.boot
        for shard in set(shards):
            if shard >= len(entries) or entries[shard].primary != boot or entries[shard].withheld:
                continue
            group = self.group_of[shard]
            if shard in self.fenced:
                continue
            if group is None or group.until_ms == float("-inf"):
                return True
        return False

    def covers(self, shards: Sequence[int]) -> bool:
        """Whether all of `shards` are active here and leased at this moment."""
        if not self.active.issuperset(shards):
            return False
        if self.state.now_ms < self.covered_until_ms:
            return True
        group_of = self.group_of
        return all((group := group_of[shard]) is not None and self.is_covered(shard, group) for shard in set(shards))

    # --- changes of the map ----------------------------------------------------------------------------------------

    def fence(self, shard: int) -> None:
        """Stop serving `shard`: a member refused its entries under a newer epoch, so they cannot commit (SAFETY 6)."""
        if shard not in self.active:
            return
        # The entries of this turn are in no tail yet, and have to be stranded with the rest.
        self.flush()
        self.state.orphan_tails((shard,))
        self.active.discard(shard)
        self.deactivated.add(shard)
        self.fenced.add(shard)
        self._block({shard})

    def suspend(self, shards: set[int]) -> None:
        """Stop serving `shards`, whose epoch has changed, until they are activated. Held replies wait for that."""
        self._remove_shards(shards)
        self._block(shards)

    def demote(self, shards: set[int]) -> None:
        """Give up `shards`: this node is no longer their primary."""
        self._remove_shards(shards)
        for shard in shards:
            self.term_start.pop(shard, None)
        for reply in [*self.waiting, *self.unleased]:
            if not shards.isdisjoint(reply.shards):
                self.state.counters["held replies demoted"] += 1
                reply.demote(shards)
                if not reply.pending and not reply.blocked:
                    self._send_reply(reply)

    def _block(self, shards: set[int]) -> None:
        for reply in [*self.waiting, *self.unleased]:
            touched = shards.intersection(reply.result_shards())
            if touched:
                reply.blocked |= touched
                self.unleased.pop(reply, None)
                self.waiting[reply] = None

    def _remove_shards(self, shards: set[int]) -> None:
        """Take `shards` out of their groups. A group without shards is dissolved, and waits for no acknowledgement: the
        next takeover sends its entries again."""
        self.deactivated |= shards & self.active
        self.active -= shards
        self.fenced -= shards
        self._under_replicated -= shards
        for shard in shards:
            group, self.group_of[shard] = self.group_of[shard], None
            if group is None:
                continue
            group.shards.discard(shard)
            if not group.shards:
                self._dissolve(group)
        self.newest_term_start = max((self.term_start.get(shard, 0) for shard in self.active), default=0)
        if not self.groups:
            self.counter = 0  # later versions have higher epochs

    def defer(self, settled: Iterable[tuple[int, int]]) -> None:
        """Let streams count these batches (peer, sequence number) as committed once frames show the new map."""
        self._deferred.extend(settled)

    def _dissolve(self, group: Group) -> None:
        self.groups.pop(group, None)
        key = group.backups, group.learners
        if self._open.get(key) is group:
            del self._open[key]
        if group.pending:
            self._uncommitted_groups -= 1
        for _, seqs in group.pending:
            # Deferred until headers show the map with the shard's new epoch: receivers must strand the entries first.
            self.defer(zip(group.receivers, seqs, strict=True))
        group.pending.clear()
        waiters, group.waiters = list(group.waiters), type(group.waiters)()
        for _, reply in waiters:
            self._resolve(reply)

    def settle_deferred(self) -> None:
        """Let the streams' commit points pass the deferred batches: frames show the new map now."""
        if self.fenced:
            return
        for peer, seq in self._deferred:
            stream = self.state.outgoing.get(peer)
            if stream is not None:
                stream.settle(seq)
        self._deferred.clear()

    def activate(self, shard: int, term_start: int) -> None:
        """Serve `shard`, which is reconciled under its present epoch."""
        state = self.state
        entry = state.map.shards[shard]
        key = tuple(sorted(boot for boot in entry.replicas if boot != state.boot)), tuple(sorted(entry.learners))
        group = self._open.get(key)
        if group is None or group.joined:
            self._sources -= 1
            group = self._open[key] = Group(*key, self._sources)
            self.groups[group] = None
        group.shards.add(shard)
        group.changed = max(group.changed, entry.changed)
        self.group_of[shard] = group
        self.bases[shard] = entry.epoch << wire.COUNTER_BITS
        self.counter = self.counter or first_counter(state.cluster_ms)
        self.active.add(shard)
        if len(entry.replicas) < state.settings.min_in_sync:
            self._under_replicated.add(shard)
        self.term_start[shard] = term_start
        self.newest_term_start = max(self.newest_term_start, term_start)

    def join(self, group: Group, learner: int) -> None:
        """Require the acknowledgements and grants of `learner` from now on (SAFETY 5, 11)."""
        group.join(learner)
        self.refresh_leases()

    def unblock(self, shards: set[int]) -> None:
        """Send replies that waited for the activation of `shards`."""
        for reply in [reply for reply in self.waiting if reply.blocked]:
            reply.blocked -= shards
            if not reply.blocked and not reply.pending:
                self._send_reply(reply)

    def group_of_committed(self, shard: int, version: int) -> Group | None:
        """The group of a shard, if the shard is served here and `version` is committed."""
        group = self.group_of[shard] if shard in self.active else None
        return group if group is not None and version <= self.bases[shard] + group.committed else None
