"""Give tasks to a huey consumer, and check their results, retries, pipelines, locks and schedules."""

import os

from huey import PriorityRedisHuey
from huey.exceptions import TaskException

WAIT = {"blocking": True, "timeout": 30}
huey = PriorityRedisHuey(url=os.environ["REDIS_URL"])


@huey.task()
def add(left, right):
    return left + right


@huey.task(retries=2)
@huey.lock_task("attempts")
def fail_twice():
    if (attempt := huey.storage.conn.incr("attempts")) < 3:
        raise OSError("not yet")
    huey.storage.conn.rpush("succeeded", attempt)


def main():
    scheduled = add.schedule((20, 1), delay=0.5)
    fail_twice()
    assert add.map([(number, 1) for number in range(5)]).get(**WAIT) == [1, 2, 3, 4, 5]
    assert huey.enqueue(add.s(1, 2).then(add, 4)).get(**WAIT) == [3, 7]
    assert huey.storage.conn.blpop("succeeded", WAIT["timeout"]) == (b"succeeded", b"3")
    assert scheduled.get(**WAIT) == 21
    try:
        add(1, "b", priority=5).get(**WAIT)
    except TaskException as error:
        failure = error.metadata["error"]
    assert "TypeError" in failure
    assert (huey.pending_count(), huey.scheduled_count()) == (0, 0)


if __name__ == "__main__":
    import huey_tasks  # the name of a task includes that of its module

    huey_tasks.main()
