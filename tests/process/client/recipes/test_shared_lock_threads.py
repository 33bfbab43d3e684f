"""Threads that share a lock object, and programs that seed the global random generator."""

import random
import threading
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
        other.submit(lock.acquire).result()
        with pytest.raises(TimedOut):
            lock.acquire(0)
        with pytest.raises(UsageError):
            lock.release()
        other.submit(lock.release).result()
        other.submit(lock.acquire).result()
        assert not lock.held, "a cleanup may be late"
        lock.release()
    assert kv.lock("report").acquire(0)


def test_failure_of_one_job_does_not_concern_the_next_job_of_its_thread(kv):
    def give_up():
        with pytest.raises(TimedOut):
            lock.acquire(0)
        return lock.held, lock.held

    with ThreadPoolExecutor(1) as pool, kv.lock("pool", 60) as lock:
        assert pool.submit(give_up).result() == (False, False)
        assert pool.submit(lambda: lock.held).result()
        pool.submit(lock.release).result()


def test_thread_that_has_failed_can_end_the_block_of_another(kv):
    lock = kv.lock("block", 60)
    with ThreadPoolExecutor(1) as other:
        other.submit(lock.__enter__).result()
        with pytest.raises(TimedOut):
            lock.acquire(0)
        lock.__exit__(None, None, None)
    assert kv.lock("block").acquire(0)


def test_thread_cannot_release_twice_but_can_release_for_a_job_that_has_ended(kv):
    lock, is_inside, may_leave = kv.lock("twice", 60), threading.Event(), threading.Event()

    def hold():
        with lock:
            is_inside.set()
            assert may_leave.wait(30)

    lock.acquire()
    with ThreadPoolExecutor(1) as other:
        holder = other.submit(hold)
        lock.release()
        assert is_inside.wait(30)
        with pytest.raises(UsageError, match="already released"):
            lock.release()
        may_leave.set()
        holder.result()
        other.submit(lock.acquire).result()
        assert lock.held
        lock.release()
    assert kv.lock("twice").acquire(0)


def test_expired_lock_of_a_finished_job_keeps_the_object_until_another_job_releases_it(kv):
    lock = kv.lock("expired", 0.01)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lock.acquire).result()
        with pytest.raises(TimedOut, match="shares this object"):
            lock.acquire(0.1)
        pool.submit(lock.release).result()
        assert lock.acquire()


def test_scans_and_waits_leave_the_global_random_generator_alone(kv):
    before = random.getstate()
    list(kv.scan(""))
    with kv.lock("busy", 60), pytest.raises(TimedOut):
        kv.lock("busy").acquire(0.1)
    assert random.getstate() == before
