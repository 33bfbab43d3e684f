"""Restore lost shards from nodes that restart with data on their disks (SAFETY 35-37).

When all replicas of a shard are gone, its entry in the map stays unchanged and so records which processes held all of
its data. A node that starts with the data of one of them may take that replica's place. The manager waits briefly for
the others, and then chooses the nodes with the highest position. The rest are backfilled from them like any new
replica. Joint shards resume all at once, and only on nodes that have all of them (SAFETY 76).

An incomplete copy, whose WAL has gaps or was not written to the end, is used only if an operator adopts it (SAFETY 67).
A copy that was restored from a backup is used only if no replica can still return with its own WAL, which may be far
ahead. If a node that is out of sync may have a better copy, an operator chooses too.

While any in-sync replica of a shard is up, no copy on disk is used, because it may be stale.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import Final, NamedTuple

from zkv.core.epochs import epoch_after_backup, first_epoch
from zkv.core.manager.membership.departures import Departures
from zkv.core.manager.shards.joint import alike
from zkv.core.manager.shards.reconfigure import next_entry
from zkv.core.manager.shards.stale_offers import Offer, StaleOffers
from zkv.core.manager.shards.starting_shards import expected_after_restart
from zkv.core.protocol import wire
from zkv.core.protocol.messages import CopyReport, Join
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import DEAD, UP, Member, Shard, ShardMap

REJOIN_WAIT_MS: Final = 5000.0
"""How long to wait for the other replicas after the first has returned with a shard. They may have more data, if a host
lost its last writes, or know a newer map, if the manager's state is stale.
"""
REPORT_WAIT_MS: Final = 2500.0
"""How long after the last claim the running nodes have reported their stale copies, which they do every second."""
READING_TIMEOUT_MS: Final = 3000.0
"""A progress report expires after this time. A node that is replaying its WAL sends several per second."""
RETURN_TIMEOUT_MS: Final = 10_000.0
"""How long after its last progress report, or after the last new claim, a node still counts as returning. This is
longer than `REJOIN_WAIT_MS`, and outlasts a stall of the node.
"""


class _Progress(NamedTuple):
    """The last report of a node that is replaying its WAL."""

    boot: int
    fraction: float
    reported_ms: float
    """On the awake clock."""


class DiskClaim(NamedTuple):
    """The data that a node says it has from its earlier processes."""

    formers: frozenset[int]
    """The boot ids of those earlier processes."""
    positions: Mapping[int, int]
    """By shard, the version of the newest write."""
    is_incomplete: bool
    """Whether the node knows that its copies may lack acknowledged writes."""
    is_restored: bool
    """Whether the node knows that its copies come from a backup."""
    since_ms: float
    """When the claim was first made, on the awake clock."""
    disk_version: int
    disk_nodes: int
    """As in `Join`, or 0."""

    def has_all(self, shards: Iterable[int]) -> bool:
        """Return whether the node has a copy of each of `shards`."""
        return all(map(self.positions.__contains__, shards))

    def progress(self, shards: Iterable[int]) -> tuple[int, ...]:
        """Return a value that is greater if the copies of `shards` have more writes, and equal only if they are."""
        positions = [self.positions[number] for number in shards]
        return sum(positions), *positions


def _was_in_sync(claim: DiskClaim, replicas: AbstractSet[int]) -> bool:
    """Return whether the claimed data is that of one of a shard's last in-sync `replicas` (SAFETY 35)."""
    return not replicas.isdisjoint(claim.formers)


def _furthest_copies(progress: Mapping[int, tuple[int, ...]]) -> list[int]:
    """Return the nodes with the newest write, given the `DiskClaim.progress` of each by boot id (SAFETY 37)."""
    furthest = max(progress.values())
    return [boot for boot, own in progress.items() if own == furthest]


def _resuming_together(map: ShardMap, lost: Sequence[int]) -> list[Sequence[int]]:
    """Return the `lost` shards in groups, each of which must resume on the same nodes (SAFETY 76)."""
    return [range(len(map.shards))] if map.bond else [(number,) for number in lost]


class DiskRejoin:
    """The claims of the nodes that restarted with data on disk."""

    def __init__(self, stale: StaleOffers, departures: Departures) -> None:
        self._departures = departures
        self._stale = stale
        self._claims: dict[int, DiskClaim] = {}
        self._rolled_back: dict[int, int] = {}
        """For each former boot whose disk has been rolled back, the version of the last map on that disk."""
        self._reading: dict[str, _Progress] = {}
        """By node name."""
        self._progress_ms = float("-inf")
        """When a node last reported progress or made a new claim, on the awake clock."""
        self.is_map_unconfirmed = False
        """Whether the manager has started its timeline without hearing any member, and has restored no shard since."""

    def claim(self, boot: int, joining: Join, awake_ms: float) -> None:
        """Record the data that a node offers in its JOIN."""
        self._reading.pop(joining.name, None)
        if joining.formers and joining.shards and joining.positions is not None:
            positions = dict(reversed([*zip(joining.shards, joining.positions, strict=True)]))
            is_incomplete = len(positions) < len(joining.shards)  # an incomplete WAL lists a shard twice
            since_ms = self._claims[boot].since_ms if boot in self._claims else awake_ms
            self._progress_ms = max(self._progress_ms, since_ms)
            formers = frozenset(joining.formers)
            self._claims[boot] = DiskClaim(
                formers,
                positions,
                is_incomplete,
                bool(joining.restored),
                since_ms,
                joining.disk_version or 0,
                joining.disk_nodes or 0,
            )
        else:
            self._claims.pop(boot, None)

    def record_reading(self, boot: int, joining: Join, awake_ms: float) -> None:
        """Record the progress of a node that is still replaying its WAL."""
        self._reading[joining.name] = _Progress(boot, joining.reading or 0.0, awake_ms)
        self._progress_ms = awake_ms

    def forget_readers(self, has_exited: Callable[[int], bool], awake_ms: float) -> None:
        """Forget the nodes that have exited or fallen silent during their replay."""
        self._reading = {
            name: progress
            for name, progress in self._reading.items()
            if awake_ms - progress.reported_ms < RETURN_TIMEOUT_MS and not has_exited(progress.boot)
        }

    def reading(self, awake_ms: float) -> dict[str, float]:
        """Return the fraction replayed so far by each node that is still replaying its WAL."""
        return {
            name: progress.fraction
            for name, progress in self._reading.items()
            if awake_ms - progress.reported_ms < READING_TIMEOUT_MS
        }

    def returning(self, members: Mapping[int, Member], awake_ms: float) -> set[int]:
        """Return the members whose data a new process is replaying, or has just offered."""
        if awake_ms - self._progress_ms >= RETURN_TIMEOUT_MS:
            return set()
        offered = self.offered(members)
        return {boot for boot, member in members.items() if boot in offered or member.name in self._reading}

    def offered(self, members: Mapping[int, Member]) -> set[int]:
        """Return the earlier processes whose data a node that is up has offered."""
        return {
            former
            for boot, claim in self._claims.items()
            if boot in members and members[boot].state == UP
            for former in claim.formers
        }

    def offering(self, shard: int, replicas: AbstractSet[int], members: Mapping[int, Member]) -> list[str]:
        """Return the names of the nodes that are up and offer the copy that one of `replicas` had of `shard`."""
        claims = self._claims_of(shard, members)
        return [members[boot].name for boot, claim in claims if not replicas.isdisjoint(claim.formers)]

    def waiting(self, number: int, shard: Shard, members: Mapping[int, Member]) -> list[Offer]:
        """Return the copies of a lost shard's replicas that running nodes have, and that `restore` has not used."""
        offers = []
        for boot, claim in self._claims_of(number, members):
            own = claim.formers.intersection(shard.replicas)
            if own:
                changed = min(shard.changed, claim.disk_version) if claim.is_restored else shard.changed
                copy = CopyReport(
                    shard=number,
                    position=claim.positions[number],
                    epoch=shard.epoch,
                    changed=changed,
                    holder=min(own),
                    since_ms=0,
                    is_restored=claim.is_restored,
                    is_incomplete=not self._is_complete(boot, own, members),
                )
                offers.append(Offer(boot, copy))
        return offers

    def has_unreported_copy(self, number: int, shard: Shard, members: Mapping[int, Member]) -> bool:
        """Return whether a node has returned with a copy of a shard, and has yet to learn that the copy is stale."""
        named = {*shard.replicas, *shard.learners}
        claims = self._claims_of(number, members)
        return any(named.isdisjoint(claim.formers) for _, claim in claims)

    def _claims_of(self, number: int, members: Mapping[int, Member]) -> list[tuple[int, DiskClaim]]:
        return [
            (boot, claim)
            for boot, claim in self._claims.items()
            if boot in members and members[boot].state == UP and number in claim.positions
        ]

    def __bool__(self) -> bool:
        return bool(self._claims)

    def restore(
        self,
        map: ShardMap,
        lost: Sequence[int],
        members: Mapping[int, Member],
        fresh: AbstractSet[int],
        backfilled: Mapping[int, AbstractSet[int]],
        active: Sequence[int],
        version: int,
        awake_ms: float,
        wall_ms: int,
        settings: ClusterSettings,
    ) -> dict[int, Shard]:
        """Return new entries, for map `version`, for those `lost` shards that can resume on nodes that returned with
        their data.

        `fresh`, `backfilled` and `active` have the same meaning as in `reconfigure`.
        """
        for boot in [boot for boot in self._claims if boot not in members or members[boot].state == DEAD]:
            del self._claims[boot]
        changes: dict[int, Shard] = {}
        has_absent = bool(expected_after_restart(members))
        all_reported = self._have_all_reported(members, fresh, awake_ms)
        load = Counter(shard.primary for shard in map.shards)
        for numbers in _resuming_together(map, lost):
            first = numbers[0]
            shard = map.shards[first]
            replicas = {*shard.replicas, *backfilled.get(first, ())}
            returned = {
                boot: claim
                for boot, claim in self._claims.items()
                if boot in fresh and _was_in_sync(claim, replicas) and claim.has_all(numbers)
            }
            if not returned or not self._may_resume(replicas, returned, members, awake_ms):
                continue
            if has_absent and self._awaits_newer_map(returned, awake_ms):
                continue
            complete = {boot: returned[boot] for boot in returned if self._is_complete(boot, replicas, members)}
            if not complete:
                continue
            if not self._has_current_copy(complete):
                # Only backups have returned, and they are the last resort.
                if self._may_be_complete(replicas, members, fresh):
                    continue
                if any(
                    self.may_be_outdone(at, map.shards[at], complete, members, settings, all_reported=all_reported)
                    for at in numbers
                ):
                    continue
            chosen = _furthest_copies({boot: claim.progress(numbers) for boot, claim in complete.items()})
            chosen.sort(key=lambda boot: (load[boot], boot))
            load[chosen[0]] += 1
            entry = next_entry(shard, version, members, active[first], tuple(chosen))
            # If the manager's state is stale, the data may come from a later epoch than the map shows.
            latest = max(claim.positions[at] for claim in returned.values() for at in numbers)
            epoch = max(entry.epoch, wire.epoch_of(latest) + 1, first_epoch(wall_ms))
            if any(self._claims[boot].is_restored for boot in chosen):
                epoch = epoch_after_backup(epoch, wall_ms)
            changes[first] = entry._replace(epoch=epoch)
        if changes:
            self.is_map_unconfirmed = False
        return alike(map, changes)

    def detect_rollbacks(
        self, map: ShardMap, lost: Sequence[int], members: Mapping[int, Member], active: Sequence[int]
    ) -> None:
        """Treat a disk as restored if it lacks an entry that has been active, which every replica had then logged.

        A node cannot tell that a snapshot has been rolled back in place.
        """
        named = {boot for number in lost for boot in map.shards[number].replicas}
        known = {boot: version for boot, version in self._rolled_back.items() if boot in named}
        self._rolled_back = known
        for number in lost:
            shard = map.shards[number]
            if active[number] != shard.epoch:
                continue  # its replicas need not have logged this entry
            for _, claim in self._claims_of(number, members):
                if 0 < claim.disk_version < shard.changed and not claim.is_incomplete:
                    logged = (boot for boot in claim.formers.intersection(shard.replicas) if members[boot].disk)
                    known.update(dict.fromkeys(logged, claim.disk_version))
        if not known:
            return
        for boot, claim in self._claims.items():
            versions = [known[former] for former in claim.formers if former in known]
            if versions:
                self._claims[boot] = claim._replace(is_restored=True, disk_version=min(versions))

    def may_be_outdone(
        self,
        number: int,
        shard: Shard,
        returned: Collection[int],
        members: Mapping[int, Member],
        settings: ClusterSettings,
        *,
        all_reported: bool,
    ) -> bool:
        """Return whether a node that is out of sync may have a write that the `returned` backups lack (SAFETY 67).

        `all_reported` says whether the nodes that are up have had the time to report their stale copies.
        """
        claims = [self._claims[boot] for boot in returned]
        if any(claim.disk_version >= shard.changed for claim in claims):
            return False  # every other node had left the shard before that backup was made
        furthest = max(claim.positions[number] for claim in claims)
        if any(offer.copy.position > furthest for offer in self._stale.of(number, members)):
            return True
        if self.has_unreported_copy(number, shard, members):
            return True
        return not all_reported or self._is_node_missing(claims, members, settings)

    def _have_all_reported(self, members: Mapping[int, Member], fresh: AbstractSet[int], awake_ms: float) -> bool:
        are_fresh = all(boot in fresh for boot, member in members.items() if member.state == UP)
        return are_fresh and awake_ms - self._progress_ms >= REPORT_WAIT_MS

    def _is_node_missing(
        self, claims: Iterable[DiskClaim], members: Mapping[int, Member], settings: ClusterSettings
    ) -> bool:
        # The departures are lost with the manager's state, so the number of nodes counts too.
        up = sum(member.state == UP for member in members.values())
        if up < max([settings.nodes, *(claim.disk_nodes for claim in claims)]) or expected_after_restart(members):
            return True
        return any(departure.member.disk for departure in self._departures.missing())

    def _awaits_newer_map(self, returned: Collection[int], awake_ms: float) -> bool:
        """Return whether to wait for nodes that are no replicas, because the map may be stale (SAFETY 30).

        Once a shard has been served under a stale map, the manager can no longer adopt theirs.
        """
        since_ms = min(self._claims[boot].since_ms for boot in returned)
        may_be_stale = self.is_map_unconfirmed or not self._has_current_copy(returned)
        return may_be_stale and awake_ms - since_ms < REJOIN_WAIT_MS

    def _is_complete(self, boot: int, replicas: AbstractSet[int], members: Mapping[int, Member]) -> bool:
        """Return whether the node and the map both regard the WAL of its earlier process as complete (SAFETY 35)."""
        claim = self._claims[boot]
        return not claim.is_incomplete and all(members[former].disk for former in claim.formers & replicas)

    def _has_current_copy(self, boots: Iterable[int]) -> bool:
        """Return whether one of these nodes has its own WAL, and not a backup of it."""
        return any(not self._claims[boot].is_restored for boot in boots)

    def _may_be_complete(
        self, replicas: AbstractSet[int], members: Mapping[int, Member], fresh: AbstractSet[int]
    ) -> bool:
        """Return whether a replica may still return with a complete copy.

        That is possible if it had a working disk or is not proven dead, and no node has returned with its data or under
        its name.
        """
        names = {members[boot].name for boot in fresh}
        formers = {former for boot, claim in self._claims.items() if boot in fresh for former in claim.formers}
        return any(
            members[boot].name not in names and (members[boot].disk or members[boot].state != DEAD)
            for boot in replicas - formers
        )

    def _may_resume(
        self, replicas: AbstractSet[int], returned: Iterable[int], members: Mapping[int, Member], awake_ms: float
    ) -> bool:
        """Return whether a shard may resume on the nodes that have returned, without waiting for more."""
        if any(members[boot].state == UP for boot in replicas):
            return False
        missing = set(replicas).difference(*(self._claims[boot].formers for boot in returned))
        since_ms = min(self._claims[boot].since_ms for boot in returned)
        if not self.reading(awake_ms).keys().isdisjoint(members[boot].name for boot in missing):
            return False
        awaited = any(members[boot].disk or members[boot].state != DEAD for boot in missing)
        return not awaited or awake_ms - since_ms >= REJOIN_WAIT_MS


__all__ = ["DiskRejoin"]
