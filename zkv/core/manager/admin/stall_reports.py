"""Collect the stalls of the whole cluster, for status and events (see `zkv.core.stalls`).

Nodes report their own stalls. The manager adds those that only it can see: a node that is silent but still counts as
up, and its own slow disk. Nothing here is stored, because all reports are repeated.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final

from zkv.core import stalls
from zkv.core.manager.event_log import EventLog
from zkv.core.manager.membership.roster import Roster
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import DEAD, UP, ShardMap
from zkv.core.stalls import Stall

MANAGER_NAME: Final = "manager"
LISTED: Final = 100
"""Maximum number of stalls in the status, and of those for which events are logged."""
BLOCKED_REPORT_MS: Final = 4000.0
"""How long the report of a node whose disk blocks it stays valid. The node repeats it about once a second."""
_MANAGER: Final = 0
"""Takes the place of a boot id in the manager's own stalls."""


class StallReports:
    """The stalls of one cluster. Times are on the awake clock of its roster."""

    def __init__(self, settings: ClusterSettings, roster: Roster, log: EventLog) -> None:
        self.settings = settings
        self._roster = roster
        self._log = log
        self._reported: dict[int, Sequence[Stall]] = {}
        self._blocked: dict[int, tuple[int, float]] = {}
        """Boot id -> (for how long its disk had blocked it, when it reported that)."""
        self.current: list[dict[str, Any]] = []
        """The stalls at the last `update` as STATUS lists them, those that block the most shards first."""

    def record(self, boot: int, reported: Sequence[Stall]) -> None:
        """Record all stalls that a member has."""
        if reported:
            self._reported[boot] = reported
        else:
            self._reported.pop(boot, None)

    def record_blocked(self, boot: int, duration_ms: int) -> None:
        """Record that a member's event loop is waiting for its disk. This report is no sign of life (SAFETY 32)."""
        self._blocked[boot] = duration_ms, self._roster.awake_ms

    def update(self, map: ShardMap, slow_disk_ms: int) -> None:
        """Update `current`, and log an event for each stall that has begun or ended. Call this in each tick.

        `slow_disk_ms` says for how long the writes of the manager's state have been slow.
        """
        unresponsive = dict(self._unresponsive(map))
        found = [*unresponsive.items(), *self._of_members(set(unresponsive))]
        if slow_disk_ms >= stalls.STALL_MS:
            found.append((_MANAGER, Stall(stalls.SYNC, duration_ms=slow_disk_ms)))
        rows = sorted((self._row(*pair) for pair in found), key=lambda row: (-row["shards"], *_identity(row)))
        before = self.current
        self.current = rows[:LISTED]
        self._log_changes(before)

    def _unresponsive(self, map: ShardMap) -> Iterator[tuple[int, Stall]]:
        """Yield the members that their disks block, and those that count as up although they have long been silent."""
        roster = self._roster
        members = self._roster.members
        self._blocked = {
            boot: (duration_ms, since_ms)
            for boot, (duration_ms, since_ms) in self._blocked.items()
            if roster.awake_ms - since_ms < BLOCKED_REPORT_MS and boot in members and members[boot].state != DEAD
        }
        silent = roster.silent_for(stalls.limit_ms(self.settings) + self.settings.heartbeat_ms)
        for boot in sorted({*silent, *self._blocked}):
            shards = sum(boot in shard.replicas for shard in map.shards) if boot in silent else 0
            if boot in self._blocked:
                duration_ms, _ = self._blocked[boot]
                yield boot, Stall(stalls.SYNC, 0, shards, duration_ms)
            else:
                yield boot, Stall(stalls.SILENT, 0, shards, int(silent[boot]))

    def _of_members(self, unresponsive: set[int]) -> Iterator[tuple[int, Stall]]:
        """Yield the stalls that responsive members have reported, except their waits for replicas that have failed."""
        members = self._roster.members
        self._reported = {boot: reported for boot, reported in self._reported.items() if boot in members}

        def responds(boot: int) -> bool:
            return boot in members and members[boot].state == UP and boot not in unresponsive

        for boot in filter(responds, self._reported):
            for stall in self._reported[boot]:
                if stall.cause not in stalls.REPLICATION_CAUSES or responds(stall.peer):
                    yield boot, stall

    def _row(self, boot: int, stall: Stall) -> dict[str, Any]:
        members = self._roster.members
        name = MANAGER_NAME if boot == _MANAGER else members[boot].name
        peer = members[stall.peer].name if stall.peer in members else ""
        return {
            "node": name,
            "cause": stall.cause,
            "peer": peer,
            "shards": stall.shards,
            "duration_ms": stall.duration_ms,
            "text": stalls.describe(name, stall, peer),
        }

    def _log_changes(self, before: list[dict[str, Any]]) -> None:
        old = {_identity(row): row["text"] for row in before}
        new = {_identity(row): row["text"] for row in self.current}
        for node, cause, peer in sorted(old.keys() - new.keys()):
            self._log.add("resumed", stalls.describe_end(node, cause), node=node, cause=cause, peer=peer)
        for node, cause, peer in sorted(new.keys() - old.keys()):
            self._log.add("stall", new[node, cause, peer], node=node, cause=cause, peer=peer)


def _identity(row: dict[str, Any]) -> tuple[str, str, str]:
    return row["node"], row["cause"], row["peer"]
