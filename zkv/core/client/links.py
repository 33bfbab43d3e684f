"""What a client knows of one node: its clock, whether it answers, how fast it is, and what is under way to it.

A link is *broken* until the node has answered a greeting (HELLO), and again after a try that was not answered in time.
Only greetings are sent over a broken link, so a dead node costs one request. Other operations for it wait, without
being in doubt, until the map names another node or this one answers (a circuit breaker: Nygard, "Release It!", 2007).

A try that was not answered in time is *late*, not lost: on a slow network the answer may still come, and then it
counts. So a call can succeed until its deadline, even if the timeouts of its tries were too short.
"""

from __future__ import annotations

from typing import Final

from zkv.core.client.batches import Attempt, BatchKind, OpQueue
from zkv.core.transport.rtt import RoundTrip

CLOCK_DRIFT: Final = 0.1
"""By how much the rates of two clocks may differ. A new estimate of a node's clock replaces an older one if it is worse
by no more than this part of the older one's age."""
LATE_LIMIT: Final = 64
"""Late tries that are remembered; the oldest are forgotten."""
SMOOTHING: Final = 0.2
"""Weight of a new latency in the smoothed one; a latency that is greater counts at once, as in Finagle's peak EWMA."""


class Link:
    """The link to one node, that is to one boot id."""

    __slots__ = (
        "clock_ms",
        "hello_ms",
        "in_flight",
        "last_large",
        "late",
        "latency_ms",
        "offset_ms",
        "passed_over",
        "pinged_ms",
        "queue",
        "round_trip",
        "small_ops",
    )

    def __init__(self) -> None:
        self.offset_ms: float | None = None
        """The node's clock minus ours, as an upper bound: too large by the time that the measuring message was under
        way. None before HELLO."""
        self.clock_ms = float("-inf")
        """When the message was sent by which `offset_ms` was measured."""
        self.hello_ms = float("-inf")
        """When it was last greeted."""
        self.pinged_ms: float | None = None
        """When the first unanswered greeting was sent; None: there is none."""
        self.latency_ms: float | None = None
        """Smoothed time of a read that any replica may answer; None: not known yet."""
        self.passed_over = 0
        """Reads that went elsewhere since its latency was last measured."""
        self.queue: list[Attempt] = []
        self.small_ops: dict[BatchKind, OpQueue] = {}
        """Operations of small calls that wait for the next request."""
        self.in_flight: dict[int, Attempt] = {}
        """Request number -> try under way."""
        self.late: dict[int, Attempt] = {}
        """Request number -> try that was given up. Its answer counts if it still comes."""
        self.round_trip = RoundTrip()
        """The round trip to the node."""
        self.last_large = (float("inf"), 0.0)
        """(when it was sent, when it was answered) of the large try that was answered last."""

    @property
    def broken(self) -> bool:
        """Whether only greetings may be sent."""
        return self.offset_ms is None or self.pinged_ms is not None

    @property
    def waiting(self) -> bool:
        """Whether operations wait to be sent."""
        return bool(self.queue or self.small_ops)

    def load(self) -> int:
        """Operations under way or waiting."""
        return sum(len(one.indices) for one in (*self.in_flight.values(), *self.queue)) + sum(
            map(len, self.small_ops.values())
        )

    def attempt_for(self, request: int) -> Attempt | None:
        """Return the try that an answer is for; None if it is unknown, or was answered before."""
        return self.in_flight.get(request) or self.late.get(request)

    def remove_attempt(self, request: int) -> None:
        """Forget a try that was answered."""
        if self.in_flight.pop(request, None) is None:
            self.late.pop(request, None)

    def mark_late(self, request: int) -> Attempt:
        """Count a try as late."""
        attempt = self.late[request] = self.in_flight.pop(request)
        if len(self.late) > LATE_LIMIT:
            del self.late[next(iter(self.late))]
        return attempt

    def expiry_ms(self, attempt: Attempt) -> float:
        """Return when a try times out. A node executes the large ones of a client in their order, and those of others
        in between. So the timeout of a large try begins anew when one that was sent before it is answered."""
        sent_ms, replied_ms = self.last_large
        return (replied_ms if attempt.large and sent_ms <= attempt.sent_ms else attempt.sent_ms) + attempt.timeout_ms

    def record_clock(self, sent_ms: float, node_ms: float, now_ms: float) -> None:
        """Estimate the node's clock from a round trip. The estimate errs on the late side, so that the node drops no
        work that is in time. If the message was delayed on its way, the estimate is bad, and replaces no better one;
        unless the better one is refuted, because a machine has slept."""
        offset_ms = node_ms + 1.0 - sent_ms
        if (
            self.offset_ms is None
            or offset_ms < self._drifted_ms(self.offset_ms, sent_ms)
            or node_ms - now_ms > self._drifted_ms(self.offset_ms, now_ms)
        ):
            self.offset_ms, self.clock_ms = offset_ms, sent_ms

    def assume_max_drift(self, now_ms: float) -> None:
        """The node has refused a request as late: perhaps the clocks have drifted apart as far as they can."""
        if self.offset_ms is not None:
            self.offset_ms, self.clock_ms = self._drifted_ms(self.offset_ms, now_ms), now_ms

    def _drifted_ms(self, offset_ms: float, at_ms: float) -> float:
        return offset_ms + CLOCK_DRIFT * (at_ms - self.clock_ms)

    def record_latency(self, latency_ms: float) -> None:
        """Note how long a read took, or has been waiting."""
        self.passed_over = 0
        if self.latency_ms is None or latency_ms > self.latency_ms:
            self.latency_ms = latency_ms
        else:
            self.latency_ms += SMOOTHING * (latency_ms - self.latency_ms)
