"""Tell a planned stop or restart from a failure. The result is only shown to people, and no decision depends on it.

A member that has sent STOP is *stopped*. When the whole cluster stops, no manager may be left to receive that message.
A new manager therefore calls the members of its map *restarting* until one of them turns out to have outlived the
previous manager, or until they are overdue. A node that returns says whether its previous process closed its WAL.

Events and nodes in STATUS keep their kind and their state, which programs read, and get the field "absence".
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from typing import Any, Final

from zkv.core.manager.event_log import EventLog
from zkv.core.shardmap import DEAD, UP, Member

STOPPED: Final = "stopped"
RESTARTING: Final = "restarting"
EXPECTED: Final = (STOPPED, RESTARTING)
"""The absences that are no fault."""
MISSING: Final = "missing"
CRASHED: Final = "crashed"
"""The absences in the events which report that a node was not restarting after all."""
RESTART_MS: Final = 15_000.0
"""How long after the manager's start a node is overdue, unless it is replaying its WAL."""
STOPS_KEPT: Final = 8192


def shown_kind(event: Mapping[str, Any]) -> str:
    """Return the word that people are shown in place of the kind of an event."""
    return str(event.get("absence") or event["kind"])


class Absences:
    """The members whose exit or silence is expected. `members` is the roster's table."""

    def __init__(self, members: Mapping[int, Member], log: EventLog) -> None:
        self._members = members
        self._log = log
        self._stopped: dict[int, None] = {}
        """The boot ids that have sent STOP, oldest first. The event log has those of earlier managers."""
        for event in log.of_kinds(("stop",)):
            if "boot" in event.data:
                self.record_stop(int(event.data["boot"], 16))
        self._unheard = {boot for boot, member in members.items() if member.state == UP and boot not in self._stopped}
        """The members that were running under the previous manager, and of which this one has no news."""
        self._restarting = set(self._unheard)
        self._inherited = frozenset(members)
        """The members that joined under earlier managers."""
        self._survivors: set[int] = set()
        """The members that have outlived the previous manager."""

    def of(self, boot: int) -> str:
        """Return why the absence of a member is expected, or "" if it is not."""
        if boot in self._stopped:
            return STOPPED
        return RESTARTING if boot in self._restarting else ""

    def record_stop(self, boot: int) -> None:
        """Record that a member has sent STOP."""
        self._stopped[boot] = None
        if len(self._stopped) > STOPS_KEPT:
            del self._stopped[next(iter(self._stopped))]

    def record_frame(self, boot: int) -> None:
        """Record a frame from a member."""
        if boot in self._unheard:
            self.record_report(boot)
            self._survivors.add(boot)

    def record_report(self, boot: int) -> None:
        """Stop assuming that a member is restarting, because it, a launcher or an operator has reported on it."""
        self._unheard.discard(boot)
        self._restarting.discard(boot)

    def record_return(self, formers: Iterable[int], *, has_crashed: bool) -> None:
        """Record how the process ended whose data a joining node holds. Call this before the node is admitted."""
        for boot in sorted(self._unheard.intersection(formers, self._members)):
            member = self._members[boot]
            if has_crashed and member.state == DEAD and boot in self._restarting:
                self._log_failure(member, CRASHED, "did not stop cleanly while no manager was running")
            self.record_report(boot)
            if not has_crashed:
                self._restarting.add(boot)

    def review(self, reading: Container[str], awake_ms: float) -> None:
        """Report the nodes that are overdue. Those in `reading` are replaying their WALs."""
        if not self._restarting:
            return
        # A survivor that has sent STOP was only slower to stop than the manager was to restart.
        is_full_stop = all(boot in self._stopped for boot in self._survivors)
        if is_full_stop and awake_ms < RESTART_MS:
            return
        # A node that has joined again is not missing, even if it has stopped or failed since.
        present = {
            member.name for member in self._members.values() if member.state == UP or member.boot not in self._inherited
        }
        for boot in sorted(self._restarting):
            member = self._members.get(boot)
            if member is not None and member.name in reading:
                continue
            self._restarting.remove(boot)
            # A member that still counts as up is reported in the usual way when it is marked down.
            if member is not None and member.name not in present:
                self._log_failure(member, MISSING, "has not returned since the manager started")

    def _log_failure(self, member: Member, absence: str, text: str) -> None:
        self._log.add("manager", f"{member.name} {text}", node=member.name, boot=f"{member.boot:016x}", absence=absence)
