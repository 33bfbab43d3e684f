"""The servers and the processes of callers, which all turns share, and the measurement of one turn."""

from __future__ import annotations

import resource
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from functools import cached_property
from itertools import count
from multiprocessing.connection import Connection
from statistics import median, median_low
from typing import Any, Final, NamedTuple

from experiments.gateway.processes import password_of, start_gateway
from experiments.shared.redis_servers import start_redis
from experiments.speed.contended.callers import Store, Tally, Turn, serve
from experiments.speed.contended.redis_workloads import Link
from experiments.speed.contended.workload import JOBS_AT_ONCE, Calls
from tests.support.processes import ANSWER_S, Children, answer, free_ports, running
from zkv import LocalCluster
from zkv.runtime.client.admin_link import AdminLink

NODES: Final = 3
JOBS_PER_S: Final = 5000
"""How many jobs a turn gets for each of its seconds, besides one for each caller."""
OPEN_FILES: Final = 4096
CHECK_TIMEOUT_S: Final = 30.0


class Setup(NamedTuple):
    """A configuration that is measured. `callers_are` is "tasks", "threads" or "processes"."""

    store: Store
    callers_are: str
    callers: int
    pause_s: float = 0.0


class Outcome(NamedTuple):
    """The result of one turn."""

    tallies: list[Tally]
    requests: int
    """How many requests zkv's nodes have answered."""
    is_consistent: bool

    @property
    def seconds(self) -> float:
        """The time from the start of the first call to the end of the last."""
        return max(tally.ended_s for tally in self.tallies) - min(tally.began_s for tally in self.tallies)

    @property
    def commits(self) -> int:
        return sum(len(tally.committed) for tally in self.tallies)

    @property
    def per_s(self) -> float:
        """The rate of commits until half of the callers have finished.

        The rest of the turn has less contention, and idle time in which the last callers back off.
        """
        until_s = median_low(tally.ended_s for tally in self.tallies)
        commits = sum(at_s <= until_s for tally in self.tallies for at_s in tally.committed.values())
        return commits / (until_s - min(tally.began_s for tally in self.tallies))


def summary(outcomes: Sequence[Outcome]) -> dict[str, Any]:
    """Return the median rate of the turns of one setup, and the other figures over all their calls."""
    tallies = [tally for outcome in outcomes for tally in outcome.tallies]
    durations_s = sorted(duration_s for tally in tallies for duration_s in tally.durations_s)
    commits, requests = sum(outcome.commits for outcome in outcomes), sum(outcome.requests for outcome in outcomes)
    return {
        "per_s": round(median(outcome.per_s for outcome in outcomes), 1),
        "longest_ms": round(1000 * durations_s[-1], 2),
        "turns": len(outcomes),
        "commits": commits,
        "failures": dict(sum((tally.failures for tally in tallies), Counter[str]())),
        "unknown": sum(len(tally.unknown) for tally in tallies),
        "requests_per_commit": round(requests / commits, 1) if requests and commits else None,
        "consistent": all(outcome.is_consistent for outcome in outcomes),
    }


class Testbed:
    """A cluster with a gateway, and Redis if `with_redis` is set. They run until `stack` is closed."""

    def __init__(self, stack: ExitStack, *, with_redis: bool, secret: bool = False) -> None:
        """With `secret`, the cluster has a secret, and both stores sync each write."""
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(OPEN_FILES, hard)), hard))
        self._children = stack.enter_context(Children())
        options: dict[str, Any] = {"data_dir": self._children.directory / "data"} if secret else {}
        cluster = self._cluster = stack.enter_context(LocalCluster(NODES, NODES, shards=1024, **options))
        self.zkv, self.gateway = Store(cluster.manager, secret=cluster.secret or None), self._start_gateway("redis")
        self.redis = None
        if with_redis:
            self.redis = Store(
                port=start_redis(self._children, NODES - 1, appendfsync="always" if secret else ""), replicas=NODES - 1
            )
        self._checkers: dict[Store, Any] = {}
        self._admin = stack.enter_context(AdminLink(cluster.manager, secret=cluster.secret))
        self._stack = stack
        self._processes: list[Connection] = []
        self._turns = count()

    @cached_property
    def one_shard_gateway(self) -> Store:
        """A second gateway, whose namespace lives in one shard."""
        return self._start_gateway("{redis}")

    def measure(self, workload: str, setup: Setup, seconds: float) -> Outcome:
        """Run one turn on new keys, and check the data that it leaves."""
        store, prefix = setup.store, f"turn{next(self._turns)}:"
        client, functions = self._checker(store), store.workload(workload)
        if functions.add_jobs:
            jobs = range(setup.callers + round(JOBS_PER_S * seconds))
            for first in jobs[::JOBS_AT_ONCE]:
                functions.add_jobs(client, prefix, jobs[first : first + JOBS_AT_ONCE])
        turn = Turn(store, workload, prefix, setup.callers, setup.callers_are == "tasks", seconds, setup.pause_s)
        ends = self._prepare(turn, setup.callers if setup.callers_are == "processes" else 1)
        before = self._requests(store)
        for end in ends:
            end.send("start")
        tallies: list[Tally] = [tally for end in ends for tally in answer(end, seconds + ANSWER_S)]
        requests = self._requests(store) - before
        committed = [number for tally in tallies for number in tally.committed]
        unknown = [number for tally in tallies for number in tally.unknown]
        return Outcome(tallies, requests, functions.is_consistent(client, prefix, Calls(committed, unknown)))

    def _start_gateway(self, namespace: str) -> Store:
        (port,) = free_ports(1)
        start_gateway(self._children, f"gateway{port}", self._cluster.manager, port, "--namespace", namespace)
        return Store(port=port, secret=password_of(self._cluster.secret))

    def _checker(self, store: Store) -> Any:
        """Return the client that prepares and checks the data of a store."""
        if store not in self._checkers:
            if store.manager:
                client = self._cluster.client(timeout_s=CHECK_TIMEOUT_S, namespace=store.namespace)
                self._checkers[store] = self._stack.enter_context(client)
            else:
                link = self._checkers[store] = Link(store.port, 0, store.secret)
                self._stack.callback(link.client.close)
        return self._checkers[store]

    def _prepare(self, turn: Turn, processes: int) -> list[Connection]:
        """Share the callers among this many processes. Return their pipes once all callers are connected."""
        while len(self._processes) < processes:
            self._processes.append(self._stack.enter_context(running(serve)))
        ends = self._processes[:processes]
        for first, end in enumerate(ends):
            end.send((turn, range(first, turn.callers, processes)))
        for end in ends:
            answer(end)
        return ends

    def _requests(self, store: Store) -> int:
        if store == self.redis:
            return 0
        reports = self._admin.timings(self._admin.status(), CHECK_TIMEOUT_S)
        if len(reports) < NODES:
            raise RuntimeError(f"only {len(reports)} of {NODES} nodes are up and report their requests")
        return sum(sum(buckets[:-1]) for report in reports.values() for buckets in report["requests"].values())
