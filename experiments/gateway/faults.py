"""Run RQ jobs and transfers through two gateways, while nodes and one of the gateways are killed.

The cluster has four nodes and three replicas, and each gateway has an RQ worker. The faults, the other Redis clients
and their checks are those of the chaos test (tests/chaos/gateways). These clients transfer with WATCH and MULTI and
with a script, and audit the total. Every transfer also increments a counter, which must end between the number of
acknowledged transfers and that number plus the ones whose outcome is unknown.

A job whose gateway dies at the wrong moment stays in one of RQ's registries, as it would with Redis. RQ finds it there
after a minute. This script requeues it at the end instead, and counts a job as lost if it is nowhere.

\b
    python experiments/gateway/faults.py
    python experiments/gateway/faults.py --jobs 300

Exit status 1 if a job was lost, or if a check of the chaos test failed.
"""

from __future__ import annotations

import secrets
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from typing import Any, Final

import click
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry
from rq import Queue, get_current_job

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from experiments.shared.progress import announced
from experiments.shared.record import ROOT
from tests.chaos.check import ClusterRecords
from tests.chaos.crews.member import MemberJob
from tests.chaos.gateways.caller import CONFLICT, LOST_REPLY, NO_REPLY
from tests.chaos.gateways.check import KILLED_CLIENT, GatewayResults, check_gateways
from tests.chaos.gateways.connection import GatewayAddress
from tests.chaos.gateways.crew import GATEWAY_KILLS, GatewayCrew
from tests.chaos.gateways.teller import MULTI, SCRIPT, transfer_counter
from tests.chaos.nemesis import Nemesis
from tests.chaos.processes import WorkerPool
from tests.chaos.run import cluster_id
from tests.chaos.teller import AUDIT
from tests.checkers.serializability import OK
from tests.checkers.violations import Violation
from tests.support.processes import Children
from zkv import LocalCluster

SHARDS: Final = 4
GENERATION_S: Final = 10.0
CALLS_PER_S: Final = 15.0
"""The rate of each Redis client. It is low, so that the workers get most of the processor."""
STEP_S: Final = 0.2
SETTLE_S: Final = 6.0
"""How long the workers get to finish the jobs that they hold."""
ERROR_NAMES: Final = {
    CONFLICT: "conflicts",
    LOST_REPLY: "lost replies",
    NO_REPLY: "lost replies",
    KILLED_CLIENT: "lost replies",
    "UNKNOWN": "UNKNOWN",
}
"""An error in the records of the chaos test -> its name in the results."""


def job(number: int) -> None:
    """Record one run of a job."""
    current: Any = get_current_job()
    current.connection.hincrby("runs", number, 1)


def connect(address: GatewayAddress) -> redis.Redis:
    """Return a client that never resends a command."""
    return redis.Redis(address.host, address.port, retry=Retry(NoBackoff(), 0), socket_timeout=30)


class SparingCrew(GatewayCrew):
    """Kills only the first gateway, half as often as nodes are killed."""

    victims = (0,)
    kill_intervals_s = (12.0,)


class Trial:
    """The faults and the RQ workers of one run."""

    def __init__(self, cluster: LocalCluster, crew: GatewayCrew, children: Children) -> None:
        self.crew, self._children = crew, children
        self.nemesis = Nemesis(cluster, crew.job.seed, name="main", kills_only=True)
        self.violations: list[Violation] = []
        self._names = map(str, count())
        self._workers = {gateway.address: self._start_worker(gateway.address) for gateway in crew.gateways}

    def step(self) -> None:
        """Inject the faults that are due."""
        self.replace_workers()
        self.nemesis.step()
        self.crew.step()
        time.sleep(STEP_S)

    def end_faults(self) -> None:
        """Wait until the cluster is healthy, and stop the clients of the chaos test."""
        self.crew.resume_members()
        self.nemesis.heal()
        self.violations += self.crew.close() + self.crew.check_final_state()

    def replace_workers(self) -> None:
        """Start a worker for each one that has exited."""
        for address, worker in self._workers.items():
            if worker.poll() is not None:
                self._workers[address] = self._start_worker(address)

    def _start_worker(self, address: GatewayAddress) -> subprocess.Popen[bytes]:
        url = f"redis://{address.host}:{address.port}"
        command = [sys.executable, "-m", "rq.cli", "worker", "--url", url, "--path", str(ROOT)]
        return self._children.start(next(self._names), [*command, "--worker-class", "rq.SimpleWorker", "--quiet"])


def run_jobs(trial: Trial, pool: ThreadPoolExecutor, jobs: int) -> dict[str, int]:
    """Enqueue the jobs through the gateway that stays, and return what has become of them."""
    link = connect(trial.crew.gateways[1].address)
    queue = Queue(connection=link)
    enqueueing = pool.submit(
        lambda: [
            queue.enqueue("experiments.gateway.faults.job", number, job_id=f"job{number}") for number in range(jobs)
        ]
    )
    while not enqueueing.done() or queue.count:
        trial.step()
    enqueueing.result()
    trial.end_faults()
    time.sleep(SETTLE_S)
    missing = {f"job{number}" for number in range(jobs)} - {f"job{int(number)}" for number in link.hkeys("runs")}
    held = {*queue.intermediate_queue.get_job_ids(), *queue.failed_job_registry.get_job_ids(cleanup=False)}
    stuck = missing & {*held, *queue.started_job_registry.get_job_ids(cleanup=False)}
    for name in stuck:
        queue.push_job_id(name)
    until_s = time.monotonic() + 30
    while link.hlen("runs") < jobs and time.monotonic() < until_s:
        trial.replace_workers()
        time.sleep(STEP_S)
    runs = list(map(int, link.hvals("runs")))
    return {"jobs": jobs, "lost": jobs - len(runs), "requeued": len(stuck), "repeated": sum(runs) - len(runs)}


def report_transfers(results: GatewayResults) -> Counter[str]:
    """Print the outcomes of the transfers for each gateway and method, and return their sums."""
    outcomes = Counter[str]()
    for gateway, place in enumerate(("killed", "staying")):
        for method in (MULTI, SCRIPT):
            tally = results.transfers[transfer_counter(gateway, method)]
            own = Counter(ERROR_NAMES.get(error, "other errors") for error in tally.errors.elements())
            own.update({"done": tally.outcomes[OK], "wrong counters": int(tally.is_wrong)})
            click.echo(f"{place} transfer_with_{method}: {tally.executed} executed, {dict(own)}")
            outcomes += own
    outcomes["audits"] = results.succeeded[AUDIT]
    outcomes["wrong totals"] = sum(violation.kind == "wrong-total" for violation in results.violations)
    return outcomes


@click.command(help=__doc__)
@click.option("--jobs", type=click.IntRange(min=1), default=5000, show_default=True)
@announced(lambda jobs: jobs / 2 + 30)
def main(jobs: int) -> None:
    with LocalCluster(4, 3, shards=SHARDS, respawn=True) as cluster, Children() as children, WorkerPool() as workers:
        site = ClusterRecords(children.directory / "records", SHARDS, evicts=False)
        began_ns, seed = time.monotonic_ns(), secrets.randbelow(2**31)
        clients = MemberJob(
            "redis", cluster.manager, site.directory, began_ns, seed, GENERATION_S, {}, CALLS_PER_S, cluster_id(cluster)
        )
        with ThreadPoolExecutor(1) as pool, SparingCrew(workers, clients) as crew:
            crew.open()
            workers.wait_ready()
            trial = Trial(cluster, crew, children)
            result = run_jobs(trial, pool, jobs)
        results = check_gateways(site, lambda done, total: None)
    outcomes = report_transfers(results)
    kills = {"node": len(trial.nemesis.faults), "gateway": crew.counts[GATEWAY_KILLS]}
    click.echo(f"{result}, killed: {kills}, transfers: {dict(outcomes)}")
    violations = list(map(str, trial.violations + results.violations))
    for violation in violations:
        click.echo(f"wrong: {violation}", err=True)
    sys.exit(bool(result["lost"] or violations))


if __name__ == "__main__":
    main()
