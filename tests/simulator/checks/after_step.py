"""Check each process after its step, and each frame that a node sends.

This module detects what has changed and passes it to the checkers of leases (`lease_safety`), commits
(`committed_state`) and replies (`replies`). Most steps change nothing that must be checked again, which a cheap
comparison detects.
"""

from __future__ import annotations

from collections import Counter
from math import inf
from typing import Final, Protocol

from tests.checkers.linearizability import CLOCK_SKEW_MS
from tests.checkers.violations import Violation
from tests.simulator.checks.committed_state import CommitChecker
from tests.simulator.checks.in_step import CheckedNode
from tests.simulator.checks.lease_safety import LeaseChecker
from tests.simulator.checks.replies import ReplyChecker
from tests.simulator.direct import pid_of
from tests.simulator.network import VirtualClock
from tests.simulator.processes import ClientProcess, ManagerProcess, NodeProcess, SimulatedProcess
from zkv.core import cluster_version
from zkv.core.client.links import CLOCK_DRIFT
from zkv.core.clock_accuracy import FAST_MS
from zkv.core.manager.effects import StoredState
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import MANAGER
from zkv.core.protocol.messages import Ack, Filled, ReadReturn, WritesPart, read
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import ShardMap

GRANT_KINDS: Final = frozenset((wire.GRANT, wire.READ_GRANT))
MAX_BEHIND_MS: Final = 500.0
"""How far a process may be behind when it first has cluster time, besides `round_trip_ms` and drift (SAFETY 28)."""
INACCURATE_STARTS: Final = "nodes that started more than 0.1 s behind"
MAX_AHEAD_MS: Final = 10
"""How far a new manager may be ahead of its members, besides the drift since it has first heard from one."""


class CheckedCluster(Protocol):
    """The parts of the simulated cluster that the checks read."""

    settings: ClusterSettings
    clock: VirtualClock
    counters: Counter[str]
    map: ShardMap
    processes: dict[str, SimulatedProcess]
    nodes: dict[str, NodeProcess]
    by_boot: dict[int, NodeProcess]
    state_history: list[StoredState]


class StepChecker:
    """Runs the checks that follow each step of a node, client or manager."""

    def __init__(
        self, sim: CheckedCluster, leases: LeaseChecker, commits: CommitChecker, replies: ReplyChecker
    ) -> None:
        self._sim = sim
        self._leases = leases
        self._commits = commits
        self._replies = replies
        self._stored_version = cluster_version.UNKNOWN

    def check_frame(self, process: NodeProcess, address: int | bytes, frame: bytes) -> None:
        """Check a frame that a node sends, before it is delivered."""
        kind = frame[wire.KIND_OFFSET]
        if isinstance(address, bytes):
            if kind in GRANT_KINDS:
                holder = self._sim.processes[pid_of(address)]
                assert isinstance(holder, NodeProcess)
                self._leases.record_grant(process.boot, holder.boot, frame, self._sim.clock.now_ms)
            elif kind == wire.READ_RETURN:
                self._leases.record_return(process.boot, *read(ReadReturn, frame))
            elif kind == wire.ACK:
                self._check_acknowledged(process, pid_of(address), frame)
                primary = self._sim.processes[pid_of(address)]
                assert isinstance(primary, NodeProcess)
                self._leases.record_ack(process.boot, primary.boot, frame, self._sim.clock.now_ms)
            elif kind == wire.REPLY:
                assert isinstance(process.core, CheckedNode)
                self._replies.check_reply(address, frame, process.core)
        elif kind == wire.FILLED:
            self._commits.check_backfill_report(*read(Filled, frame), self._sim.map.shards)
        elif kind == wire.BATCH:
            assert isinstance(process.core, CheckedNode)
            process.core.check_batch_header(frame)

    def check_node(self, process: NodeProcess, applied: list[WritesPart]) -> None:
        """Check a node after a step in which it applied the writes `applied`."""
        self._check_first_time(process)
        self._check_cluster_version(process)
        self._check_changes(process, applied)
        self._check_single_primary(process)
        self._replies.check_shown()
        for part in applied:
            self._commits.check_applied_hidden(process.core, part)

    def _check_changes(self, process: NodeProcess, applied: list[WritesPart]) -> None:
        """Check the leases, activations and commits that are new since the node's previous step."""
        core = process.core
        now_ms = self._sim.clock.now_ms
        assert isinstance(core, CheckedNode)
        primary = core.primary
        activated = core.takeovers.activated
        if primary.covered_until_ms != process.seen_leases_ms:
            process.seen_leases_ms = primary.covered_until_ms
            self._leases.check_leases(process)
        if core.joined_shards:
            joined = core.joined_shards
            core.joined_shards = []
            for shard in joined:
                self._leases.check_new_replica(process, shard)
        if core.takeovers.running or process.seen_takeovers:
            running = list(core.takeovers.running.values())
            for takeover in running:
                if takeover.wait and takeover not in process.seen_takeovers:
                    self._leases.check_takeover(process, takeover, now_ms)
            process.seen_takeovers = running
        if activated != process.seen_active:
            for shard, epoch in activated.items():
                if process.seen_active.get(shard) != epoch and shard in primary.active:
                    core.check_primary_term(shard)
                    self._check_time(process)
                    self._commits.check_activation(process, shard)
                    self._leases.check_activation(process, shard, now_ms)
            process.seen_active = dict(activated)
        if primary.active != process.served:
            self._commits.record_demotion(process.boot, process.served - primary.active, applied)
            process.served = set(primary.active)
        if primary.active:
            self._leases.record_new_learners(process, now_ms)
            self._commits.record_commits(core, self._sim.map.shards)
        if core.backfills.running:
            self._commits.check_backfills(core)
        if primary.fenced:
            self._commits.check_fenced(core)
        if core.read_leases._held:
            self._leases.check_reads(process, now_ms)

    def _check_cluster_version(self, process: NodeProcess) -> None:
        """Check that a node knows no cluster version before a manager has stored it."""
        known = process.core.state.cluster_version
        if known <= self._stored_version:
            return
        stored = (state.cluster_version for state in self._sim.state_history)
        self._stored_version = max(stored, default=cluster_version.UNKNOWN)
        if known > self._stored_version:
            raise Violation("wrong-version", f"{process.pid} knows cluster version {known}, which was never stored")

    def _check_first_time(self, process: NodeProcess) -> None:
        """Check that a node that has just learned cluster time is close to the manager that told it (SAFETY 28)."""
        cluster_ms = process.core.state.clock.at(process.now_ms())
        settings = self._sim.settings
        knew_time = process.knows_time
        process.knows_time = bool(cluster_ms)
        if knew_time or not cluster_ms:
            return
        most_ms = (MAX_BEHIND_MS + settings.round_trip_ms) * (1 + settings.drift_margin)
        for manager in self._sim.processes.values():
            if isinstance(manager, ManagerProcess) and manager.core.boot == process.core.manager_link.manager_boot:
                true_ms = manager.core.clock.at(manager.now_ms())
                self._sim.counters[INACCURATE_STARTS] += true_ms - cluster_ms > FAST_MS
                if true_ms and abs(true_ms - cluster_ms) > most_ms:
                    raise Violation("clock-skew", f"{process.pid} starts {true_ms - cluster_ms} ms behind its manager")

    def _check_time(self, process: NodeProcess) -> None:
        """Check that nodes roughly agree on cluster time, without which keys expire early or late (SAFETY 28)."""
        cluster_ms = process.core.state.cluster_ms
        cluster = process.core.map.cluster
        # A new node may be behind a new manager, which may be behind the other nodes.
        most_ms = CLOCK_SKEW_MS + 2 * (MAX_BEHIND_MS + self._sim.settings.round_trip_ms)
        for other in self._sim.nodes.values():
            belongs = other.alive and not other.paused and other.core.map.cluster == cluster
            theirs_ms = other.core.state.clock.at(other.now_ms()) if belongs else 0
            if theirs_ms and cluster_ms and abs(theirs_ms - cluster_ms) > most_ms:
                raise Violation(
                    "clock-skew", f"cluster time is {cluster_ms} at {process.pid} but {theirs_ms} at {other.pid}"
                )

    def check_client(self, process: ClientProcess) -> None:
        """Check a client after its step.

        It must not expect a reply from a dead node, because it would keep probing that node. It must not replace a
        correct estimate of a node's clock with a worse one (SAFETY 26).
        """
        core = process.core
        if core.pending_peers.awaited:
            dead = core.pending_peers.awaited.keys() - core.map.living - {MANAGER}
            if dead:
                raise Violation("stuck-call", f"{process.pid} still expects replies from dead nodes: {dead}")
        for boot, link in process.stepped_core.state.links.items():
            known = process.seen_clocks.get(link)
            if link.offset_ms is None or known == (link.clock_ms, link.offset_ms):
                continue
            process.seen_clocks[link] = link.clock_ms, link.offset_ms
            if known is None:
                continue
            true_ms = self._sim.by_boot[boot].now_ms() - process.now_ms()
            if known[1] >= true_ms and link.offset_ms > known[1] + CLOCK_DRIFT * (link.clock_ms - known[0]) + 1.0:
                was_ms, is_ms = (round(offset_ms - true_ms, 1) for offset_ms in (known[1], link.offset_ms))
                raise Violation(
                    "clock-skew", f"{process.pid}'s error about a node's clock grew from {was_ms} ms to {is_ms} ms"
                )

    def check_manager(self, process: ManagerProcess) -> None:
        """Check cluster time once a restarted manager has learned it.

        Heartbeats can only arrive late, so the manager must not be ahead of all members (SAFETY 28). A member may set
        its clock back after a heartbeat, so the largest offset that it has had in the manager's lifetime counts.
        Nor may the manager be far behind all members, as long as one that knows the time is alive.
        """
        clock = process.core.clock
        cluster = process.core.map.cluster
        if process.knows_time:
            return
        offsets_ms = process.member_offsets_ms
        for node in self._sim.by_boot.values():
            if node.core.map.cluster == cluster:
                cluster_ms = node.core.state.clock.at(node.now_ms())
                if cluster_ms:
                    offsets_ms[node] = max(offsets_ms.get(node, -inf), cluster_ms - node.now_ms())
        if not clock.is_known:
            return
        process.knows_time = True
        if clock._first_heard_ms is None:
            return  # no member knew the time, so the manager started it again
        known_ms = [int(node.now_ms() + offset_ms) for node, offset_ms in offsets_ms.items()]
        drift_ms = self._sim.settings.drift_margin * (process.now_ms() - clock._first_heard_ms)
        if known_ms and clock.at(process.now_ms()) > max(known_ms) + MAX_AHEAD_MS + drift_ms:
            raise Violation(
                "clock-skew",
                f"a new manager starts at cluster time {clock.at(process.now_ms())}, "
                f"ahead of its members at {max(known_ms)}",
            )
        settings = self._sim.settings
        age_ms = self._sim.clock.now_ms - process.born_ms
        nodes = [node for node in offsets_ms if node.died_ms > process.born_ms]
        if any(node.alive for node in nodes):
            behind_ms = min(node.core.state.clock.at(node.now_ms()) for node in nodes) - clock.at(process.now_ms())
            if behind_ms > MAX_BEHIND_MS + settings.round_trip_ms + settings.drift_margin * age_ms:
                raise Violation("clock-skew", f"a new manager starts {behind_ms} ms behind its members")

    def _check_acknowledged(self, process: NodeProcess, sender: str, frame: bytes) -> None:
        """Check that an ACK lists every refused shard, whose entries it would otherwise acknowledge (SAFETY 6)."""
        peer = self._sim.processes[sender]
        stream = process.core.state.peers.incoming.get(peer.boot) if isinstance(peer, NodeProcess) else None
        if stream is not None and stream.refused:
            received, _, refusals = read(Ack, frame)
            named = {shard for shard, _, _ in refusals}
            # An ACK that has waited for a sync may be sent before a later batch of the same step is refused.
            covered = {shard for shard, (first, _) in stream.refused.items() if first <= received}
            if not named.issuperset(covered):
                raise Violation("fencing", f"{process.pid} refused {stream.refused}, but its ACK lists only {named}")

    def _check_single_primary(self, process: NodeProcess) -> None:
        """Check that at most one node serves a shard at any instant."""
        primary = process.core.primary
        if not primary.active:
            return
        process.core.state.now_ms = process.now_ms()
        for other in self._sim.nodes.values():
            if other is process or not other.alive or not other.core.primary.active:
                continue
            both = primary.active & other.core.primary.active
            if not both:
                continue
            former_ms = other.core.state.now_ms
            other.core.state.now_ms = other.now_ms()
            for shard in sorted(both):
                if primary.covers((shard,)) and other.core.primary.covers((shard,)):
                    raise Violation("split-brain", f"{process.pid} and {other.pid} both serve shard {shard}")
            other.core.state.now_ms = former_ms


__all__ = ["StepChecker"]
