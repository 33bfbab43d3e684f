"""Run the production dump and load on a bench."""

import io
from concurrent.futures import Executor, Future
from itertools import count

from tests.scenario.collection_calls import C, call
from tests.scenario.harness import S, T
from tests.scenario.transaction_calls import Runner
from tests.support.chains import MemoryFile, contents_of, flattened
from zkv.client.plans import Many, One
from zkv.core.node.storage.wal_buffer import DiskStatus
from zkv.core.operations import BARRIER
from zkv.data.dump_source.batches import Batches
from zkv.data.dump_source.exact_copy import ExactCopy
from zkv.data.dump_source.source import DumpSource
from zkv.data.dumping import cluster as dumping
from zkv.data.format.summary import verify
from zkv.data.increments.links import LinkReader, verify_link
from zkv.data.increments.making import back_up_procedure
from zkv.data.loading import writing
from zkv.data.loading.source import Reading
from zkv.data.tally import LoadTally

HOUR_MS = 3_600_000
TIMEOUT_S = 0.3


class Dumper(Runner):
    """Runs the production dump, one shard at a time."""

    def at(self, op, number, action):
        """Call `action` before the call with this number among those with the operation `op`."""
        earlier = self.before
        self.before = lambda sent: (earlier(sent), sent == op and self.sent.count(op) == number and action())

    def dump(self):
        """Return the dumped entries."""
        sink, ids = io.BytesIO(), count(1)
        options = {"timeout_s": 5.0, "clock": self.clock_ms, "new_scan_id": lambda _: next(ids), "concurrency": 1}
        self.done = self._run(dumping.dump_procedure(self.manager, sink, 0, lambda _: None, **options))
        self.data = sink.getvalue()
        batches = Batches(io.BytesIO(self.data), verify(io.BytesIO(self.data)))
        entries = {key: value for batch in batches for key, value in zip(batch.keys, batch.values, strict=True)}
        assert len(entries) == self.done.keys
        return entries

    def both(self):
        entries = self.dump()
        return [entries[S], entries[T]]


class Chain(Dumper):
    """Runs the production backups, one shard at a time."""

    def __init__(self, bench):
        super().__init__(bench)
        self.files = []
        self.baseline = None
        self._ids = count(10**6)

    def add_link(self):
        """Make the next backup, and return its `Link`."""
        sink = io.BytesIO()
        self.sent.clear()
        steps = back_up_procedure(
            self.manager,
            sink,
            self.baseline,
            cluster_ms=self.bench.cluster_ms,
            date_ms=self.bench.cluster_ms,
            timeout_s=5.0,
            date=lambda: self.bench.cluster_ms,
            clock=self.clock_ms,
            new_scan_id=lambda _: next(self._ids),
            concurrency=1,
        )
        self.baseline = self._run(steps)
        self.before = lambda _: None
        self.files.append(MemoryFile(f"link{len(self.files)}", sink.getvalue()))
        assert verify_link(io.BytesIO(sink.getvalue())) == self.baseline.link
        return self.baseline.link

    def stored(self):
        """Return key -> value for the changes in the last link, including those of abandoned attempts."""
        parts = [changes.rows for changes in LinkReader(io.BytesIO(self.files[-1].data))]
        return {key: value for rows in parts for key, value in zip(rows.keys, rows.values, strict=True)}

    def point(self):
        """Return the contents of the last point."""
        return contents_of(flattened(self.files))

    def present(self):
        """Return the contents of a full dump."""
        sink = io.BytesIO()
        options = {"timeout_s": 5.0, "clock": self.clock_ms, "new_scan_id": lambda _: next(self._ids)}
        self._run(dumping.dump_procedure(self.manager, sink, 0, lambda _: None, **options))
        return contents_of(sink.getvalue())


def delay_hold_at_q(dumper, action):
    """Deliver the first HOLD to Q only after `action`."""

    def submit(call):
        del dumper.submit
        fault = dumper.bench.hold("c", "Q", "REQUEST")
        dumper.submit(call)
        action()
        dumper.bench.heal(fault)

    dumper.at(BARRIER, 2, lambda: setattr(dumper, "submit", submit))


def fail_over_t(bench):
    bench.fail_over("Q", t="C")
    bench.advance(1000)


def copies(bench):
    nodes = map(bench.node, "PQ")
    return [
        pin for node in nodes for dump in node.dispatcher.scans.dumps._dumps.values() for pin in dump.pinned.values()
    ]


class InlineExecutor(Executor):
    """Runs each function at once, because a `Bench` is not thread-safe."""

    def submit(self, function, *arguments):
        future = Future()
        future.set_result(function(*arguments))
        return future


class Loader(Dumper):
    """Runs the production load."""

    def _run(self, plan):
        if isinstance(plan, One | Many):
            plan.timeout_s = plan.timeout_s or TIMEOUT_S
        return super()._run(plan)

    def write(self, batches=(), copies=(), *, now_ms=int, **options):
        self.tally = LoadTally()
        writing.Writer(self, now_ms, self.tally, **options).write(Reading(batches, copies))
        return self.tally.loaded

    def restore(self, *, is_exact=False):
        """Delete C, and load the last dump."""
        assert self.bench.delete("P", C, client="r").status == "OK"
        file = io.BytesIO(self.data)

        def clock():
            return self.bench.cluster_ms

        writing.load(self, ExactCopy(file, clock) if is_exact else DumpSource(file, verify(file), clock))

    def call(self, *arguments):
        return call(self.bench, *arguments, client="r")

    def fill_disk(self, pid):
        self.bench.node(pid).state.wal.disk = DiskStatus(is_full=True)
