"""Numbered streams between two members: one for each (primary boot, backup boot) pair (SAFETY 6, 7).

TCP under ZeroMQ keeps order but may lose what was in flight at a reset, silently and on both sides. So batches are
numbered, the receiver refuses a gap, acknowledgements are cumulative, and the sender sends again from the last one.

A receiver refuses entries below the epoch it knows (fencing), shard by shard. A refusal is repeated in every
acknowledgement until a batch shows that the sender has learned the newer map: otherwise the acknowledgement that
carried it could be lost and the next, cumulative, would cover the refused entry.
"""

from __future__ import annotations

from collections import deque
from itertools import islice
from typing import Final

from zkv.core.node.replication.flow_control import SendWindow
from zkv.core.transport.rtt import RoundTrip

WINDOW_BATCHES: Final = 4096
WINDOW_BYTES: Final = 64 * 1024 * 1024
"""What a sender keeps unacknowledged before it refuses further writes for that peer."""
RESEND_MS: Final = 100.0
"""After a round trip and this time without an acknowledgement, batches are sent again. The time doubles up to
`RESEND_MAX_MS` until one comes."""
RESEND_MAX_MS: Final = 800.0
GAP_MS: Final = 10.0
"""Shortest interval between two re-sends for a gap; a round trip where that is longer."""
RESEND_BATCHES: Final = 64
"""Maximum batches in one re-send: the peer may only be slow."""


class OutStream:
    """The sending end. Keeps every batch until the peer acknowledged it."""

    __slots__ = (
        "acked",
        "bytes",
        "committed",
        "interval_ms",
        "last_seq",
        "progress_ms",
        "resend_upto",
        "resent_ms",
        "resent_seq",
        "round_trip",
        "sent_seq",
        "synced_seq",
        "unacked",
        "uncommitted",
        "waiting",
        "window",
    )

    def __init__(self) -> None:
        self.last_seq = 0
        self.acked = 0
        self.synced_seq = 0
        """The last end of a fill that the peer has on its disk."""
        self.unacked: deque[tuple[int, bytes]] = deque()
        self.bytes = 0
        self.window = SendWindow()
        self.waiting: deque[bytes] = deque()
        """The newest of `unacked`, not sent yet: the window is full, or what was lost goes first."""
        self.sent_seq = 0
        """The newest batch that has left."""
        self.progress_ms = 0.0
        """When the stream last began to wait for an acknowledgement."""
        self.interval_ms = RESEND_MS
        self.resent_ms = float("-inf")
        self.resent_seq = 0
        """The newest batch that was sent again."""
        self.resend_upto = 0
        """`sent_seq` when a loss was last noticed: up to here everything may have to be sent again."""
        self.uncommitted: deque[int] = deque()
        """Sequence numbers of batches whose group has not committed them, oldest first."""
        self.committed = 0
        """Every batch of this stream up to here is committed."""
        self.round_trip = RoundTrip()
        """Round trip to the peer, measured by its grants."""

    @property
    def full(self) -> bool:
        """Whether too much is unacknowledged: the peer is behind, and clients have to wait with writes for it."""
        return len(self.unacked) >= WINDOW_BATCHES or self.bytes >= WINDOW_BYTES

    @property
    def _is_retransmitting(self) -> bool:
        """Whether lost batches are being sent again. The peer can take none behind them: if new ones left nevertheless,
        they would be lost as well, and where they leave faster than lost ones are repeated, that never ends."""
        return self.acked < self.resend_upto

    @property
    def is_held(self) -> bool:
        """Whether batches wait, or are being sent again: an acknowledgement lets some of them leave."""
        return bool(self.waiting) or self._is_retransmitting

    def push(self, frame: bytes, now_ms: float) -> bool:
        """Keep the frame of batch `last_seq`, a number taken with `next_seq`. Return whether to send it now; if not,
        `released` returns it later."""
        if not self.unacked:
            self.progress_ms = now_ms
            self.interval_ms = RESEND_MS
        self.unacked.append((self.last_seq, frame))
        size = len(frame)
        self.bytes += size
        if self.is_held or not self.window.has_room(size):
            self.waiting.append(frame)
            return False
        self.sent_seq = self.last_seq
        self.window.record_sent(self.last_seq, size, now_ms)
        return True

    def take_sendable(self, now_ms: float) -> list[bytes]:
        """Return waiting batches for which there is room now."""
        frames: list[bytes] = []
        waiting = self.waiting
        while waiting and not self._is_retransmitting and self.window.has_room(len(waiting[0])):
            frames.append(waiting.popleft())
            self.sent_seq += 1
            self.window.record_sent(self.sent_seq, len(frames[-1]), now_ms)
        return frames

    def next_seq(self) -> int:
        """The number of the next batch."""
        self.last_seq += 1
        return self.last_seq

    def acknowledge(self, received: int, now_ms: float) -> bool:
        """Take a cumulative acknowledgement; True if it covers anything new."""
        if received <= self.acked or received > self.sent_seq:
            return False
        self.acked = received
        self.window.record_ack(received, now_ms)
        unacked = self.unacked
        while unacked and unacked[0][0] <= received:
            self.bytes -= len(unacked.popleft()[1])
        self.progress_ms = now_ms
        self.interval_ms = RESEND_MS
        return True

    def settle(self, seq: int) -> None:
        """Let the commit point pass batch `seq`: it is committed, or nothing waits for that."""
        uncommitted = self.uncommitted
        if uncommitted and uncommitted[0] == seq:
            uncommitted.popleft()
        else:
            try:
                uncommitted.remove(seq)
            except ValueError:
                return
        self.committed = uncommitted[0] - 1 if uncommitted else self.last_seq

    @property
    def overdue_ms(self) -> float:
        """When the oldest batches are sent again, if no acknowledgement comes before."""
        return self.progress_ms + self.round_trip.bound_ms + self.interval_ms

    def resend_overdue(self, now_ms: float) -> list[bytes]:
        """The batches to send again now, if the peer has been silent for too long."""
        if not self.unacked or now_ms < self.overdue_ms:
            return []
        self.interval_ms = min(2 * self.interval_ms, RESEND_MAX_MS)
        return self._resend_from_start(now_ms)

    def resend_for_gap(self, now_ms: float) -> list[bytes]:
        """Return the batches to send again because the peer met a gap: at once, but not for each batch behind it."""
        if not self.unacked or now_ms - self.resent_ms < max(GAP_MS, self.round_trip.bound_ms):
            return []
        return self._resend_from_start(now_ms)

    def continue_resend(self, now_ms: float) -> list[bytes]:
        """Return the next batches of a re-send, once the peer has the ones before: a whole window may be lost."""
        if not self.unacked or not self._is_retransmitting or self.acked < self.resent_seq:
            return []
        return self._resend(now_ms)

    def _resend_from_start(self, now_ms: float) -> list[bytes]:
        self.resend_upto = self.sent_seq
        return self._resend(now_ms)

    def _resend(self, now_ms: float) -> list[bytes]:
        """The oldest unacknowledged batches."""
        self.progress_ms = self.resent_ms = now_ms
        again = list(islice(self.unacked, min(RESEND_BATCHES, len(self.unacked) - len(self.waiting))))
        self.resent_seq = again[-1][0]
        return [frame for _, frame in again]


class InStream:
    """The receiving end: how far it got, and what it refused."""

    __slots__ = ("gap", "received", "refused", "seal")

    def __init__(self) -> None:
        self.received = 0
        self.refused: dict[int, tuple[int, int]] = {}
        """shard -> (first refused batch, the epoch known here), until the sender shows that it knows."""
        self.gap = False
        """A batch beyond the next expected one has arrived: ask for a re-send."""
        self.seal = 0, 0
        """(batch, number of the notes) with which a fill has ended here."""

    def accept(self, seq: int) -> bool:
        """Whether batch `seq` is the next one."""
        if seq == self.received + 1:
            self.received = seq
            self.gap = False
            return True
        if seq > self.received:
            self.gap = True
        return False

    def refuse(self, shard: int, seq: int, epoch: int) -> None:
        """Note that entries of `shard` from batch `seq` on are below `epoch`."""
        first, _ = self.refused.get(shard, (seq, 0))
        self.refused[shard] = (first, epoch)
