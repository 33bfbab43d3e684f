"""How far one backfill has come. `backfill` describes its phases."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from collections.abc import Set as AbstractSet
from typing import Any

from zkv.core.node.replication.difference import Difference, Offers
from zkv.core.node.replication.groups import ReplicaGroup
from zkv.core.node.storage.copies import TableCopy
from zkv.core.protocol.messages import Session


class Backfill:
    """The backfill of one group's shards to one learner. Shards that joined the group together form a *round*."""

    __slots__ = (
        "all_sent",
        "copy",
        "difference",
        "group",
        "history_batches",
        "in_flight",
        "joined",
        "keys",
        "last_seq",
        "learner",
        "next_keys",
        "offers",
        "pending_keys",
        "remaining_keys",
        "reported",
        "sealed",
        "sent",
        "session_rows",
        "shard",
        "shards",
    )

    def __init__(self, group: ReplicaGroup, learner: int, offers: Offers) -> None:
        self.group = group
        self.offers = offers
        self.learner = learner
        self.sent: set[int] = set()
        """The shards that have been sent or are part of the current round."""
        self.shards: deque[int] = deque()
        """The shards of this round that remain to be sent."""
        self.session_rows: Iterator[tuple[Session, int]] = iter(())
        """The sessions that remain to be sent in this round; see `BatchBuilder._iter_sessions`."""
        self.history_batches: Iterator[bytes] = iter(())
        """The watch history that remains to be sent in this round; see `BatchBuilder._iter_history`."""
        self.shard = -1
        """The shard that is being sent, or -1. `keys` yields its remaining keys."""
        self.keys: Iterator[Any] = iter(())
        self.copy: TableCopy | None = None
        """The copy from which `keys` reads, which is not possible before it is complete."""
        self.difference: Difference | None = None
        """The comparison of that shard with the learner's offer, until all unwanted entries have been named."""
        self.next_keys: list[Any] = []
        """Keys that were taken from `keys`, but did not fit into the last chunk."""
        self.pending_keys: list[Any] = []
        """The keys of the next chunk, while some of their values are being read from disk."""
        self.remaining_keys = 0
        """Approximate number of entries that remain to be sent in this round."""
        self.sealed = True
        """Whether the batch that ends this round was sent. It makes the learner sync its WAL (SAFETY 34)."""
        self.all_sent = False
        """Whether the last attempt to build a chunk found nothing left to send."""
        self.in_flight: deque[int] = deque()
        """The sequence numbers of the unacknowledged chunks."""
        self.last_seq = 0
        """The newest batch that the learner must have: the last chunk, or the batch with the shards' activation."""
        self.joined = False
        """Whether commits require the learner's acknowledgements (phase 3)."""
        self.reported = False
        """Whether the backfill is complete and its report to the manager has been queued (phase 4)."""

    def remove_shards(self, shards: AbstractSet[int]) -> None:
        """Forget that `shards` were sent. If they return to the group, they are sent again from the start."""
        self.sent -= shards
        self.shards = deque(shard for shard in self.shards if shard not in shards)
        if self.shard in shards:
            self.shard = -1
            self.copy = None
            self.keys = iter(())
            self.pending_keys = []
            self.difference = None
            self.next_keys = []
        self.offers.forget(shards)
        self.sealed = False  # the final chunk may have been refused along with these shards
