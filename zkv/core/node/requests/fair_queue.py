"""Queue requests and batches for later steps. Steps must stay short, because frames are sent only when a step ends.

A request or a batch can take several milliseconds, and hundreds may arrive between two steps. The node executes them
until the step has lasted `STEP_MS`, and queues the rest here. Such a backlog can get up to `MAX_TURN_MS` in each later
step. Leases, grants, acknowledgements and the manager's frames are cheap and are never queued.

There are three *lanes*: batches from peers, small requests and large requests. Busy lanes get equal time, so a small
request does not wait for earlier large ones, and a batch does not wait for client requests (start-time fair queueing:
Goyal et al., SIGCOMM 1996). Within a lane, senders are served round-robin, and each sender's frames stay in order. The
sender of a request is identified by its connection, not by the client id that it claims. `order` keeps a request in one
lane from overtaking a write to its keys in another.

Invariant: between steps, the lanes' virtual times differ by `MAX_TURN_MS` at most. Otherwise a lane that has been
served alone, because the others were empty or throttled, would later have to wait for just as long.

Time is read from a clock that also runs while the process is paused or waits for a processor. Two invariants keep such
a node working:

- A frame counts as `MAX_TURN_MS` at most. Otherwise its lane would have to make up for a whole pause, and a backup
  that serves clients would apply no batch for that long.
- A backlog gets as much time as the node has spent on everything else since the last step's turn, up to `MAX_TURN_MS`.
  Otherwise receiving could use up every step, and the node would answer leases but execute almost nothing (receive
  livelock: Mogul and Ramakrishnan, TOCS 1997). Time spent on the WAL and on reclaiming memory does not count, because
  that work must keep up with the writers.

Other queues hold the requests that wait for a takeover, the disk or a lock, and they share the step's time. Invariant:
in each step, every queue may execute one request whose wait is over, however little time is left. Otherwise, examining
the requests that still wait could use up every step, and the request for which they wait would never be executed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from math import inf
from typing import Final, NamedTuple

from zkv.core.limits import WAITING_FRAMES
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import Address, user_of
from zkv.core.shares import Shares

STEP_MS: Final = 5.0
"""A step without a backlog starts no more work after this time. Finishing the step costs about a thirtieth of it."""
MAX_TURN_MS: Final = 50.0
"""The longest time that a backlog gets in one step, or that a frame counts as. It is a small fraction of a lease."""
SENDER_BYTES: Final = 64 * 1024 * 1024
"""Maximum bytes queued per sender, unless it is a single frame. A peer's stream may have this much in flight."""
WAITING_BYTES: Final = 512 * 1024 * 1024
"""Maximum bytes queued in total. The last `SENDER_BYTES` of it are reserved for batches."""
FRAME_BYTES: Final = 400
"""Memory overhead of a queued frame."""


class QueuedFrame(NamedTuple):
    """A frame that has arrived, and may have to be queued."""

    source: Address
    header: wire.Header
    frame: bytes
    number: int = 0
    """Its position in the order in which requests and batches have arrived at this node."""


class _Lane:
    """The queues of one lane."""

    __slots__ = ("last_ms", "queues", "used_ms")

    def __init__(self) -> None:
        self.queues: dict[Address, deque[QueuedFrame]] = {}
        """Sender -> its queue. The first sender is served next."""
        self.last_ms = 0.0
        """The time that the lane's last frame took, up to `MAX_TURN_MS`."""
        self.used_ms = 0.0
        """The lane's virtual time: the time spent on it, which is advanced if the lane was idle or falls behind."""


class FairQueue:
    """The queued work of one node. It is true if anything is queued."""

    __slots__ = (
        "_backlog_ms",
        "_batches",
        "_busy",
        "_bytes",
        "_clock",
        "_ends_ms",
        "_large",
        "_shares",
        "_sizes",
        "_small",
        "is_paused",
        "is_throttled",
    )

    def __init__(self) -> None:
        self._batches = _Lane()
        self._small = _Lane()
        self._large = _Lane()
        self._busy: list[_Lane] = []
        """Lanes with queued frames."""
        self._bytes = 0
        self._sizes: dict[Address, int] = {}
        """Sender -> queued bytes."""
        self._shares = Shares()
        self._clock: Callable[[], float] = float
        self._ends_ms = 0.0
        self._backlog_ms = inf
        """When the last `drain` ended, if it left frames in the queue, plus the upkeep since then."""
        self.is_throttled = False
        """Whether batches and large requests must wait. The runtime sets this while the WAL cannot keep up."""
        self.is_paused = False
        """Whether all frames must wait, because the next step belongs to cleanup (see `storage.debts`)."""

    def __bool__(self) -> bool:
        return bool(self._busy)

    def begin_step(self, now_ms: float, clock: Callable[[], float]) -> None:
        """Start the time budget of a step. `clock` returns the current time."""
        self._clock = clock
        self._ends_ms = now_ms + STEP_MS

    def record_upkeep(self, took_ms: float) -> None:
        """Record time between steps that was spent on the WAL or on reclaiming memory. It earns a backlog nothing."""
        self._backlog_ms += took_ms

    @property
    def has_time(self) -> bool:
        """Whether this step may start more work."""
        return self._clock() < self._ends_ms and not (self.is_throttled or self.is_paused)

    def may_resume(self, *, is_first: bool) -> bool:
        """Return whether a queue of held requests may execute one. Its first in this step does not need time."""
        return self.has_time or (is_first and not (self.is_throttled or self.is_paused))

    def push(self, arrival: QueuedFrame, *, has_several_users: bool = False) -> bool:
        """Queue a frame. Return False if there is no room for it."""
        source, header, frame, _ = arrival
        is_batch = header.kind == wire.BATCH
        sender = header.sender if is_batch else source
        size = len(frame) + FRAME_BYTES
        if is_batch:
            lane = self._batches
        elif len(frame) <= wire.SMALL_BYTES:
            lane = self._small
        else:
            lane = self._large
        waiting = self._sizes.get(sender, 0)
        if self._bytes + size > WAITING_BYTES:
            return False
        if waiting and waiting + size > SENDER_BYTES:  # a single frame may exceed the sender's limit
            return False
        if not is_batch:
            if self._bytes > WAITING_BYTES - SENDER_BYTES:  # the remainder is reserved for batches
                return False
            if len(lane.queues.get(sender, ())) >= WAITING_FRAMES:
                return False
        if has_several_users and self._shares.lacks_room(user_of(source), WAITING_BYTES - SENDER_BYTES):
            return False
        self._shares.add(user_of(source), size)
        self._sizes[sender] = waiting + size
        self._bytes += size
        if not lane.queues:
            if self._busy:  # an idle lane accumulates no credit
                lane.used_ms = max(lane.used_ms, min(other.used_ms for other in self._busy))
            self._busy.append(lane)
        queue = lane.queues.get(sender)
        if queue is None:
            queue = lane.queues[sender] = deque()
        queue.append(arrival)
        return True

    def estimate_wait_ms(self, source: Address) -> int:
        """Estimate the time until half of the requests queued for this connection have been executed."""
        lanes = self._small, self._large
        return 1 + int(sum(len(lane.queues.get(source, ())) * len(lane.queues) * lane.last_ms for lane in lanes) / 2)

    def drain(self) -> Iterator[QueuedFrame]:
        """Yield frames until the step is out of time. Yield at least one, since receiving may have used the budget."""
        before_ms = self._clock()
        # A backlog that the last step has left gets as much time as has gone to other work since then.
        self._ends_ms = max(self._ends_ms, before_ms + min(before_ms - self._backlog_ms, MAX_TURN_MS))
        while self._busy and not self.is_paused:
            lane = self._small if self.is_throttled else min(self._busy, key=_used_ms)
            if not lane.queues:  # the node is throttled, and no small request is queued
                break
            yield self._pop(lane)
            now_ms = self._clock()
            lane.last_ms = min(now_ms - before_ms, MAX_TURN_MS)
            lane.used_ms += lane.last_ms
            before_ms = now_ms
            if now_ms >= self._ends_ms:
                break
        self._backlog_ms = before_ms if self._busy else inf
        self._level_lanes()

    def _level_lanes(self) -> None:
        """Advance the lanes that are more than `MAX_TURN_MS` behind another."""
        lanes = self._batches, self._small, self._large
        floor_ms = max(map(_used_ms, lanes)) - MAX_TURN_MS
        for lane in lanes:
            lane.used_ms = max(lane.used_ms, floor_ms)

    def _pop(self, lane: _Lane) -> QueuedFrame:
        sender = next(iter(lane.queues))
        queue = lane.queues.pop(sender)
        queued = queue.popleft()
        if queue:
            lane.queues[sender] = queue  # move the sender to the back
        elif not lane.queues:
            self._busy.remove(lane)
        size = len(queued.frame) + FRAME_BYTES
        self._bytes -= size
        self._shares.add(user_of(queued.source), -size)
        self._sizes[sender] -= size
        if not self._sizes[sender]:
            del self._sizes[sender]
            assert self._sizes or not self._bytes, "bytes are counted although nothing is queued"
        return queued


def _used_ms(lane: _Lane) -> float:
    return lane.used_ms
