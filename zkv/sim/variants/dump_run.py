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
from zkv.linearizability import EXPIRING, LOADED, NOT_DONE, OFF_MS, OK, Operation, Violation
from zkv.sim.checks.write_ledger import Ledger, Row
from zkv.sim.cluster import World
from zkv.sim.processes import ClientProcess
from zkv.sim.run import Campaign
from zkv.sim.variants.dump_clients import Command, Dump, Load, Loading, entries_of, renamed

STORM_MS: Final = 3000.0
LONG_MS: Final = (1500, 4000, 8000, 30_000)
"""Times to live, so long that loaded entries expire some time after they were dumped."""
TRIES: Final = 5
"""After the last fault one of so many dumps must succeed, and one of so many loads."""
QUIET_MS: Final = 8000.0
"""Time limit of each try."""


@contextmanager
def forgetful(rng: random.Random) -> Iterator[None]:
    """Run with nodes that may forget idle walks early."""
    former = scan.IDLE_MS
    scan.IDLE_MS = rng.choice((100.0, 400.0, 10_000.0))  # type: ignore[misc]
    try:
        yield
    finally:
        scan.IDLE_MS = former  # type: ignore[misc]


class DumpCampaign(Campaign):
    """A run from one seed with dumps and loads."""

    def __init__(self, seed: int, world_class: type[World] = World) -> None:
        super().__init__(seed, world_class)
        self.own = random.Random(seed ^ 0xD0A9)
        self.world.ledger = Ledger()
        self.long = [f"{EXPIRING}-long{number}" for number in range(4)]
        self.dumps: list[Dump] = []
        self.loads: list[Load] = []
        self._whole: bytes | None = None
        """The last dump that was completed."""
        self._mended = False
        """Whether that dump has void attempts and is not loaded yet. Loading it must leave them out."""
        self._broken: bytes | None = None
        """The dump of the last load, if that did not finish."""
        self._started = 0

    def _adjusted(self, settings: ClusterSettings) -> ClusterSettings:
        return replace(settings, history_bytes=16 * 2**20)  # the ledger reads the histories of nodes

    def run(self, storm_ms: float | None = STORM_MS) -> World:
        with forgetful(self.own):
            return super().run(storm_ms)

    def _form(self) -> None:
        super()._form()
        setter = ClientProcess(self.world, "client-setter", subscribed=True)
        self.world.processes[setter.pid] = setter
        self._set(setter)
        self._next()

    # --- load and faults -------------------------------------------------------------------------------------------

    def _set(self, setter: ClientProcess) -> None:
        """Now and then put a key that lives for seconds."""
        world, own = self.world, self.own

        def put() -> None:
            if not self.storm:
                return
            key, ttl_ms = own.choice(self.long), own.choice(LONG_MS)
            self.values += 1
            operation = world.history.begin(setter.pid, "put", key, f"v{self.values}", world.clockwork.now_ms)
            operation.ttl_ms = ttl_ms
            note = [operation], lambda: self._set(setter)
            setter.submit(operations.PUT, [key], [operation.value], 1500.0, note, ttls=[ttl_ms])

        world.clockwork.after(own.uniform(10.0, 300.0), put)

    def _next(self) -> None:
        """Start one dump or load after the other, until the storm ends."""

        def start() -> None:
            if not self.storm:
                return
            if self._whole is None or (not self._mended and self.own.random() < 0.5):
                self._trouble(self._dump())
            else:
                broken = None if self._mended or self.own.random() < 0.2 else self._broken
                self._mended = False
                self.world.fired["loads repeated"] += broken is not None
                dump = broken or renamed(self._whole, f"{LOADED}{self.own.choice((1, 2))}:")
                self._trouble(self._load(dump, if_absent=self.own.random() < 0.3))

        self.world.clockwork.after(self.own.uniform(5.0, 120.0), start)

    def _dump(self) -> Dump:
        self._started += 1

        def ended(done: bool) -> None:
            self.world.fired["dumps" if done else "dumps that failed"] += 1
            if done:
                self._whole, self._mended = dump.data, bool(dump.begun_anew)
            self._next()

        dump = Dump(self.world, f"client-dump{self._started}", self.own, self.own.choice((1, 2, 16)), ended)
        self.dumps.append(dump)
        return dump

    def _load(self, dump: bytes, *, if_absent: bool = False) -> Load:
        self._started += 1
        self._broken = dump

        def ended(done: bool) -> None:
            self.world.fired["loads" if done else "loads that failed"] += 1
            if done:
                self._broken = None
                self.world.fired["entries kept"] += load.kept
            self._next()

        pid, most = f"client-load{self._started}", self.own.choice((1, 3, 4096))
        load = Load(self.world, pid, dump, most, ended, if_absent=if_absent)
        self.loads.append(load)
        return load

    def _trouble(self, command: Command) -> None:
        """At random, kill or pause a dump or a load, or crash a node while it runs."""
        clockwork, own = self.world.clockwork, self.own
        lasting_ms = 60.0 if isinstance(command, Dump) else 20.0
        choice, when_ms = own.random(), own.expovariate(1 / lasting_ms)

        def kill() -> None:
            if command.alive:
                command.kill()
                self.world.fired["dumps killed" if isinstance(command, Dump) else "loads killed"] += 1
                self._next()

        def pause() -> None:
            command.pause()
            clockwork.after(own.choice((150.0, 500.0, 1500.0)), command.resume)

        def strike() -> None:
            name = own.choice(sorted(self.world.nodes))
            if command.alive and self.storm and self.world.may_crash(name):
                self.world.crash_node(name)
                self.world.fired["dumps and loads struck"] += 1
                clockwork.after(own.uniform(100.0, 1000.0), lambda: self._start_again(name))

        if choice < 0.7:
            clockwork.after(when_ms, kill if choice < 0.25 else pause if choice < 0.45 else strike)

    def _start_again(self, name: str) -> None:
        if not self.world.nodes[name].alive:
            self.world.start_node(name)

    # --- the end ---------------------------------------------------------------------------------------------------

    def _all_keys(self) -> list[str]:
        return [*super()._all_keys(), *self.long, *(key for key in self.world.history.operations if _is_loaded(key))]

    def _finish(self) -> None:
        super()._finish()
        world = self.world
        alive = [sum(world.by_boot[boot].alive for boot in shard.replicas) for shard in world.map.shards]
        if min(alive) >= world.settings.min_in_sync and not world.settings.memory_limit_bytes:
            self._restore()

    def _restore(self) -> None:
        """After the storm: dump, load, and check that every entry is there."""
        world = self.world
        if not any(self._ended(self._dump()) for _ in range(TRIES)):
            raise Violation(f"a cluster that works cannot be dumped, in {TRIES} tries: {self._story()}")
        assert self._whole is not None
        dump = renamed(self._whole, f"{LOADED}0:")
        if not any(self._ended(self._load(dump)) for _ in range(TRIES)):
            raise Violation(f"into a cluster that works nothing can be loaded, in {TRIES} tries: {self._story()}")
        held = dict(sorted(entries_of(dump).items()))  # the order in a dump can depend on PYTHONHASHSEED
        client = ClientProcess(world, "client-restored", subscribed=True)
        world.processes[client.pid] = client
        began_ms = world.clockwork.now_ms
        reads = [world.history.begin(client.pid, "get", key, None, began_ms) for key in held]
        client.submit(operations.GET, list(held), None, 3900.0, (reads, None))
        world.run(began_ms + 4500.0)
        for read in reads:
            value, expires_ms = held[read.key]
            if read.outcome != OK or (read.value != value and not (expires_ms and read.value is None)):
                raise Violation(f"{read.key} is to be {value!r} after a load, and is {read.value!r} ({read.outcome})")

    def _ended(self, command: Command) -> bool:
        """Whether a command succeeds within `QUIET_MS`."""
        world = self.world
        name = "dumps" if isinstance(command, Dump) else "loads"
        before, until_ms = world.fired[name], world.clockwork.now_ms + QUIET_MS
        while command.alive and world.clockwork.now_ms < until_ms:
            world.run(world.clockwork.now_ms + 100.0)
        command.kill()
        return world.fired[name] > before

    def _check(self) -> None:
        world, ledger = self.world, self.world.ledger
        assert ledger is not None
        pictures = []
        for dump in self.dumps:
            for picture in dump.pictures():
                pictures.append(picture)
                for key, (version, value, _) in picture.rows.items():
                    times = picture.began_ms, value, picture.ended_ms
                    read = Operation(dump.client.pid, "get", key, *times, OK, version)
                    world.history.operations[key].append(read)
        world.fired["pictures"] += len(pictures)
        super()._check()
        ledger.check(pictures, world.history, lambda key: shard_of(key, world.settings.shards))
        self._check_loaded(ledger)

    def _check_loaded(self, ledger: Ledger) -> None:
        """Check that each entry made by a load was in its dump, and expires when it should."""
        puts: defaultdict[str, list[Loading]] = defaultdict(list)
        for load in self.loads:
            for put in load.puts:
                puts[put.operation.key].append(put)
        for rows in ledger.rows.values():
            for version, row in rows.items():
                if not _is_loaded(row.key) or row.value is None:
                    continue
                made = [put for put in puts[row.key] if _is_of(put, row)]
                made = [put for put in made if put.operation.version == version] or made
                if not any(self._expires_in_time(put, row) for put in made):
                    raise Violation(f"{row} was loaded, by {made}")

    def _expires_in_time(self, put: Loading, row: Row) -> bool:
        if not put.expires_ms or not row.expires_ms:
            return put.expires_ms == row.expires_ms
        took_ms = self.world.clock_rates[1] * (row.seen_ms - put.operation.start_ms)
        off_ms = OFF_MS + put.late_ms
        return put.expires_ms - off_ms <= row.expires_ms <= put.expires_ms + off_ms + took_ms


def _is_loaded(key: str) -> bool:
    return key.startswith(LOADED)


def _is_of(put: Loading, row: Row) -> bool:
    """Whether a put may have made an entry."""
    one = put.operation
    return one.outcome != NOT_DONE and one.value == row.value and one.start_ms <= row.seen_ms


__all__ = ["DumpCampaign"]
