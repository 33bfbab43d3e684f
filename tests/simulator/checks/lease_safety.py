"""Check against true time that no two nodes can ever serve a shard at once (SAFETY 11-15).

Two nodes that serve one shard cause visible harm only if clients use both at that moment, which is rare. This module
therefore checks the worst case instead. It records the true time of each grant that a node sends, and computes how long
the holder could consider the lease valid if the frame arrived at once and the holder had the slowest possible clock. A
successor that starts earlier is a violation, whatever its effect in this run.

*True time* is the simulator's virtual time, as opposed to the drifting clock of a process.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from copy import deepcopy
from typing import Final

from tests.checkers.violations import Violation
from tests.simulator.processes import NodeProcess
from zkv.core.node.replication.groups import ReplicaGroup
from zkv.core.node.replication.takeover import Takeover
from zkv.core.protocol import wire
from zkv.core.protocol.messages import ReadGrant, read
from zkv.core.shardmap import Shard, ShardMap

ROUNDING_MS: Final = 0.01
NEVER: Final = float("-inf")


class Activation:
    """The latest activation of a shard."""

    def __init__(self, primary: NodeProcess, entry: Shard, group: ReplicaGroup) -> None:
        self.primary = primary
        self.entry = entry
        self.group = group
        self.members = group.members
        """The group's members at the last check. `group.members` grows when a learner joins."""
        self.earlier_lease_ms = NEVER
        """When the lease ends that the primary could have held before a learner joined its group. The primary may have
        granted read leases until then (schedule 2 in tests/scenario/schedules/test_schedules.py).
        """


class LeaseChecker:
    """Records all lease grants of a run, and checks leases and takeovers against them."""

    def __init__(self, processes: dict[int, NodeProcess], lease_ms: float, slowest: float) -> None:
        """Create a checker. `processes` maps boot ids to nodes, and `slowest` is the lowest rate of any clock."""
        self._processes = processes
        self._durations: dict[int, float] = {0: lease_ms}
        """Map version -> the duration of leases from that map on."""
        self._slowest = slowest
        self._grants: dict[tuple[int, int], list[tuple[int, float]]] = {}
        """(grantor, holder) -> (grantor's map version, true time) of the last grant under each map version."""
        self._acks: dict[tuple[int, int], dict[int, float]] = defaultdict(dict)
        """(backup, primary) -> the backup's map version -> true time of its last acknowledgement under that map."""
        self._reads: dict[int, dict[int, dict[tuple[int, int], float]]] = defaultdict(dict)
        """Reader -> request number -> (shard, epoch) -> latest end of the read leases granted for that request. A
        duplicated request has several replies, and the reader may use any of them.
        """
        self._returned: dict[int, int] = defaultdict(int)
        """Reader -> number of the newest request whose leases it has returned."""
        self._activations: dict[int, Activation] = {}
        """Shard -> its latest activation."""
        self._changes: dict[int, list[tuple[int, int]]] = defaultdict(list)
        """Shard -> (epoch, map version that started it), in order."""

    def record_epoch(self, shard: int, entry: Shard) -> None:
        """Record that a shard has a new epoch."""
        self._changes[shard].append((entry.epoch, entry.changed))

    def record_timers(self, shard_map: ShardMap) -> None:
        """Record the duration of leases under a durable map."""
        lease_ms = shard_map.timers.current.lease_ms if shard_map.timers else self._durations[0]
        if lease_ms != self._lease_ms(shard_map.version, shard_map.version):
            self._durations[shard_map.version] = lease_ms

    def _lease_ms(self, first: int, below: int) -> float:
        """Return the longest duration of leases under map version `first`, and the later ones before `below`."""
        if len(self._durations) == 1:
            return self._durations[0]
        start = max(version for version in self._durations if version <= first)
        return max(ms for version, ms in self._durations.items() if version == start or first < version < below)

    def _later_versions(self, shard: int, epoch: int) -> list[int]:
        """Return the map versions that have started later epochs of a shard."""
        return [version for later, version in self._changes[shard] if later > epoch]

    def _ending_version(self, shard: int, epoch: int) -> int:
        """Return the map version that ended an epoch. A node with that map grants no more for the epoch (SAFETY 12)."""
        versions = self._later_versions(shard, epoch)
        if versions:
            return min(versions)  # an abandoned timeline may have come first, with higher epochs and versions
        raise Violation("invalid-map", f"a node uses an epoch of shard {shard} after {epoch}, and none is durable")

    # --- Recording grants ---------------------------------------------------------------------------------------------

    def record_grant(self, grantor: int, holder: int, frame: bytes, now_ms: float) -> None:
        """Record a GRANT or READ_GRANT frame."""
        if frame[wire.KIND_OFFSET] == wire.READ_GRANT:
            token, lasting_ms, shards, epochs = read(ReadGrant, frame)
            if token <= self._returned[holder]:
                return  # the reader has returned the leases of this request and ignores the reply
            until_ms = now_ms + lasting_ms / self._slowest
            leases = self._reads[holder].setdefault(token, {})
            for lease in zip(shards, epochs, strict=True):
                leases[lease] = max(until_ms, leases.get(lease, NEVER))
            return
        version = wire.decode_header(frame).map_version
        given = self._grants.setdefault((grantor, holder), [])
        if given and given[-1][0] == version:
            given[-1] = version, now_ms
        else:
            given.append((version, now_ms))

    def record_ack(self, backup: int, primary: int, frame: bytes, now_ms: float) -> None:
        """Record an ACK frame, which confirms the epochs of its sender's map like a grant without a duration."""
        self._acks[backup, primary][wire.decode_header(frame).map_version] = now_ms

    def record_return(self, reader: int, last: int) -> None:
        """Record that a reader returns the read leases of its requests up to `last`, including those in flight."""
        self._returned[reader] = max(last, self._returned[reader])
        self._reads[reader] = {token: leases for token, leases in self._reads[reader].items() if token > last}

    def _read_lease_end_ms(self, reader: int, shard: int, epoch: int) -> float:
        """Return the true time until which a reader may serve reads of a shard in that epoch."""
        return max((leases.get((shard, epoch), NEVER) for leases in self._reads[reader].values()), default=NEVER)

    def _lease_end_ms(self, holder: int, grantors: Iterable[int], first: int, below: int) -> float:
        """Return the true time until which `holder` could rely on grants made under map versions in [first, below)."""
        until_ms = float("inf")
        for grantor in grantors:
            grants = self._grants.get((grantor, holder), ())
            ends_ms = (
                ms + self._lease_ms(version, below) / self._slowest
                for version, ms in reversed(grants)
                if first <= version < below
            )
            # The latest grant ends last, unless the duration has changed.
            until_ms = min(until_ms, next(ends_ms, NEVER) if len(self._durations) == 1 else max(ends_ms, default=NEVER))
        return until_ms

    def _confirmed_until_ms(self, primary: int, entry: Shard, below: int) -> float:
        """Return the true time up to which the grants and acknowledgements of all backups confirm a shard's epoch."""
        until_ms = float("inf")
        for backup in entry.replicas[1:]:
            acks = self._acks[backup, primary]
            # Unlike a grant, it promises nothing for the future, so it counts under any map that has no later epoch.
            acked_ms = max((ms for version, ms in acks.items() if version < below), default=NEVER)
            until_ms = min(until_ms, max(acked_ms, self._lease_end_ms(primary, (backup,), entry.changed, below)))
        return until_ms

    # --- Checks -------------------------------------------------------------------------------------------------------

    def check_leases(self, process: NodeProcess) -> None:
        """Check that a node holds no lease that is longer than granted, or was granted under a newer map."""
        core = process.core
        for peer, lease in core.state.peers.leases._peers.items():
            if lease.version < 0 or lease.expiry_ms == NEVER:
                continue
            if lease.version > core.map.version:
                raise Violation(
                    "invalid-lease",
                    f"{process.pid} counts a grant under map {lease.version}, but has only map {core.map.version}",
                )
            grants = self._grants.get((peer, process.boot), ())
            given_ms = next((ms for version, ms in reversed(grants) if version == lease.version), NEVER)
            lease_ms = self._lease_ms(lease.version, core.map.version + 1)
            if process.true_ms(lease.expiry_ms) > given_ms + lease_ms / process.rate + ROUNDING_MS:
                raise Violation("invalid-lease", f"{process.pid} holds a lease that is longer than {peer:016x} granted")

    def check_served(
        self, boot: int, maps: Iterable[ShardMap], shard: int, arrived_ms: float, *, any_replica: bool
    ) -> None:
        """Check that a node that sends a result was confirmed for a time since the request arrived (SAFETY 11-13).

        `maps` are those that the node had during the step. A read lease counts only with `any_replica`. The check uses
        the grants that were sent, and none of the node's own records of them.
        """
        for shard_map in maps:
            if not shard_map.shards:
                continue
            entry = shard_map.shards[shard]
            until_ms = NEVER
            if entry.primary == boot:
                until_ms = self._confirmed_until_ms(boot, entry, shard_map.version + 1)
            elif any_replica and boot in entry.replicas:
                until_ms = self._read_lease_end_ms(boot, shard, entry.epoch)
            if arrived_ms <= until_ms + ROUNDING_MS:
                return
        raise Violation("invalid-lease", f"{self._processes[boot].pid} sent an unconfirmed result of shard {shard}")

    def check_reads(self, process: NodeProcess, now_ms: float) -> None:
        """Check that a backup serves reads only under a read lease for its current epoch (SAFETY 13)."""
        core = process.core
        for shard in core.read_leases._held:
            if core.read_leases.may_read(shard):
                until_ms = self._read_lease_end_ms(process.boot, shard, core.map.shards[shard].epoch)
                if now_ms > until_ms + ROUNDING_MS:
                    raise Violation(
                        "invalid-lease", f"{process.pid} serves reads of shard {shard} without a read lease"
                    )

    def record_new_learners(self, process: NodeProcess, now_ms: float) -> None:
        """Record the learners that have joined a node's replication groups in its last step."""
        for shard, activation in self._activations.items():
            if activation.primary is process and activation.group.members != activation.members:
                # The epoch may have ended, and a grant under a map that says so does not cover it (SAFETY 12).
                versions = self._later_versions(shard, activation.entry.epoch)
                installed = process.core.map
                if installed.shards[shard].epoch == activation.entry.epoch:
                    # A map that ended the epoch before this one belongs to an abandoned timeline.
                    versions = [version for version in versions if version > installed.version]
                ended = min(versions, default=1 << 64)
                until_ms = self._lease_end_ms(process.boot, activation.members, activation.entry.changed, ended)
                activation.earlier_lease_ms = max(
                    activation.earlier_lease_ms, until_ms if activation.members else now_ms
                )
                activation.members = activation.group.members

    def check_new_replica(self, process: NodeProcess, shard: int) -> None:
        """Check a node that has just learned that it is an in-sync replica.

        If it took over the shard now, it would have to wait for as long as any former replica could still serve it.
        """
        former = self._activations.get(shard)
        entry = process.core.map.shards[shard]
        if former is None or former.primary is process or process.boot not in entry.replicas:
            return
        if former.entry.epoch >= entry.epoch:
            return  # the node's map is out of date, so it will not take over
        local = process.core.state
        given = process.core.state.peers.grants
        local.peers.grants = deepcopy(given)
        local.peers.grants.on_primary_changed(shard, former.primary.boot)
        until_ms = process.true_ms(process.core.takeovers.wait_until_ms(shard))
        local.peers.grants = given
        longest_ms = self._former_lease_end_ms(former, self._ending_version(shard, former.entry.epoch))
        if former.entry.replicas[1:] and until_ms < longest_ms - ROUNDING_MS:
            raise Violation(
                "early-takeover",
                f"{process.pid} becomes an in-sync replica of shard {shard} and would serve it from {until_ms:.1f} "
                f"if all others stopped responding now, but they may serve it until {longest_ms:.1f}",
            )

    def check_takeover(self, process: NodeProcess, takeover: Takeover, now_ms: float) -> None:
        """Check a takeover that has just started.

        The node must plan to wait for as long as a replica that misses the new map could serve the shard (SAFETY 15),
        whether or not such a replica exists.
        """
        shard = takeover.shard
        former = self._activations.get(takeover.shard)
        if former is None or former.entry.epoch >= takeover.epoch:
            return
        if former.primary is process:
            lasting_ms = {boot: self._read_lease_end_ms(boot, shard, former.entry.epoch) for boot in takeover.wait}
        else:
            until_ms = self._former_lease_end_ms(former, self._ending_version(shard, former.entry.epoch))
            lasting_ms = {boot: until_ms for boot in takeover.wait if boot in former.entry.replicas}
        process.core.state.counters["takeovers that wait"] += 1
        process.core.state.counters["takeovers from a live primary"] += (
            former.primary is not process and former.primary.alive
        )
        longest_ms = max(lasting_ms.values(), default=NEVER)
        if max(now_ms, process.true_ms(takeover.wait_until_ms)) < longest_ms - ROUNDING_MS:
            raise Violation(
                "early-takeover",
                f"{process.pid} takes over shard {shard} and plans to serve it from "
                f"{process.true_ms(takeover.wait_until_ms):.1f}, but others may serve it until {longest_ms:.1f}",
            )

    def check_activation(self, process: NodeProcess, shard: int, now_ms: float) -> None:
        """Check that no node with an older epoch can still serve a shard that was just activated (SAFETY 15)."""
        entry = process.core.map.shards[shard]
        former = self._activations.get(shard)
        if former is not None and former.entry.epoch >= entry.epoch:
            return
        for boot, other in self._processes.items():
            shards = other.core.map.shards
            if other is process or not other.alive:
                continue
            if not shards or shards[shard].epoch >= entry.epoch:
                continue
            known = shards[shard]
            ended = self._ending_version(shard, known.epoch)
            until_ms = NEVER
            primary = other.core.primary
            group = primary.group_of[shard]
            if shard in primary.active and group is not None:
                until_ms = self._lease_end_ms(boot, group.members, known.changed, ended)
            if boot in known.replicas:
                until_ms = max(until_ms, self._read_lease_end_ms(boot, shard, known.epoch))
            if former is not None and former.primary is not process and known.epoch == former.entry.epoch:
                # The former primary may have granted its backups read leases until the end of its own lease.
                reads = boot in former.entry.replicas and boot != former.primary.boot
                until_ms = max(until_ms, self._former_lease_end_ms(former, ended) if reads else NEVER)
            if until_ms > now_ms + ROUNDING_MS:
                raise Violation(
                    "early-takeover",
                    f"{process.pid} serves shard {shard} from {now_ms:.1f} in epoch {entry.epoch}, but {other.pid} "
                    f"is in epoch {known.epoch} and may serve it until {until_ms:.1f}",
                )
        group = process.core.primary.group_of[shard]
        if group is not None:
            self._activations[shard] = Activation(process, entry, group)

    def _former_lease_end_ms(self, activation: Activation, ended: int) -> float:
        """Return the latest possible end of a former primary's lease. Its epoch ended with map version `ended`."""
        boot = activation.primary.boot
        members = activation.group.members
        until_ms = self._lease_end_ms(boot, members, activation.entry.changed, ended)
        longest_ms = self._lease_ms(activation.entry.changed, ended) / self._slowest
        # A dead primary neither uses grants nor grants read leases.
        return min(max(until_ms, activation.earlier_lease_ms), activation.primary.died_ms + longest_ms)


__all__ = ["LeaseChecker"]
