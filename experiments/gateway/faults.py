"""Run RQ jobs and transfers through two gateways, while nodes and one of the gateways are killed.

The cluster has four nodes and three replicas. Each gateway has an RQ worker, a client that transfers with WATCH and
MULTI, and one that transfers with a script and audits the total. Every transfer also increments its client's counter,
which must end between the number of acknowledged transfers and that number plus the ones whose reply was lost.

A job whose gateway dies at the wrong moment stays in one of RQ's registries, as it would with Redis. RQ finds it there
after a minute. This script requeues it at the end instead, and counts a job as lost if it is nowhere.

\b
    python experiments/gateway/faults.py
    python experiments/gateway/faults.py --jobs 300 --no-record
"""

from __future__ import annotations

import random
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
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
from experiments.gateway.processes import start_gateway
from experiments.shared.record import ROOT, experiment, record
from tests.support.processes import Children, free_ports
from zkv import LocalCluster
from zkv.launcher.ports import HOST

ACCOUNTS: Final = [f"account:{number}" for number in range(10)]
BALANCE: Final = 1000
TOTAL: Final = BALANCE * len(ACCOUNTS)
FAULT_EVERY_S: Final = 6.0
PAUSE_S: Final = 0.1
"""Between the transfers of one client, so that the workers get most of the processor."""
TRANSFER: Final = """
local amount = math.min(tonumber(redis.call('GET', KEYS[1])), tonumber(ARGV[1]))
redis.call('DECRBY', KEYS[1], amount)
redis.call('INCRBY', KEYS[2], amount)
return redis.call('INCR', KEYS[3])
"""


def job(number: int) -> None:
    """Record one run of a job."""
    current: Any = get_current_job()
    current.connection.hincrby("runs", number, 1)


def connect(port: int) -> redis.Redis:
    """Return a client that never resends a command."""
    return redis.Redis(HOST, port, retry=Retry(NoBackoff(), 0), socket_timeout=30)


def transfer_with_multi(link: redis.Redis, keys: Sequence[str], amount: int) -> None:
    with link.pipeline() as pipeline:
        pipeline.watch(*keys[:2])
        source, target = map(int, pipeline.mget(keys[:2]))
        pipeline.multi()
        pipeline.set(keys[0], source - min(source, amount)).set(keys[1], target + min(source, amount)).incr(keys[2])
        pipeline.execute()


def transfer_with_script(link: redis.Redis, keys: Sequence[str], amount: int) -> None:
    link.eval(TRANSFER, len(keys), *keys, amount)


def transfer_until(stop: threading.Event, port: int, counter: str, transfer: Callable[..., None]) -> Counter[str]:
    """Make transfers and audits, and count their outcomes."""
    outcomes, link = Counter[str](), connect(port)
    while not stop.wait(PAUSE_S):
        try:
            transfer(link, [*random.sample(ACCOUNTS, 2), counter], random.randrange(100))
            outcomes["done"] += 1
            outcomes["audits"] += 1
            outcomes["wrong totals"] += sum(map(int, link.mget(ACCOUNTS))) != TOTAL
        except redis.WatchError as error:  # redis-py raises it also when the connection is lost
            outcomes["lost replies" if error.__context__ else "conflicts"] += 1
        except redis.ConnectionError:
            outcomes["lost replies"] += 1
        except redis.ResponseError as error:
            outcomes["UNKNOWN" if "UNKNOWN" in str(error) else "other errors"] += 1
    return outcomes


class Trial:
    """The processes of one run. The first gateway is the one that is killed."""

    def __init__(self, cluster: LocalCluster, children: Children) -> None:
        self.cluster, self.children = cluster, children
        self.ports = free_ports(2)
        self.kills = Counter[str]()
        self._names = map(str, count())
        self._gateway, _ = map(self._start_gateway, self.ports)
        self._workers = {port: self._start_worker(port) for port in self.ports}
        self._next_fault_s = time.monotonic() + FAULT_EVERY_S

    def _start_gateway(self, port: int) -> Any:
        return start_gateway(self.children, next(self._names), self.cluster.manager, port)

    def _start_worker(self, port: int) -> Any:
        command = [sys.executable, "-m", "rq.cli", "worker", "--url", f"redis://{HOST}:{port}", "--path", str(ROOT)]
        return self.children.start(next(self._names), [*command, "--worker-class", "rq.SimpleWorker", "--quiet"])

    def step(self, *, with_faults: bool) -> None:
        """Replace workers that have exited, and kill a node or the gateway if it is time."""
        for port, worker in self._workers.items():
            if worker.poll() is not None:
                self._workers[port] = self._start_worker(port)
        if not with_faults or time.monotonic() < self._next_fault_s:
            time.sleep(0.2)
        elif self.kills.total() % 3 == 1:
            self._gateway.kill()
            self._gateway.wait()
            self._gateway = self._start_gateway(self.ports[0])
            self._count("gateway")
        else:
            self.cluster.wait_healthy(60)
            self.cluster.kill(random.choice(self.cluster.names))
            self._count("node")

    def _count(self, victim: str) -> None:
        self.kills[victim] += 1
        self._next_fault_s = time.monotonic() + FAULT_EVERY_S


def run_jobs(trial: Trial, pool: ThreadPoolExecutor, jobs: int) -> dict[str, int]:
    """Enqueue the jobs through the gateway that stays, and return what has become of them."""
    link = connect(trial.ports[1])
    queue = Queue(connection=link)
    enqueueing = pool.submit(
        lambda: [
            queue.enqueue("experiments.gateway.faults.job", number, job_id=f"job{number}") for number in range(jobs)
        ]
    )
    while not enqueueing.done() or queue.count:
        trial.step(with_faults=True)
    enqueueing.result()
    time.sleep(FAULT_EVERY_S)
    missing = {f"job{number}" for number in range(jobs)} - {f"job{int(number)}" for number in link.hkeys("runs")}
    held = {*queue.intermediate_queue.get_job_ids(), *queue.failed_job_registry.get_job_ids(cleanup=False)}
    stuck = missing & {*held, *queue.started_job_registry.get_job_ids(cleanup=False)}
    for name in stuck:
        queue.push_job_id(name)
    until_s = time.monotonic() + 30
    while link.hlen("runs") < jobs and time.monotonic() < until_s:
        trial.step(with_faults=False)
    runs = list(map(int, link.hvals("runs")))
    return {"jobs": jobs, "lost": jobs - len(runs), "requeued": len(stuck), "repeated": sum(runs) - len(runs)}


@experiment(__doc__)
@click.option("--jobs", type=click.IntRange(min=1), default=5000, show_default=True)
def main(jobs: int) -> None:
    with LocalCluster(4, 3, shards=4, respawn=True) as cluster, Children() as children, ThreadPoolExecutor(5) as pool:
        trial, stop = Trial(cluster, children), threading.Event()
        link = connect(trial.ports[1])
        link.mset(dict.fromkeys(ACCOUNTS, BALANCE))
        clients = {
            (counter := f"{place} {transfer.__name__}"): pool.submit(transfer_until, stop, port, counter, transfer)
            for place, port in zip(("killed", "staying"), trial.ports, strict=True)
            for transfer in (transfer_with_multi, transfer_with_script)
        }
        try:
            result = run_jobs(trial, pool, jobs)
        finally:
            stop.set()
        outcomes = Counter[str]()
        for counter, client in clients.items():
            own, executed = client.result(), int(link.get(counter) or 0)
            own["wrong counters"] = not 0 <= executed - own["done"] <= own["lost replies"] + own["UNKNOWN"]
            click.echo(f"{counter}: {executed} executed, {dict(own)}")
            outcomes += own
        outcomes["wrong totals"] += sum(map(int, link.mget(ACCOUNTS))) != TOTAL
    click.echo(f"{result}, killed: {dict(trial.kills)}, transfers: {dict(outcomes)}")
    record("gateway", key=("part",), part="faults", **result, kills=trial.kills, transfers=outcomes)
    sys.exit(bool(result["lost"] or outcomes["wrong totals"] or outcomes["wrong counters"]))


if __name__ == "__main__":
    main()
