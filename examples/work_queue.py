"""Distribute jobs with `kv.queue`, recover the job of a worker that crashes, and set a failing job aside.

A job is hidden from other workers while its `with` block runs, and is removed when the block ends. If the worker dies,
the job is delivered again after `hide_s`. A job can therefore run twice. Here it adds to a sum and completes itself in
one transaction, so that it is counted exactly once. A job that raises an exception is retried, and then becomes a dead
letter. The worker catches the exception and continues. docs/guide/queues.md also shows time limits and signals.

    python examples/work_queue.py
"""

from __future__ import annotations

import os
import signal
from multiprocessing import get_context

from zkv import Client, Job, LocalCluster, Transaction, WorkQueue

JOBS = 30
WORKERS = 2


def add_square(tx: Transaction, job: Job[int]) -> None:
    """Add the job's square to the sum. If another worker has the job by now, the transaction does not commit."""
    tx.incr("sum", job.value**2)
    tx.queue("squares").done(job)


def has_work(jobs: WorkQueue[int]) -> bool:
    """Return whether the queue has any job that is not a dead letter."""
    return any(count for state, count in jobs.counts().items() if state != "dead")


def work(manager: str, *, crash: bool = False) -> None:
    """Run jobs until only dead letters are left. With `crash`, die in the middle of the first job."""
    with Client(manager) as kv:
        jobs: WorkQueue[int] = kv.queue("squares", hide_s=3, tries=3, backoff_s=0.1)
        while has_work(jobs):  # a permanent worker would use `for job in jobs` in place of both loops
            while job := jobs.take(timeout_s=0.2):
                try:
                    with job:
                        if crash:
                            os.kill(os.getpid(), signal.SIGKILL)
                        kv.transact(add_square, job)
                except Exception as error:  # no failure of a job may end the worker
                    print(f"attempt {job.tries} at job {job.id} failed: {error}", flush=True)


def main() -> None:
    with LocalCluster(nodes=3, replicas=2) as cluster, cluster.client() as kv:
        jobs = kv.queue("squares")
        jobs.put_many(range(JOBS))
        jobs.put("not a number")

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
        letters = jobs.dead()
        print("dead letters:", [job.value for job in letters])
        jobs.done(*letters)
        print("jobs left:", sum(jobs.counts().values()))
        print("all results are correct:", kv.get("sum") == sum(number**2 for number in range(JOBS)))


if __name__ == "__main__":
    main()
