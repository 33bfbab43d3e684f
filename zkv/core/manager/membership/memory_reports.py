"""Track which nodes refuse writes for lack of memory, and what they report about their data and their limits."""

from __future__ import annotations

from collections.abc import Mapping
from math import inf
from typing import Final

from zkv.core.manager.event_log import EventLog
from zkv.core.protocol.messages import NEARLY_FULL, Load, MemoryReport, SettingsReport
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import UP, Member

REFUSED_MS: Final = 10_000.0
"""A node counts as refusing writes for this long after a refusal, unless it has freed memory."""
LOG_INTERVAL_MS: Final = 60_000.0
"""Minimum time between two events about the refusals of one node."""


class MemoryReports:
    """The memory troubles of the members that are up. Times are on the manager's awake clock."""

    def __init__(self, log: EventLog) -> None:
        self._log = log
        self.largest: dict[int, MemoryReport] = {}
        """By boot id, the last report of each node that is nearly full."""
        self.settings: dict[int, SettingsReport | None] = {}
        """By boot id, the settings that each node has last reported."""
        self.refusing: dict[int, float] = {}
        """By boot id, the time of the last refusal of each node that currently refuses writes."""
        self._refused: dict[int, int] = {}
        """By boot id, the counter of refused writes at the last update."""
        self._logged_ms: dict[int, float] = {}

    def lacks_settings(self, settings: ClusterSettings, members: Mapping[int, Member]) -> bool:
        """Return whether a member that is up has last reported other settings than these."""
        reported = {report.fingerprint for report in self.settings.values() if report}
        outdated = {fingerprint for fingerprint in reported if not settings.is_confirmed_by(fingerprint)}
        behind = (boot for boot, report in self.settings.items() if report and report.fingerprint in outdated)
        return any(boot in members and members[boot].state == UP for boot in behind)

    def record(self, boot: int, report: MemoryReport | None) -> None:
        """Record the report in a member's HELLO, or its absence."""
        if report is None:
            self.largest.pop(boot, None)
        else:
            self.largest[boot] = report

    def update(self, members: Mapping[int, Member], load: Mapping[int, Load], now_ms: float) -> None:
        """Determine which nodes refuse writes. Call this once per tick."""
        self.largest = {boot: report for boot, report in self.largest.items() if boot in members}
        self.settings = {boot: report for boot, report in self.settings.items() if boot in members}
        self._logged_ms = {boot: at_ms for boot, at_ms in self._logged_ms.items() if now_ms - at_ms < LOG_INTERVAL_MS}
        counted = self._refused
        before = self.refusing
        self._refused = {}
        self.refusing = {}
        for boot, held in load.items():
            if not held.limit_bytes or boot not in members or members[boot].state != UP:
                continue
            self._refused[boot] = held.refused
            has_refused_more = held.refused > counted.get(boot, held.refused)
            refused_ms = now_ms if has_refused_more else before.get(boot, -inf)
            # A node with room also refuses a write that is nearly as large as its limit, which is no shortage.
            if now_ms - refused_ms < REFUSED_MS and held.bytes - held.loose_bytes >= NEARLY_FULL * held.limit_bytes:
                self.refusing[boot] = refused_ms
                if boot not in before and boot not in self._logged_ms:
                    self._logged_ms[boot] = now_ms
                    name = members[boot].name
                    text = f"{name} refuses writes for lack of memory: {held.bytes} of {held.limit_bytes} bytes"
                    self._log.add("full", text, node=name, bytes=held.bytes, limit_bytes=held.limit_bytes)
