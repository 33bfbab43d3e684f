"""Wait for a cluster to heal after a membership change, and count the backfill traffic."""

from __future__ import annotations

import time
from typing import Any, Final

from zkv.runtime.client.admin_link import AdminLink

LOOK_S: Final = 0.1
"""Interval of polling the manager. It is not shorter because the manager shares the machine with what is measured."""
HEALTHY_S: Final = 120.0
REPORT_S: Final = 1.2
"""The manager has the present counters and sizes of the nodes after this time."""


def wait_healthy(link: AdminLink, *, after_map: int = 0, timeout_s: float = HEALTHY_S) -> None:
    """Wait until every shard has all its replicas and none is moving, under a shard map newer than `after_map`.

    `LocalCluster.wait_healthy` returns later, because it also waits until the placement matches the target.
    """
    deadline_s = time.monotonic() + timeout_s
    while True:
        status = link.status()
        if status["health"] == "healthy" and status["map_version"] > after_map and not status["moving"]["shards"]:
            return
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"not healthy after {timeout_s:g} s: {status}")
        time.sleep(LOOK_S)


class Meter:
    """Counts what the nodes of a cluster have sent to learners, including nodes that no longer exist."""

    def __init__(self, link: AdminLink) -> None:
        self._link = link
        self._sent: dict[str, tuple[int, int]] = {}

    def read(self) -> dict[str, Any]:
        """Get the cluster's status, and keep the counters of each node."""
        status = self._link.status()
        for node in status["nodes"]:  # a manager that has just started reports zeros
            reported = node["fill_keys"], node["fill_bytes"]
            self._sent[node["boot"]] = max(reported, self._sent.get(node["boot"], reported))
        return status

    def total(self) -> tuple[int, int]:
        """Return the entries and bytes sent so far."""
        return sum(keys for keys, _ in self._sent.values()), sum(size for _, size in self._sent.values())
