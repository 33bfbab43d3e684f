"""Track the disk problems that nodes report, and decide how the cluster works around them (SAFETY 70).

A primary acknowledges only what its own WAL holds, so the replica with the best disk should be the primary. A node
whose WAL is paused holds up all its shards. The manager *excuses* it from logging if nodes with room log every shard.
A hung WAL counts as a paused one here.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from collections.abc import Set as AbstractSet
from math import inf
from typing import Final, NamedTuple

from zkv.core.disk_room import FAILED, FULL, HUNG, NOT_DURABLE, PAUSED, REWRITING, WAITING
from zkv.core.manager.event_log import EventLog
from zkv.core.manager.membership.roster import Roster
from zkv.core.shardmap import UP, Member, ShardMap

TROUBLES: Final = {
    FULL: "its disk is nearly full, so it refuses writes; free some disk space",
    PAUSED: "its disk has no space left, so its shards accept no writes or deletes; free some disk space",
    HUNG: "its disk does not answer, so writes to its shards wait; check the disk",
    FAILED: "it cannot write its WAL, so its data is in memory only; see its log file for the cause",
    REWRITING: "it is rewriting its WAL from memory; its data is not durable until that is done",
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
    last_logged: Mapping[int, int] = {}
    """For each member whose WAL is paused, or was so at its death, the version of a map that it had logged before."""

    def any_logs(self, boots: Iterable[int]) -> bool:
        """Return False if some disk has a problem, and none of these members has a working WAL."""
        return any(self.ranks.get(boot) != _CANNOT_LOG for boot in boots)

    def without_wal(self) -> set[int]:
        """Return the members that have no working WAL, if some disk has a problem."""
        return {boot for boot, rank in self.ranks.items() if rank == _CANNOT_LOG}


HEALTHY: Final = DiskRanks({}, frozenset())


def describe(name: str, trouble: str) -> str:
    """Return one sentence on the disk of a node. A newer node may report a state that is not in `TROUBLES`."""
    return f"{name}: {TROUBLES.get(trouble, f'it reports a disk problem ({trouble!r})')}"


class DiskReports:
    """The disk problem that each member last reported. This is not stored, because members repeat their reports."""

    def __init__(self, log: EventLog) -> None:
        self._log = log
        self._troubles: dict[int, str] = {}
        self._logged: dict[int, int] = {}
        """The map that each member had certainly logged at its last report without a paused WAL."""
        self._short: set[int] = set()
        """The members that had a problem when the reports last settled."""
        self._settles_ms = inf

    def record(self, member: Member, trouble: str, logged_version: int) -> None:
        """Record a report, and log an event if it differs from the previous one. An empty string means no problem."""
        if trouble not in WAITING:
            self._logged[member.boot] = logged_version
        if trouble == self._troubles.get(member.boot, ""):
            return
        if trouble:
            self._troubles[member.boot] = trouble
        else:
            del self._troubles[member.boot]
        text = describe(member.name, trouble) if trouble else f"{member.name}: its disk is working again"
        self._log.add("disk", text, node=member.name, boot=f"{member.boot:016x}", trouble=trouble)

    def troubles(self, members: Mapping[int, Member]) -> dict[int, str]:
        """Return the disk problems of the members that are up, by boot id."""
        self._troubles = {boot: trouble for boot, trouble in self._troubles.items() if boot in members}
        return {boot: trouble for boot, trouble in self._troubles.items() if members[boot].state == UP}

    def review(self, map: ShardMap, roster: Roster, fresh: AbstractSet[int]) -> DiskRanks:
        """Excuse the paused members that no shard depends on, and return the ranks. Call this once per tick."""
        members = roster.members
        troubles = self.troubles(roster.members)
        if troubles.keys() == self._short or roster.awake_ms >= self._settles_ms:
            self._short = set(troubles)
            self._settles_ms = inf
        else:
            self._settles_ms = min(self._settles_ms, roster.awake_ms + SETTLE_MS)
        if len(self._logged) > len(members):
            self._logged = {boot: version for boot, version in self._logged.items() if boot in members}
        logged = {boot: self._logged.get(boot, 0) for boot, trouble in self._troubles.items() if trouble in WAITING}
        if not (troubles or self._short):
            return HEALTHY._replace(last_logged=logged)
        paused = {boot for boot, trouble in troubles.items() if trouble in WAITING}
        logging = {boot for boot, member in members.items() if member.disk and troubles.get(boot) not in NOT_DURABLE}
        # A replica on a full disk may be the next to pause, and could then not even take over the reads.
        settled = paused & logging & self._short
        if settled and may_excuse(map, (logging & fresh) - troubles.keys()):
            for boot in sorted(settled):
                roster.set_disk(boot, False)
        ranks = dict.fromkeys(self._short, _IS_FULL) | dict.fromkeys(members.keys() - logging, _CANNOT_LOG)
        return DiskRanks(ranks, paused, logged)


def may_excuse(map: ShardMap, logging: AbstractSet[int]) -> bool:
    """Return whether every shard has a replica among `logging`.

    All shards count, because a paused node may have the last whole copy of one of which it is no replica.
    """
    return all(not logging.isdisjoint(shard.replicas) for shard in map.shards)
