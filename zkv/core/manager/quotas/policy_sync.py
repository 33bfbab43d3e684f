"""Keep the manager's table of policies, and bring the nodes' copies into agreement with it (SAFETY 60).

`membership.table_sync` describes the exchange. An undecided table cannot be changed, because a command that sets only a
quota would otherwise drop an eviction policy that only the nodes still know.
"""

from __future__ import annotations

from zkv.core.manager.membership.table_sync import TableSync
from zkv.core.quotas import PolicyTable


class PolicySync(TableSync[PolicyTable]):
    """The table of policies, and what the members have of it."""

    event_kind = "quota"
    subject = "the policies of namespaces"
