"""Replica groups: the unit of replication and of the commit point (SAFETY 5, 8).

All shards of a primary with the same backups form one group. In a turn of the node their outcomes become one batch,
encoded once and sent to each member in its stream; the batch commits when *all* members have acknowledged it. The
commit point is kept per group, never as "the newest batch": a slow member holds up its own groups only.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from zkv.core.node.serving.replies import Reply
    from zkv.core.protocol.messages import Part


class Group:
    """The shards of this primary that share one set of backups, and of learners."""

    __slots__ = (
        "backups",
        "changed",
        "committed",
        "committed_seqs",
        "early_acked",
        "learners",
        "members",
        "parts",
        "pending",
        "receivers",
        "required",
        "shards",
        "source",
        "until_ms",
        "waiters",
    )

    def __init__(self, backups: tuple[int, ...], learners: tuple[int, ...], source: int) -> None:
        self.backups = backups
        """The other in-sync members."""
        self.learners = learners
        """Members that are being filled with these shards."""
        self.receivers = backups + learners
        """All nodes that are sent the batches: a learner subscribes before it is filled (SAFETY 21)."""
        self.members = backups
        """Nodes whose acknowledgements and grants are required: the backups, and learners once they have joined. None
        of them ever leaves again (SAFETY 5, 11, 22)."""
        self.required: tuple[int, ...] | None = tuple(range(len(backups))) if learners else None
        """Places of `members` in `receivers`; None: all."""
        self.committed_seqs: tuple[int, ...] = (0,) * len(self.receivers)
        """For each receiver, the sequence number of the newest committed batch in its stream."""
        self.source = source
        """This group's name in `Tails`: a negative number."""
        self.shards: set[int] = set()
        self.committed = 0
        """Counter up to which everything this primary made for the group is committed."""
        self.early_acked = 0
        """Counter of the newest write that was acknowledged early (SAFETY 27)."""
        self.pending: deque[tuple[int, tuple[int, ...]]] = deque()
        """(last counter, sequence number in each receiver's stream) of batches not yet committed."""
        self.waiters: deque[tuple[int, Reply]] = deque()
        """(counter, reply that waits for its commit), in counter order."""
        self.parts: list[Part] = []
        """Outcomes and notices of this turn, to be sent at its end."""
        self.changed = 0
        """Newest map version at which one of its shards changed. A grant covers the group if its sender knew it."""
        self.until_ms = float("-inf")
        """Until when leases cover every active shard of the group."""

    def join(self, learner: int) -> None:
        """Make `learner` a required member."""
        self.members = tuple(peer for peer in self.receivers if peer in self.members or peer == learner)
        places = tuple(place for place, peer in enumerate(self.receivers) if peer in self.members)
        self.required = None if len(places) == len(self.receivers) else places

    @property
    def joined(self) -> bool:
        """Whether a learner has joined. Then the group takes no further shards: the learner would lack them."""
        return len(self.members) > len(self.backups)
