"""A campaign in which dumps and loads run all the time, beside the clients and under every kind of fault.

The rest is as in other campaigns. Dumps and loads have a random generator of their own, so they do not change the
random choices of the rest. They are killed and paused as well, and interrupted loads may be repeated. At the end

- each picture of a shard in any dump shows the shard at one moment (`ledger`), and not an earlier one than the start of
  the picture; its entries count as reads in the history;
- a dump that was interrupted is recognised as incomplete;
- a load that finished has put all entries of its dump and nothing else, as ordinary writes, which are in the history;
  these entries expire when the dumped ones would have, later by at most the time that the put took;
- once there are no more faults a dump and a load succeed, and what is loaded is what was dumped.
"""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Final

from zkv.core import operations
from zkv.core.node.serving import scan
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import shard_of
from zkv.linearizability import CLOCK_SKEW_MS, EXPIRING, LOADED, NOT_DONE, OK, Operation, Violation
from zkv.sim.checks.write_ledger import LedgerRow, WriteLedger
from zkv.sim.cluster import SimCluster
from zkv.sim.processes import ClientProcess
from zkv.sim.run import SimRun
from zkv.sim.variants.dump_clients import Command, Dump, Load, LoadedPut, entries_of, with_key_prefix

FAULT_PHASE_MS: Final = 3000.0
LONG_TTLS_MS: Final = (1500, 4000, 8000, 30_000)
"""Times to live, so long that loaded entries expire some time after they were dumped."""
ATTEMPTS: Final = 5
"""After the last fault one of so many dumps must succeed, and one of so many loads."""
ATTEMPT_MS: Final = 8000.0
"""Time limit of each try."""


@contextmanager
def random_scan_timeout(rng: random.Random) -> Iterator[None]:
    """Run with nodes that may forget idle walks early."""
    former = scan.IDLE_MS
    scan.IDLE_MS = rng.choice((100.0, 400.0, 10_000.0))  # type: ignore[misc]
    try:
        yield
    finally:
        scan.IDLE_MS = former  # type: ignore[misc]


class DumpRun(SimRun):
    """A run from one seed with dumps and loads."""

    def __init__(self, seed: int, cluster_class: type[SimCluster] = SimCluster) -> None:
        super().__init__(seed, cluster_class)
        self.variant_rng = random.Random(seed ^ 0xD0A9)
        self.sim.ledger = WriteLedger()
        self.long_lived_keys = [f"{EXPIRING}-long{number}" for number in range(4)]
        self.dumps: list[Dump] = []
        self.loads: list[Load] = []
        self._last_dump: bytes | None = None
        """The last dump that was completed."""
        self._has_void_attempts = False
        """Whether that dump has void attempts and is not loaded yet. Loading it must leave them out."""
        self._partly_loaded: bytes | None = None
        """The dump of the last load, if that did not finish."""
        self._started = 0

    def _adjust_settings(self, settings: ClusterSettings) -> ClusterSettings:
        return replace(settings, history_bytes=16 * 2**20)  # the ledger reads the histories of nodes

    def run(self, fault_phase_ms: float | None = FAULT_PHASE_MS) -> SimCluster:
        with random_scan_timeout(self.variant_rng):
            return super().run(fault_phase_ms)

    def _form(self) -> None:
        super()._form()
        setter = ClientProcess(self.sim, "client-setter", subscribed=True)
        self.sim.processes[setter.pid] = setter
        self._put_long_lived(setter)
        self._schedule_command()

    # --- load and faults -------------------------------------------------------------------------------------------

    def _put_long_lived(self, setter: ClientProcess) -> None:
        """Now and then put a key that lives for seconds."""
        sim, rng = self.sim, self.variant_rng

        def put() -> None:
            if not self.in_fault_phase:
                return
            key, ttl_ms = rng.choice(self.long_lived_keys), rng.choice(LONG_TTLS_MS)
            self.values += 1
            operation = sim.history.begin(setter.pid, "put", key, f"v{self.values}", sim.clock.now_ms)
            operation.ttl_ms = ttl_ms
            note = [operation], lambda: self._put_long_lived(setter)
            setter.submit(operations.PUT, [key], [operation.value], 1500.0, note, ttls=[ttl_ms])

        sim.clock.after(rng.uniform(10.0, 300.0), put)

    def _schedule_command(self) -> None:
        """Start one dump or load after the other, until the storm ends."""

        def start() -> None:
            if not self.in_fault_phase:
                return
            if self._last_dump is None or (not self._has_void_attempts and self.variant_rng.random() < 0.5):
                self._disrupt(self._dump())
            else:
                broken = None if self._has_void_attempts or self.variant_rng.random() < 0.2 else self._partly_loaded
                self._has_void_attempts = False
                self.sim.counters["loads repeated"] += broken is not None
                dump = broken or with_key_prefix(self._last_dump, f"{LOADED}{self.variant_rng.choice((1, 2))}:")
                self._disrupt(self._load(dump, if_absent=self.variant_rng.random() < 0.3))

        self.sim.clock.after(self.variant_rng.uniform(5.0, 120.0), start)

    def _dump(self) -> Dump:
        self._started += 1

        def ended(done: bool) -> None:
            self.sim.counters["dumps" if done else "dumps that failed"] += 1
            if done:
                self._last_dump, self._has_void_attempts = dump.data, bool(dump.restarts)
            self._schedule_command()

        dump = Dump(
            self.sim, f"client-dump{self._started}", self.variant_rng, self.variant_rng.choice((1, 2, 16)), ended
        )
        self.dumps.append(dump)
        return dump

    def _load(self, dump: bytes, *, if_absent: bool = False) -> Load:
        self._started += 1
        self._partly_loaded = dump

        def ended(done: bool) -> None:
            self.sim.counters["loads" if done else "loads that failed"] += 1
            if done:
                self._partly_loaded = None
                self.sim.counters["entries kept"] += load.kept
            self._schedule_command()

        pid, most = f"client-load{self._started}", self.variant_rng.choice((1, 3, 4096))
        load = Load(self.sim, pid, dump, most, ended, if_absent=if_absent)
        self.loads.append(load)
        return load

    def _disrupt(self, command: Command) -> None:
        """At random, kill or pause a dump or a load, or crash a node while it runs."""
        clock, rng = self.sim.clock, self.variant_rng
        lasting_ms = 60.0 if isinstance(command, Dump) else 20.0
        choice, when_ms = rng.random(), rng.expovariate(1 / lasting_ms)

        def kill() -> None:
            if command.alive:
                command.kill()
                self.sim.counters["dumps killed" if isinstance(command, Dump) else "loads killed"] += 1
                self._schedule_command()

        def pause() -> None:
            command.pause()
            clock.after(rng.choice((150.0, 500.0, 1500.0)), command.resume)

        def strike() -> None:
            name = rng.choice(sorted(self.sim.nodes))
            if command.alive and self.in_fault_phase and self.sim.may_crash(name):
                self.sim.crash_node(name)
                self.sim.counters["dumps and loads struck"] += 1
                clock.after(rng.uniform(100.0, 1000.0), lambda: self._start_again(name))

        if choice < 0.7:
            clock.after(when_ms, kill if choice < 0.25 else pause if choice < 0.45 else strike)

    def _start_again(self, name: str) -> None:
        if not self.sim.nodes[name].alive:
            self.sim.start_node(name)

    # --- the end ---------------------------------------------------------------------------------------------------

    def _all_keys(self) -> list[str]:
        return [
            *super()._all_keys(),
            *self.long_lived_keys,
            *(key for key in self.sim.history.operations if _is_loaded(key)),
        ]

    def _check_liveness(self) -> None:
        super()._check_liveness()
        sim = self.sim
        alive = [sum(sim.by_boot[boot].alive for boot in shard.replicas) for shard in sim.map.shards]
        if min(alive) >= sim.settings.min_in_sync and not sim.settings.memory_limit_bytes:
            self._check_restore()

    def _check_restore(self) -> None:
        """After the storm: dump, load, and check that every entry is there."""
        sim = self.sim
        if not any(self._succeeds(self._dump()) for _ in range(ATTEMPTS)):
            raise Violation(f"a cluster that works cannot be dumped, in {ATTEMPTS} tries: {self._describe_cluster()}")
        assert self._last_dump is not None
        dump = with_key_prefix(self._last_dump, f"{LOADED}0:")
        if not any(self._succeeds(self._load(dump)) for _ in range(ATTEMPTS)):
            raise Violation(
                f"into a cluster that works nothing can be loaded, in {ATTEMPTS} tries: {self._describe_cluster()}"
            )
        held = dict(sorted(entries_of(dump).items()))  # the order in a dump can depend on PYTHONHASHSEED
        client = ClientProcess(sim, "client-restored", subscribed=True)
        sim.processes[client.pid] = client
        began_ms = sim.clock.now_ms
        reads = [sim.history.begin(client.pid, "get", key, None, began_ms) for key in held]
        client.submit(operations.GET, list(held), None, 3900.0, (reads, None))
        sim.run(began_ms + 4500.0)
        for read in reads:
            value, expires_ms = held[read.key]
            if read.outcome != OK or (read.value != value and not (expires_ms and read.value is None)):
                raise Violation(f"{read.key} is to be {value!r} after a load, and is {read.value!r} ({read.outcome})")

    def _succeeds(self, command: Command) -> bool:
        """Whether a command succeeds within `ATTEMPT_MS`."""
        sim = self.sim
        name = "dumps" if isinstance(command, Dump) else "loads"
        before, until_ms = sim.counters[name], sim.clock.now_ms + ATTEMPT_MS
        while command.alive and sim.clock.now_ms < until_ms:
            sim.run(sim.clock.now_ms + 100.0)
        command.kill()
        return sim.counters[name] > before

    def _check(self) -> None:
        sim, ledger = self.sim, self.sim.ledger
        assert ledger is not None
        snapshots = []
        for dump in self.dumps:
            for snapshot in dump.snapshots():
                snapshots.append(snapshot)
                for key, (version, value, _) in snapshot.rows.items():
                    times = snapshot.began_ms, value, snapshot.ended_ms
                    read = Operation(dump.client.pid, "get", key, *times, OK, version)
                    sim.history.operations[key].append(read)
        sim.counters["pictures"] += len(snapshots)
        super()._check()
        ledger.check(snapshots, sim.history, lambda key: shard_of(key, sim.settings.shards))
        self._check_loaded(ledger)

    def _check_loaded(self, ledger: WriteLedger) -> None:
        """Check that each entry made by a load was in its dump, and expires when it should."""
        puts: defaultdict[str, list[LoadedPut]] = defaultdict(list)
        for load in self.loads:
            for put in load.puts:
                puts[put.operation.key].append(put)
        for rows in ledger.rows.values():
            for version, row in rows.items():
                if not _is_loaded(row.key) or row.value is None:
                    continue
                made = [put for put in puts[row.key] if _may_have_written(put, row)]
                made = [put for put in made if put.operation.version == version] or made
                if not any(self._expires_in_time(put, row) for put in made):
                    raise Violation(f"{row} was loaded, by {made}")

    def _expires_in_time(self, put: LoadedPut, row: LedgerRow) -> bool:
        if not put.expires_ms or not row.expires_ms:
            return put.expires_ms == row.expires_ms
        took_ms = self.sim.clock_rates[1] * (row.seen_ms - put.operation.start_ms)
        off_ms = CLOCK_SKEW_MS + put.late_ms
        return put.expires_ms - off_ms <= row.expires_ms <= put.expires_ms + off_ms + took_ms


def _is_loaded(key: str) -> bool:
    return key.startswith(LOADED)


def _may_have_written(put: LoadedPut, row: LedgerRow) -> bool:
    """Whether a put may have made an entry."""
    one = put.operation
    return one.outcome != NOT_DONE and one.value == row.value and one.start_ms <= row.seen_ms


__all__ = ["DumpRun"]
