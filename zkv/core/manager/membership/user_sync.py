"""Keep the manager's table of users, and bring the nodes' copies into agreement with it (SAFETY 57).

Each announcement of a node has the digest of its table. If that is not the manager's, the manager replies with its
table. The node merges the two, and sends the result back if it knew of changes that the manager lacked.

The stored state may be stale or lost, so the table is *undecided* until it has been merged with that of every member
that is up. Until then it cannot be changed, and a node that has just started serves no client.
"""

from __future__ import annotations

from collections.abc import Mapping

from zkv.core.manager.event_log import EventLog
from zkv.core.shardmap import DEAD, UP, Member
from zkv.core.users import UNDECIDED, UserTable


class UserSync:
    """The table of users, and what the members have of it."""

    def __init__(self, stored: UserTable, log: EventLog, *, is_new: bool) -> None:
        """`is_new` says that this manager creates the cluster, so that no node can have another table."""
        self.table = self._stored = stored
        self.is_decided = is_new
        self.is_enabled = False
        """Whether all members enforce the table, so that it may be changed. The manager sets this."""
        self._log = log
        self._digests: dict[int, int] = {}
        """By boot id, the digest that a member has announced last."""

    @property
    def published_digest(self) -> int:
        """The digest that a node must have before it serves its first client."""
        return self.table.digest if self.is_decided else UNDECIDED

    def record(self, boot: int, digest: int | None, *, is_recent: bool) -> bool:
        """Record the digest that a member has announced. Return whether it needs the table.

        A node of an earlier release announces None. It has no table, and is no member once there can be one.
        `is_recent` says that the announcement is addressed to this manager. Any other may predate a change.
        """
        if is_recent:
            self._digests[boot] = digest or 0
        return digest is not None and digest != self.table.digest

    def merge(self, member: Member, table: UserTable) -> None:
        """Add the changes that a member knows."""
        merged = self.table.merged(table)
        if merged.digest != self.table.digest:
            self.table = merged
            self._log.add("users", f"recovered the table of users from {member.name}", version=merged.version)

    def decide(self, members: Mapping[int, Member]) -> None:
        """Note if all members that are up have the table. Call this only once the map is known to be the newest."""
        if len(self._digests) > len(members):
            self._digests = {boot: digest for boot, digest in self._digests.items() if boot in members}
        if not self.is_decided:
            up = [boot for boot, member in members.items() if member.state == UP]
            self.is_decided = bool(up) and all(self._digests.get(boot) == self.table.digest for boot in up)

    def unconfirmed(self, members: Mapping[int, Member]) -> list[Member]:
        """Return the members that may be running with another table."""
        digest = self.table.digest
        return [
            member for boot, member in members.items() if member.state != DEAD and self._digests.get(boot) != digest
        ]

    def is_spreading(self, members: Mapping[int, Member]) -> bool:
        """Return whether a member that is up still lacks the table."""
        return bool(self.table.digest) and any(member.state == UP for member in self.unconfirmed(members))

    def take_changed(self) -> UserTable | None:
        """Return the table if it has changed since the last call. The caller must store it."""
        stored, self._stored = self._stored, self.table
        return None if stored is self.table else self.table
