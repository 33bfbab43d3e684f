"""Keeps cluster time, the clock by which entries expire (pure; SAFETY 28).

Cluster time starts as the Unix time in milliseconds that the manager's wall clock shows when the cluster is created.
From then on boot clocks advance it. Nobody reads a wall clock again, so setting one expires nothing. Nodes learn
cluster time from the manager, as an offset to their own boot clocks.

A restarted manager, perhaps on another machine or with another wall clock time, learns cluster time back from the
heartbeats of the members. It takes the largest time that it hears within `suspect_ms`. Each one is too small by the
time that the heartbeat took to arrive, so the largest is the most exact.

Cluster time starts anew from the wall clock only if no member can know it: each one is proven dead, or says that it
does not know it either. A member that is only silent may come back with entries whose expiries are in the old time, so
until then cluster time is unknown. Meanwhile nodes that know it go on by it, and only new nodes refuse requests that
need it.
"""

from __future__ import annotations

from collections.abc import Collection

from zkv.core.settings import ClusterSettings


class ClusterClock:
    """Cluster time, as an offset to the manager's boot clock."""

    def __init__(self, settings: ClusterSettings, *, is_new: bool, now_ms: float) -> None:
        """`is_new`: whether the cluster is created by this manager; its time then begins with the first `settle`."""
        self._settings = settings
        self._is_new = is_new
        self._since_ms = now_ms
        self._offset_ms: float | None = None
        self._best_ms = float("-inf")
        """Offset of the largest time heard."""
        self._first_heard_ms: float | None = None
        self._ignorant: set[int] = set()
        """Members that do not know cluster time either."""

    @property
    def is_known(self) -> bool:
        """Whether cluster time is known."""
        return self._offset_ms is not None

    def at(self, now_ms: float) -> int:
        """Cluster time in ms at `now_ms` of the boot clock; 0 while it is not known."""
        return 0 if self._offset_ms is None else max(1, int(now_ms + self._offset_ms))

    def heard(self, boot: int, cluster_ms: int, now_ms: float) -> None:
        """Note the cluster time in a heartbeat of member `boot`; 0 means that it does not know it."""
        if self._offset_ms is not None:
            return
        if not cluster_ms:
            self._ignorant.add(boot)
            return
        if self._first_heard_ms is None:
            self._first_heard_ms = now_ms
        self._best_ms = max(self._best_ms, cluster_ms - now_ms)

    def settle(self, now_ms: float, wall_ms: int, living: Collection[int] | None) -> str | None:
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
        if now_ms - self._since_ms < self._settings.dead_ms or living is None or not self._ignorant.issuperset(living):
            return None
        self._offset_ms = wall_ms - now_ms
        return "from the wall clock: no member knows it"
