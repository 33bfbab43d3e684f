"""Keep a table of which every node has a copy, and bring the copies into agreement with it (SAFETY 57, 60).

Each announcement of a node has the digest of its table. If that is not the manager's, the manager replies with its
table. The node merges the two, and sends the result back if it knew of changes that the manager lacked.

The stored state may be stale or lost, so the table is *undecided* until it has been merged with that of every member
that is up. Until then it cannot be changed.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Generic, TypeVar

from zkv.core.manager.event_log import EventLog
from zkv.core.quotas import PolicyTable
from zkv.core.shardmap import DEAD, UP, Member
from zkv.core.users import UserTable

T = TypeVar("T", UserTable, PolicyTable)


class TableSync(Generic[T]):
    """One table, and what the members have of it."""

    event_kind: str
    subject: str
    """How the event log names the table."""

    def __init__(self, stored: T, log: EventLog, *, is_new: bool) -> None:
        """`is_new` says that this manager creates the cluster, so that no node can have another table."""
        self.table: T = stored
        self._stored: T = stored
        self.is_decided = is_new
        self._log = log
        self._digests: dict[int, int] = {}
        """By boot id, the digest that a member has announced last."""

    def record(self, boot: int, digest: int, *, is_recent: bool) -> bool:
        """Record the digest that a member has announced. Return whether it needs the table.

        `is_recent` says that the announcement is addressed to this manager. Any other may predate a change.
        """
        if is_recent:
            self._digests[boot] = digest
        return digest != self.table.digest

    def merge(self, member: Member, table: T) -> None:
        """Add the changes that a member knows."""
        merged = self.table.merged(table)
        if merged.digest != self.table.digest:
            self.table = merged
            self._log.add(self.event_kind, f"recovered {self.subject} from {member.name}", version=merged.version)

    def decide(self, members: Mapping[int, Member]) -> None:
        """Note if all members that are up have the table. Call this only once the map is known to be the newest."""
        if len(self._digests) > len(members):
            self._digests = {boot: digest for boot, digest in self._digests.items() if boot in members}
        if not self.is_decided:
            up = [boot for boot, member in members.items() if member.state == UP]
            self.is_decided = bool(up) and self._is_announced_by_all(up)

    def _is_announced_by_all(self, boots: list[int]) -> bool:
        """Return whether these members have the manager's table, and so know no change that it lacks."""
        return all(self._digests.get(boot) == self.table.digest for boot in boots)

    def unconfirmed(self, members: Mapping[int, Member]) -> list[Member]:
        """Return the members that may be running with another table."""
        digest = self.table.digest
        return [
            member for boot, member in members.items() if member.state != DEAD and self._digests.get(boot) != digest
        ]

    def progress(self, map_version: int, members: Mapping[int, Member]) -> dict[str, Any]:
        """Return whether the table is decided, and the members that lack it: those that are up, and the silent ones."""
        behind = self.unconfirmed(members)
        return {
            "is_decided": bool(map_version) and self.is_decided,
            "version": self.table.version,
            "behind": sorted(member.name for member in behind if member.state == UP),
            "silent": sorted(member.name for member in behind if member.state != UP),
        }

    def is_spreading(self, members: Mapping[int, Member]) -> bool:
        """Return whether a member that is up still lacks the table."""
        return bool(self.table.digest) and any(member.state == UP for member in self.unconfirmed(members))

    def take_changed(self) -> T | None:
        """Return the table if it has changed since the last call. The caller must store it."""
        stored = self._stored
        self._stored = self.table
        return None if stored is self.table else self.table
