"""Simulated processes that run the logic of `zkv-admin dump` and `zkv-admin load` on a client core.

As in the real commands, `zkv.data.dumping` and `zkv.data.loading.batches` decide which pages to fetch, what goes into
the dump, and what a load puts with which TTL. Each call of the blocking client is a call of a simulated process here,
so a node can crash or the map can change between any two calls.

A load adds a prefix to the keys of its dump, so that only a repeated load can write the same value to a key twice.
"""

from __future__ import annotations

import io
import random
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final, NamedTuple

from tests.checkers.linearizability import LOADED, OK, Operation
from tests.checkers.violations import Violation
from tests.simulator.checks.write_ledger import DumpedShard
from tests.simulator.cluster import SimCluster
from tests.simulator.processes import MANAGER_PID, ClientProcess, SimulatedProcess
from tests.simulator.transactions.interpreter import Interpreter
from zkv import __version__
from zkv.client.plans import Procedure
from zkv.core import operations
from zkv.core.protocol import wire
from zkv.core.protocol.dump_rounds import HOLD, KINDS
from zkv.core.protocol.messages import ClientHello, Welcome, encode, read
from zkv.data.dump_source.batches import Batches
from zkv.data.dumping.cluster import Dumped, dump_procedure
from zkv.data.format import BadDump, DumpWriter, End, Entries, Foot, Head, Reader
from zkv.data.format.summary import verify
from zkv.data.loading.batches import LoadBatch, prepare_put
from zkv.data.loading.times import OffsetClock
from zkv.errors import TimedOut, Unavailable

RESEND_MS: Final = 500.0
TIMEOUT_MS: Final = 3000.0
"""Timeout of each call, and of the request for cluster time."""
CALLS_AT_ONCE: Final = 3


class ClusterTimeQuery(SimulatedProcess):
    """Requests cluster time from the manager, as a command does before it starts, and retries until the timeout."""

    sim: SimCluster

    def __init__(self, sim: SimCluster, pid: str, on_done: Callable[[int | None], None]) -> None:
        """Start the query. `on_done` gets the time, 0 if the manager does not know it, or None after a timeout."""
        super().__init__(sim, pid)
        self._on_done = on_done
        self._until_ms = self.now_ms() + TIMEOUT_MS
        self._requested_ms = float("-inf")
        sim.processes[pid] = self
        self.wake_in(0.0)

    def step(self) -> None:
        now_ms = self.now_ms()
        for _, frame in self.drain():
            if wire.decode_header(frame).kind == wire.WELCOME:
                self._end(read(Welcome, frame).cluster_ms)
                return
        if now_ms >= self._until_ms:
            self._end(None)
        elif now_ms >= self._requested_ms + RESEND_MS:
            self._requested_ms = now_ms
            frame = encode(ClientHello(__version__), 0, 1, 0, 0)
            self.sim.network.send(self.pid, self.sim.manager.pid, (self.pid.encode(), frame))
        self.wake_at(min(self._requested_ms + RESEND_MS, self._until_ms))

    def _end(self, cluster_ms: int | None) -> None:
        self.kill()
        self._on_done(cluster_ms)


class SimulatedCommand:
    """Base class of dumps and loads. If a command is killed, its effects remain and `on_done` is not called."""

    def __init__(self, sim: SimCluster, pid: str, on_done: Callable[[bool], None]) -> None:
        """Start the command. `on_done` is called with whether it succeeded."""
        self.sim = sim
        self.began_ms = sim.clock.now_ms
        self._on_done = on_done
        self._time_query = ClusterTimeQuery(sim, f"{pid}-time", self._on_time)
        self.client = ClientProcess(sim, pid, subscribed=True)
        sim.processes[pid] = self.client

    def kill(self) -> None:
        """Terminate the command, as with SIGKILL."""
        self._time_query.kill()
        self.client.kill()

    def pause(self) -> None:
        """Pause the command, as with SIGSTOP."""
        self._time_query.pause()
        self.client.pause()

    def resume(self) -> None:
        """Resume the command, as with SIGCONT."""
        self._time_query.resume()
        self.client.resume()

    @property
    def alive(self) -> bool:
        """Whether the command is still running."""
        return self.client.alive

    def _on_time(self, cluster_ms: int | None) -> None:
        if cluster_ms is None:
            self._finish(False)
        else:
            self._begin(cluster_ms)

    def _begin(self, cluster_ms: int) -> None:
        raise NotImplementedError

    def _finish(self, done: bool) -> None:
        if self.alive:
            self.kill()
            self._on_done(done)


class SimulatedDump(SimulatedCommand):
    """A simulated `zkv-admin dump`."""

    is_read_in_history = True
    """Whether its entries count as reads."""

    def __init__(
        self, sim: SimCluster, pid: str, rng: random.Random, at_once: int, on_done: Callable[[bool], None]
    ) -> None:
        self._rng = rng
        self._at_once = at_once
        self._sink = io.BytesIO()
        self._state: Dumped | None = None
        self._has_returned = False
        self._requested: Sequence[int] = ()
        """The shards whose pages are being fetched."""
        self._cut_ms = sim.clock.now_ms
        """When the last HOLD began. Every snapshot is from a later time."""
        self._last: dict[int, tuple[float, int]] = {}
        """Shard -> (true time, highest cluster time of any node) when its last page arrived."""
        super().__init__(sim, pid, on_done)

    @property
    def data(self) -> bytes:
        """The bytes that have been written so far."""
        return self._sink.getvalue()

    @property
    def restarts(self) -> int:
        """How often the snapshot of a shard was restarted."""
        return 0 if self._state is None else self._state.restarts

    def _begin(self, cluster_ms: int) -> None:
        Interpreter(self.client, self._run(cluster_ms), lambda: None, self._before_call, has_namespace=False).start()

    def _run(self, cluster_ms: int) -> Procedure[None]:
        try:
            yield from self._write(cluster_ms)
        except (TimedOut, Unavailable):
            self._finish(False)
        else:
            self._has_returned = True
            self.sim.counters["dump snapshots restarted"] += self.restarts
            self._finish(True)

    def _write(self, cluster_ms: int) -> Procedure[None]:
        yield from dump_procedure(
            MANAGER_PID,
            self._sink,
            cluster_ms,
            self._on_progress,
            timeout_s=TIMEOUT_MS / 1000,
            clock=self.client.now_ms,
            new_scan_id=self._rng.getrandbits,
            concurrency=self._at_once,
        )

    def _before_call(self, _: ClientProcess, plan: Any) -> None:
        self._requested = plan.shards if plan.op == operations.SCAN else ()
        if plan.op == operations.BARRIER and plan.values[0] % KINDS == HOLD:
            self._cut_ms = self.sim.clock.now_ms

    def _on_progress(self, state: Dumped) -> None:
        self._state = state
        self._last.update(dict.fromkeys(self._requested, (self.sim.clock.now_ms, self._latest_ms())))

    def _latest_ms(self) -> int:
        nodes = [process for process in self.sim.nodes.values() if process.alive]
        return max((process.core.state.clock.at(process.now_ms()) for process in nodes), default=0)

    def snapshots(self) -> list[DumpedShard]:
        """Parse the dump and return its complete snapshots.

        Raise `Violation` if an interrupted dump appears complete, or a complete one appears interrupted.
        """
        done = []
        rows: dict[tuple[int, int], dict[str, tuple[int, Any, int]]] = {}
        whole = False
        try:
            for _, content in Reader(io.BytesIO(self.data)):
                if isinstance(content, Entries):
                    held = rows.setdefault((content.shard, content.attempt), {})
                    for key, row in _rows_of(content):
                        if held.setdefault(key, row) is not row:
                            raise Violation("wrong-dump", f"a dump has {key} twice in one snapshot: {content}")
                elif isinstance(content, End):
                    name = content.shard, content.attempt
                    ended_ms, cluster_ms = self._last[content.shard]
                    snapshot = DumpedShard(content.shard, content.position, self._cut_ms, ended_ms, cluster_ms)
                    snapshot.rows = rows.get(name, {})
                    done.append(snapshot)
                if isinstance(content, Foot):
                    whole = True
        except BadDump as error:
            if error.offset != len(self.data):  # a simulated dump can only be interrupted between two blocks
                raise Violation("wrong-dump", f"an interrupted dump is corrupt, not just truncated: {error}") from error
        if whole != self._has_returned:
            raise Violation("wrong-dump", f"an interrupted dump has a footer, or a complete dump lacks one: {done}")
        return done


def _rows_of(entries: Entries) -> Iterator[tuple[Any, tuple[int, Any, int]]]:
    columns = wire.unpack_u64(entries.versions), entries.values, wire.unpack_u64(entries.expiries)
    return zip(entries.keys, zip(*columns, strict=True), strict=True)


def with_key_prefix(sim: SimCluster, dump: bytes, prefix: str) -> bytes:
    """Return the dump with `prefix` added to each key.

    Entries from earlier loads are omitted, because their number would grow with every round. So are the keys
    of the parts that have their own history, which may be collections.
    """
    sink = io.BytesIO()
    writer = DumpWriter(sink)
    for _, content in Reader(io.BytesIO(dump)):
        if isinstance(content, Head):
            writer.head(content)
        elif isinstance(content, Entries):
            kept = [
                (key, *row) for key, row in _rows_of(content) if sim.is_in_history(key) and not key.startswith(LOADED)
            ]
            if kept:
                keys, versions, values, expiries = zip(*kept, strict=True)
                packed = wire.pack_u64(versions), list(values), wire.pack_u64(expiries)
                names = [f"{prefix}{key}" for key in keys]
                writer.entries(Entries(content.shard, content.attempt, names, *packed))  # type: ignore[arg-type]
        elif isinstance(content, End):
            writer.end(content.shard, content.attempt, content.position)
        elif isinstance(content, Foot):
            writer.foot()
    return sink.getvalue()


class LoadedPut(NamedTuple):
    """One put of a load."""

    operation: Operation
    expires_ms: int
    """The expiry in the dump."""
    late_ms: float
    """How far the load's estimate of cluster time may have lagged."""
    left_ms: float
    """The time that the entry had left when the put began, if cluster time had not jumped since the load read it."""


class SimulatedLoad(SimulatedCommand):
    """A simulated `zkv-admin load`."""

    def __init__(
        self,
        sim: SimCluster,
        pid: str,
        dump: bytes,
        most_keys: int,
        on_done: Callable[[bool], None],
        *,
        if_absent: bool = False,
    ) -> None:
        self.dump = dump
        self._most_keys = most_keys
        self._op = operations.PUT_IF_ABSENT if if_absent else operations.PUT
        self._contents = verify(io.BytesIO(dump))
        self._batches: Iterator[LoadBatch] = iter(())
        self._in_flight = 0
        self._ended = False
        self._requested_ms = sim.clock.now_ms
        self._replied_ms = 0.0
        self._replied_cluster_ms = 0
        self._time: OffsetClock | None = None
        self.puts: list[LoadedPut] = []
        self.expired = self.kept = 0
        """Entries skipped because they had expired, and existing keys that `if_absent` left unchanged."""
        super().__init__(sim, pid, on_done)

    def _begin(self, cluster_ms: int) -> None:
        if self._contents.expiring and not cluster_ms:
            self._finish(False)
            return
        self._replied_ms = self.sim.clock.now_ms
        self._replied_cluster_ms = cluster_ms
        self._time = OffsetClock(cluster_ms, lambda: int(self.client.now_ms()))
        batches = Batches(io.BytesIO(self.dump), self._contents, max_keys=self._most_keys)
        self._batches = iter(batches)
        self._send_batches()

    def _send_batches(self) -> None:
        """Keep `CALLS_AT_ONCE` calls in flight, and finish after the last one."""
        while not self._ended and self._in_flight < CALLS_AT_ONCE:
            batch = next(self._batches, None)
            if batch is None:
                self._ended = True
            else:
                self._put(batch)
        if self._ended and not self._in_flight:
            self._check_complete()
            self._finish(True)

    def _put(self, batch: LoadBatch) -> None:
        sim = self.sim
        now_ms = self.sim.clock.now_ms
        assert self._time is not None
        put = prepare_put(batch, self._time.now_ms())
        self.expired += put.expired
        sim.counters["entries that expired before they were loaded"] += put.expired
        if not put.keys:
            return
        expiries = dict(zip(batch.keys, batch.expiries, strict=True))
        slowest, fastest = sim.clock_rates
        late_ms = fastest * (self._replied_ms - self._requested_ms) + (fastest - slowest) * (now_ms - self._replied_ms)
        steady_ms = self._replied_cluster_ms + now_ms - self._replied_ms
        operations = []
        for key, value, ttl_ms in zip(put.keys, put.values, put.ttls or [0] * len(put.keys), strict=True):
            operation = sim.history.begin(self.client.pid, "put", str(key), value, now_ms)
            operation.ttl_ms = ttl_ms
            operations.append(operation)
            self.puts.append(LoadedPut(operation, expiries[key], late_ms, expiries[key] - steady_ms))

        def on_reply() -> None:
            self._in_flight -= 1
            if any(operation.outcome != OK for operation in operations):
                self._finish(False)  # a timeout, or the memory limit
                return
            self.kept += sum(not operation.existed for operation in operations)
            sim.counters["entries loaded"] += len(operations)
            sim.counters["entries loaded that expire"] += sum(bool(operation.ttl_ms) for operation in operations)
            self._send_batches()

        self._in_flight += 1
        keys = [operation.key for operation in operations]
        self.client.submit(self._op, keys, put.values, TIMEOUT_MS, (operations, on_reply), ttls=put.ttls)

    def _check_complete(self) -> None:
        """Raise `Violation` unless the load put each unexpired entry of the dump exactly once, and nothing else."""
        assert self._time is not None
        put = {put.operation.key: (put.operation.value, put.expires_ms) for put in self.puts}
        held = entries_of(self.dump)
        now_ms = self._time.now_ms()
        wanted = {key: row for key, row in held.items() if not 0 < row[1] <= now_ms}
        if not wanted.items() <= put.items() <= held.items() or len(self.puts) + self.expired != self._contents.keys:
            raise Violation(
                "wrong-load", f"a load put {put} and skipped {self.expired} expired entries, but its dump has {held}"
            )


def entries_of(dump: bytes) -> dict[Any, tuple[Any, int]]:
    """Return key -> (value, expiry) for the valid entries of a dump, which are those of each shard's last attempt."""
    found: dict[str, tuple[Any, int]] = {}
    latest: dict[int, tuple[int, dict[str, tuple[Any, int]]]] = {}
    for _, content in Reader(io.BytesIO(dump)):
        if isinstance(content, Entries):
            attempt, held = latest.get(content.shard, (0, {}))
            held = held if attempt == content.attempt else {}
            held.update((key, row[1:]) for key, row in _rows_of(content))
            latest[content.shard] = content.attempt, held
        elif isinstance(content, End):
            attempt, held = latest.get(content.shard, (0, {}))
            found.update(held if attempt == content.attempt else {})
    return found


__all__ = ["SimulatedDump", "SimulatedLoad", "LoadedPut", "entries_of", "with_key_prefix"]
