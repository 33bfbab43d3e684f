"""Replica groups, the unit of replication and of the commit point (SAFETY 5, 8).

The shards of a primary that have the same backups form a group. In each step, the group's writes become one batch,
which is encoded once and sent in the stream to each receiver. The batch commits when all required receivers have
acknowledged it, and the primary has logged it. Each group has its own commit point, so a slow backup delays only the
groups that it belongs to.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from zkv.core.node.requests.replies import PendingReply
    from zkv.core.protocol.messages import Part, SuffixesPart


class ReplicaGroup:
    """The shards of this primary that have the same backups and the same learners."""

    __slots__ = (
        "backups",
        "changed",
        "committed",
        "committed_seqs",
        "confirmed_ms",
        "copies",
        "early_acked",
        "learners",
        "members",
        "parts",
        "pending",
        "receivers",
        "required",
        "shards",
        "source",
        "suffixes",
        "until_ms",
        "waiters",
    )

    def __init__(self, backups: tuple[int, ...], learners: tuple[int, ...], source: int) -> None:
        self.backups = backups
        """The other in-sync replicas."""
        self.learners = learners
        """The nodes to which these shards are being backfilled."""
        self.receivers = backups + learners
        """The nodes that receive the batches. A learner subscribes before its backfill starts (SAFETY 21)."""
        self.members = backups
        """The nodes whose acknowledgements and grants are required: the backups and the learners that have joined. No
        node is ever removed (SAFETY 5, 11, 22).
        """
        self.required: tuple[int, ...] | None = tuple(range(len(backups))) if learners else None
        """The indices of `members` in `receivers`, or None if all receivers are required."""
        self.committed_seqs: tuple[int, ...] = (0,) * len(self.receivers)
        """For each receiver, the sequence number of the newest committed batch in its stream."""
        self.source = source
        """The negative number that identifies this group in `Tails`."""
        self.shards: set[int] = set()
        self.committed = 0
        """The counter up to which all of this primary's writes to the group are committed."""
        self.early_acked = 0
        """The counter of the newest write that was acknowledged early (SAFETY 27)."""
        self.pending: deque[tuple[int, tuple[int, ...], int, float]] = deque()
        """(last counter, sequence number in each stream, own WAL append, send time) of each uncommitted batch."""
        self.copies = 0
        """The number of in-sync replicas. If the primary has a WAL, only those with a disk count (SAFETY 70)."""
        self.waiters: deque[tuple[int, PendingReply]] = deque()
        """(counter, reply that waits for its commit), in counter order."""
        self.parts: list[Part] = []
        """The writes and notices of this step, to be sent at its end."""
        self.suffixes: dict[int, SuffixesPart] = {}
        """Index in `parts` -> the short form that is sent in place of that part (SAFETY 41)."""
        self.changed = 0
        """The newest map version that changed one of the shards. Only grants given under it or later cover the
        group.
        """
        self.until_ms = float("-inf")
        """The time until which leases cover every active shard of the group."""
        self.confirmed_ms = float("-inf")
        """When the newest batch was sent whose acknowledgements have confirmed the epochs of all shards (SAFETY 11)."""

    def join(self, learner: int) -> None:
        """Add `learner` to the required members."""
        assert learner in self.learners, "only a learner of this group can join it"
        self.members = tuple(peer for peer in self.receivers if peer in self.members or peer == learner)
        places = tuple(index for index, peer in enumerate(self.receivers) if peer in self.members)
        self.required = None if len(places) == len(self.receivers) else places

    @property
    def joined(self) -> bool:
        """Whether a learner has joined. If so, the group accepts no more shards, because the learner would lack
        them.
        """
        return len(self.members) > len(self.backups)
