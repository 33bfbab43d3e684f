"""Tracks which nodes report trouble with their disks, for status and events."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from zkv.core.manager.event_log import EventLog
from zkv.core.shardmap import UP, Member

TROUBLES: Final = {
    "full": "its disk is nearly full, so it refuses writes; free some space there",
    "failed": "it cannot write its WAL, so its data is in memory only; its log file names the cause",
    "rewriting": "it is rewriting its WAL from memory; its data is not durable until that is done",
}
"""The states that a node reports, with their explanations."""
NOT_DURABLE: Final = frozenset(("failed", "rewriting"))


def describe(name: str, trouble: str) -> str:
    """Return one sentence on the disk of a node. A newer node may report a state that is not in `TROUBLES`."""
    return f"{name}: {TROUBLES.get(trouble, f'it reports disk trouble ({trouble!r})')}"


class DiskReports:
    """The disk trouble that each member reported last. Not durable: members repeat their reports."""

    def __init__(self, log: EventLog) -> None:
        self._log = log
        self._troubles: dict[int, str] = {}

    def record(self, member: Member, trouble: str) -> None:
        """Record a report, and log an event if it differs from the previous one. "" means no trouble."""
        if trouble == self._troubles.get(member.boot, ""):
            return
        if trouble:
            self._troubles[member.boot] = trouble
        else:
            del self._troubles[member.boot]
        text = describe(member.name, trouble) if trouble else f"{member.name}: its disk works again"
        self._log.add("disk", text, node=member.name, boot=f"{member.boot:016x}", trouble=trouble)

    def troubles(self, members: Mapping[int, Member]) -> dict[int, str]:
        """Return the trouble of each member that is up and has any, by boot id."""
        self._troubles = {boot: trouble for boot, trouble in self._troubles.items() if boot in members}
        return {boot: trouble for boot, trouble in self._troubles.items() if members[boot].state == UP}
