"""Maintain cluster time, the clock by which entries expire (SAFETY 28).

Cluster time starts at the manager's Unix time, in milliseconds, when the cluster is created. After that it advances
with the boot clocks of the hosts, so setting a wall clock expires nothing. Nodes learn cluster time from the manager
and keep it as an offset from their own boot clocks.

A restarted manager, which may run on another host or see another wall clock time, recovers cluster time from the
members' heartbeats. It takes the largest value that it receives within `suspect_ms`: each value is behind by the
heartbeat's transit time, so the largest is the most accurate. To bound that transit time, members also report what
their time was when a WELCOME of this manager arrived. The manager waits until this upper bound is close enough to the
value (`zkv.core.clock_accuracy`), unless no living member knows the time any more.

If the manager's machine is paused, its clocks may stop. The manager therefore jumps forward to the time in a heartbeat
that is far ahead of its own.

After the whole cluster has stopped, no member knows the time. The manager therefore stores an `Anchor`, which relates
cluster time to its own clocks, and renews it whenever its wall clock is stepped. It resumes from the anchor only if no
member can know the time, that is, if each is proven dead or reports that it does not know it. A member that is merely
silent may return with entries whose expiry times refer to the old clock, so until then cluster time stays unknown.
Meanwhile, nodes that know the time continue to use it, and only new nodes refuse requests that need it.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final, NamedTuple

from zkv.core import clock_accuracy
from zkv.core.settings import ClusterSettings

TOLERANCE_MS: Final = 1000
"""The anchor is renewed when the time derived from it is off by more than this."""
MAX_ANCHOR_AGE_MS: Final = 60_000
"""The anchor is also renewed at this age. If the wall clock is set back during a full stop, cluster time resumes at the
anchor, so this limits how far it goes back.
"""


class Anchor(NamedTuple):
    """Simultaneous readings of cluster time and of the manager's clocks."""

    cluster_ms: int = 0
    wall_ms: int = 0
    boot_ms: int = 0
    clock_id: str = ""
    """Identifies the boot clock from which `boot_ms` was read; empty if unknown."""

    def by_wall_clock(self, wall_ms: int) -> int:
        """Return cluster time when the wall clock shows `wall_ms`."""
        return self.cluster_ms + wall_ms - self.wall_ms

    def by_boot_clock(self, now_ms: float, clock_id: str) -> float | None:
        """Return cluster time when the boot clock shows `now_ms`, or None if that is not the anchor's boot clock."""
        if not clock_id or clock_id != self.clock_id:
            return None
        if now_ms < self.boot_ms:
            return None  # a boot clock never goes back
        return self.cluster_ms + now_ms - self.boot_ms


class ClusterClock:
    """Cluster time, kept as an offset from the manager's boot clock."""

    def __init__(
        self,
        settings: ClusterSettings,
        *,
        is_new: bool,
        now_ms: float,
        anchor: Anchor | None = None,
        clock_id: str = "",
    ) -> None:
        """Create the clock from the stored `anchor`, if there is one.

        If `is_new`, this manager creates the cluster, and cluster time starts at the first call of `resolve`.
        `clock_id` identifies the boot clock of `now_ms`, and is empty if unknown.
        """
        self.anchor = anchor or Anchor()
        self._clock_id = clock_id
        self._settings = settings
        self._is_new = is_new
        self._since_ms = now_ms
        self._offset_ms: float | None = None
        self._best_ms = float("-inf")
        """The offset that corresponds to the largest time received so far."""
        self._highest_ms = float("inf")
        """The lowest upper bound on the offset that a member has reported."""
        self._first_heard_ms: float | None = None
        self._has_warned = False
        self._without_time: set[int] = set()
        """Members that have reported that they do not know cluster time."""

    @property
    def is_known(self) -> bool:
        """Whether cluster time is known."""
        return self._offset_ms is not None

    @property
    def is_forgotten(self) -> bool:
        """Whether neither the manager nor any member that it has heard knows cluster time, as after a full stop."""
        return not self.is_known and self._first_heard_ms is None

    def at(self, now_ms: float) -> int:
        """Return cluster time in ms when the boot clock shows `now_ms`, or 0 while it is unknown."""
        return 0 if self._offset_ms is None else max(1, int(now_ms + self._offset_ms))

    def observe(self, boot: int, cluster_ms: int, now_ms: float) -> None:
        """Record the cluster time in a heartbeat from member `boot`; 0 means that the member does not know it."""
        if self._offset_ms is not None:
            self._catch_up(cluster_ms, now_ms)
            return
        if not cluster_ms:
            self._without_time.add(boot)
            return
        if self._first_heard_ms is None:
            self._first_heard_ms = now_ms
        self._record_lower_bound(cluster_ms, now_ms)

    def _record_lower_bound(self, cluster_ms: int, then_ms: float) -> None:
        """Record that cluster time was at least `cluster_ms` when the boot clock showed `then_ms`."""
        self._best_ms = max(self._best_ms, cluster_ms - then_ms)

    def _catch_up(self, member_ms: int, now_ms: float) -> None:
        assert self.is_known, "one heartbeat must not determine cluster time (SAFETY 28)"
        if clock_accuracy.has_lost_time(self.at(now_ms), member_ms):
            self._offset_ms = member_ms - now_ms

    def record_bound(self, cluster_ms: int, then_ms: float) -> None:
        """Record that cluster time was at most `cluster_ms` when the boot clock showed `then_ms`."""
        self._highest_ms = min(self._highest_ms, cluster_ms - then_ms)

    def resolve(self, now_ms: float, wall_ms: int, living: Collection[int] | None) -> str | None:
        """Determine cluster time if possible. Call this in each step, after `observe`.

        `living` holds the members that may still know the time, or is None if the map may be stale and lack some. In
        the step in which a restarted manager determines the time, return its source for the event log.
        """
        if self._offset_ms is not None:
            return None
        if self._is_new:
            self._offset_ms = wall_ms - now_ms
            return None
        if self._first_heard_ms is not None:
            waited_ms = now_ms - self._first_heard_ms
            if waited_ms < self._settings.suspect_ms or self._awaits_bound(waited_ms, living):
                return None
            self._offset_ms = self._best_ms
            return "from the members"
        if living is None or not self._without_time.issuperset(living):
            return None
        if not living and now_ms - self._since_ms < self._settings.dead_ms:
            return None  # no node needs the time yet, and a member that was wrongly declared dead may know it
        cluster_ms = self.anchor.by_boot_clock(now_ms, self._clock_id)
        if cluster_ms is not None:
            self._offset_ms = cluster_ms - now_ms
            return "from this host's boot clock, because no member knows it"
        self._offset_ms = max(self.anchor.by_wall_clock(wall_ms), self.anchor.cluster_ms) - now_ms
        return "from the wall clock, because no member knows it"

    def _awaits_bound(self, waited_ms: float, living: Collection[int] | None) -> bool:
        """Return whether the heartbeats may all have been slow, and a member may still show whether they were."""
        if clock_accuracy.is_accurate(self._highest_ms - self._best_ms, waited_ms, self._settings.round_trip_ms):
            return False
        return living is None or not self._without_time.issuperset(living)

    def take_warning(self, now_ms: float) -> str | None:
        """Return a warning, once, if cluster time stays unknown because all exchanges with the members are slow."""
        if self.is_known or self._has_warned:
            return None
        if self._first_heard_ms is None or self._highest_ms == float("inf"):
            return None  # without both bounds, no exchange has been measured
        if now_ms - self._first_heard_ms < max(clock_accuracy.PATIENCE_MS, self._settings.suspect_ms):
            return None
        self._has_warned = True
        return clock_accuracy.describe_slow_link("the members", self._highest_ms - self._best_ms)

    def renew_anchor(self, now_ms: float, wall_ms: int) -> Anchor | None:
        """Return a new anchor if the stored one is old or no longer gives cluster time. The caller stores it."""
        cluster_ms = self.at(now_ms)
        if not cluster_ms or not wall_ms:
            return None
        estimates: list[float] = [self.anchor.by_wall_clock(wall_ms)]
        if self._clock_id:
            estimates.append(self.anchor.by_boot_clock(now_ms, self._clock_id) or 0)
        is_recent = cluster_ms - self.anchor.cluster_ms < MAX_ANCHOR_AGE_MS
        if is_recent and all(abs(estimate - cluster_ms) <= TOLERANCE_MS for estimate in estimates):
            return None
        self.anchor = Anchor(cluster_ms, wall_ms, int(now_ms), self._clock_id)
        return self.anchor
