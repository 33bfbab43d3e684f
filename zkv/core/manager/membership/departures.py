"""Remember the nodes that are no longer up, by name, for longer than the map lists their processes.

A node that has stopped without a drain is *missing*. It stays so until it is up again, a node with a new name replaces
it, or an operator tells the manager to forget it. The other departures are kept too, so that a node which was drained
for a restart is not taken for a replacement when it returns.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

from zkv.core.manager.effects import Departure
from zkv.core.manager.event_log import EventLog
from zkv.core.shardmap import UP, Member

DEPARTURES_KEPT: Final = 256
"""Number of departures that are kept after their nodes have left the map. Missing nodes are the last to be dropped."""


class Departures:
    """The last departure of each node that is not up."""

    def __init__(self, stored: Iterable[Departure], log: EventLog) -> None:
        self._by_name = {departure.member.name: departure for departure in stored}
        """Oldest first."""
        self._log = log
        self.stored = tuple(self._by_name.values())

    def take_changed(self) -> tuple[Departure, ...] | None:
        """Return the departures if they have changed since the last call. The caller must store them."""
        before = self.stored
        self.stored = tuple(self._by_name.values())
        return None if self.stored == before else self.stored

    def missing(self) -> list[Departure]:
        """Return the departures of the missing nodes, oldest first."""
        return [departure for departure in self._by_name.values() if departure.is_missing]

    def count_expected(self, members: Mapping[int, Member]) -> int:
        """Return the number of nodes that the cluster has if the missing ones return, and the draining ones leave."""
        names = {departure.member.name for departure in self.missing()}
        for member in members.values():
            if not member.draining and (member.state == UP or member.name not in self._by_name):
                names.add(member.name)
        return len(names)

    def forget(self, name: str) -> bool:
        """Stop expecting the node `name`, and return whether it is known to have departed."""
        if name in self._by_name and self._by_name[name].is_missing:
            self._dismiss(name, "an operator has removed it")
        return name in self._by_name

    def update(self, before: Mapping[int, Member], after: Mapping[int, Member]) -> None:
        """Record the difference between the members of one map and the next."""
        known = {member.name for member in before.values()} | self._by_name.keys()
        up = {member.name: member for member in after.values() if member.state == UP}
        self._by_name = {
            name: departure._replace(member=after.get(departure.member.boot, departure.member))
            for name, departure in self._by_name.items()
            if name not in up
        }
        # Of several processes with one name, the one that was up until now decides whether the node was drained.
        for member in (*sorted(before.values(), key=lambda member: member.state != UP), *after.values()):
            if member.name not in up and member.name not in self._by_name:
                self._by_name[member.name] = Departure(after.get(member.boot, member), self._log.wall_ms)
        for name, member in up.items():
            if name not in known:
                self._replace_one(member)
        self._trim({member.name for member in after.values()})

    def _replace_one(self, new: Member) -> None:
        """Let `new` replace the node that has been missing longest, preferably one of its host or its zone."""
        candidates = [departure.member for departure in self.missing()]
        if candidates:
            old = min(candidates, key=lambda member: (member.host != new.host, member.zone != new.zone))
            self._dismiss(old.name, f"{new.name} replaces it")

    def _dismiss(self, name: str, why: str) -> None:
        self._by_name[name] = self._by_name[name]._replace(is_dismissed=True)
        self._log.add("forgotten", f"{name} is no longer expected back: {why}", node=name)

    def _trim(self, in_map: set[str]) -> None:
        gone = [departure for name, departure in self._by_name.items() if name not in in_map]
        for departure in sorted(gone, key=lambda departure: departure.is_missing)[:-DEPARTURES_KEPT]:
            del self._by_name[departure.member.name]
