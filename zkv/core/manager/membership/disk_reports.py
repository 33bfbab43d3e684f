"""Track the disk problems that nodes report, and decide how the cluster works around them (SAFETY 70).

A primary acknowledges only what its own WAL holds, so the replica with the best disk should be the primary. A node
whose WAL is paused or hung holds up all its shards. The manager *suspends* it if each of them has a replica with a
healthy disk: the node leaves its shards, and gets none until its disk is healthy too.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from collections.abc import Set as AbstractSet
from math import inf
from typing import Final, NamedTuple

from zkv.core.disk_room import FULL, HUNG, PAUSED, WAITING
from zkv.core.manager.event_log import EventLog
from zkv.core.manager.membership.roster import Roster
from zkv.core.shardmap import UP, Member, ShardMap

FAILED: Final = "failed"
"""Below cluster version 9, a node may continue without its WAL after an error, and report this or `_REWRITING`."""
_REWRITING: Final = "rewriting"
TROUBLES: Final = {
    FULL: "its disk is nearly full, so it refuses writes; free some disk space",
    PAUSED: "its disk has no space left, so its shards accept no writes or deletes; free some disk space",
    HUNG: "its disk does not answer, so writes to its shards wait; check the disk",
    FAILED: "it cannot write its WAL, so its data is in memory only; see its log file for the cause",
}
"""The states that a node reports, with their explanations."""
SETTLE_MS: Final = 1500.0
"""How long the manager waits before it acts on a change of which disks are full. Nodes that share a disk notice the
change within about a second of each other, and nothing is gained by moving shards between them.
"""
_IS_FULL = 1
_CANNOT_LOG = 2


class DiskRanks(NamedTuple):
    """What the disks mean for the placement of shards."""

    ranks: Mapping[int, int]
    """A replica with a lower rank is the better primary. Members with healthy disks have rank 0, and are left out."""
    paused: AbstractSet[int]
    """The members that cannot take part in a new epoch now."""
    healthy: AbstractSet[int] = frozenset()
    """The members that are fresh and have a disk without a problem. Empty unless some disk has one."""

    def any_logs(self, boots: Iterable[int]) -> bool:
        """Return False if some disk has a problem, and none of these members has a working WAL."""
        return any(self.ranks.get(boot) != _CANNOT_LOG for boot in boots)


HEALTHY: Final = DiskRanks({}, frozenset())


def describe(name: str, trouble: str) -> str:
    """Return one sentence on the disk of a node. A newer node may report a state that is not in `TROUBLES`."""
    return f"{name}: {TROUBLES.get(trouble, f'it reports a disk problem ({trouble!r})')}"


class DiskReports:
    """The disk problem that each member last reported. This is not stored, because members repeat their reports."""

    def __init__(self, log: EventLog) -> None:
        self._log = log
        self._troubles: dict[int, str] = {}
        self._settled: dict[int, str] = {}
        """The problems at the time when the reports last settled."""
        self._settles_ms = inf

    def record(self, member: Member, trouble: str) -> None:
        """Record a report, and log an event if it differs from the previous one. An empty string means no problem."""
        if trouble == _REWRITING:
            trouble = FAILED
        if trouble == self._troubles.get(member.boot, ""):
            return
        if trouble:
            self._troubles[member.boot] = trouble
        else:
            del self._troubles[member.boot]
        text = describe(member.name, trouble) if trouble else f"{member.name}: its disk is working again"
        self._log_event(member, text, trouble)

    def _log_event(self, member: Member, text: str, trouble: str) -> None:
        self._log.add("disk", text, node=member.name, boot=f"{member.boot:016x}", trouble=trouble)

    def troubles(self, members: Mapping[int, Member]) -> dict[int, str]:
        """Return the disk problems of the members that are up, by boot id."""
        self._troubles = {boot: trouble for boot, trouble in self._troubles.items() if boot in members}
        return {boot: trouble for boot, trouble in self._troubles.items() if members[boot].state == UP}

    def review(self, map: ShardMap, roster: Roster, fresh: AbstractSet[int]) -> DiskRanks:
        """Suspend the members that cannot log if no shard needs them, and return the ranks. Call it in each tick."""
        members = roster.members
        troubles = self.troubles(roster.members)
        if troubles.keys() == self._settled.keys() or roster.awake_ms >= self._settles_ms:
            self._settled = troubles
            self._settles_ms = inf
        else:
            self._settles_ms = min(self._settles_ms, roster.awake_ms + SETTLE_MS)
        for boot in sorted(roster.suspended - self._troubles.keys()):
            roster.end_suspension(boot)
        if not (troubles or self._settled):
            return HEALTHY
        paused = {boot for boot, trouble in troubles.items() if trouble in WAITING}
        failed = {boot for boot, trouble in troubles.items() if trouble == FAILED}
        logging = {boot for boot, member in members.items() if member.disk} - failed
        # A replica on a full disk may be the next to pause, and could then not even take over the reads.
        healthy = (logging & fresh) - troubles.keys()
        for boot in sorted(((paused | failed) & self._settled.keys()) - roster.suspended):
            if may_suspend(map, boot, healthy):
                roster.suspended.add(boot)
                member = members[boot]
                self._log_event(member, f"{member.name} leaves its shards until its disk works again", troubles[boot])
        # A hang counts only while it lasts. Idle nodes on the same disk have not noticed it, and are no better.
        worse = [boot for boot, trouble in self._settled.items() if trouble != HUNG or boot in paused]
        ranks = dict.fromkeys(worse, _IS_FULL) | dict.fromkeys(members.keys() - logging, _CANNOT_LOG)
        return DiskRanks(ranks, paused, healthy)


def may_suspend(map: ShardMap, boot: int, healthy: AbstractSet[int]) -> bool:
    """Return whether each shard of a member has a replica among `healthy`.

    A disk that hangs shows only on the nodes that write. If they share it with idle ones, the written shard has no
    healthy replica, and the other shards do not move either.
    """
    own = (shard for shard in map.shards if boot in shard.replicas or boot in shard.learners)
    return all(not healthy.isdisjoint(shard.replicas) for shard in own)
