"""After a start of the manager: decides when it may change the map, as it knows the newest one (pure; SAFETY 1, 30).

The stored state may be an old copy that was restored, may lack its last change after a power failure, or may be lost.
But each member has the map that it works by. So the manager first listens. If a member shows a newer map, `Manager`
asks for it, waits for it, and replaces the stored one. The manager may change the map when every member that is up in
the newest map has been heard or is proven dead. It waits for silent members until they count as down. Then it is enough
that most members have been heard. If fewer have, the others might know a newer map: the manager changes nothing until
an operator declares dead the members that are gone for good.

Frames can wait in links for long, so one sent before the manager started proves nothing. Therefore members name the
boot id of the manager that they answer, and only answers to the present one count.

So a manager on a copy of the state, to which no member speaks, never changes anything.
"""

from __future__ import annotations

from collections.abc import Mapping

from zkv.core.manager.event_log import join_names
from zkv.core.shardmap import DEAD, DOWN, UP, Member, ShardMap

NO_MEMBERS_WAIT_MS = 10_000.0
"""If no member of the stored map is up, the map may be old: others may have replaced them, or one may have come back.
The manager waits this long to hear from anybody."""

RESTART_WAIT_MS = 5000.0
"""For so long, members that are dead and have their data on disk may be about to start again."""

NEWER_MAP_SILENCE_MS = 1000.0
"""A newer map is awaited for this long after its owner was last heard,"""
NEWER_MAP_WAIT_MS = 10_000.0
"""and for this long after the first claim, whoever makes more: a forger must not stop the manager for good."""


class MapRecovery:
    """The members heard since the manager started. `adopted`: whether the map came from members."""

    def __init__(self, map: ShardMap, *, adopted: bool) -> None:
        self.adopted = adopted
        self.is_done = not map.version
        """Whether the manager may change the map. If there is none yet it may at once."""
        self.is_sure = False
        """Whether the stored map is known to be the newest (`election`). Then one member is enough."""
        self.heard_all = True
        """Whether every member that may know a later change was heard."""
        self._members = frozenset(map.members)
        self._expected = [boot for boot, member in map.members.items() if member.state == UP]
        self._heard: set[int] = set()
        self._ahead_ms: dict[int, float] = {}
        """Process that has a newer map than ours -> when it last showed that."""
        self._awaits_until_ms = float("inf")
        self._replied: set[int] = set()
        """Processes whose map has come, and could not take the place of ours."""
        self._stuck = False
        self._awake_ms = 0.0
        """When `judge` was last called."""

    def record_newer_map(self, boot: int, awake_ms: float) -> None:
        """Note that `boot` has a newer map, for which it is asked."""
        if self.is_done or boot in self._replied or awake_ms >= self._awaits_until_ms:
            return
        self._awaits_until_ms = min(self._awaits_until_ms, awake_ms + NEWER_MAP_WAIT_MS)
        self._ahead_ms[boot] = awake_ms

    def record_map_reply(self, boot: int) -> None:
        """Note that the map of `boot` has come."""
        self._ahead_ms.pop(boot, None)
        self._replied.add(boot)

    def record_known_map(self, boot: int) -> None:
        """Note that member `boot` works by a map that we know."""
        if not self.is_done and boot in self._members:
            self._heard.add(boot)

    def try_finish(self, members: Mapping[int, Member], awake_ms: float) -> bool:
        """Whether the recovery is over now. `members`: those of the roster; `awake_ms`: how long the manager has
        listened."""
        self._awake_ms = awake_ms
        missing = self._missing(members)
        self._stuck = False
        if awake_ms < self._awaits_until_ms and any(
            awake_ms - ms < NEWER_MAP_SILENCE_MS for ms in self._ahead_ms.values()
        ):
            return False
        if not self._heard and not missing and awake_ms < NO_MEMBERS_WAIT_MS:
            return False
        if missing:
            given_up = (DOWN, DEAD) if self._cluster_survived(members) else (DOWN,)
            if any(members[boot].state not in given_up for boot in missing):
                return False
            heard = len(self._heard.intersection(self._expected))
            # Half of them are enough if the map is our own, which they confirm. An adopted map takes a majority.
            self._stuck = not heard if self.is_sure else 2 * heard < heard + len(missing) + self.adopted
            if self._stuck:
                return False
        self.heard_all = not missing
        self.is_done = True
        return True

    def _cluster_survived(self, members: Mapping[int, Member]) -> bool:
        """Whether most members have outlived the former manager, or one if our map is sure. Then this was no full stop,
        and a dead member's disk is awaited no more than a silent member."""
        living = sum(boot in self._heard and boot in members and members[boot].state == UP for boot in self._expected)
        return 2 * living > (0 if self.is_sure else len(self._expected))

    def _missing(self, members: Mapping[int, Member]) -> list[int]:
        """Members that were not heard, and may be: of the dead those that may come back with the map on their disks."""
        returning = self._awake_ms < RESTART_WAIT_MS
        return [
            boot
            for boot in self._expected
            if boot not in self._heard
            and boot in members
            and (members[boot].state != DEAD or (returning and members[boot].disk))
        ]

    @property
    def is_stuck(self) -> bool:
        """Whether silent members have to come back or be declared dead."""
        return self._stuck and not self.is_done

    def describe_wait(self, members: Mapping[int, Member]) -> str | None:
        """Text for operators: what the manager waits for, and what they can do. None if it does not wait."""
        if self.is_done:
            return None
        missing = self._missing(members)
        silent = join_names([members[boot].name for boot in missing])
        heard = f"{len(self._heard.intersection(self._expected))} of {len(self._expected)} members have been heard"
        if not missing:
            return "all members that the manager knows are dead: it listens whether others have a newer map than it has"
        if not self._stuck:
            return f"the manager has started, and listens before it changes anything: {heard}, {silent} not yet"
        return (
            f"NOT CERTAIN which map is the newest: {heard} since the manager started. Nodes serve, and nothing is "
            f"changed until {silent} can be heard. What is gone for good: zkv-admin declare-dead NAME"
        )


__all__ = ["MapRecovery"]
