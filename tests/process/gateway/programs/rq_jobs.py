"""Enqueue jobs for an RQ worker, and check their results, retries, failures, dependencies and schedules."""

import os
import time
from datetime import timedelta

from redis import Redis
from rq import Queue, Retry, Worker, get_current_job
from rq.command import send_stop_job_command

WAIT_S = 30


def add(left, right):
    return left + right


def fail_twice():
    if (attempt := get_current_job().connection.incr("attempts")) < 3:
        raise OSError("not yet")
    return attempt


def until(holds):
    deadline_s = time.monotonic() + WAIT_S
    while not holds():
        assert time.monotonic() < deadline_s
        time.sleep(0.05)


def main():
    queue = Queue(connection=(redis := Redis.from_url(os.environ["REDIS_URL"])))
    scheduled = queue.enqueue_in(timedelta(seconds=1), "rq_jobs.add", 20, 1)
    sums = queue.enqueue_many([Queue.prepare_data("rq_jobs.add", (number, 1)) for number in range(3)])
    retried = queue.enqueue("rq_jobs.fail_twice", retry=Retry(max=2))
    dependent = queue.enqueue("rq_jobs.add", "a", "b", depends_on=[retried, scheduled])
    failed = queue.enqueue("rq_jobs.add", 1, "b")

    assert [job.latest_result(WAIT_S).return_value for job in sums] == [1, 2, 3]
    assert "TypeError" in failed.latest_result(WAIT_S).exc_string
    assert dependent.latest_result(WAIT_S).return_value == "ab"
    assert (retried.return_value(refresh=True), scheduled.return_value(refresh=True)) == (3, 21)

    endless = queue.enqueue("time.sleep", 100)
    until(lambda: endless.get_status() == "started")
    send_stop_job_command(redis, endless.id)  # through Pub/Sub
    until(lambda: endless.get_status() == "stopped")
    assert failed.id in queue.failed_job_registry
    assert (len(queue), queue.finished_job_registry.count) == (0, 6)
    assert [worker.successful_job_count for worker in Worker.all(redis)] == [6]


if __name__ == "__main__":
    main()
