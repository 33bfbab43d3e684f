"""List, for operators, the nodes that others cannot reach and the reasons.

The manager hears such a node like any other, because the node opens the connection. `peer_reports` and `client_reports`
act on the reports, but soon readmit the node. This module keeps the reports visible for longer.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Any, Final

from zkv.core.placement.initial import natural_order
from zkv.core.settings import is_loopback
from zkv.core.shardmap import DEAD, Member

SHOWN_MS: Final = 60_000.0
"""How long a report of an unreachable node is shown."""
CLIENTS: Final = "clients"
PEERS: Final = "most of its peers"
ADVICE: Final = "which is reachable only from its own host: start it with --advertise tcp://ADDRESS:PORT"


def hidden_by_loopback(members: Iterable[Member]) -> set[int]:
    """Return the members that advertise a loopback address although other members are on other hosts.

    Only other members with non-loopback addresses count. If all use loopback addresses, the hosts may be connected by
    tunnels.
    """
    members = list(members)
    hidden = [member for member in members if member.stack and is_loopback(member.endpoint)]
    if not hidden:
        return set()
    stacks = {member.stack for member in members if not is_loopback(member.endpoint)} - {0}
    return {member.boot for member in hidden if stacks - {member.stack}}


class UnreachableNodes:
    """The nodes that were recently reported as unreachable. Times are on the failure detector's awake clock."""

    def __init__(self) -> None:
        self._reports: dict[int, tuple[float, str]] = {}
        """By boot id, when the node was last unreachable and from where."""

    def record(self, boot: int, by: str, awake_ms: float) -> None:
        """Record that `boot` is unreachable from `by`, which is `CLIENTS`, `PEERS` or the name of a peer."""
        self._reports[boot] = (awake_ms, by)

    def forget(self, boot: int) -> None:
        """Discard the report about `boot`."""
        self._reports.pop(boot, None)

    def status(
        self, members: Collection[Member], is_silent: Callable[[int], bool], awake_ms: float
    ) -> list[dict[str, Any]]:
        """Return the name, boot id, endpoint and reason of each member that the manager can hear but others cannot
        reach.
        """
        living = [member for member in members if member.state != DEAD and not is_silent(member.boot)]
        hidden = hidden_by_loopback(living)
        found = []
        for member in living:
            if member.boot in hidden:
                reason = f"{member.name} advertises {member.endpoint}, {ADVICE}"
            else:
                reason = self._describe(member, awake_ms)
            if reason:
                about = {"name": member.name, "boot": f"{member.boot:016x}", "endpoint": member.endpoint}
                found.append({**about, "reason": reason})
        return sorted(found, key=lambda node: natural_order(node["name"]))

    def _describe(self, member: Member, awake_ms: float) -> str:
        """Return a description of the recent report about `member`, or an empty string if there is none."""
        last_ms, by = self._reports.get(member.boot, (-SHOWN_MS, ""))
        if awake_ms - last_ms >= SHOWN_MS:
            return ""
        text = f"{by} could not reach {member.name} {(awake_ms - last_ms) / 1000:.0f} s ago at {member.endpoint}"
        return f"{text}, {ADVICE}" if by == CLIENTS and is_loopback(member.endpoint) else text
