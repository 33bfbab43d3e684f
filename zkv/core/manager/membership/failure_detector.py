"""Decide which silent nodes are down, allowing for faults of the manager itself (SAFETY 31).

Silence is only grounds for suspicion, because often the manager itself was paused. It is therefore measured on the
detector's *awake clock*, which advances only while the manager steps at its usual rate: after a ten-second pause, no
node counts as more silent than before. A node on a machine that has recently been slow gets a *margin* in addition to
each timeout (see `delays`).

If most nodes fall silent together (*mass silence*), the likely cause is the manager's own network. The manager then
waits for a longer timeout, or until a node that it can hear also reports the silent ones as unreachable. A proof of
death takes effect without this wait.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from math import inf

from zkv.core.manager.membership.delays import RecentDelays
from zkv.core.settings import ClusterSettings

MASS_SILENCE_FACTOR = 5
"""During mass silence, a node is marked down after this multiple of `dead_ms`."""
REPLY_TIME_DECAY = 0.998
"""Each reply to a beacon multiplies the longest observed reply time by this factor."""
ASSUMED_TIME_DECAY = 0.8
"""Each beacon in idle mode multiplies the assumed reply time by this factor, until only observed times count."""


class FailureDetector:
    """Measure how long each watched node has been silent. In each step, call `tick` first, and then `record_frame` for
    each frame.
    """

    def __init__(self, settings: ClusterSettings, now_ms: float, host_of: Callable[[int], str]) -> None:
        self._host_of = host_of
        self._delays = RecentDelays(settings.dead_ms)
        self.set_timers(settings)
        self.beacon_interval_ms: float = settings.heartbeat_ms
        """The current beacon interval on the awake clock. The manager steps at least this often."""
        self.slowdown = 1
        """The slowdown in the last beacon (see `pace`). The awake clock runs slower by this factor."""
        self._now_ms = now_ms
        self._paused = False
        self.beacon_sent_ms: float | None = None
        """In idle mode, when the last beacon was sent; otherwise None. Heartbeats are then replies to the beacon and
        are dated to this time, because they may have waited in a local queue.
        """
        self._observed_reply_ms = 0.0
        self._awaited: set[int] = set()
        """In idle mode, the nodes that have yet to reply to the last beacon."""
        self.awake_ms = 0.0
        """The awake clock, which stops while the manager is paused."""
        self.in_mass_silence = False
        """Whether most nodes were silent at once in the last call of `find_down`."""
        self._oldest_ms = -inf
        """Lower bound on when each node passed to `mark` was last heard."""
        self._heard_ms: dict[int, float] = {}
        """By watched node, when it was last heard, or else when watching began."""
        self._allowance_ms: dict[int, float] = {}
        """By node that has sent no heartbeat yet, the extra silence that it is allowed (see `watch`)."""
        self._last_frame_ms: dict[int, float] = {}
        """Like `_heard_ms`, but only for nodes from which a frame has actually arrived."""
        self._due_ms: dict[int, float] = {}
        """By node that has sent a heartbeat, when its next frame is due."""

    def set_timers(self, settings: ClusterSettings) -> None:
        """Judge silence by the timers in `settings`."""
        self._heartbeat_ms = settings.heartbeat_ms
        self._suspect_ms = settings.suspect_ms
        self._dead_ms = settings.dead_ms
        self._delays.timeout_ms = settings.dead_ms
        self._assumed_reply_ms = self._high_reply_ms = max(settings.suspect_ms / 2, settings.round_trip_ms)
        """Each idle period starts with a high estimate, because regular heartbeats may pass for the first replies."""

    def tick(self, now_ms: float) -> None:
        """Advance the awake clock. A gap longer than a beacon interval plus a heartbeat interval is a pause of the
        manager.

        A pause does not count, because frames that arrived during it may still be in the kernel. Consecutive pauses
        mean that the host is so busy that this is its usual rate. Each of them then counts as one heartbeat interval,
        because otherwise a failure would never be detected.
        """
        gap = self._awake_gap_ms(now_ms)
        self._now_ms = now_ms
        if self._is_pause(gap):
            if self._paused:
                self.awake_ms += self._heartbeat_ms
            self._paused = True
        else:
            self.awake_ms += max(0.0, gap)
            self._paused = False

    def _awake_gap_ms(self, now_ms: float) -> float:
        """Return the time since the last step, at the current rate of the awake clock."""
        return (now_ms - self._now_ms) / self.slowdown

    def _is_pause(self, gap_ms: float) -> bool:
        """Return whether the manager was paused between two steps that are `gap_ms` apart (SAFETY 31)."""
        return gap_ms > self.beacon_interval_ms + self._heartbeat_ms

    def on_beacon(self, interval_ms: float, up: Collection[int], *, idle: bool) -> None:
        """Record that a beacon is sent, and that the next follows in `interval_ms`. If `idle`, `up` must reply."""
        self.beacon_interval_ms = interval_ms
        if idle:
            self.beacon_sent_ms = self.awake_ms
            self._awaited = set(up)
            self._assumed_reply_ms *= ASSUMED_TIME_DECAY
        else:
            self.beacon_sent_ms = None
            self._awaited = set()
            self._assumed_reply_ms = self._high_reply_ms

    @property
    def all_replied(self) -> bool:
        """Whether every node has replied to an idle beacon, so that none can become suspected before the next one."""
        return self.beacon_sent_ms is not None and not self._awaited

    @property
    def reply_time_ms(self) -> float:
        """The longest recent reply time to a beacon, which must not count as silence."""
        return max(self._observed_reply_ms, self._assumed_reply_ms)

    def watch(self, boot: int, allowance_ms: float = 0.0) -> None:
        """Start watching `boot`. Until its first heartbeat it is allowed `allowance_ms` of extra silence in which to
        connect.
        """
        self._heard_ms[boot] = self.awake_ms
        self._allowance_ms[boot] = allowance_ms
        self._due_ms.pop(boot, None)

    def forget(self, boot: int) -> None:
        """Stop watching `boot`."""
        for table in (self._heard_ms, self._allowance_ms, self._last_frame_ms, self._due_ms):
            table.pop(boot, None)
        self._delays.forget(boot)

    def record_frame(self, boot: int, heartbeat: bool = True) -> None:
        """Record a heartbeat or another frame from `boot`. Does nothing if `boot` is not watched."""
        if boot not in self._heard_ms:
            return
        if self.beacon_sent_ms is not None and heartbeat and boot in self._awaited:  # a further one is no reply
            took_ms = self.awake_ms - self.beacon_sent_ms
            self._observed_reply_ms = max(REPLY_TIME_DECAY * self._observed_reply_ms, took_ms)
            self._awaited.discard(boot)
        heard_ms = self.awake_ms if self.beacon_sent_ms is None else self.beacon_sent_ms
        self._heard_ms[boot] = heard_ms
        self._last_frame_ms[boot] = heard_ms
        self._oldest_ms = heard_ms if self.all_replied else min(self._oldest_ms, heard_ms)
        if heartbeat:
            self._allowance_ms.pop(boot, None)
        if boot not in self._allowance_ms:
            delay_ms = self.awake_ms - self._due_ms.get(boot, inf)
            self._delays.record(boot, self._host_of(boot), delay_ms, self.awake_ms)
            # In idle mode, a frame that has been read cannot be late again.
            self._due_ms[boot] = max(heard_ms + self.beacon_interval_ms, self.awake_ms)

    def mark(self, boots: Collection[int]) -> None:
        """Select the nodes that `all_heard` covers."""
        self._oldest_ms = min((self._heard_ms[boot] for boot in boots), default=inf)

    @property
    def all_heard(self) -> bool:
        """Whether a constant-time check shows that no marked node is quiet. False means that one may be."""
        return self.awake_ms - self._oldest_ms < self._suspect_ms

    @property
    def longest_silence_ms(self) -> float:
        """An upper bound on the silence of all watched nodes."""
        return self.awake_ms - min(self._heard_ms.values(), default=self.awake_ms)

    def is_responsive(self, boot: int) -> bool:
        """Return whether a frame arrived from `boot` within `suspect_ms`. A node gets no credit for a recent start of
        itself or of the manager.
        """
        return boot in self._last_frame_ms and self.awake_ms - self._last_frame_ms[boot] < self._suspect_ms

    def was_heard_after(self, boot: int, awake_ms: float) -> bool:
        """Return whether a frame from `boot` has arrived after a time on the awake clock."""
        return self._last_frame_ms.get(boot, -inf) > awake_ms

    def silence_ms(self, boot: int) -> float:
        """Return how long `boot` has been silent on the awake clock. The result is negative within its allowance."""
        return self.awake_ms - self._heard_ms[boot] - self._allowance_ms.get(boot, 0.0)

    def margin_ms(self, boot: int) -> float:
        """Return how much longer the timeouts of `boot` are, because its machine has recently been slow."""
        return self._delays.margin_ms(self._host_of(boot), self.awake_ms)

    def counted_silence_ms(self, boot: int) -> float:
        """Return the part of the silence of `boot` that counts towards the timeouts."""
        return self.silence_ms(boot) - self.margin_ms(boot)

    def is_quiet(self, boot: int) -> bool:
        """Return whether nothing arrived from `boot` for `suspect_ms`, ignoring its allowance and its margin. This
        justifies a probe.
        """
        return self.awake_ms - self._heard_ms[boot] >= self._suspect_ms

    def is_fresh(self, boot: int) -> bool:
        """Return whether `boot` is watched and not suspected."""
        return boot in self._heard_ms and self.counted_silence_ms(boot) < self._suspect_ms

    def suspects(self, up: Collection[int]) -> list[int]:
        """Return the nodes in `up` that have been silent for at least `suspect_ms`."""
        return [boot for boot in up if self.counted_silence_ms(boot) >= self._suspect_ms]

    def next_timeout_ms(self, up: Collection[int]) -> float:
        """Return the time until continued silence next makes a node in `up` suspected or down."""
        silences_ms = [self.counted_silence_ms(boot) for boot in up]
        limits_ms = self._suspect_ms, self._dead_ms
        return min((limit - silent for silent in silences_ms for limit in limits_ms if silent < limit), default=inf)

    def find_down(self, up: Collection[int], is_reported: Callable[[int], bool]) -> list[int]:
        """Return the nodes in `up` that should be marked down for their silence.

        `is_reported(boot)` says whether a live peer also cannot reach the node. A node that has never been heard is no
        evidence that the manager's network works, so it counts towards mass silence regardless of its allowance.
        """
        silent = self.suspects(up)
        quiet = sum(map(self.is_quiet, up))
        was_mass_silence = self.in_mass_silence
        self.in_mass_silence = bool(silent) and quiet >= 2 and 2 * quiet > len(up)
        if was_mass_silence and not self.in_mass_silence:
            self._extend_timeouts([boot for boot in silent if not is_reported(boot)])
        bound_ms = self._dead_ms * MASS_SILENCE_FACTOR
        overdue = [boot for boot in silent if self.counted_silence_ms(boot) >= self._dead_ms]
        if not self.in_mass_silence:
            return overdue
        # The manager's own network may be at fault, so it takes a longer silence or a peer's confirmation.
        return [boot for boot in overdue if self.counted_silence_ms(boot) >= bound_ms or is_reported(boot)]

    def _extend_timeouts(self, late: Collection[int]) -> None:
        """Keep the `late` nodes suspected, instead of marking them down at once, when mass silence ends.

        The manager's own network was at fault, so their heartbeats may be about to arrive too.
        """
        for boot in late:
            heard_ms = self.awake_ms - self._suspect_ms - self._allowance_ms.get(boot, 0.0) - self.margin_ms(boot)
            self._heard_ms[boot] = max(self._heard_ms[boot], heard_ms)
