"""Track the stale copies that nodes report, and give a lost shard to one if an operator says so (SAFETY 67).

A stale copy lacks the writes that were acknowledged after its node fell out of sync. The manager cannot know whether
there were any, so it never uses such a copy by itself.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from zkv.core.epochs import epoch_after_backup
from zkv.core.manager.event_log import join_names
from zkv.core.manager.shards.reconfigure import next_entry
from zkv.core.protocol import wire
from zkv.core.protocol.messages import CopyReport
from zkv.core.shardmap import DEAD, UP, Member, Shard, ShardMap


class Offer(NamedTuple):
    """A copy that an operator can adopt, and the boot id of the node that has it."""

    boot: int
    copy: CopyReport


class _Report(NamedTuple):
    map_version: int
    copies: Mapping[int, CopyReport]


def newest(offers: Iterable[Offer]) -> Offer | None:
    """Return the offer with the latest write. A copy with gaps may lack any write, so it loses to a whole one."""

    def rank(offer: Offer) -> tuple[int, ...]:
        copy = offer.copy
        return copy.position > 0, not copy.is_incomplete, copy.position, copy.changed, offer.boot

    return max(offers, key=rank, default=None)


class StaleOffers:
    """The last report of each node. This is not stored, because nodes repeat it while a shard of it is lost."""

    def __init__(self) -> None:
        self._reports: dict[int, _Report] = {}
        self.last_loss = 0
        """The version of the last map in which a shard became lost."""
        self.requested: dict[int, Offer] = {}
        """By shard, the copy that an operator has adopted in this step."""

    def record(self, boot: int, map_version: int, copies: Iterable[CopyReport]) -> None:
        """Record the copies in a JOIN."""
        if boot in self._reports and map_version < self._reports[boot].map_version:
            return
        self._reports.pop(boot, None)
        by_shard = {copy.shard: copy for copy in copies}
        if by_shard:
            self._reports[boot] = _Report(map_version, by_shard)

    def forget(self, boots: Iterable[int]) -> None:
        """Forget the reports of members that have left the map."""
        for boot in boots:
            self._reports.pop(boot, None)

    def of(self, shard: int, members: Mapping[int, Member]) -> list[Offer]:
        """Return the copies of a shard that nodes which are up have reported."""
        return [
            Offer(boot, report.copies[shard])
            for boot, report in self._reports.items()
            if shard in report.copies and boot in members and members[boot].state == UP
        ]

    def holders(self, shards: Collection[int], members: Mapping[int, Member]) -> list[int]:
        """Return the members that have reported a copy of one of `shards`, and may still run."""
        if not shards:
            return []
        living = (boot for boot in self._reports if boot in members and members[boot].state != DEAD)
        return [boot for boot in living if not self._reports[boot].copies.keys().isdisjoint(shards)]

    def copied_nodes(self, map: ShardMap, members: Mapping[int, Member]) -> list[str]:
        """Return the names of the running nodes that have a lost shard in a copy of a replica's directory."""
        up = {boot for boot, member in members.items() if member.state == UP}
        names = set()
        for boot in up.intersection(self._reports):
            for copy in self._reports[boot].copies.values():
                replicas = map.shards[copy.shard].replicas if copy.shard < len(map.shards) else ()
                if copy.is_restored and copy.holder in replicas and up.isdisjoint(replicas):
                    names.add(members[boot].name)
        return sorted(names)

    def is_current(self, boot: int, map: ShardMap) -> bool:
        """Return whether a node knew which shards are lost when it reported. It discards no copy of those."""
        return boot not in self._reports or self._reports[boot].map_version >= min(self.last_loss, map.version)


def describe_copied(names: Sequence[str]) -> str:
    """Return a message that names the nodes whose copied directories keep a starting manager waiting."""
    who = "runs on a COPY of its data directory" if len(names) == 1 else "run on COPIES of their data directories"
    return (
        f"{join_names(names)} {who}. A copy may be older than its original, so it is served only after "
        "zkv admin recover DIR has confirmed it"
    )


def adopted_entry(
    map: ShardMap, members: Mapping[int, Member], active: Sequence[int], offer: Offer, wall_ms: int
) -> Shard:
    """Return the entry that continues a lost shard from a copy.

    The epoch rises as after a restore, so that no version or fencing token of the lost writes is used again.
    """
    number = offer.copy.shard
    entry = next_entry(map.shards[number], map.version + 1, members, active[number], (offer.boot,))
    return entry._replace(epoch=epoch_after_backup(max(entry.epoch, wire.epoch_of(offer.copy.position)), wall_ms))
