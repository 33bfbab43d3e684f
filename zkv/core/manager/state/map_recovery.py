"""Decide when a restarted manager knows the newest map and may begin to change it (SAFETY 1, 30).

The stored state may have been restored from an old backup, may lack its last change after a power failure, or may be
lost. Each member has the map that it is using, however, so the manager listens first. If a member shows a newer map,
the manager requests it, waits for it, and replaces the stored one.

The manager may change the map once every member that is up in the newest map has been heard or is proven dead. It waits
for silent members until they are marked down; after that it is enough that most members have been heard. If fewer have,
the others might know a newer map, and the manager changes nothing until an operator declares dead the members that are
permanently gone.

If the state is known to be lost or restored, a majority is not enough (`unheard_holders`).

Frames can be delayed for a long time, so one that was sent before the manager started proves nothing. Members therefore
address their frames to the manager's boot id, and only frames addressed to the current one count.

As a result, a manager that runs on a copy of the state, and that no member contacts, never changes anything.
"""

from __future__ import annotations

from collections.abc import Mapping

from zkv.core.manager.event_log import join_names
from zkv.core.manager.state.unheard_holders import UnheardHolders, describe_unheard
from zkv.core.shardmap import DEAD, DOWN, UP, Member, ShardMap

NO_MEMBERS_WAIT_MS = 10_000.0
"""How long the manager listens if no member of the stored map is up. The map may be stale: other nodes may have
replaced those members, or one of them may have returned.
"""

RESTART_WAIT_MS = 5000.0
"""How long the manager waits for dead members with data on disk, which may be about to restart."""

NEWER_MAP_SILENCE_MS = 1000.0
"""A newer map is awaited for this long after the node that has it was last heard."""
NEWER_MAP_WAIT_MS = 10_000.0
"""Limit on the total wait for newer maps, from the first report of one, so that forged reports cannot block the manager
forever.
"""


class MapRecovery:
    """The members heard since the manager started. `adopted` says whether the map was obtained from a member."""

    def __init__(self, map: ShardMap, *, adopted: bool, is_doubtful: bool = False) -> None:
        """`is_doubtful` is as in `StoredState`."""
        self.adopted = adopted
        self.holders = UnheardHolders(map, is_doubtful=is_doubtful, adopted=adopted)
        self.is_done = not map.version
        """Whether the manager may change the map. This is true from the start if there is no map yet."""
        self.is_sure = False
        """Whether the stored map is known to be the newest (see `election`). Hearing one member is then enough."""
        self.is_held = False
        """Whether a member may be too old for this manager (`membership.releases`). The manager sets this."""
        self.heard_all = True
        """Whether every member that may know of a later change was heard."""
        self._members = frozenset(map.members)
        self._expected = [boot for boot, member in map.members.items() if member.state == UP]
        self._heard: set[int] = set()
        self._ahead_ms: dict[int, float] = {}
        """By boot id, when a process last showed that it has a newer map."""
        self._awaits_until_ms = float("inf")
        self._replied: set[int] = set()
        """Processes whose map has arrived but could not replace the manager's."""
        self._stuck = False
        self._awake_ms = 0.0
        """When `try_finish` was last called."""

    def record_newer_map(self, boot: int, awake_ms: float) -> None:
        """Record that `boot` has a newer map, which the manager is requesting."""
        if self.is_done or boot in self._replied or awake_ms >= self._awaits_until_ms:
            return
        self._awaits_until_ms = min(self._awaits_until_ms, awake_ms + NEWER_MAP_WAIT_MS)
        self._ahead_ms[boot] = awake_ms

    def record_map_reply(self, boot: int) -> None:
        """Record that the map of `boot` has arrived."""
        self._ahead_ms.pop(boot, None)
        self._replied.add(boot)

    def record_known_map(self, boot: int) -> None:
        """Record that member `boot` uses a map that the manager knows."""
        if not self.is_done and boot in self._members:
            self._heard.add(boot)

    def try_finish(self, members: Mapping[int, Member], awake_ms: float) -> bool:
        """Finish the recovery if possible, and return whether it is finished.

        `members` are those of the roster, and `awake_ms` is how long the manager has been listening.
        """
        self._awake_ms = awake_ms
        missing = self._missing(members)
        self._stuck = False
        if self.is_held or self._awaits_newer_map(awake_ms):
            return False
        if self.listens_for_any_member(members):
            return False
        unheard = self.holders.boots()
        if unheard:
            self._stuck = awake_ms >= RESTART_WAIT_MS and all(members[boot].state != UP for boot in unheard)
            return False
        if missing:
            given_up = (DOWN, DEAD) if self._cluster_survived(members) else (DOWN,)
            if any(members[boot].state not in given_up for boot in missing):
                return False
            self._stuck = not self._has_heard_enough(len(missing))
            if self._stuck:
                return False
        self.heard_all = not missing
        self.is_done = True
        return True

    def _awaits_newer_map(self, awake_ms: float) -> bool:
        """Return whether a node has recently shown a newer map, and the wait for such maps has not run out."""
        if awake_ms >= self._awaits_until_ms:
            return False
        return any(awake_ms - shown_ms < NEWER_MAP_SILENCE_MS for shown_ms in self._ahead_ms.values())

    def _has_heard_enough(self, missing: int) -> bool:
        """Return whether enough members have confirmed the map for the manager to do without `missing` others."""
        heard = len(self._heard.intersection(self._expected))
        if self.is_sure:
            return heard > 0
        if self.adopted:
            return heard > missing  # an adopted map needs a majority
        return heard >= missing  # half of the members are enough to confirm the manager's own map

    def listens_for_any_member(self, members: Mapping[int, Member]) -> bool:
        """Return whether the manager is in the wait of `NO_MEMBERS_WAIT_MS`."""
        return self.expects_restarts and not self._heard and not self._missing(members)

    def _cluster_survived(self, members: Mapping[int, Member]) -> bool:
        """Return whether most members outlived the previous manager, or at least one if the stored map is known to be
        the newest.

        If so, the cluster did not stop as a whole, and the manager waits no longer for a dead member's disk than for a
        silent member.
        """
        living = sum(boot in self._heard and boot in members and members[boot].state == UP for boot in self._expected)
        if self.is_sure:
            return living > 0
        return 2 * living > len(self._expected)

    def _missing(self, members: Mapping[int, Member]) -> list[int]:
        """Return the members that have not been heard yet but still may be. This includes dead members that may restart
        with a map on disk.
        """
        returning = self._awake_ms < RESTART_WAIT_MS
        missing = []
        for boot in self._expected:
            if boot in self._heard or boot not in members:
                continue
            may_restart = returning and members[boot].disk
            if members[boot].state != DEAD or may_restart:
                missing.append(boot)
        return missing

    @property
    def heard_any(self) -> bool:
        """Whether any member has confirmed the map."""
        return bool(self._heard)

    @property
    def is_stuck(self) -> bool:
        """Whether the recovery cannot finish until silent members return or are declared dead."""
        return self._stuck and not self.is_done

    @property
    def unheard(self) -> list[int]:
        """The members that must return with their data, or be given up by an operator, for the recovery to finish."""
        return self.holders.boots() if self.is_stuck else []

    @property
    def expects_restarts(self) -> bool:
        """Whether the manager has only just started, and may not yet have heard the nodes that started with it."""
        return not self.is_done and self._awake_ms < NO_MEMBERS_WAIT_MS

    def describe_wait(self, members: Mapping[int, Member], *, is_starting: bool = False) -> str | None:
        """Return a message that tells operators what the manager is waiting for and what they can do, or None if it is
        not waiting. `is_starting` says that nodes are on their way back, so that waiting is all there is to do.
        """
        if self.is_done:
            return None
        if self.unheard:
            return describe_unheard(members[boot].name for boot in self.unheard)
        missing = self._missing(members) or self.holders.boots()
        silent = join_names([members[boot].name for boot in missing])
        heard = f"{len(self._heard.intersection(self._expected))} of {len(self._expected)} members have responded"
        if not missing and is_starting:
            return None
        if not missing:
            return "all known members are dead: the manager is waiting in case another node has a newer map"
        if not self._stuck or is_starting:
            return f"the manager has started and is waiting for {silent} before it changes the map ({heard})"
        return (
            f"the manager's map MAY BE STALE: only {heard} since it started. Nodes keep serving, but the map cannot "
            f"change without a response from {silent}. If a node is permanently gone, run zkv admin declare-dead NAME"
        )


__all__ = ["MapRecovery"]
