"""Queues requests and batches for later turns, so that turns stay short: frames leave only at the end of a turn.

A request or a batch takes up to some milliseconds, and hundreds may arrive between two turns. The node executes them
until the turn has taken `TURN_MS`; the rest is queued here. Leases, grants, acknowledgements and frames of the manager
cost almost nothing, and are never queued. (Without a limit, a turn took 0.7 s under 24 clients with large batches.)
While a turn has time left, nothing is queued.

There are three *lanes*: batches of peers, small requests and large ones. While all are busy, each gets the same time.
So a small request does not wait for the large ones before it, nor a batch for clients' requests (start-time fair
queueing: Goyal et al., SIGCOMM 1996). Within a lane senders take turns, and each sender's frames keep their order.
The sender of a request is its connection, whatever names it gives itself.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from zkv.core.limits import WAITING_FRAMES
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import Address

STEP_MS: Final = 5.0
"""A turn that has taken this long begins no more work. The end of the turn costs about a thirtieth of it."""
SENDER_BYTES: Final = 64 * 1024 * 1024
"""Maximum bytes queued for one sender; a single frame may be longer. A peer's stream may have as much in flight."""
WAITING_BYTES: Final = 512 * 1024 * 1024
"""Maximum bytes queued in total. Requests leave `SENDER_BYTES` of it to batches."""
FRAME_BYTES: Final = 400
"""What a queued frame takes besides its own bytes."""


class QueuedFrame(NamedTuple):
    """A queued frame."""

    source: Address
    header: wire.Header
    frame: bytes


class _Lane:
    """The queues of one lane."""

    __slots__ = ("last_ms", "queues", "used_ms")

    def __init__(self) -> None:
        self.queues: dict[Address, deque[QueuedFrame]] = {}
        """Sender -> its queue. The sender whose turn is next comes first."""
        self.last_ms = 0.0
        """What its last frame took."""
        self.used_ms = 0.0
        """Time spent on this lane. `keep` raises it after the lane was idle."""


class FairQueue:
    """All queued work of one node."""

    __slots__ = ("_batches", "_busy", "_bytes", "_clock", "_ends_ms", "_large", "_sizes", "_small", "is_throttled")

    def __init__(self) -> None:
        self._batches, self._small, self._large = _Lane(), _Lane(), _Lane()
        self._busy: list[_Lane] = []
        """Lanes with queued frames."""
        self._bytes = 0
        self._sizes: dict[Address, int] = {}
        """Sender -> queued bytes."""
        self._clock: Callable[[], float] = float
        self._ends_ms = 0.0
        self.is_throttled = False
        """Whether batches and large requests have to wait: the host sets it while it cannot write down more."""

    def __bool__(self) -> bool:
        return bool(self._busy)

    def begin_step(self, now_ms: float, clock: Callable[[], float]) -> None:
        """Begin a turn. `clock` returns the present time."""
        self._clock, self._ends_ms = clock, now_ms + STEP_MS

    @property
    def has_time(self) -> bool:
        """Whether more work may be begun in this turn."""
        return self._clock() < self._ends_ms and not self.is_throttled

    def push(self, source: Address, header: wire.Header, frame: bytes) -> bool:
        """Queue a frame. Return False if there is no room for it."""
        is_batch = header.kind == wire.BATCH
        sender, size = header.sender if is_batch else source, len(frame) + FRAME_BYTES
        lane = self._batches if is_batch else self._small if len(frame) <= wire.SMALL_BYTES else self._large
        waiting = self._sizes.get(sender, 0)
        if self._bytes + size > WAITING_BYTES or (waiting and waiting + size > SENDER_BYTES):
            return False
        if not is_batch and (
            self._bytes > WAITING_BYTES - SENDER_BYTES or len(lane.queues.get(sender, ())) >= WAITING_FRAMES
        ):
            return False
        self._sizes[sender] = waiting + size
        self._bytes += size
        if not lane.queues:
            if self._busy:  # an idle lane saves up no time
                lane.used_ms = max(lane.used_ms, min(other.used_ms for other in self._busy))
            self._busy.append(lane)
        queue = lane.queues.get(sender)
        if queue is None:
            queue = lane.queues[sender] = deque()
        queue.append(QueuedFrame(source, header, frame))
        return True

    def estimate_wait_ms(self, source: Address) -> int:
        """About how long it takes until half of the requests are done that wait for this connection."""
        lanes = self._small, self._large
        return 1 + int(sum(len(lane.queues.get(source, ())) * len(lane.queues) * lane.last_ms for lane in lanes) / 2)

    def drain(self) -> Iterator[QueuedFrame]:
        """Yield the work of this turn: at least one frame, since arriving frames may have used up the turn."""
        before_ms = self._clock()
        while self._busy:
            lane = self._small if self.is_throttled else min(self._busy, key=_used_ms)
            if not lane.queues:
                return
            yield self._pop(lane)
            now_ms = self._clock()
            lane.last_ms = now_ms - before_ms
            lane.used_ms += lane.last_ms
            before_ms = now_ms
            if now_ms >= self._ends_ms:
                return

    def _pop(self, lane: _Lane) -> QueuedFrame:
        sender = next(iter(lane.queues))
        queue = lane.queues.pop(sender)
        one = queue.popleft()
        if queue:
            lane.queues[sender] = queue  # behind the others
        elif not lane.queues:
            self._busy.remove(lane)
        size = len(one.frame) + FRAME_BYTES
        self._bytes -= size
        self._sizes[sender] -= size
        if not self._sizes[sender]:
            del self._sizes[sender]
        return one


def _used_ms(lane: _Lane) -> float:
    return lane.used_ms
