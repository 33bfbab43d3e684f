"""Distribute jobs with `kv.queue`, and recover the job of a worker that crashes.

A job is hidden from other workers while its `with` block runs, and is removed when the block ends. If the worker dies,
the job is delivered again after `hide_s`. A job can therefore run twice. Here it adds to a sum and completes itself in
one transaction, so that it is counted exactly once.

    python examples/work_queue.py
"""

from __future__ import annotations

import os
import signal
from multiprocessing import get_context

from zkv import Client, Job, LocalCluster, Transaction

JOBS = 30
WORKERS = 2


def add_square(tx: Transaction, job: Job) -> None:
    """Add the job's square to the sum. If another worker has the job by now, the transaction does not commit."""
    tx.incr("sum", job.value**2)
    tx.queue("squares").done(job)


def work(manager: str, *, crash: bool = False) -> None:
    """Run jobs until the queue is empty. With `crash`, die in the middle of the first job."""
    with Client(manager) as kv:
        jobs = kv.queue("squares", hide_s=3)
        while any(jobs.counts().values()):  # a permanent worker would use `for job in jobs`
            while job := jobs.take(timeout_s=0.2):
                with job:
                    if crash:
                        os.kill(os.getpid(), signal.SIGKILL)
                    kv.transact(add_square, job)


def main() -> None:
    with LocalCluster(nodes=3, replicas=2) as cluster, cluster.client() as kv:
        jobs = kv.queue("squares")
        jobs.put_many(range(JOBS))

        spawn = get_context("spawn")
        crashing = spawn.Process(target=work, args=(kv.manager,), kwargs={"crash": True})
        crashing.start()
        crashing.join()
        print("after a worker crashed:", jobs.counts())

        workers = [spawn.Process(target=work, args=(kv.manager,)) for _ in range(WORKERS)]
        for worker in workers:
            worker.start()
        for worker in workers:
            worker.join()
        print("jobs left:", sum(jobs.counts().values()))
        print("all results are correct:", kv.get("sum") == sum(number**2 for number in range(JOBS)))


if __name__ == "__main__":
    main()
