"""Keep the manager's table of users, and bring the nodes' copies into agreement with it (SAFETY 57).

`table_sync` describes the exchange. While the table is undecided, a node that has just started serves no client.
"""

from __future__ import annotations

from zkv.core.manager.membership.table_sync import TableSync
from zkv.core.users import UNDECIDED, UserTable


class UserSync(TableSync[UserTable]):
    """The table of users, and what the members have of it."""

    event_kind = "users"
    subject = "the table of users"

    @property
    def published_digest(self) -> int:
        """The digest that a node must have before it serves its first client."""
        return self.table.digest if self.is_decided else UNDECIDED
