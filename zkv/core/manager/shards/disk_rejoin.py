"""Members that come back with data from their disks, and the shards that they continue (pure; SAFETY 35-37).

If everybody who had a shard is gone, its entry in the map stays as it is, and says who had all of it. A node that
starts with the data of one of them may take its place. The manager waits a short while for the others, and takes those
that have come furthest. All others are filled from them, as any new member is.

An incomplete copy (its WAL has gaps, or was not written to the end) is the last resort. It is used only when no holder
can still come back with a complete one, and then only one of them: equal positions do not imply equal contents.

As long as one member of a shard's set is up, nobody takes a place in it: what is on a disk is older.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import Final, NamedTuple

from zkv.core.manager.shards.reconfigure import next_entry
from zkv.core.protocol import wire
from zkv.core.protocol.messages import Join
from zkv.core.shardmap import DEAD, UP, Member, Shard, ShardMap

REJOIN_WAIT_MS: Final = 5000.0
"""How long the first to come back with a shard waits for the others. They may have more, if a machine has lost its last
moments, or know a newer map, if the manager has an old copy of its state."""


READING_TIMEOUT_MS: Final = 3000.0
"""A node that reads its data says so several times a second."""


class Claim(NamedTuple):
    """What a node says that it has from its former starts."""

    formers: frozenset[int]
    positions: Mapping[int, int]
    """By shard."""
    is_incomplete: bool
    """Whether the node knows that its copies may lack acknowledged writes."""
    since_ms: float
    """When it was first made, on the awake clock."""


class DiskRejoin:
    """The nodes that came back with data."""

    def __init__(self) -> None:
        self._claims: dict[int, Claim] = {}
        self._reading: dict[str, tuple[float, float]] = {}
        """Node name -> (part of its data that it has read, when it said so, on the awake clock)."""
        self.incomplete: list[int] = []
        """The shards that the last `regain` gave to incomplete copies."""

    def claim(self, boot: int, joining: Join, awake_ms: float) -> None:
        """Note what a node offers with its JOIN."""
        self._reading.pop(joining.name, None)
        if joining.formers and joining.shards and joining.positions is not None:
            positions = dict(reversed([*zip(joining.shards, joining.positions, strict=True)]))
            is_incomplete = len(positions) < len(joining.shards)  # see `RecoveredShards.add_to_join`
            since_ms = self._claims[boot].since_ms if boot in self._claims else awake_ms
            self._claims[boot] = Claim(frozenset(joining.formers), positions, is_incomplete, since_ms)
        else:
            self._claims.pop(boot, None)

    def record_reading(self, joining: Join, awake_ms: float) -> None:
        """Note how far a node is that still reads its data."""
        self._reading[joining.name] = joining.reading or 0.0, awake_ms

    def reading(self, awake_ms: float) -> dict[str, float]:
        """The nodes that still read their data, and which part each has read."""
        self._reading = {name: one for name, one in self._reading.items() if awake_ms - one[1] < READING_TIMEOUT_MS}
        return {name: part for name, (part, _) in self._reading.items()}

    def __bool__(self) -> bool:
        return bool(self._claims)

    def restore(
        self,
        map: ShardMap,
        lost: Iterable[int],
        members: Mapping[int, Member],
        fresh: AbstractSet[int],
        backfilled: Mapping[int, AbstractSet[int]],
        active: Sequence[int],
        version: int,
        awake_ms: float,
    ) -> dict[int, Shard]:
        """New entries of `lost` shards for those that came back with them, in map `version`."""
        for boot in [boot for boot in self._claims if boot not in members or members[boot].state == DEAD]:
            del self._claims[boot]
        changes: dict[int, Shard] = {}
        self.incomplete = []
        load = Counter(shard.primary for shard in map.shards)
        for number in lost:
            shard = map.shards[number]
            replicas = {*shard.replicas, *backfilled.get(number, ())}
            returned = {
                boot: claim.positions[number]
                for boot, claim in self._claims.items()
                if boot in fresh and number in claim.positions and not replicas.isdisjoint(claim.formers)
            }
            if not returned or not self._may_resume(replicas, returned, members, awake_ms):
                continue
            latest = max(returned.values(), default=0)
            complete = {boot: returned[boot] for boot in returned if self._is_complete(boot, replicas, members)}
            if not complete and self._may_be_complete(replicas, members, fresh):
                continue
            returned = complete or returned
            furthest = max(returned.values())
            chosen = sorted(
                (boot for boot in returned if returned[boot] == furthest), key=lambda boot: (load[boot], boot)
            )
            if not complete:
                del chosen[1:]
                self.incomplete.append(number)
            load[chosen[0]] += 1
            entry = next_entry(shard, version, members, active[number], tuple(chosen))
            # If this manager's state is old, versions may come from a later epoch than it knows.
            changes[number] = entry._replace(epoch=max(entry.epoch, wire.epoch_of(latest) + 1))
        return changes

    def _is_complete(self, boot: int, replicas: AbstractSet[int], members: Mapping[int, Member]) -> bool:
        """Whether neither the node nor the map says that the WAL of its former start lacks writes (SAFETY 35)."""
        claim = self._claims[boot]
        return not claim.is_incomplete and all(members[former].disk for former in claim.formers & replicas)

    def _may_be_complete(
        self, replicas: AbstractSet[int], members: Mapping[int, Member], fresh: AbstractSet[int]
    ) -> bool:
        """Whether some holder may still bring a complete copy: it is not proven dead, or it had a working disk and no
        node has come back with its data or under its name."""
        names = {members[boot].name for boot in fresh}
        formers = {former for boot, claim in self._claims.items() if boot in fresh for former in claim.formers}
        return any(
            members[boot].name not in names and (members[boot].disk or members[boot].state != DEAD)
            for boot in replicas - formers
        )

    def missing_replicas(self, shards: Iterable[Shard]) -> set[int]:
        """The holders of these entries with whose data nobody has come back."""
        replicas = {boot for shard in shards for boot in shard.replicas}
        return replicas.difference(*(claim.formers for claim in self._claims.values()))

    def _may_resume(
        self, replicas: AbstractSet[int], returned: Iterable[int], members: Mapping[int, Member], awake_ms: float
    ) -> bool:
        """Whether a shard may go on with those that are back."""
        if any(members[boot].state == UP for boot in replicas):
            return False
        missing = set(replicas).difference(*(self._claims[boot].formers for boot in returned))
        since_ms = min(self._claims[boot].since_ms for boot in returned)
        if not self.reading(awake_ms).keys().isdisjoint(members[boot].name for boot in missing):
            return False
        awaited = any(members[boot].disk or members[boot].state != DEAD for boot in missing)
        return not awaited or awake_ms - since_ms >= REJOIN_WAIT_MS


__all__ = ["DiskRejoin"]
