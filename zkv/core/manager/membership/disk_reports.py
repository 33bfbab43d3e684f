"""Track the disk problems that nodes report, for status and events."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from zkv.core.manager.event_log import EventLog
from zkv.core.shardmap import UP, Member

TROUBLES: Final = {
    "full": "its disk is nearly full, so it refuses writes; free some disk space",
    "failed": "it cannot write its WAL, so its data is in memory only; see its log file for the cause",
    "rewriting": "it is rewriting its WAL from memory; its data is not durable until that is done",
}
"""The states that a node reports, with their explanations."""
NOT_DURABLE: Final = frozenset(("failed", "rewriting"))


def describe(name: str, trouble: str) -> str:
    """Return one sentence on the disk of a node. A newer node may report a state that is not in `TROUBLES`."""
    return f"{name}: {TROUBLES.get(trouble, f'it reports a disk problem ({trouble!r})')}"


class DiskReports:
    """The disk problem that each member last reported. This is not stored, because members repeat their reports."""

    def __init__(self, log: EventLog) -> None:
        self._log = log
        self._troubles: dict[int, str] = {}

    def record(self, member: Member, trouble: str) -> None:
        """Record a report, and log an event if it differs from the previous one. An empty string means no problem."""
        if trouble == self._troubles.get(member.boot, ""):
            return
        if trouble:
            self._troubles[member.boot] = trouble
        else:
            del self._troubles[member.boot]
        text = describe(member.name, trouble) if trouble else f"{member.name}: its disk is working again"
        self._log.add("disk", text, node=member.name, boot=f"{member.boot:016x}", trouble=trouble)

    def troubles(self, members: Mapping[int, Member]) -> dict[int, str]:
        """Return the disk problems of the members that are up, by boot id."""
        self._troubles = {boot: trouble for boot, trouble in self._troubles.items() if boot in members}
        return {boot: trouble for boot, trouble in self._troubles.items() if members[boot].state == UP}
