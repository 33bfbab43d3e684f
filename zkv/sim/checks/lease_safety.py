"""Checks by true time who may answer for a shard, which only the simulator can know (SAFETY 11-15).

Two nodes that answer for one shard do harm only if a client asks both at that moment, which is rare. So this module
does not wait for harm. It notes each grant that leaves a node, with the true time. From that follows how long its
holder could believe in the lease, if frames arrived at once and its clock were the slowest possible. A successor that
begins earlier is wrong, whatever came of it in this run.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from copy import deepcopy
from typing import TYPE_CHECKING, Final

from zkv.core.protocol import wire
from zkv.core.protocol.messages import ReadGrant, read
from zkv.linearizability import Violation

if TYPE_CHECKING:
    from zkv.core.node.replication.groups import Group
    from zkv.core.node.replication.takeover import Takeover
    from zkv.core.shardmap import Shard
    from zkv.sim.processes import NodeProcess

ROUNDING_MS: Final = 0.01
NEVER: Final = float("-inf")


class Activation:
    """The latest activation of a shard."""

    def __init__(self, primary: NodeProcess, entry: Shard, group: Group) -> None:
        self.primary = primary
        self.entry = entry
        self.group = group
        self.members = group.members
        self.earlier_lease_ms = NEVER
        """End of the lease that the primary could have from its members alone before a learner joined them: it may have
        granted read leases until then (schedule 2 of docs/SAFETY.md)."""


class LeaseChecker:
    """All grants of one run, and what follows from them."""

    def __init__(self, processes: dict[int, NodeProcess], lease_ms: float, slowest: float) -> None:
        """`processes`: by boot id; `slowest`: the lowest rate of a clock."""
        self._processes = processes
        self._longest_lease_ms = lease_ms / slowest
        self._lease_ms = lease_ms
        self._slowest = slowest
        self._grants: dict[tuple[int, int], list[tuple[int, float]]] = {}
        """(grantor, holder) -> (map version of the grantor, true time) of the last grant under each version."""
        self._reads: dict[int, dict[int, dict[tuple[int, int], float]]] = defaultdict(dict)
        """Reader -> number of its request -> (shard, epoch) -> latest end of the read leases that answered it. A
        request that arrived twice has several answers, and any of them may count."""
        self._returned: dict[int, int] = defaultdict(int)
        """Reader -> the newest request whose leases it has returned."""
        self._activations: dict[int, Activation] = {}
        """shard -> latest reign."""
        self._changes: dict[int, list[tuple[int, int]]] = defaultdict(list)
        """shard -> (epoch, the map version that began it), in order."""

    def record_epoch(self, shard: int, entry: Shard) -> None:
        """Note that a shard has a new epoch."""
        self._changes[shard].append((entry.epoch, entry.changed))

    def _ending_version(self, shard: int, epoch: int) -> int:
        """The map version that ended an epoch. A node that knows it grants nothing more for that epoch (SAFETY 12)."""
        for later, version in self._changes[shard]:
            if later > epoch:
                return version
        raise Violation(f"somebody lives by an epoch of shard {shard} that is not durable, after {epoch}")

    # --- what leaves a node ----------------------------------------------------------------------------------------

    def record_grant(self, grantor: int, holder: int, frame: bytes, now_ms: float) -> None:
        """Note a GRANT or a READ_GRANT."""
        if frame[3] == wire.READ_GRANT:
            token, lasting_ms, shards, epochs = read(ReadGrant, frame)
            if token <= self._returned[holder]:
                return  # it answers a request that the reader has forgotten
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

    def record_return(self, reader: int, last: int) -> None:
        """Note that a reader returns the read leases for its requests up to `last`, also those under way."""
        self._returned[reader] = max(last, self._returned[reader])
        self._reads[reader] = {token: leases for token, leases in self._reads[reader].items() if token > last}

    def _read_lease_end_ms(self, reader: int, shard: int, epoch: int) -> float:
        """Until when a reader may answer reads of a shard, under that epoch."""
        return max((leases.get((shard, epoch), NEVER) for leases in self._reads[reader].values()), default=NEVER)

    def _lease_end_ms(self, holder: int, grantors: Iterable[int], first: int, below: int) -> float:
        """Until when `holder` could believe in grants under map versions from `first` to below `below`."""
        until_ms = float("inf")
        for grantor in grantors:
            grants = self._grants.get((grantor, holder), ())
            latest_ms = next((ms for version, ms in reversed(grants) if first <= version < below), NEVER)
            until_ms = min(until_ms, latest_ms + self._longest_lease_ms)
        return until_ms

    # --- checks ----------------------------------------------------------------------------------------------------

    def check_leases(self, process: NodeProcess) -> None:
        """Check that a node believes in no lease that is longer than granted, or granted under a newer map."""
        core = process.core
        for peer, lease in core.state.leases._peers.items():
            if lease.version < 0 or lease.expiry_ms == NEVER:
                continue
            if lease.version > core.map.version:
                raise Violation(f"{process.pid} counts a grant by map {lease.version}, and knows {core.map.version}")
            grants = self._grants.get((peer, process.boot), ())
            given_ms = next((ms for version, ms in reversed(grants) if version == lease.version), NEVER)
            if process.true_ms(lease.expiry_ms) > given_ms + self._lease_ms / process.rate + ROUNDING_MS:
                raise Violation(f"{process.pid} believes in a lease that is longer than what {peer:016x} granted")

    def check_reads(self, process: NodeProcess, now_ms: float) -> None:
        """Check that a backup reads under leases that it was granted, for the epoch that it knows (SAFETY 13)."""
        core = process.core
        for shard in core.read_leases._held:
            if core.read_leases.may_read(shard):
                until_ms = self._read_lease_end_ms(process.boot, shard, core.map.shards[shard].epoch)
                if now_ms > until_ms + ROUNDING_MS:
                    raise Violation(f"{process.pid} answers reads of shard {shard}, and has no lease for them")

    def record_new_learners(self, process: NodeProcess, now_ms: float) -> None:
        """At the end of a node's turn, note learners that have joined its groups."""
        for activation in self._activations.values():
            if activation.primary is process and activation.group.members != activation.members:
                until_ms = self._lease_end_ms(process.boot, activation.members, activation.entry.changed, 1 << 64)
                activation.earlier_lease_ms = max(
                    activation.earlier_lease_ms, until_ms if activation.members else now_ms
                )
                activation.members = activation.group.members

    def check_new_replica(self, process: NodeProcess, shard: int) -> None:
        """Check a node that has learned that it is in sync: if it took the shard over now, it must wait for as long as
        any member of the former set may answer."""
        former, entry = self._activations.get(shard), process.core.map.shards[shard]
        if former is None or former.primary is process or process.boot not in entry.replicas:
            return
        if former.entry.epoch >= entry.epoch:
            return  # it is behind, and will not take over
        local, given = process.core.state, process.core.state.grants
        local.grants = deepcopy(given)
        local.grants.on_primary_changed(shard, former.primary.boot)
        until_ms = process.true_ms(process.core.takeovers.wait_until_ms(shard))
        local.grants = given
        longest_ms = self._former_lease_end_ms(former, self._ending_version(shard, former.entry.epoch))
        if former.entry.replicas[1:] and until_ms < longest_ms - ROUNDING_MS:
            raise Violation(
                f"{process.pid} joins the set of shard {shard}, and would serve it from {until_ms:.1f} on if all "
                f"others fell silent now; they may answer for it until {longest_ms:.1f}"
            )

    def check_takeover(self, process: NodeProcess, takeover: Takeover, now_ms: float) -> None:
        """Check a takeover that begins. The node must plan to wait for as long as a member that does not hear of it
        could answer (SAFETY 15), whether or not there is one."""
        shard, former = takeover.shard, self._activations.get(takeover.shard)
        if former is None or former.entry.epoch >= takeover.epoch:
            return
        if former.primary is process:
            lasting_ms = {boot: self._read_lease_end_ms(boot, shard, former.entry.epoch) for boot in takeover.wait}
        else:
            until_ms = self._former_lease_end_ms(former, self._ending_version(shard, former.entry.epoch))
            lasting_ms = {boot: until_ms for boot in takeover.wait if boot in former.entry.replicas}
        process.core.state.counters["takeovers that wait"] += 1
        process.core.state.counters["takeovers from the living"] += (
            former.primary is not process and former.primary.alive
        )
        longest_ms = max(lasting_ms.values(), default=NEVER)
        if max(now_ms, process.true_ms(takeover.wait_until_ms)) < longest_ms - ROUNDING_MS:
            raise Violation(
                f"{process.pid} takes shard {shard} over, and means to serve it from "
                f"{process.true_ms(takeover.wait_until_ms):.1f} on: others may answer for it until {longest_ms:.1f}"
            )

    def check_activation(self, process: NodeProcess, shard: int, now_ms: float) -> None:
        """Check a node that begins to serve a shard: no node that does not know of it may answer any more
        (SAFETY 15)."""
        entry = process.core.map.shards[shard]
        former = self._activations.get(shard)
        if former is not None and former.entry.epoch >= entry.epoch:
            return
        for boot, other in self._processes.items():
            shards = other.core.map.shards
            if other is process or not other.alive or not shards or shards[shard].epoch >= entry.epoch:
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
                # The former primary may have granted read leases to its backups, until the end of its own lease.
                reads = boot in former.entry.replicas and boot != former.primary.boot
                until_ms = max(until_ms, self._former_lease_end_ms(former, ended) if reads else NEVER)
            if until_ms > now_ms + ROUNDING_MS:
                raise Violation(
                    f"{process.pid} serves shard {shard} from {now_ms:.1f} on, under epoch {entry.epoch}; {other.pid} "
                    f"knows epoch {known.epoch}, and may answer for it until {until_ms:.1f}"
                )
        group = process.core.primary.group_of[shard]
        if group is not None:
            self._activations[shard] = Activation(process, entry, group)

    def _former_lease_end_ms(self, activation: Activation, ended: int) -> float:
        """Until when the lease of a former primary may have lasted, if map version `ended` ended its epoch."""
        boot, members = activation.primary.boot, activation.group.members
        until_ms = self._lease_end_ms(boot, members, activation.entry.changed, ended)
        # A dead primary uses no grants, and grants no read leases.
        return min(max(until_ms, activation.earlier_lease_ms), activation.primary.died_ms + self._longest_lease_ms)


__all__ = ["LeaseChecker"]
