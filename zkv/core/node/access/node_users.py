"""Keep a node's table of users, and tell when the node must compare it with the manager's (SAFETY 57).

`zkv.core.manager.membership.user_sync` is the manager's part. A node goes on with its table while it has no manager.
"""

from __future__ import annotations

from collections.abc import Collection
from math import inf
from typing import Final

from zkv.core.keys import internal_key, split_internal
from zkv.core.limits import OPEN_TRANSACTIONS
from zkv.core.node.access.rights import TAG_BYTES, Rights
from zkv.core.protocol.addresses import SHARED, Address, ClientRoute, user_of
from zkv.core.shares import Shares, share_of
from zkv.core.users import UserTable

RETRY_MS: Final = 50.0
MAX_RETRY_MS: Final = 1000.0
"""The bounds of the pause between announcements while the tables differ, or the manager's is undecided."""
BACKOFF: Final = 1.5
"""The factor by which that pause grows. Without it, the replies could fill a slow link and delay the decision."""


class NodeUsers:
    """The users that one node knows."""

    def __init__(self) -> None:
        self.table = UserTable()
        self.rights: dict[int, Rights] = {}
        """By the id of the user."""
        self.is_current = False
        """Whether this process has had the decided table of a manager. Until then, it serves no client."""
        self._managers_digest = self._announced_digest = 0
        self._retry_ms = -inf
        self._pause_ms = RETRY_MS

    def accepts(self, route: ClientRoute) -> bool:
        """Return whether the secret of a connection is accepted."""
        return self.table.shared_secrets if route.user == SHARED else route.user in self.rights

    def lacks_share(self, route: Address, shares: Shares, capacity: int) -> bool:
        """Return whether the user of a connection may take no more of a pool."""
        return self.table.has_several and shares.lacks_room(user_of(route), capacity)

    def lacks_transactions(self, key: bytes, opened: Collection[bytes]) -> bool:
        """Return whether the user of a new transaction already has its share of a shard's open transactions.

        The arguments are internal keys. The id of a user's transaction begins with `Rights.tag`.
        """
        if len(opened) < share_of(OPEN_TRANSACTIONS) or not self.table.has_several:
            return False
        shard, transaction = split_internal(key)
        tag = transaction[:TAG_BYTES]
        if int.from_bytes(tag) not in self.rights:
            return False
        start = internal_key(shard, tag)
        return sum(other.startswith(start) for other in opened) >= share_of(OPEN_TRANSACTIONS)

    def merge(self, other: UserTable) -> set[int]:
        """Add the changes in another table. Return the ids of the changed and removed users, and maybe `SHARED`."""
        old = self.table
        before = self.rights
        self.table = old.merged(other)
        self.rights = {
            user.id: before[user.id] if old.users.get(name) == user else Rights(user)
            for name, user in self.table.users.items()
        }
        changed = {user for user, had in before.items() if self.rights.get(user) is not had}
        if old.shared_secrets != self.table.shared_secrets:
            return changed | {SHARED}
        return changed

    def on_manager_digest(self, digest: int, *, is_welcome: bool) -> None:
        """Record the digest in a frame of the manager. Only a WELCOME shows whether the table is decided."""
        self._managers_digest = digest
        if is_welcome and digest == self.table.digest:
            self.is_current = True
            self._retry_ms = -inf
            self._pause_ms = RETRY_MS

    def needs_announcement(self, now_ms: float) -> bool:
        """Return whether the node should announce its digest now, ahead of its regular announcement."""
        differs = self._managers_digest != self.table.digest or not self.is_current
        return self._announced_digest != self.table.digest or (differs and now_ms >= self._retry_ms)

    def announce(self, now_ms: float) -> int:
        """Return the digest for an announcement that is being sent."""
        self._announced_digest = self.table.digest
        self._retry_ms = now_ms + self._pause_ms
        self._pause_ms = min(BACKOFF * self._pause_ms, MAX_RETRY_MS)
        return self.table.digest
