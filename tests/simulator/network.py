"""Virtual time and an unreliable network, both deterministic for a given seed.

A link connects two processes in one direction. It preserves order, as TCP does, but it loses the frames in flight when
it is reset, may deliver a late duplicate of a frame, and may be slow. Links are independent, so frames on different
links overtake each other. A partitioned link either drops frames or holds them until it heals, which models TCP
retransmission.
"""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable, Iterable
from typing import Final

Pid = str
"""The name of a simulated process: its role and number, and for a node how often it has been started."""

DUPLICATE_LATE_MS: Final = 400.0
"""Maximum delay of the duplicate of a frame."""


class VirtualClock:
    """Virtual time in milliseconds, with a queue of scheduled actions."""

    def __init__(self) -> None:
        self.now_ms = 0.0
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._count = 0

    def at(self, when_ms: float, action: Callable[[], None]) -> None:
        """Run `action` at `when_ms`. Actions with the same time run in the order in which they were scheduled."""
        self._count += 1
        heapq.heappush(self._queue, (max(when_ms, self.now_ms), self._count, action))

    def after(self, delay_ms: float, action: Callable[[], None]) -> None:
        """Run `action` after `delay_ms`."""
        self.at(self.now_ms + delay_ms, action)

    def next(self, until_ms: float) -> bool:
        """Run the next action if it is due by `until_ms`, or advance to that time. Return whether one ran."""
        if not self._queue or self._queue[0][0] > until_ms:
            self.now_ms = until_ms
            return False
        self.now_ms, _, action = heapq.heappop(self._queue)
        action()
        return True


class Network:
    """The links between all processes. `deliver(sender, receiver, message)` is called when a frame arrives."""

    def __init__(self, clock: VirtualClock, rng: random.Random, deliver: Callable[[Pid, Pid, object], object]) -> None:
        self.clock = clock
        self.rng = rng
        self.deliver = deliver
        self.latency_ms = (0.05, 1.5)
        self.slow: dict[tuple[Pid, Pid], float] = {}
        """Link -> its extra latency in milliseconds."""
        self.drop = 0.0
        """Probability that a frame is lost."""
        self.duplicate = 0.0
        """Probability that a frame is delivered twice."""
        self.partitioned: dict[tuple[Pid, Pid], bool] = {}
        """Partitioned link -> True if it holds frames until it heals, or False if it drops them."""
        self._held: dict[tuple[Pid, Pid], list[object]] = {}
        self._last_ms: dict[tuple[Pid, Pid], float] = {}
        """Link -> the arrival time of its last in-order frame, before which the next one must not arrive."""
        self._generation: dict[tuple[Pid, Pid], int] = {}
        """Link -> how often it has been reset. A frame is lost if this number changes while it is in transit."""
        self.lost = 0

    def send(self, sender: Pid, receiver: Pid, message: object) -> None:
        link = (sender, receiver)
        if link in self.partitioned:
            if self.partitioned[link]:
                self._held.setdefault(link, []).append(message)
            else:
                self.lost += 1
            return
        if self.drop and self.rng.random() < self.drop:
            self.lost += 1
            return
        self._transmit(link, message, self.rng.uniform(*self.latency_ms) + self.slow.get(link, 0.0), in_order=True)
        if self.duplicate and self.rng.random() < self.duplicate:
            self._transmit(link, message, self.rng.uniform(0.0, DUPLICATE_LATE_MS), in_order=False)

    def _transmit(self, link: tuple[Pid, Pid], message: object, delay_ms: float, *, in_order: bool) -> None:
        arrival_ms = self.clock.now_ms + delay_ms
        if in_order:
            arrival_ms = max(arrival_ms, self._last_ms.get(link, 0.0))
            self._last_ms[link] = arrival_ms
        generation = self._generation.get(link, 0)

        def arrive() -> None:
            if self._generation.get(link, 0) == generation and not (
                link in self.partitioned and not self.partitioned[link]
            ):
                self.deliver(*link, message)
            else:
                self.lost += 1

        self.clock.at(arrival_ms, arrive)

    def reset(self, link: tuple[Pid, Pid]) -> None:
        """Break a connection, which silently loses the frames in flight."""
        self._generation[link] = self._generation.get(link, 0) + 1

    def partition(self, link: tuple[Pid, Pid], *, hold: bool) -> None:
        """Partition a link in one direction. With `hold`, its frames are delayed instead of dropped."""
        self.partitioned[link] = hold

    def heal(self, links: Iterable[tuple[Pid, Pid]] | None = None) -> None:
        """End the partition of these links, and deliver the frames that they held.

        Without `links`, end all partitions and also remove the extra latency of all slow links.
        """
        if links is None:
            self.slow.clear()
            links = list(self.partitioned)
        for link in links:
            self.partitioned.pop(link, None)
            for message in self._held.pop(link, ()):
                self._transmit(link, message, self.rng.uniform(*self.latency_ms), in_order=True)
