"""Advance the commit points of a primary's groups and of its streams (SAFETY 5, 8, 17).

A group commits its batches in order, each once all required receivers have acknowledged it and this node has logged it
(SAFETY 34, 70). The commit point of a stream tells its receiver which tails it may release. While a shard is fenced, or
after a group is dissolved, the streams' commit points are *deferred* until frames carry the new map version.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from operator import attrgetter, ge
from typing import Any, Final

from zkv.core.node.replication.groups import ReplicaGroup
from zkv.core.node.replication.held_replies import HeldReplies
from zkv.core.node.state import NodeState

_ACKED: Final = attrgetter("acked")


class Commits:
    """Commits the batches that one primary has sent, and releases the replies that wait for them."""

    def __init__(
        self, state: NodeState, groups: Collection[ReplicaGroup], fenced: Collection[int], replies: HeldReplies
    ) -> None:
        """`groups` and `fenced` belong to the `Primary`, which must change them in place."""
        self.state = state
        self._groups = groups
        self._fenced = fenced
        self._replies = replies
        self._tails = state.storage.tails
        self.uncommitted_groups = 0
        """Number of groups with uncommitted batches. `Primary.flush` counts a group when it sends the first."""
        self._deferred: list[tuple[int, int]] = []
        """(peer, sequence number) of the batches that streams may count as committed once the new map is installed."""
        self._newest_ack_map = 0
        """The newest map version that an acknowledgement has shown before this node had it."""
        self.is_held = False
        """Whether a commit waits for this node's own WAL, or for a map that says which replicas have logged it."""
        self._required_map = 0
        """The newest map version under which a backup has sent an acknowledgement."""

    def record_newer_map(self, version: int) -> None:
        """Record that an acknowledgement has shown a newer map. None confirms an epoch until this node has that map."""
        self._newest_ack_map = max(self._newest_ack_map, version)

    def require_map(self, version: int) -> None:
        """Record the map version of an acknowledgement, whose sender may have no disk in that map (SAFETY 70)."""
        if self.state.wal.exists:
            self._required_map = max(self._required_map, version)

    @property
    def knows_disks(self) -> bool:
        """Whether this node's map shows which of the acknowledged batches their receivers have logged."""
        return self.state.map.version >= self._required_map

    def on_ack(self, peer: int) -> None:
        """Commit the batches that were waiting only for the acknowledgement just received from `peer`."""
        for group in list(self._groups):
            if group.pending and peer in group.members:
                self.advance(group)

    def advance(self, group: ReplicaGroup) -> None:
        """Commit, in order, the batches that every required member has acknowledged, and reply (SAFETY 5, 8)."""
        outgoing = self.state.peers.outgoing
        pending = group.pending
        streams = [outgoing[peer] for peer in group.receivers]
        required = group.required  # None means all receivers; otherwise some learner has not joined yet
        needed = streams if required is None else [streams[index] for index in required]
        moved = False
        while pending:
            counter, seqs, append, sent_ms = pending[0]
            needed_seqs = seqs if required is None else [seqs[at] for at in required]
            if needed and not self._acked_by_all(needed, needed_seqs):
                break
            if not self._is_logged(group, append):
                self.is_held = True  # `resume` tries again
                break
            pending.popleft()
            moved = True
            group.committed = max(group.committed, counter)
            group.committed_seqs = seqs
            if self._newest_ack_map <= self.state.map.version:  # no member knew of a later epoch (SAFETY 11)
                group.confirmed_ms = sent_ms
            for peer, stream, seq in zip(group.receivers, streams, seqs, strict=True):
                # The batch may hold refused entries of a fenced shard. Its receivers must not be told that it is
                # committed before they have set those entries aside (SAFETY 17).
                if self._fenced:
                    self._defer(((peer, seq),))
                else:
                    stream.settle(seq)
        if not moved:
            return
        if not pending:
            self.uncommitted_groups -= 1
        self._tails.release(group.source, group.committed)  # no takeover needs these writes
        waiters = group.waiters
        while waiters and waiters[0][0] <= group.committed:
            _, reply = waiters.popleft()
            self._replies.resolve(reply)
        if self._replies.unconfirmed:
            self._replies.retry_unconfirmed()

    def _is_logged(self, group: ReplicaGroup, append: int) -> bool:
        """Return whether every replica with a disk has logged an acknowledged batch, and there is such a replica."""
        return self.state.wal.may_promise(append) and group.copies > 0 and self.knows_disks

    def resume(self) -> None:
        """Commit what has waited only for a WAL or a map, if that wait is over."""
        self.is_held = False
        for group in list(self._groups):
            if group.pending:
                self.advance(group)

    def _acked_by_all(self, streams: Sequence[Any], seqs: Sequence[int]) -> bool:
        return all(map(ge, map(_ACKED, streams), seqs))

    def abandon(self, group: ReplicaGroup) -> None:
        """Stop waiting for the acknowledgements of a group that is dissolved."""
        if group.pending:
            self.uncommitted_groups -= 1
        for _, seqs, _, _ in group.pending:
            # Receivers must orphan these entries first, which they do when a header shows them the new map version.
            self._defer(zip(group.receivers, seqs, strict=True))
        group.pending.clear()
        waiters = list(group.waiters)
        group.waiters = type(group.waiters)()
        for _, reply in waiters:
            self._replies.resolve(reply)  # it is not sent while one of its results is from an inactive shard

    def _defer(self, settled: Iterable[tuple[int, int]]) -> None:
        """Count these (peer, sequence number) batches as committed only once outgoing frames carry the new map
        version.
        """
        self._deferred.extend(settled)

    def settle_deferred(self) -> None:
        """Advance the streams' commit points past the deferred batches, now that frames carry the new map version."""
        if self._fenced:  # the map with the new epoch of a fenced shard has not arrived yet
            return
        for peer, seq in self._deferred:
            stream = self.state.peers.outgoing.get(peer)
            if stream is not None:
                stream.settle(seq)
        self._deferred.clear()
