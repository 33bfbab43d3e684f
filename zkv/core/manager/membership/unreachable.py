"""Lists nodes that others cannot reach, with reasons, for operators (pure).

The manager hears such a node like any other, as the node connects to the manager. `accusations` and `complaints` decide
what follows from the reports of peers and clients, but soon give the node another chance. Operators need to see the
reports for longer.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Any, Final

from zkv.core.placement.initial import natural_order
from zkv.core.settings import is_loopback
from zkv.core.shardmap import DEAD, Member

SHOWN_MS: Final = 60_000.0
"""How long a report that a node was out of reach is shown."""
CLIENTS: Final = "clients"
PEERS: Final = "most of its peers"
ADVICE: Final = "which only its own machine can reach: start it with --advertise tcp://ADDRESS:PORT"


def hidden_by_loopback(members: Iterable[Member]) -> set[int]:
    """The members at loopback addresses that others of `members` cannot reach, as they are on other machines.

    Only others with real addresses count. If all have loopback addresses there may be tunnels between the machines.
    """
    members = list(members)
    hidden = [one for one in members if one.stack and is_loopback(one.endpoint)]
    if not hidden:
        return set()
    stacks = {one.stack for one in members if not is_loopback(one.endpoint)} - {0}
    return {one.boot for one in hidden if stacks - {one.stack}}


class UnreachableNodes:
    """Nodes that others could not reach lately. Times are on the detector's awake clock."""

    def __init__(self) -> None:
        self._reports: dict[int, tuple[float, str]] = {}
        """boot -> when it was out of reach, and for whom."""

    def record(self, boot: int, by: str, awake_ms: float) -> None:
        """Note that `by` cannot reach `boot`: `CLIENTS`, `PEERS` or a peer's name."""
        self._reports[boot] = (awake_ms, by)

    def forget(self, boot: int) -> None:
        """Forget `boot`."""
        self._reports.pop(boot, None)

    def status(
        self, members: Collection[Member], is_silent: Callable[[int], bool], awake_ms: float
    ) -> list[dict[str, Any]]:
        """Members that the manager hears and others cannot reach, each {"name", "boot", "endpoint", "reason"}."""
        living = [one for one in members if one.state != DEAD and not is_silent(one.boot)]
        hidden = hidden_by_loopback(living)
        found = []
        for one in living:
            if one.boot in hidden:
                reason = f"{one.name} says that it is at {one.endpoint}, {ADVICE}"
            else:
                reason = self._describe(one, awake_ms)
            if reason:
                about = {"name": one.name, "boot": f"{one.boot:016x}", "endpoint": one.endpoint}
                found.append({**about, "reason": reason})
        return sorted(found, key=lambda one: natural_order(one["name"]))

    def _describe(self, member: Member, awake_ms: float) -> str:
        """Who could not reach `member` lately, as a text; else empty."""
        last_ms, by = self._reports.get(member.boot, (-SHOWN_MS, ""))
        if awake_ms - last_ms >= SHOWN_MS:
            return ""
        text = f"{by} could not reach {member.name} {(awake_ms - last_ms) / 1000:.0f} s ago at {member.endpoint}"
        return f"{text}, {ADVICE}" if by == CLIENTS and is_loopback(member.endpoint) else text
