"""Relate cluster time to the date, which is what a machine's wall clock shows (SAFETY 28).

The two differ if the date was wrong when the cluster started, or if its machines were paused. A time that leaves the
cluster must therefore be converted.
"""

from __future__ import annotations

from typing import Final, NamedTuple

TOLERATED_OFFSET_S: Final = 30
"""A larger difference between two clocks is reported to the operator."""


class TimeAndDate(NamedTuple):
    """Simultaneous readings of cluster time and the date, in milliseconds since the Unix epoch. 0 means unknown."""

    cluster_ms: int
    date_ms: int

    @property
    def offset_s(self) -> int:
        """How far cluster time is ahead of the date, or 0 if that is unknown.

        Rounding hides the delay between the readings, so that the times of a cluster with the right date stay exact.
        """
        return round((self.cluster_ms - self.date_ms) / 1000) if self.cluster_ms and self.date_ms else 0

    def to_date(self, cluster_ms: int) -> int:
        """Return the date at which the cluster has the time `cluster_ms`."""
        return cluster_ms - 1000 * self.offset_s

    def to_cluster_time(self, date_ms: int) -> int:
        """Return the time that the cluster has at the date `date_ms`."""
        return date_ms + 1000 * self.offset_s


def is_notable(offset_s: float | None) -> bool:
    """Return whether an operator should know of a difference between two clocks. None means that it is unknown."""
    return abs(offset_s or 0) > TOLERATED_OFFSET_S
