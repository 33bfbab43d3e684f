"""One chaos test: its clusters, workers, faults and report.

Blocking, threaded and asynchronous clients use a cluster of 5 nodes with 3 replicas. They run every kind of operation:
single, multi-key and bulk calls, conditional writes, counters, appends, TTLs, pipelines, all read modes, locks, waits,
scans, counts, flushes, watches and dumps. Each dump is loaded into a second cluster and compared. Meanwhile `nemesis`
injects faults into the nodes, the manager and the manager's state. A third, small cluster is an evicting cache whose
nodes are killed. The main cluster also holds a bank, and a warehouse of ranges, collections and a work queue. Their
clients run transactions, and are killed, paused and interrupted. In one further process, a crowd of 96 tasks or
threads shares a counter and a lock. In another, which is killed and paused, the twelve workers of three consumer groups
handle the entries of a stream. Redis clients use the main cluster through two gateways, which are killed too.
These clients use TLS, and log in as a user that may write and one that may only read. Two more clients, which are
paused too, read from their caches while the other one writes. All clusters have a data directory and the default
settings that come with it: each write is on disk, and the connections need a secret.

Every operation is recorded with its start and end times, and the history is checked at the end as in the simulator:

- Single keys are linearizable, acknowledged writes are never lost, and each write takes effect once.
- Reads that a client answers from its cache are linearizable too, and a long test must have some.
- Scans and dumps include every key that exists throughout.
- Watches deliver every event once and in order, also when they are resumed.
- Followers get every entry of a stream once and in order, including those that transactions add.
- Entries expire on time, and no two clients hold a lock at once.
- Transactions are strictly serializable, keep the total of the accounts, and leave no key locked.
- Ranges and collections behave like a sequential model, and each job is completed exactly once.
- For each entry of a stream and each consumer group, exactly one transaction commits.
- Through the gateways, single commands are linearizable, and transactions and scripts are strictly serializable.
- Each caller of the crowd gets a different value of the counter, and once the faults are over, none of them fails.
"""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

from tests.chaos import cached_reads
from tests.chaos.bank import Bank
from tests.chaos.bank_check import BANK_BREACHES, check_bank
from tests.chaos.bulk import BulkLoader
from tests.chaos.check import BREACHES, OTHER, ClusterRecords, breach_of, check, totals
from tests.chaos.crews.member import MemberJob
from tests.chaos.crowd.worker import CALLERS, FAILED, SUCCEEDED, CrowdWorker
from tests.chaos.datatypes.summary import check_warehouse
from tests.chaos.datatypes.warehouse import Warehouse
from tests.chaos.dump import OTHER_LIMIT_BYTES, Dumper
from tests.chaos.gateways.access import Access, secure_access
from tests.chaos.gateways.check import check_gateways
from tests.chaos.gateways.crew import GATEWAY_KILLS, GatewayCrew
from tests.chaos.groups.crew import GroupCrew
from tests.chaos.history_export import write_history
from tests.chaos.load import AsyncLoader, Loader, ThreadsLoader
from tests.chaos.nemesis import Nemesis, data_dir_of
from tests.chaos.outages import Calls, Fault, Slot, outages
from tests.chaos.processes import TIMEOUT_S, WorkerJob, WorkerPool, WorkerReport
from tests.chaos.recorder import HITS, Recorder, RecordingClient
from tests.chaos.scans_and_locks import KEPT_GENERATIONS, ScanWorker
from tests.chaos.streams.worker import ADDED, DELIVERED, StreamWorker
from tests.chaos.watch import WatchWorker
from tests.checkers.violations import Violation
from zkv.core.settings import SECRET_ENV
from zkv.errors import ZkvError
from zkv.launcher.local_cluster import LocalCluster
from zkv.runtime.client.admin_link import AdminLink
from zkv.runtime.transport.secret import Secret, write_secrets

GENERATION_S: Final = (3.5, 10.0)
"""Lower and upper bound of `WorkerJob.generation_s`."""
TICK_S: Final = 0.05
STEPS: Final = 60
"""The maximum number of progress updates."""
SHARDS: Final = 64
CACHE_SHARDS: Final = 16
CACHE_LIMIT: Final = "512KiB"
KINDS: Final = {"plain": 60, "raw": 16, "ttl": 40, "count": 10, "log": 40}
CACHE_KINDS: Final = {"plain": 300, "ttl": 100}
TELLER_SHARE: Final = 0.09
CLERK_SHARE: Final = 0.13
REDIS_SHARE: Final = 0.08
"""The rates of each teller, each clerk and each Redis client, as fractions of the rate of calls."""
ENTRY_SHARE: Final = 0.01
"""The same for the entries of the consumer groups. Each takes about seven calls: an add, three takes, three commits."""
MAX_ENTRIES: Final = 3000
"""A long test adds its entries more slowly, because their receipts stay until the end and are part of every dump."""
SECRET_FILE: Final = "cluster.secret"
CROWD: Final = "crowd"
REPORTED_WAITS: Final = 5
"""How many of the slowest calls the report lists."""


class ChaosTest:
    """One chaos test. Call `run`, then `figures`, and optionally `write_history` and `write_fault_log`."""

    def __init__(self, directory: Path, seconds: float, seed: int, per_s: float, *, joint: bool = False) -> None:
        self.joint = joint
        """Whether the main cluster has joint shards, except while the faults have added a node."""
        self.directory = directory
        self.seconds = seconds
        self.seed = seed
        self.per_s = per_s
        self.generation_s = min(max(seconds / 8, GENERATION_S[0]), GENERATION_S[1])
        self.sites = {
            "main": ClusterRecords(directory / "main", SHARDS, evicts=False),
            "cache": ClusterRecords(directory / "cache", CACHE_SHARDS, evicts=True),
        }
        self.bank_records = ClusterRecords(directory / "bank", SHARDS, evicts=False)
        self.warehouse_records = ClusterRecords(directory / "warehouse", SHARDS, evicts=False)
        self.gateway_records = ClusterRecords(directory / "gateways", SHARDS, evicts=False)
        self.group_records = ClusterRecords(directory / "groups", SHARDS, evicts=False)
        self.group_figures: dict[str, Any] = {}
        self.teller_faults: Counter[str] = Counter()
        self.clerk_faults: Counter[str] = Counter()
        self.gateway_faults: Counter[str] = Counter()
        self.gateway_access = Access()
        self.hits: dict[str, int] = {}
        """Name of a worker with a cache -> the number of its recorded hits."""
        self.reader_pauses = 0
        self.began_ns = 0
        self.counts: Counter[str] = Counter()
        self.errors: Counter[str] = Counter()
        self.faults: list[Fault] = []
        """The faults of the main cluster, with times in milliseconds since the start."""
        self.cache_kills = 0
        self.fault_log: list[tuple[float, str]] = []
        self.run_violations: list[Violation] = []
        """Violations that are not in the records."""
        self.slots: dict[Slot, Calls] = {}
        """The merged `WorkerReport.slots` of the main cluster's workers."""
        self.longest = (0.0, "")
        self.waits: list[tuple[float, str]] = []
        """The merged `WorkerReport.waits` of the main cluster's workers."""

    def run(self, show: Any, ended: Callable[[], bool] = bool) -> None:
        """Run the workers and the faults for the given time, or until `ended()` is true.

        `show(elapsed, total)` reports progress in seconds. This method runs no checks; `figures` does.
        """
        with ExitStack() as stack:
            main, other, cache = self._clusters(stack)
            self.began_ns = time.monotonic_ns()
            processes = stack.enter_context(WorkerPool())
            bank = Bank(processes, self._member_job("teller", main, self.bank_records, TELLER_SHARE))
            warehouse = Warehouse(processes, self._member_job("clerk", main, self.warehouse_records, CLERK_SHARE))
            gateways = stack.enter_context(self._gateway_crew(processes, main))
            groups = self._group_crew(processes, main)
            crews = bank, warehouse, gateways, groups
            for crew in crews:
                crew.open()
            busy, watching = self._start(processes, main, other, cache)
            processes.wait_ready()
            nemeses = [
                Nemesis(main, self.seed, name="main", other=other),
                Nemesis(cache, self.seed, name="cache", kills_only=True),
            ]
            pauses = cached_reads.ReaderPauses(processes, self.began_ns, self.seed)
            began_s = time.monotonic()
            step_s = max(1, int(self.seconds / STEPS))
            while (now_s := time.monotonic()) < began_s + self.seconds and not processes.exited() and not ended():
                for nemesis in nemeses:
                    nemesis.step()
                for crew in crews:
                    crew.step()
                pauses.step()
                show(int(now_s - began_s) // step_s * step_s, int(self.seconds))
                time.sleep(TICK_S)  # the interval between steps of the nemeses
            self.seconds = round(now_s - began_s, 1)
            for crew in crews:
                crew.end_faults()
            pauses.end_faults()
            self.reader_pauses = len(pauses.log)
            self.fault_log += pauses.log
            for nemesis in nemeses:
                self._heal(nemesis)
                self.fault_log += nemesis.log
            began_ms = self.began_ns / 1e6
            self.faults = [fault._replace(at_ms=fault.at_ms - began_ms) for fault in nemeses[0].faults]
            self.cache_kills = len(nemeses[1].faults)
            for report in processes.stop(busy):
                self._merge_report(report)
            for crew in crews:
                self.run_violations += crew.close()
                self.fault_log += crew.log
            # The crowd's last calls must all succeed, so it stops last. On a machine with too little processor time,
            # the load of the other workers can itself get nodes marked down.
            self._heal(nemeses[0])
            self._merge_report(*processes.stop([CROWD]))
            self.run_violations += bank.check_final_state()  # first, because it waits for all open transactions
            self.run_violations += warehouse.record_final_state()
            self.run_violations += gateways.check_final_state()
            self.run_violations += groups.check_final_state()
            self.group_figures = groups.figures()
            self.teller_faults = bank.counts
            self.clerk_faults = warehouse.counts
            self.gateway_faults = gateways.counts
            for name, cluster in (("main", main), ("cache", cache)):
                for report in processes.stop([watching[name]], self._read_everything(name, cluster)):
                    self._merge_report(report)

    def _heal(self, nemesis: Nemesis) -> None:
        try:
            nemesis.heal()
        except ZkvError as error:
            self.run_violations.append(
                Violation("no-convergence", f"cluster {nemesis.name} did not become healthy: {error}")
            )

    def _clusters(self, stack: ExitStack) -> list[LocalCluster]:
        secret = stack.enter_context(_shared_secret(self.directory))

        def started(name: str, nodes: int, replicas: int, **settings: Any) -> LocalCluster:
            run_dir = self.directory / f"{name}-cluster"
            data_dir = data_dir_of(run_dir)
            return stack.enter_context(
                LocalCluster(
                    nodes, replicas, run_dir=run_dir, data_dir=data_dir, secret=secret, respawn=True, **settings
                )
            )

        return [
            started("main", 3 if self.joint else 5, 3, shards=SHARDS, joint_shards="auto" if self.joint else "never"),
            started("other", 2, 1, shards=8, memory_limit=OTHER_LIMIT_BYTES),
            started("cache", 3, 2, shards=CACHE_SHARDS, memory_limit=CACHE_LIMIT, eviction="lru"),
        ]

    def _member_job(self, name: str, main: LocalCluster, site: ClusterRecords, share: float) -> MemberJob:
        directory = site.directory
        per_s = share * self.per_s
        return MemberJob(
            name, main.manager, directory, self.began_ns, self.seed, self.generation_s, {}, per_s, cluster_id(main)
        )

    def _gateway_crew(self, processes: WorkerPool, main: LocalCluster) -> GatewayCrew:
        self.gateway_access = secure_access(main, self.directory)
        job = self._member_job("redis", main, self.gateway_records, REDIS_SHARE)
        return GatewayCrew(processes, job, self.gateway_access)

    def _group_crew(self, processes: WorkerPool, main: LocalCluster) -> GroupCrew:
        share = min(ENTRY_SHARE, MAX_ENTRIES / self.seconds / self.per_s)
        return GroupCrew(processes, self._member_job("groups", main, self.group_records, share), entries=MAX_ENTRIES)

    def _start(
        self, processes: WorkerPool, main: LocalCluster, other: LocalCluster, cache: LocalCluster
    ) -> tuple[list[str], dict[str, str]]:
        clusters = {"main": cluster_id(main), "cache": cluster_id(cache)}

        def job(name: str, site: str, share: float = 0.0) -> WorkerJob:
            return WorkerJob(
                name,
                cache.manager if site == "cache" else main.manager,
                self.sites[site].directory,
                self.began_ns,
                self.seed,
                self.generation_s,
                CACHE_KINDS if site == "cache" else KINDS,
                share * self.per_s,
                clusters[site],
                other.manager,
                self.sites[site].shards,
                large=site == "cache",
            )

        busy: list[tuple[type[Any], WorkerJob]] = [
            (Loader, job("one", "main", 0.17)),
            (Loader, job("two", "main", 0.17)),
            (ThreadsLoader, job("threads", "main", 0.22)),
            (AsyncLoader, job("async", "main", 0.22)),
            (ScanWorker, job("walker", "main")),
            (Dumper, job("dumper", "main")),
            (Loader, job("cache", "cache", 0.1)),
            (BulkLoader, job("bulk", "main")),
            (StreamWorker, job("streams", "main", 0.05)),
            *((kind, job(name, "main")) for name, kind in cached_reads.WORKERS.items()),
        ]
        watching = [(WatchWorker, job("watcher", "main")), (WatchWorker, job("cache-watcher", "cache"))]
        for kind, plan in [*watching, *busy, (CrowdWorker, job(CROWD, "main", 0.05))]:
            processes.start(kind, plan)
        return [plan.name for _, plan in busy], {"main": "watcher", "cache": "cache-watcher"}

    def _read_everything(self, name: str, cluster: LocalCluster) -> list[int] | None:
        """Read all keys once more, after all writers have stopped.

        Return the tokens that the watches must reach, or None if the cluster is unavailable.
        """
        kinds = CACHE_KINDS if name == "cache" else KINDS
        recorder = Recorder(self.sites[name].directory, "reader", self.began_ns)
        newest = int(recorder.now_ms() / 1000 / self.generation_s)
        try:
            with RecordingClient(cluster.manager, recorder, timeout_s=5 * TIMEOUT_S) as kv:
                for generation in range(max(0, newest - KEPT_GENERATIONS + 1), newest + 1):
                    for kind, count in kinds.items():
                        keys = [f"{kind}-{generation:04d}-{number}" for number in range(count)]
                        kv.mget([key.encode() for key in keys] if kind == "raw" else keys)
                for prefix in ("", b""):
                    start_ms = recorder.now_ms()
                    seen = [entry.key for entry in kv.scan(prefix)]
                    texts = [key.decode() if isinstance(key, bytes) else str(key) for key in seen]
                    recorder.note(
                        "scan",
                        prefix=prefix,
                        start_ms=start_ms,
                        end_ms=recorder.now_ms(),
                        seen=[key for key in texts if key.partition("-")[0] in kinds],
                    )
                with kv.watch("") as watch:
                    versions: list[int] = watch.position["versions"]
                return versions
        except ZkvError as error:
            self.run_violations.append(
                Violation(
                    "unavailable", f"cluster {name} is unavailable after the faults: {type(error).__name__}: {error}"
                )
            )
            return None
        finally:
            recorder.close()

    def _merge_report(self, report: WorkerReport) -> None:
        self.counts.update(report.counts)
        self.errors.update(report.errors)
        if report.name in cached_reads.WORKERS:
            self.hits[report.name] = report.counts[HITS]  # its calls last longer when it is paused
        elif "cache" not in report.name:
            for slot, calls in report.slots.items():
                self.slots[slot] = calls.joined(self.slots.get(slot, Calls()))
            self.longest = max(self.longest, (report.longest_ms, f"{report.name}: {report.longest_what}"))
            self.waits += report.waits
        if report.failure:
            self.run_violations.append(Violation("crash", f"worker {report.name} failed: {report.failure}"))

    # --- Checks and results -------------------------------------------------------------------------------------------

    def figures(self, bar: Callable[[str, str], Any]) -> dict[str, Any]:
        """Run all checks, and return the report as a dict for JSON.

        `bar(title, unit)` returns a context manager that yields a progress function, `show(done, total)`.
        """
        violations = [*self.run_violations, *cached_reads.check_hits(self.hits, self.seconds)]
        remarks: list[str] = []
        checked = {}
        for name, site in self.sites.items():
            with bar(f"checking {name}", "groups of keys") as show:
                found, notes = check(site, show)
            checked[name] = totals(found)
            violations += [*notes.violations, *(violation for result in found for violation in result.violations)]
            remarks += notes.remarks
        with bar("checking transactions", "groups of keys") as show:
            bank, bank_violations = check_bank(self.bank_records, show)
        violations += bank_violations
        bank |= {"clients_killed": self.teller_faults["killed"], "clients_paused": self.teller_faults["paused"]}
        bank |= {
            name: sum(violation.kind in kinds for violation in violations) for name, kinds in BANK_BREACHES.items()
        }
        with bar("checking ranges, collections and jobs", "groups of keys") as show:
            warehouse, warehouse_violations = check_warehouse(self.warehouse_records, show)
        violations += warehouse_violations
        warehouse |= {"clients_killed": self.clerk_faults["killed"], "clients_paused": self.clerk_faults["paused"]}
        with bar("checking Redis clients", "groups of keys") as show:
            through_gateways = check_gateways(self.gateway_records, show)
        violations += through_gateways.violations
        gateways = through_gateways.figures() | {
            "users": bool(self.gateway_access.writer_password),
            "tls": bool(self.gateway_access.certificate),
            "tls_problem": self.gateway_access.problem,
            "gateways_killed": self.gateway_faults[GATEWAY_KILLS],
            "clients_killed": self.gateway_faults["killed"],
            "clients_paused": self.gateway_faults["paused"],
        }
        breaches = Counter(map(breach_of, violations))
        return {
            "seed": self.seed,
            "seconds": self.seconds,
            "calls_per_s": self.per_s,
            "operations": sum(counts["operations"] for counts in checked.values()),
            **{name: breaches[name] for name in (*BREACHES, OTHER)},
            "unknown": self.counts["outcome unknown"],
            "faults": len(self.faults) + self.cache_kills,
            "cache_kills": self.cache_kills,
            "outages": outages(self.faults, self.slots),
            "checked": checked,
            "bank": bank,
            "warehouse": warehouse,
            "gateways": gateways,
            "streams": {"added": self.counts[ADDED], "delivered": self.counts[DELIVERED]},
            "groups": self.group_figures,
            "cached_reads": {"hits": self.counts[HITS], "by_worker": self.hits, "clients_paused": self.reader_pauses},
            "crowd": {"callers": CALLERS, "succeeded": self.counts[SUCCEEDED], "failed": self.counts[FAILED]},
            "calls": _counts(self.counts, "call: "),
            "events": _counts(self.counts, "event: "),
            "counts": _counts(self.counts),
            "errors": _counts(self.errors),
            "longest_call_ms": round(self.longest[0]),
            "longest_call": self.longest[1],
            "longest_waits_for_few_keys": [
                f"{took_ms / 1000:.1f} s: {what}" for took_ms, what in sorted(self.waits, reverse=True)[:REPORTED_WAITS]
            ],
            "remarks": remarks,
            "violations": [str(violation) for violation in violations],
        }

    def write_history(self, write: Callable[[bytes], object], show: Callable[[int, int], object]) -> int:
        """Write the history of the main cluster, and return the number of operations."""
        return write_history(self.sites["main"], write, show)

    def write_fault_log(self) -> None:
        """Write the faults and their times to a file next to the records."""
        began_s = self.began_ns / 1e9
        lines = [f"{at_s - began_s:9.3f} {text}\n" for at_s, text in sorted(self.fault_log)]
        (self.directory / "torment.txt").write_text("".join(lines))


@contextmanager
def _shared_secret(directory: Path) -> Iterator[str]:
    """Create a secret and yield its path. Meanwhile, the environment names it to all clients, workers and commands."""
    path = str(directory / SECRET_FILE)
    former = os.environ.get(SECRET_ENV)
    write_secrets(path, [Secret.new()], replace=False)
    os.environ[SECRET_ENV] = path
    try:
        yield path
    finally:
        del os.environ[SECRET_ENV]
        if former is not None:
            os.environ[SECRET_ENV] = former


def cluster_id(cluster: LocalCluster) -> int:
    """Return the id by which workers recognise a cluster."""
    with AdminLink(cluster.manager) as link:
        return link.map().cluster


def _counts(counts: Counter[str], prefix: str = "") -> dict[str, int]:
    """Return the counts whose names start with `prefix`, with it removed. By default, return those without a prefix."""
    return {
        what.removeprefix(prefix): count
        for what, count in sorted(counts.items())
        if (what.startswith(prefix) if prefix else ": " not in what)
    }
