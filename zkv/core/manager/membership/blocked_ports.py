"""Track the members that reach the manager's main port, but not its heartbeat port or its map port (SAFETY 31).

Each announcement of a member replaces the last one, so nothing is stored, and a lost frame is soon made up for.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final, NamedTuple

from zkv.core.protocol.messages import MAP_PORT, SIDE_PORTS
from zkv.core.settings import ClusterSettings, split_endpoint
from zkv.core.shardmap import DEAD, UP, Member

CONNECT_MS: Final = 2000.0
CONNECT_ROUND_TRIPS: Final = 10
"""A port counts as blocked once a member has had `CONNECT_MS` and this many round trips to connect to it."""


class _Report(NamedTuple):
    route: bytes
    since_ms: Mapping[str, float]
    """By the name of a port, when the member first reported that it has no connection."""


class BlockedPorts:
    """The latest report of each member that lacks a connection."""

    def __init__(self) -> None:
        self._reports: dict[int, _Report] = {}

    def record(self, boot: int, route: bytes, unconnected: Collection[str], now_ms: float) -> None:
        """Record the ports that a member's announcement names."""
        previous = self._reports.pop(boot, None)
        if not route:
            return
        before = {} if previous is None else previous.since_ms
        since_ms = {port: before.get(port, now_ms) for port in SIDE_PORTS if port in unconnected}
        if since_ms:
            self._reports[boot] = _Report(route, since_ms)

    def unsubscribed(self, members: Mapping[int, Member]) -> list[bytes]:
        """Return the routes of the members that need their own copy of a broadcast, and forget those that are gone."""
        if not self._reports:
            return []
        self._reports = {
            boot: report for boot, report in self._reports.items() if boot in members and members[boot].state != DEAD
        }
        return [report.route for report in self._reports.values() if MAP_PORT in report.since_ms]

    def status(
        self, members: Mapping[int, Member], endpoints: Sequence[str], settings: ClusterSettings, now_ms: float
    ) -> list[dict[str, Any]]:
        """Return the field "blocked_ports" of STATUS. `endpoints` are those of the `SIDE_PORTS`."""
        limit_ms = CONNECT_MS + CONNECT_ROUND_TRIPS * settings.round_trip_ms
        names: dict[str, list[str]] = {port: [] for port in SIDE_PORTS}
        for boot, report in self._reports.items():
            for port, since_ms in report.since_ms.items():
                if boot in members and members[boot].state == UP and now_ms - since_ms >= limit_ms:
                    names[port].append(members[boot].name)
        return [
            {"port": split_endpoint(endpoint)[1], "option": f"--{port}-port", "nodes": sorted(names[port])}
            for port, endpoint in zip(SIDE_PORTS, endpoints, strict=True)
            if names[port]
        ]
