"""Keeps cluster time, the clock by which entries expire (pure; SAFETY 28).

Cluster time starts as the Unix time in milliseconds that the manager's wall clock shows when the cluster is created.
From then on boot clocks advance it, so setting a wall clock expires nothing. Nodes learn
cluster time from the manager, as an offset to their own boot clocks.

A restarted manager, perhaps on another machine or with another wall clock time, learns cluster time back from the
heartbeats of the members. It takes the largest time that it hears within `suspect_ms`. Each one is too small by the
time that the heartbeat took to arrive, so the largest is the most exact.

After a stop of the whole cluster no member knows the time. The manager therefore stores an `Anchor`, which relates
cluster time to its own clocks, and renews it whenever its wall clock is stepped. It resumes from the anchor only if no
member can know the time: each one is proven dead, or says that it does not know it either. A member that is only silent
may come back with entries whose expiries are in the old time, so until then cluster time is unknown. Meanwhile nodes
that know it go on by it, and only new nodes refuse requests that need it.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final, NamedTuple

from zkv.core.settings import ClusterSettings

TOLERANCE_MS: Final = 1000
"""The anchor is renewed when it would give a time that is wrong by more than this."""


class Anchor(NamedTuple):
    """Simultaneous readings of cluster time and of the manager's clocks."""

    cluster_ms: int = 0
    wall_ms: int = 0
    boot_ms: int = 0
    clock_id: str = ""
    """Identifies the boot clock that `boot_ms` was read from; "": unknown."""

    def by_wall_clock(self, wall_ms: int) -> int:
        """Return cluster time when the wall clock shows `wall_ms`."""
        return self.cluster_ms + wall_ms - self.wall_ms

    def by_boot_clock(self, now_ms: float, clock_id: str) -> float | None:
        """Return cluster time when the boot clock shows `now_ms`, or None if that is not the anchor's boot clock."""
        is_same = clock_id and clock_id == self.clock_id and now_ms >= self.boot_ms
        return self.cluster_ms + now_ms - self.boot_ms if is_same else None


class ClusterClock:
    """Cluster time, as an offset to the manager's boot clock."""

    def __init__(
        self,
        settings: ClusterSettings,
        *,
        is_new: bool,
        now_ms: float,
        anchor: Anchor | None = None,
        clock_id: str = "",
    ) -> None:
        """`is_new`: whether the cluster is created by this manager; its time then begins with the first `settle`.
        `anchor`: the stored one. `clock_id`: identifies the boot clock of `now_ms`; "": unknown."""
        self.anchor = anchor or Anchor()
        self._clock_id = clock_id
        self._settings = settings
        self._is_new = is_new
        self._since_ms = now_ms
        self._offset_ms: float | None = None
        self._best_ms = float("-inf")
        """Offset of the largest time heard."""
        self._first_heard_ms: float | None = None
        self._without_time: set[int] = set()
        """Members that do not know cluster time either."""

    @property
    def is_known(self) -> bool:
        """Whether cluster time is known."""
        return self._offset_ms is not None

    def at(self, now_ms: float) -> int:
        """Cluster time in ms at `now_ms` of the boot clock; 0 while it is not known."""
        return 0 if self._offset_ms is None else max(1, int(now_ms + self._offset_ms))

    def observe(self, boot: int, cluster_ms: int, now_ms: float) -> None:
        """Note the cluster time in a heartbeat of member `boot`; 0 means that it does not know it."""
        if self._offset_ms is not None:
            return
        if not cluster_ms:
            self._without_time.add(boot)
            return
        if self._first_heard_ms is None:
            self._first_heard_ms = now_ms
        self._best_ms = max(self._best_ms, cluster_ms - now_ms)

    def resolve(self, now_ms: float, wall_ms: int, living: Collection[int] | None) -> str | None:
        """Determine cluster time if possible. Called in each step, after `heard`. `living`: members that are not proven
        dead; None: the map may be old, and lack some.

        Returns the source of the time, for the log, in the step in which a restarted manager determines it.
        """
        if self._offset_ms is not None:
            return None
        if self._is_new:
            self._offset_ms = wall_ms - now_ms
            return None
        if self._first_heard_ms is not None:
            if now_ms - self._first_heard_ms < self._settings.suspect_ms:
                return None
            self._offset_ms = self._best_ms
            return "from its members"
        if (
            now_ms - self._since_ms < self._settings.dead_ms
            or living is None
            or not self._without_time.issuperset(living)
        ):
            return None
        if (cluster_ms := self.anchor.by_boot_clock(now_ms, self._clock_id)) is not None:
            self._offset_ms = cluster_ms - now_ms
            return "from this machine's boot clock: no member knows it"
        self._offset_ms = max(self.anchor.by_wall_clock(wall_ms), self.anchor.cluster_ms) - now_ms
        return "from the wall clock: no member knows it"

    def renew_anchor(self, now_ms: float, wall_ms: int) -> Anchor | None:
        """Return a new anchor if the stored one no longer gives cluster time; the caller must make it durable."""
        cluster_ms = self.at(now_ms)
        if not cluster_ms or not wall_ms:
            return None
        estimates: list[float] = [self.anchor.by_wall_clock(wall_ms)]
        if self._clock_id:
            estimates.append(self.anchor.by_boot_clock(now_ms, self._clock_id) or 0)
        if all(abs(estimate - cluster_ms) <= TOLERANCE_MS for estimate in estimates):
            return None
        self.anchor = Anchor(cluster_ms, wall_ms, int(now_ms), self._clock_id)
        return self.anchor
