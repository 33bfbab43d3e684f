"""Check that a cluster serves, replicates and settles once all faults are healed."""

from __future__ import annotations

import random
from collections.abc import Callable, Collection
from typing import Any, Final, Protocol

from tests.checkers.linearizability import OK
from tests.checkers.violations import Violation
from tests.simulator.checks.replica_counts import describe_lag
from tests.simulator.checks.tombstones import check_tombstones_dropped
from tests.simulator.checks.true_health import check_stalls_end
from tests.simulator.cluster import SimCluster
from tests.simulator.newcomers import CAUGHT_UP, Newcomer
from tests.simulator.processes import ClientProcess, NodeProcess
from tests.simulator.scan_watch_clients import Watcher
from tests.simulator.workload import SimulatedWorkload
from zkv.core import operations
from zkv.core.namespaces import is_reserved
from zkv.core.node.entries.sizes import size_of
from zkv.core.shardmap import shard_of

HEAL_MS: Final = 60_000.0
"""Time limit after the last fault for shards to regain their replicas, and then to settle. Probations end first.
The time that the data needs at the rate limit of backfills is added (`Liveness._wait_for_replicas`).
"""
MARGIN_FACTOR: Final = 9
"""The manager waits for a silent node at most this multiple of `dead_ms` longer than usual."""
RECOVERY_MS: Final = 6000.0
"""Time limit after the last fault for the cluster to serve again."""
WRITE_MS: Final = 3900.0
"""The timeout of a write after healing."""
STABLE_MS: Final = 1000.0
"""A map has settled if it does not change for this long. Delayed frames and restarts have arrived by then."""
WATCH_PROGRESS_MS: Final = 3000.0
"""A lagging watch must make progress within this time. It may need several polls, because the size of a reply is
limited, and it may first have to notice that a poll is lost.
"""


class HealedRun(Protocol):
    """What the checks use of a `tests.simulator.run.SimRun`."""

    sim: SimCluster
    rng: random.Random
    workload: SimulatedWorkload
    watchers: list[Watcher]

    def all_keys(self) -> list[str]: ...
    def new_value(self, op: int) -> Any: ...
    def wait(self, is_over: Callable[[], bool], most_ms: float) -> bool: ...
    def describe_cluster(self) -> str: ...


class Liveness:
    """The checks of a run's liveness phase."""

    def __init__(self, run: HealedRun) -> None:
        self.run = run
        self.sim = run.sim

    def check(self, checks_of_parts: Collection[Callable[[], None]]) -> None:
        """Read every key with a new client, and check that the cluster, the watches and expiry all catch up.

        The reads enter the history, which reveals any acknowledged write that is missing.
        """
        sim = self.sim
        living = [process.core for process in sim.nodes.values() if process.alive]
        remembered = sim.manager.core.map.version or any(core.map.version for core in living)
        if not living or (not remembered and len(living) < sim.settings.nodes):
            return  # all data is lost, and too few nodes are left to form a new cluster
        client = ClientProcess(sim, "reader", subscribed=True)
        sim.processes[client.pid] = client
        until_ms = sim.clock.now_ms + RECOVERY_MS
        keys: list[str] = []
        while not keys or not self._read_all(client, keys):
            if sim.clock.now_ms > until_ms:
                raise Violation(
                    "unavailable",
                    f"the cluster does not serve reads after all faults were healed: {self.run.describe_cluster()}",
                )
            keys = [key for key in self.run.all_keys() if not sim.is_lost(key)]
            if not keys:
                break
        self._check_healing(client, [key for key in self.run.workload.keys if key in keys])
        for check_healed in checks_of_parts:
            check_healed()
        self._check_watchers([key for key in keys if not is_reserved(key)])  # the watchers have no namespace
        self._check_expired()
        check_stalls_end(sim, self.run.wait)

    def check_silent_failover(self) -> None:
        """Check that the cluster fails over from a primary that stops responding, without proof of its death.

        A backup also pauses briefly, so that it is suspected at the moment when the primary is marked down. Every shard
        that has a copy left must be served again, also to a client that has never reached the manager (SAFETY 75).
        """
        sim = self.sim
        settings = self.sim.settings
        reader = sim.processes.get("reader")
        sets = [shard.replicas for shard in sim.map.shards]
        pairs = [members for members in sets if len(members) > 1 and all(sim.by_boot[boot].alive for boot in members)]
        if not pairs or not isinstance(reader, ClientProcess):
            return
        newcomer = Newcomer.with_random_list(sim, "newcomer", random.Random(f"{sim.seed} last newcomer"))
        self._check_reads(newcomer, None, "to a client that starts without a manager")
        # Prefer a primary with few peers, so that few other events prompt the manager to reconsider.
        sharing = {
            members: len(set().union(*(replica_set for replica_set in sets if members[0] in replica_set)))
            for members in pairs
        }
        least = min(sharing.values())
        chosen = self.run.rng.choice([members for members in pairs if sharing[members] == least])
        gone, absent = (sim.by_boot[boot] for boot in chosen[:2])
        early_ms, late_ms = (self.run.rng.uniform(*bounds) * settings.suspect_ms for bounds in ((1.0, 1.5), (0.1, 0.3)))
        gone.pause()
        sim.run(sim.clock.now_ms + settings.dead_ms - early_ms)
        self._await_margin(gone)
        absent.pause()
        sim.run(sim.clock.now_ms + early_ms + late_ms)
        absent.resume()
        self._check_reads(reader, gone, f"since {gone.pid} stopped responding")
        sim.counters["nodes that stopped responding permanently"] += 1
        self._check_reads(newcomer, gone, "to a client without a manager that has missed a failover")
        sim.counters[CAUGHT_UP] += 1

    def _await_margin(self, silent: NodeProcess) -> None:
        """Let the time pass that a node gets for earlier delays on its machine, and check its bound (SAFETY 31)."""
        sim = self.sim
        roster = sim.manager.core.roster
        margin_ms = roster.margin_ms(silent.boot) if silent.boot in roster.members else 0.0
        if margin_ms > MARGIN_FACTOR * sim.manager.core.settings.dead_ms:
            raise Violation("unavailable", f"the manager would wait {margin_ms:.0f} ms longer for {silent.pid}")
        if margin_ms:
            sim.counters["failovers delayed by a margin"] += 1
            sim.run(sim.clock.now_ms + margin_ms)

    def _check_reads(self, client: ClientProcess, gone: NodeProcess | None, situation: str) -> None:
        """Check that a client can soon read every key that has a copy on a running node other than `gone`."""
        sim = self.sim
        until_ms = sim.clock.now_ms + RECOVERY_MS
        keys = [key for key in self.run.all_keys() if not sim.is_lost(key, without=gone)]
        while keys and not self._read_all(client, keys):
            if sim.clock.now_ms > until_ms:
                raise Violation(
                    "unavailable", f"the cluster does not serve reads {situation}: {self.run.describe_cluster()}"
                )

    def _read_all(self, client: ClientProcess, keys: list[str]) -> bool:
        """Read all `keys` in one call, and return whether every read succeeded."""
        now_ms = self.sim.clock.now_ms
        recorded = [self.sim.history.begin(client.pid, "get", key, None, now_ms) for key in keys]
        ended: list[bool] = []
        client.submit(operations.GET, keys, None, 3900.0, (recorded, lambda: ended.append(True)))
        return self.run.wait(lambda: bool(ended), 4500.0) and all(operation.outcome == OK for operation in recorded)

    def _write_all(self, client: ClientProcess, keys: list[str]) -> None:
        """Write all `keys`, which must succeed once the cluster has settled."""
        now_ms = self.sim.clock.now_ms
        values = [self.run.new_value(operations.PUT) for _ in keys]
        recorded = [
            self.sim.history.begin(client.pid, "put", key, value, now_ms)
            for key, value in zip(keys, values, strict=True)
        ]
        ended: list[bool] = []
        call = client.submit(operations.PUT, keys, values, WRITE_MS, (recorded, lambda: ended.append(True)))
        if not self.run.wait(lambda: bool(ended), 4500.0) or call.failures:
            raise Violation(
                "unavailable",
                f"writes fail although all shards are fully replicated: {call.failures} {self.run.describe_cluster()}",
            )
        if self.sim.counters["disks filled"]:
            if [] in call.columns()[1]:  # the details of NO_ROOM are empty if a disk is the cause
                raise Violation("unavailable", "writes are refused although all disks have been freed (SAFETY 71)")
            self.sim.counters["writes after a full disk"] += 1

    def _check_expired(self) -> None:
        """Check that no primary still has entries that expired long ago (SAFETY 28)."""
        for process in self.sim.nodes.values():
            local = process.core.state
            horizon_ms = local.clock.at(process.now_ms()) - STABLE_MS
            for shard in process.core.primary.active if process.alive else ():
                for key, entry in local.storage.store.unpacked(shard).items():
                    is_locked = local.storage.store.locks.is_pinned(shard, key)  # its home may be lost
                    if 0 < entry[2] < horizon_ms and entry[1] is not None and not is_locked:
                        raise Violation(
                            "late-expiry", f"{process.pid} still has {key!r}, which expired long ago: {entry}"
                        )

    def _check_watchers(self, keys: list[str]) -> None:
        """Check that every watch catches up with every write, except in lost shards."""
        history = self.sim.history
        shards = self.sim.settings.shards
        newest: dict[int, int] = {}
        for key in keys:
            writes = (
                operation
                for operation in history.operations[key]
                if operation.outcome == "ok" and operation.kind != "get"
            )
            versions = [operation.version or 0 for operation in writes]
            shard = shard_of(key, shards)
            newest[shard] = max(newest.get(shard, 0), *versions, 0)
        late = self._lagging_watch(newest)
        while late is not None and not self.run.wait(lambda: self._lagging_watch(newest) is None, WATCH_PROGRESS_MS):
            before = late
            late = self._lagging_watch(newest)
            if late == before:
                raise Violation("no-convergence", before)
        for watcher in self.run.watchers:
            watcher.stopped = True

    def _lagging_watch(self, newest: dict[int, int]) -> str | None:
        """Describe a watch that has not reached the newest version of a shard, or return None if all have."""
        for watcher in self.run.watchers:
            for shard, version in newest.items():
                known = watcher.open[shard].last_token if shard in watcher.open else 0
                if known < version:
                    return (
                        f"the watch of {watcher.client.pid} is stuck at version {known} of shard {shard}, not {version}"
                    )
        return None

    def _check_healing(self, client: ClientProcess, keys: list[str]) -> None:
        """Check that surviving shards regain their replicas and settle, and then accept writes."""
        sim = self.sim
        if not self._wait_for_replicas():
            raise Violation("no-convergence", f"shards do not regain their replicas: {self.run.describe_cluster()}")
        self._wait_until_settled()
        check_tombstones_dropped(sim, self.run.wait)  # before the writes below replace them
        # If too few nodes are left, a shard cannot have the `min_in_sync` replicas that a write needs.
        shards = sim.map.shards
        needed = sim.settings.resolved().min_in_sync
        writable = [key for key in keys if len(shards[shard_of(key, len(shards))].replicas) >= needed]
        if writable:
            self._write_all(client, writable)

    def _wait_until_settled(self) -> None:
        """Wait until the map has not changed for `STABLE_MS`, and nothing is left that would change it."""
        sim = self.sim
        changes = -1
        until_ms = sim.clock.now_ms + HEAL_MS
        while problem := self._unsettled() or ("the map keeps changing" if sim.map_checker.changes != changes else ""):
            if sim.clock.now_ms > until_ms:
                raise Violation("no-convergence", f"{problem}: {self.run.describe_cluster()}")
            self.run.wait(lambda: not self._unsettled(), until_ms - sim.clock.now_ms)
            changes = sim.map_checker.changes
            sim.run(sim.clock.now_ms + STABLE_MS)

    def _unsettled(self) -> str:
        """Describe what has yet to happen after healing, or return ""."""
        sim = self.sim
        for node in (process for process in sim.nodes.values() if process.alive):
            if node.core.manager_link.trouble or node.core.map.version != sim.map.version:
                return f"{node.pid} does not follow the manager's map"
            if not node.knows_time and node.core.primary.active:
                return f"{node.pid} does not learn cluster time"
        if sim.manager.core.roster.is_unstable:
            return "a node stays suspected or on probation"
        if not self._is_fully_replicated():
            return "shards keep moving"
        return describe_lag(sim.manager.core.state, (node.core for node in sim.nodes.values() if node.alive))

    def _wait_for_replicas(self) -> bool:
        """Wait until every shard has all its replicas, and return whether that happened in time."""
        return self.run.wait(self._is_fully_replicated, HEAL_MS + self._transfer_ms())

    def _transfer_ms(self) -> float:
        """Return how long the primaries need to backfill the watch history at their rate limit.

        The history has a log's whole value for each append, so it can reach megabytes. Other data is negligible.
        A replica on a draining node needs a copy too, which may begin only when the missing replicas have been made.
        """
        sim = self.sim
        draining = {boot for boot, member in sim.map.members.items() if member.draining}
        total_bytes = 0
        for shard, entry in enumerate(sim.map.shards):
            if entry.replicas:
                primary = sim.by_boot[entry.primary]
                if primary.alive:
                    exported = primary.core.state.storage.history.export([shard])
                    staying = set(entry.replicas) - draining
                    copies = max(len(entry.learners), sim.settings.replicas - len(staying))
                    total_bytes += copies * sum(size_of(event.value) for rows, _ in exported for _, event in rows)
        return 1000 * total_bytes / sim.settings.fill_bytes_per_s

    def _is_fully_replicated(self) -> bool:
        sim = self.sim
        shard_map = sim.map
        staying = [
            process
            for process in sim.nodes.values()
            if process.alive and process.boot in shard_map.members and not shard_map.members[process.boot].draining
        ]
        wanted = min(sim.settings.replicas, len(staying))
        for shard in shard_map.shards:
            alive = sum(sim.by_boot[boot].alive for boot in shard.replicas)
            # If too few nodes are left, a draining node may have to stay and keep its shards.
            if alive and (alive < max(wanted, len(shard.replicas)) or shard.learners):
                return False
        return True
