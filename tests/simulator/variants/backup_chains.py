"""A simulated process that makes the next link of a chain of backups, and the check of each restore point (SAFETY 49).

`dump_run` checks the dump of each point like any other: its keys against the ledger, and its balances. The ledger does
not model collections. The members of a point are therefore compared here with those that the primary had when the
barrier read its position. The parts that use collections compare the primaries with their models.
"""

from __future__ import annotations

import io
import random
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, Final

from tests.checkers.violations import Violation
from tests.simulator.cluster import SimCluster
from tests.simulator.faults.overrides import overridden
from tests.simulator.processes import MANAGER_PID
from tests.simulator.variants.dump_clients import TIMEOUT_MS, SimulatedDump
from tests.support.chains import MemoryFile, contents_of, flattened
from zkv.client.plans import Procedure
from zkv.core.keys import is_member, split_member
from zkv.core.node.collections.dumped_members import DumpedMembers
from zkv.core.node.dumps.dump_barrier import DumpBarrier
from zkv.core.node.entries.stored import SPILLED
from zkv.core.protocol import inline
from zkv.core.protocol.collections import KIND_NAMES, QUEUE, STREAM, header_of
from zkv.core.protocol.dump_rounds import HOLD
from zkv.data.format import BadDump
from zkv.data.increments.baseline import Baseline, baseline_of
from zkv.data.increments.chains import verify_chain
from zkv.data.increments.making import back_up_procedure
from zkv.runtime.node.server import LIBRARY_RULES

RESTARTED_SHARE: Final = 0.3
"""The fraction of backups that rebuild their baseline from the files."""
FULL_SHARE: Final = 0.1
"""The fraction of backups that begin a new chain."""
COUNTERS: Final = (
    "increments checked",
    "baselines rebuilt",
    "members checked in increments",
    *(f"increments checked with a {KIND_NAMES[kind]}" for kind in (QUEUE, STREAM)),
)


class BackupChain:
    """The newest chain of a run, and what the primaries held at each cut."""

    def __init__(self, sim: SimCluster) -> None:
        self._sim = sim
        self._files: list[MemoryFile] = []
        self._baseline: Baseline | None = None
        self._tables: dict[tuple[int, int], dict[Any, Any]] = {}
        """(shard, position) -> key -> (version, value, expiry)."""
        self.latest_ms = 0
        """The highest cluster time at the end of any backup. A point may lack the keys that had expired by then."""

    def recording(self) -> AbstractContextManager[None]:
        """Return a context in which each shard is recorded when a barrier holds it."""
        report = DumpBarrier._report_shards

        def record_and_report(barrier: DumpBarrier, dump: Any, this: Any, reply: Any, chosen: Any) -> None:
            store = barrier.state.storage.store
            if this.kind == HOLD:
                for shard in [reply.shards[at] for at in chosen]:
                    self._tables[shard, store.positions[shard]] = dict(store.unpacked(shard))
            report(barrier, dump, this, reply, chosen)

        return overridden([(DumpBarrier, "_report_shards", record_and_report)])

    def next_baseline(self, rng: random.Random) -> Baseline | None:
        """Return the baseline from which the next backup starts."""
        choice = rng.random()
        if not self._files or choice < FULL_SHARE:
            return None
        if choice < FULL_SHARE + RESTARTED_SHARE:
            self._sim.counters["baselines rebuilt"] += 1
            return baseline_of(self._files)
        return self._baseline

    def add(self, data: bytes, baseline: Baseline) -> bytes:
        """Add a link, check the members at its point, and return the dump of that point."""
        if baseline.link.parent is None:
            self._files = []
        self._files.append(MemoryFile(f"link {len(self._files)}", data))
        self._baseline = baseline
        try:
            read = verify_chain(self._files)[-1]
            dump = flattened(self._files)
        except BadDump as error:
            raise Violation("wrong-dump", f"a chain of backups cannot be read: {error}") from error
        if read != baseline.link:
            raise Violation("wrong-dump", f"a backup was reported as {baseline.link}, but its file is {read}")
        self._check_members(contents_of(dump), read.head.shards)
        return dump

    def _check_members(self, point: dict[Any, Any], shards: int) -> None:
        found = {name: value for name, value in point.items() if type(name) is tuple}
        expected = {}
        for shard in range(shards):
            position, _ = point[shard]
            expected.update(self._members_at(shard, position, point))
        if found != expected:
            wrong = {name for name in {*found, *expected} if found.get(name) != expected.get(name)}
            pairs = {name: (found.get(name), expected.get(name)) for name in sorted(wrong)}
            raise Violation("wrong-dump", f"a restore point and its primaries have different members: {pairs}")
        if len(self._files) > 1:
            counters = self._sim.counters
            counters["increments checked"] += 1
            counters["members checked in increments"] += len(found)
            headers = [header_of(row[1]) for name, row in point.items() if isinstance(name, str | bytes)]
            for kind in {header.kind for header in headers if header and header.length}:
                counters[f"increments checked with a {KIND_NAMES[kind]}"] += 1

    def _members_at(self, shard: int, position: int, point: dict[Any, Any]) -> dict[Any, Any]:
        """Return the members that a dump of a shard has, in the form of `contents_of`."""
        assert self._sim.ledger is not None
        table = self._tables[shard, position]
        dumped = DumpedMembers(LIBRARY_RULES)
        dumped.learn(table.items())
        members = {}
        for key, (version, value, _) in table.items():
            header = header_of(value)
            if is_member(key) and value is not None and key in dumped:
                written = self._sim.ledger.rows[shard][version].value if value is SPILLED else value
                members[shard, *split_member(key)] = written
            elif header and inline.is_inline(value) and key in point:  # otherwise it has expired
                for suffix, member in inline.members_of(value).items():
                    members[shard, header.generation, suffix] = member
        return members


class SimulatedBackup(SimulatedDump):
    """A simulated `zkv admin backup --once`. When it has succeeded, its `data` is the dump of its restore point."""

    is_read_in_history = False  # an unchanged shard keeps an expired entry until the primary deletes it

    def __init__(
        self,
        sim: SimCluster,
        pid: str,
        rng: random.Random,
        at_once: int,
        on_done: Callable[[bool], None],
        chain: BackupChain,
    ) -> None:
        self._chain = chain
        super().__init__(sim, pid, rng, at_once, on_done)

    def _write(self, cluster_ms: int) -> Procedure[None]:
        link = io.BytesIO()
        baseline = yield from back_up_procedure(
            MANAGER_PID,
            link,
            self._chain.next_baseline(self._rng),
            cluster_ms=cluster_ms,
            date_ms=cluster_ms,
            timeout_s=TIMEOUT_MS / 1000,
            show=self._on_progress,
            date=lambda: 1 + int(self.sim.clock.now_ms),
            clock=self.client.now_ms,
            new_scan_id=self._rng.getrandbits,
            concurrency=self._at_once,
        )
        self._sink.write(self._chain.add(link.getvalue(), baseline))
        latest_ms = max(self._chain.latest_ms, *(seen_ms for _, seen_ms in self._last.values()), self._latest_ms())
        self._chain.latest_ms = latest_ms
        for shard in range(baseline.link.head.shards):
            self._last[shard] = self.sim.clock.now_ms, latest_ms
