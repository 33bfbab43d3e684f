"""Threads that share a lock object, and programs that seed the global random generator."""

import random
from concurrent.futures import ThreadPoolExecutor

import pytest

from zkv import TimedOut, UsageError

pytestmark = pytest.mark.process
CLUSTER_NODES = 1


@pytest.fixture
def kv(cluster):
    with cluster.client(timeout_s=30) as client:
        yield client


def test_thread_that_has_failed_cannot_free_the_lock_but_can_be_handed_a_later_one(kv):
    lock = kv.lock("report", 60)
    with ThreadPoolExecutor(1) as other:
        lock.acquire()
        assert isinstance(other.submit(lock.acquire, 0).exception(), TimedOut)
        assert not other.submit(lambda: lock.held).result()
        assert isinstance(other.submit(lock.release).exception(), UsageError)
        lock.release()
        lock.acquire()
        other.submit(lock.release).result()
    assert not lock.held


def test_thread_that_has_failed_can_end_the_block_of_another(kv):
    lock = kv.lock("block", 60)
    with ThreadPoolExecutor(1) as other:
        other.submit(lock.__enter__).result()
        with pytest.raises(TimedOut):
            lock.acquire(0)
        lock.__exit__(None, None, None)
    assert kv.lock("block").acquire(0)


def test_scans_and_waits_leave_the_global_random_generator_alone(kv):
    before = random.getstate()
    list(kv.scan(""))
    with kv.lock("busy", 60), pytest.raises(TimedOut):
        kv.lock("busy").acquire(0.1)
    assert random.getstate() == before
