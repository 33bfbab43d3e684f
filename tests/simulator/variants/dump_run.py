"""A simulation run in which dumps and loads run continuously, alongside the usual workload and faults.

Dumps and loads have their own random generator, so they do not shift the other random choices. They are killed and
paused too, and an interrupted load may be repeated. The run checks the following:

- Each snapshot of a shard shows the shard at one instant, no earlier than the start of the snapshot
  (`tests.simulator.checks.write_ledger`). Its entries count as reads in the history.
- All snapshots of a dump are of the same moment (`tests.simulator.checks.dump_moment`).
- The same holds for each restore point of a chain of backups, whose members are checked too (`backup_chains`).
- An interrupted dump is recognised as incomplete.
- A finished load has put all entries of its dump and nothing else, as ordinary writes in the history. These entries
  expire when the dumped ones would have, or later by at most the duration of the put. If cluster time jumps during a
  load, because a wrong date has ended a full stop, they keep the time that they had left.
- After all faults are healed, a backup, a dump and a load succeed, and the loaded entries equal the dumped ones.
"""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Final

from tests.checkers.linearizability import CLOCK_SKEW_MS, EXPIRING, LOADED, NOT_DONE, OK, Operation
from tests.checkers.violations import Violation
from tests.simulator.checks.dump_moment import check_one_moment
from tests.simulator.checks.rule_coverage import RULE_COUNTERS
from tests.simulator.checks.write_ledger import DumpedShard, LedgerRow, WriteLedger
from tests.simulator.faults.overrides import overridden
from tests.simulator.processes import ClientProcess
from tests.simulator.run import Part
from tests.simulator.transactions.functions import balance_of
from tests.simulator.transactions.namespace import as_named
from tests.simulator.transactions.workload import TransactionWorkload
from tests.simulator.variants import backup_chains
from tests.simulator.variants.backup_chains import BackupChain, SimulatedBackup
from tests.simulator.variants.dump_clients import (
    LoadedPut,
    SimulatedCommand,
    SimulatedDump,
    SimulatedLoad,
    entries_of,
    with_key_prefix,
)
from tests.simulator.variants.transaction_run import TransactionPart
from zkv.core import operations
from zkv.core.node.scans import open_scans
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import shard_of

FAULT_PHASE_MS: Final = 3000.0
LONG_TTLS_MS: Final = (1500, 4000, 8000, 30_000)
"""TTLs that are long enough for entries to be dumped and loaded before they expire."""
COMMAND_MS: Final = 8000.0
"""Time limit of the dump and of the load after healing."""
COUNTERS: Final = (
    "dumps",
    "dumps killed",
    "node crashes during a dump or load",
    "dump snapshots restarted",
    "loads",
    "loads killed",
    "loads repeated",
    "entries loaded that expire",
    "entries that expired before they were loaded",
    "existing entries kept by loads",
    *backup_chains.COUNTERS,
    *RULE_COUNTERS[49],
)


class DumpPart(Part):
    """Dumps and loads. The loads leave out the keys of transactions."""

    required_counters = COUNTERS

    @classmethod
    def companion(cls, seed: int) -> str:
        return "transactions" if seed.bit_count() % 2 else ""

    def prepare(self) -> None:
        self.rng = random.Random(self.run.seed ^ 0xD0A9)
        if "disks" not in self.run.parts:  # full stops need more time
            self.run.fixed_fault_phase_ms = FAULT_PHASE_MS
        self.sim.ledger = WriteLedger()
        self.long_lived_keys = [f"{EXPIRING}-long{number}" for number in range(4)]
        self.dumps: list[SimulatedDump] = []
        self._chain = BackupChain(self.sim)
        self._backup: SimulatedBackup | None = None
        self.loads: list[SimulatedLoad] = []
        self._last_dump: bytes | None = None
        """The last complete dump."""
        self._has_void_attempts = False
        """Whether that dump has abandoned attempts and is not loaded yet. A load must skip their entries."""
        self._partly_loaded: bytes | None = None
        """The dump of the last load, if that load did not finish."""
        self._started = 0
        self._snapshots: list[DumpedShard] = []

    def settings(self, settings: ClusterSettings) -> ClusterSettings:
        return replace(settings, history_bytes=16 * 2**20)  # the ledger reads the nodes' watch histories

    @contextmanager
    def overrides(self) -> Iterator[None]:
        """Choose how soon nodes discard idle scans, which may be much sooner than usual."""
        with overridden([(open_scans, "IDLE_MS", self.rng.choice((100.0, 400.0, 10_000.0)))]), self._chain.recording():
            yield

    def start(self) -> None:
        for part in self.run.parts_of(TransactionPart):
            part.workload.favour_transfers()
        setter = ClientProcess(self.sim, "client-setter", subscribed=True)
        self.sim.processes[setter.pid] = setter
        self._put_long_lived(setter)
        self._schedule_command()
        self._back_up()  # the full dump, before most faults

    # --- Workload and faults ------------------------------------------------------------------------------------------

    def _put_long_lived(self, setter: ClientProcess) -> None:
        """Keep putting keys with a TTL of several seconds, at random intervals."""
        sim = self.sim
        rng = self.rng

        def put() -> None:
            if not self.run.in_fault_phase:
                return
            key = rng.choice(self.long_lived_keys)
            ttl_ms = rng.choice(LONG_TTLS_MS) if self.run.expires else 0
            self.run.values += 1
            operation = sim.history.begin(setter.pid, "put", key, f"v{self.run.values}", sim.clock.now_ms)
            operation.ttl_ms = ttl_ms
            context = [operation], lambda: self._put_long_lived(setter)
            setter.submit(operations.PUT, [key], [operation.value], 1500.0, context, ttls=[ttl_ms])

        sim.clock.after(rng.uniform(10.0, 300.0), put)

    def _schedule_command(self) -> None:
        """Start the next dump or load after a short pause, unless the fault phase is over."""

        def start() -> None:
            if not self.run.in_fault_phase:
                return
            if self._last_dump is None or (not self._has_void_attempts and self.rng.random() < 0.5):
                self._disrupt(self._dump(), self._schedule_command)
            else:
                broken = None if self._has_void_attempts or self.rng.random() < 0.2 else self._partly_loaded
                self._has_void_attempts = False
                self.sim.counters["loads repeated"] += broken is not None
                dump = broken or with_key_prefix(self.sim, self._last_dump, f"{LOADED}{self.rng.choice((1, 2))}:")
                self._disrupt(self._load(dump, if_absent=self.rng.random() < 0.3), self._schedule_command)

        self.sim.clock.after(self.rng.uniform(5.0, 120.0), start)

    def _dump(self) -> SimulatedDump:
        self._started += 1

        def ended(done: bool) -> None:
            self.sim.counters["dumps" if done else "dumps that failed"] += 1
            if done:
                self._on_dumped(dump)
            self._schedule_command()

        dump = SimulatedDump(self.sim, f"client-dump{self._started}", self.rng, self.rng.choice((1, 2, 16)), ended)
        self.dumps.append(dump)
        return dump

    def _schedule_backup(self) -> None:
        """Start the next backup after a short pause, beside the dumps and loads, unless the fault phase is over."""

        def start() -> None:
            if self.run.in_fault_phase:
                self._disrupt(self._back_up(), self._schedule_backup)

        self.sim.clock.after(self.rng.uniform(20.0, 200.0), start)

    def _back_up(self) -> SimulatedBackup:
        self._started += 1

        def ended(done: bool) -> None:
            self.sim.counters["backups made" if done else "backups that failed"] += 1
            if done:
                for part in self.run.parts_of(TransactionPart):
                    self._check_total(backup, part.workload)
            self._schedule_backup()

        pid = f"client-backup{self._started}"
        backup = self._backup = SimulatedBackup(self.sim, pid, self.rng, self.rng.choice((2, 16)), ended, self._chain)
        self.dumps.append(backup)
        return backup

    def _on_dumped(self, dump: SimulatedDump) -> None:
        self._last_dump = dump.data
        self._has_void_attempts = bool(dump.restarts)
        for part in self.run.parts_of(TransactionPart):
            self._check_total(dump, part.workload)

    def _check_total(self, dump: SimulatedDump, transactions: TransactionWorkload) -> None:
        """Check that the balances add up to 0, unless an account was evicted or a shard was reset (SAFETY 49)."""
        accounts = set(transactions.actions.accounts)
        if self.sim.counters["shards reset"] or not accounts.isdisjoint(transactions.timeline.evicted):
            return
        held = {key: value for key, (value, _) in entries_of(dump.data).items() if as_named(key) in accounts}
        self.sim.counters["bank totals checked in dumps"] += bool(held)
        total = sum(map(balance_of, held.values()))
        if total:
            raise Violation("wrong-dump", f"the balances in a dump add up to {total} instead of 0: {held}")

    def _load(self, dump: bytes, *, if_absent: bool = False) -> SimulatedLoad:
        self._started += 1
        self._partly_loaded = dump

        def ended(done: bool) -> None:
            self.sim.counters["loads" if done else "loads that failed"] += 1
            if done:
                self._partly_loaded = None
                self.sim.counters["existing entries kept by loads"] += load.kept
            self._schedule_command()

        pid = f"client-load{self._started}"
        most = self.rng.choice((1, 3, 4096))
        load = SimulatedLoad(self.sim, pid, dump, most, ended, if_absent=if_absent)
        self.loads.append(load)
        return load

    def _disrupt(self, command: SimulatedCommand, after_kill: Callable[[], None]) -> None:
        """At random, kill or pause a command, or crash a node while it runs."""
        clock = self.sim.clock
        rng = self.rng
        lasting_ms = 60.0 if isinstance(command, SimulatedDump) else 20.0
        choice = rng.random()
        when_ms = rng.expovariate(1 / lasting_ms)

        def kill() -> None:
            if command.alive:
                command.kill()
                self.sim.counters["dumps killed" if isinstance(command, SimulatedDump) else "loads killed"] += 1
                after_kill()

        def pause() -> None:
            command.pause()
            clock.after(rng.choice((150.0, 500.0, 1500.0)), command.resume)

        def crash_node() -> None:
            name = rng.choice(sorted(self.sim.nodes))
            if command.alive and self.run.in_fault_phase and self.sim.may_crash(name):
                self.sim.crash_node(name)
                self.sim.counters["node crashes during a dump or load"] += 1
                clock.after(rng.uniform(100.0, 1000.0), lambda: self._start_again(name))

        if choice < 0.7:
            if choice < 0.25:
                clock.after(when_ms, kill)
            elif choice < 0.45:
                clock.after(when_ms, pause)
            else:
                clock.after(when_ms, crash_node)

    def _start_again(self, name: str) -> None:
        if name in self.sim.nodes and not self.sim.nodes[name].alive:  # a clone has been removed by now
            self.sim.start_node(name)

    # --- Liveness phase -----------------------------------------------------------------------------------------------

    def keys(self) -> list[str]:
        return [*self.long_lived_keys, *filter(_is_loaded, self.sim.history.operations)]

    def check_settled(self) -> None:
        sim = self.sim
        alive = [sum(sim.by_boot[boot].alive for boot in shard.replicas) for shard in sim.map.shards]
        if min(alive) >= sim.settings.resolved().min_in_sync and not sim.settings.memory_limit_bytes:
            self._check_restore()
            assert self._backup is not None
            self._backup.kill()  # a chain has one writer
            self._complete(self._back_up(), "backups made")

    def _check_restore(self) -> None:
        """Dump the healed cluster, load the dump, and check that every entry is present."""
        sim = self.sim
        self._complete(self._dump(), "dumps")
        assert self._last_dump is not None
        dump = with_key_prefix(sim, self._last_dump, f"{LOADED}0:")
        self._complete(self._load(dump), "loads")
        held = dict(sorted(entries_of(dump).items()))  # the order in a dump can depend on PYTHONHASHSEED
        client = ClientProcess(sim, "client-restored", subscribed=True)
        sim.processes[client.pid] = client
        began_ms = sim.clock.now_ms
        reads = [sim.history.begin(client.pid, "get", key, None, began_ms) for key in held]
        client.submit(operations.GET, list(held), None, 3900.0, (reads, None))
        self.run.wait(lambda: not (client.calls or client.core.calls), COMMAND_MS)
        for read in reads:
            value, expires_ms = held[read.key]
            may_have_expired = expires_ms and read.value is None
            if read.outcome != OK or (read.value != value and not may_have_expired):
                raise Violation(
                    "wrong-load", f"{read.key} should be {value!r} after a load, but is {read.value!r} ({read.outcome})"
                )

    def _complete(self, command: SimulatedCommand, counter: str) -> None:
        """Run the simulation until a command has ended, and raise `Violation` unless it has raised `counter`."""
        before = self.sim.counters[counter]
        if not self.run.wait(lambda: not command.alive, COMMAND_MS) or self.sim.counters[counter] == before:
            raise Violation("unavailable", f"{counter} fail in a healthy cluster: {self.run.describe_cluster()}")

    def complete_history(self) -> None:
        sim = self.sim
        ledger = self.sim.ledger
        assert ledger is not None
        for dump in self.dumps:
            complete = dump.snapshots()
            if complete:
                check_one_moment(complete, sim.history, ledger)
                sim.counters["dump moments checked"] += 1
            for snapshot in complete:
                self._snapshots.append(snapshot)
                for key, (version, value, _) in snapshot.rows.items():
                    times = snapshot.began_ms, value, snapshot.ended_ms
                    read = Operation(dump.client.pid, "get", key, *times, OK, version)
                    if dump.is_read_in_history and sim.is_in_history(
                        key
                    ):  # only the ledger knows the keys of transactions
                        sim.history.operations[key].append(read)
        sim.counters["dump snapshots checked"] += len(self._snapshots)

    def check(self) -> None:
        sim = self.sim
        ledger = self.sim.ledger
        assert ledger is not None
        ledger.check(self._snapshots, sim.history, lambda key: shard_of(key, sim.settings.shards))
        self._check_loaded(ledger)

    def _check_loaded(self, ledger: WriteLedger) -> None:
        """Check that each loaded entry was in its dump and has the correct expiry."""
        puts: defaultdict[str, list[LoadedPut]] = defaultdict(list)
        for load in self.loads:
            for put in load.puts:
                puts[put.operation.key].append(put)
        for shard, rows in ledger.rows.items():
            for version, row in rows.items():
                if not _is_loaded(row.key) or row.value is None:
                    continue
                made = [put for put in puts[row.key] if _may_have_written(put, row)]
                # A new primary that lacks an uncommitted write may refuse its retry, for example because it is full.
                if not self.sim.commit_checker.was_discarded(shard, version):
                    made = [put for put in made if put.operation.outcome != NOT_DONE]
                made = [put for put in made if put.operation.version == version] or made
                if not any(self._expires_in_time(put, row) for put in made):
                    raise Violation("wrong-load", f"the loaded entry {row} matches none of the puts {made}")

    def _expires_in_time(self, put: LoadedPut, row: LedgerRow) -> bool:
        if not put.expires_ms or not row.expires_ms:
            return put.expires_ms == row.expires_ms
        took_ms = self.sim.clock_rates[1] * (row.seen_ms - put.operation.start_ms)
        off_ms = CLOCK_SKEW_MS + put.late_ms
        if put.expires_ms - off_ms <= row.expires_ms <= put.expires_ms + off_ms + took_ms:
            return True
        if self.sim.has_steady_time:
            return False
        # A load sends durations, and new keys get their full TTL also after a jump of cluster time (SAFETY 28).
        return abs(row.expires_ms - row.cluster_ms - put.left_ms) <= off_ms


def _is_loaded(key: str | bytes) -> bool:
    return isinstance(key, str) and key.startswith(LOADED)


def _may_have_written(put: LoadedPut, row: LedgerRow) -> bool:
    """Return whether this put may have written the entry `row`."""
    operation = put.operation
    return operation.value == row.value and operation.start_ms <= row.seen_ms
