"""Hold the replies of a primary until they may be sent (SAFETY 5, 11, 27).

A reply waits first for the commits of its groups, and for the activation of any shard whose epoch has changed
meanwhile. It is then sent if its shards are confirmed for the time of its execution. Under a lease they already are,
and otherwise the reply waits for a grant or an acknowledgement.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Protocol

from zkv.core.node.requests.replies import PendingReply
from zkv.core.node.state import NodeState


class ServedShards(Protocol):
    """The checks of the `Primary` that a reply must pass when it is sent."""

    def is_confirmed(self, shards: Collection[int], at_ms: float) -> bool:
        """Return whether all of `shards` are active, and certainly had no later primary at the time `at_ms`."""

    def is_under_replicated(self, shards: Iterable[int]) -> bool:
        """Return whether any of `shards` has too few in-sync replicas to accept a write."""


class HeldReplies:
    """The replies that one primary has not sent yet."""

    def __init__(self, state: NodeState, served: ServedShards) -> None:
        self.state = state
        self._served = served
        self.waiting: dict[PendingReply, None] = {}
        """Replies that wait for a commit or an activation. The dict serves as an ordered set."""
        self.unconfirmed: dict[PendingReply, None] = {}
        """Replies that are committed but wait for a confirmation, for enough in-sync replicas, or for the WAL."""
        self.early: dict[PendingReply, int] = {}
        """The early acknowledgements whose writes this node has not logged yet, each with the number of its append."""

    @property
    def count(self) -> int:
        """The number of replies that are held."""
        return len(self.waiting) + len(self.unconfirmed)

    def send(self, reply: PendingReply) -> None:
        """Send a reply whose versions are all committed, or hold it until its shards are confirmed (SAFETY 11)."""
        self.waiting.pop(reply, None)
        # Only the shards of operations with a result must be confirmed. Without statuses, all operations have one.
        if reply.statuses is None:
            answered = reply.distinct_shards or reply.shards
        else:
            answered = reply.result_shards()
        may_send = self._served.is_confirmed(answered, reply.executed_ms)
        if may_send and reply.writes:  # a shard may have lost replicas since the write was executed (SAFETY 27)
            may_send = not self._served.is_under_replicated(answered)
        if may_send and reply not in self.early:
            self.unconfirmed.pop(reply, None)
            self.state.outbox.send_reply(reply)
        elif reply not in self.unconfirmed:
            self.unconfirmed[reply] = None  # `retry_unconfirmed` tries again after a grant, a commit or a map change
            if self.state.slowdown > 1:  # no grant may have been requested
                self.state.timer.request()

    def hold_until_logged(self, reply: PendingReply) -> None:
        """Make an early acknowledgement, which waits for no commit, wait for this node's WAL (SAFETY 34)."""
        wal = self.state.wal
        if not wal.may_promise(wal.last_append):
            self.early[reply] = wal.last_append

    def release_early(self) -> None:
        """Send the early acknowledgements whose writes have been logged."""
        wal = self.state.wal
        for reply, append in list(self.early.items()):
            if wal.may_promise(append):
                del self.early[reply]
                reply.executed_ms = self.state.now_ms  # the write counts from now, so a successor must not serve yet
        self.retry_unconfirmed()

    def resolve(self, reply: PendingReply) -> None:
        """Record that `reply` no longer waits for one of its groups, and send it if it waits for nothing else."""
        reply.pending -= 1
        if not reply.pending and not reply.blocked:
            self.send(reply)

    def retry_unconfirmed(self) -> None:
        """Send the replies that have waited for a confirmation, if they have it now."""
        for reply in list(self.unconfirmed):
            if self.state.now_ms > reply.deadline_ms:
                del self.unconfirmed[reply]  # the client has timed out and reported an unknown outcome
            else:
                self.send(reply)

    def block(self, shards: set[int]) -> None:
        """Hold the replies with results from `shards` until these are activated again."""
        for reply in [*self.waiting, *self.unconfirmed]:
            touched = shards.intersection(reply.result_shards())
            if touched:
                reply.blocked |= touched
                self.unconfirmed.pop(reply, None)
                self.waiting[reply] = None

    def unblock(self, shards: set[int]) -> None:
        """Send the replies that were waiting for the activation of `shards`."""
        for reply in [reply for reply in self.waiting if reply.blocked]:
            reply.blocked -= shards
            if not reply.blocked and not reply.pending:
                self.send(reply)

    def demote(self, shards: set[int]) -> None:
        """Withdraw the results from `shards`, because this node is no longer their primary."""
        for reply in [*self.waiting, *self.unconfirmed]:
            if not shards.isdisjoint(reply.shards):
                self.state.counters["held replies demoted"] += 1
                reply.demote(shards)  # their outcome becomes "unknown" (SAFETY 18)
                if not reply.pending and not reply.blocked:
                    self.send(reply)
