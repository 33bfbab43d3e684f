"""Tests of concurrent use of one client: threads, forks and interrupts, and tasks and event loops."""

from __future__ import annotations

import asyncio
import copy
import ctypes
import gc
import importlib
import multiprocessing
import os
import pickle
import re
import signal
import socket
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.process.client.front_ends import FrontEnd, Script, script_call
from tests.process.support import WAIT_S, eventually
from tests.support.wording import raises
from zkv import (
    AsyncClient,
    Client,
    ClosedError,
    LocalCluster,
    LockLost,
    ManagerUnreachable,
    TimedOut,
    Unavailable,
    UsageError,
    WrongType,
    ZkvError,
)
from zkv.runtime.client.shared_connections import open_connection
from zkv.runtime.client.sync_connection import Connection
from zkv.runtime.clock import now_s

pytestmark = [
    pytest.mark.process,
    # These tests deliberately fork a process with threads, which Python 3.12 and later warn about.
    pytest.mark.filterwarnings("ignore:.*multi-threaded.*:DeprecationWarning"),
]

THREADS = 16


@pytest.fixture
def shared(cluster: LocalCluster, setup_client: Client) -> Iterator[Client]:
    """A blocking client of an empty cluster."""
    setup_client.mdelete(setup_client.keys())
    with cluster.client(timeout_s=WAIT_S) as client:
        yield client


@pytest.fixture
def silent() -> Iterator[str]:
    """The endpoint of a manager that accepts connections and never replies, so that every call blocks."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"tcp://127.0.0.1:{listener.getsockname()[1]}"


def all_done(futures: list[Future[Any]]) -> None:
    """Wait for all futures, and fail the test if one hangs."""
    hanging = wait(futures, WAIT_S).not_done
    assert not hanging, f"{len(hanging)} threads hang"


@contextmanager
def threads(count: int = THREADS) -> Iterator[ThreadPoolExecutor]:
    """Yield a thread pool that does not wait for hanging threads after a failure."""
    pool = ThreadPoolExecutor(count)
    try:
        yield pool
    except BaseException:
        pool.shutdown(wait=False, cancel_futures=True)
        raise
    pool.shutdown()


# --- concurrent callers, with every front end -------------------------------------------------------------------------


@pytest.mark.parametrize("users", [THREADS, 256])
def test_concurrent_callers_get_their_own_results(kv: Client, front_end: FrontEnd, users: int) -> None:
    rounds = 768 // users

    def user(number: int) -> Script[list[int]]:
        totals = []
        for turn in range(rounds):
            mine = f"{number}:{turn}"
            yield script_call("put", mine, mine)
            assert (yield script_call("get", mine)) == mine
            assert (yield script_call("mget", [mine, "missing"])) == [mine, None]
            totals.append((yield script_call("incr", "total")))
            assert (yield script_call("append", mine, "!")) == len(mine) + 1
            assert (yield script_call("delete", mine)).existed
        return totals

    totals = front_end.run(kv, [user(number) for number in range(users)])
    assert sorted(total for some in totals for total in some) == list(range(1, users * rounds + 1))
    assert all(some == sorted(some) for some in totals)
    assert kv.keys() == ["total"]


def test_concurrent_calls_are_batched(kv: Client, front_end: FrontEnd) -> None:
    def user(number: int) -> Script[None]:
        for turn in range(20):
            yield script_call("put", f"{number}:{turn}", turn)

    kv.locate("key")
    before = kv.stats()
    front_end.run(kv, [user(number) for number in range(64)])
    after = kv.stats()
    retries = after["retries"] - before["retries"]
    repeated = after["operations"] - before["operations"] - 64 * 20
    assert 0 <= repeated <= 64 * retries  # a request holds at most one operation of each user
    assert after["requests"] - before["requests"] < 64 * 20


def test_error_reaches_only_its_caller(kv: Client, front_end: FrontEnd) -> None:
    kv.put("text", "a")

    def failing() -> Script[int]:
        errors = 0
        for _ in range(30):
            for mistake in (script_call("incr", "text"), script_call("put", "text", object()), script_call("get", 5)):
                try:
                    yield mistake
                except (WrongType, UsageError):
                    errors += 1
        return errors

    def succeeding(number: int) -> Script[int]:
        for _ in range(30):
            total: int = yield script_call("incr", f"n{number}")
        return total

    assert front_end.run(kv, [failing(), *(succeeding(number) for number in range(6)), failing()]) == [
        90,
        *[30] * 6,
        90,
    ]


def test_concurrent_calls_keep_their_own_deadlines(front_end: FrontEnd, silent: str) -> None:
    """A call that times out leaves the others waiting, even if its thread was the connection's leader."""
    ended: list[float] = []

    def short_call(timeout_s: float) -> Script[None]:
        deadline_s = now_s() + timeout_s
        with pytest.raises(ManagerUnreachable, match=re.escape(silent)):
            yield script_call("get", "key", timeout_s=timeout_s)
        assert now_s() >= deadline_s
        ended.append(timeout_s)
        if len(ended) == 3:
            yield script_call("close")

    def long_call() -> Script[None]:
        with pytest.raises(ClosedError):  # all short calls have ended, and this one is still waiting
            yield script_call("get", "key", timeout_s=WAIT_S)

    with front_end.open(silent) as kv:
        front_end.run(kv, [short_call(0.1), long_call(), short_call(0.3), short_call(0.5)])


# --- closing -------------------------------------------------------------------------------------------------------


def test_close_ends_calls_of_all_threads(silent: str) -> None:
    kv = Client(silent, timeout_s=60.0)
    with threads() as pool:
        calls: list[Callable[[], Any]] = [
            lambda: kv.get("key"),
            lambda: kv.mput({"a": 1, "b": 2}),
            lambda: kv.wait("a"),
        ]
        futures = [pool.submit(calls[number % 3]) for number in range(THREADS)]
        eventually(partial(_waits, kv, THREADS), "all wait for the manager")
        kv.close()
        all_done(futures)
    assert {type(future.exception()) for future in futures} == {ClosedError}
    with pytest.raises(ClosedError):
        kv.get("key")


def _waits(kv: Client, count: int) -> bool:
    """Return whether exactly `count` threads are inside calls."""
    connection = kv._connection
    return (0 if connection is None else len(connection._waiters)) == count


def has_worked(kv: Client) -> bool:
    return kv.stats().get("operations", 0) > 100


def test_close_under_load_reports_correct_outcome_unknown(cluster: LocalCluster, shared: Client) -> None:
    def use(kv: Client, key: str) -> tuple[int, bool]:
        count = 0
        try:
            while True:
                kv.incr(key)
                count += 1
        except ClosedError as error:
            return count, error.outcome_unknown

    with threads() as pool:
        for turn in range(10):
            keys = [f"{turn}:{number}" for number in range(THREADS)]
            with cluster.client(timeout_s=WAIT_S) as kv:
                futures = [pool.submit(use, kv, key) for key in keys]
                eventually(partial(has_worked, kv), "they work")
            all_done(futures)
            for key, (count, unknown) in zip(keys, (future.result() for future in futures), strict=True):
                assert shared.get(key, 0) in ((count, count + 1) if unknown else (count,))


def test_close_ends_calls_of_all_tasks(silent: str) -> None:
    async def main() -> list[Any]:
        kv = AsyncClient(silent, timeout_s=60.0)
        tasks = [asyncio.ensure_future(kv.get("key")) for _ in range(THREADS)]
        await asyncio.sleep(0)
        await kv.close()
        return await asyncio.gather(*tasks, return_exceptions=True)

    assert {type(result) for result in asyncio.run(main())} == {ClosedError}


# --- interrupts ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("others_first", [False, True])
def test_keyboard_interrupt_does_not_affect_other_threads(cluster: LocalCluster, others_first: bool) -> None:
    """Ctrl-C interrupts the main thread, whether it is the connection's leader or a follower."""
    # The option gives the client a connection of its own, whose calls all wait for the manager.
    with cluster.client(timeout_s=WAIT_S, sticky=True) as kv, threads() as pool:
        cluster.pause("manager")
        try:
            others = [pool.submit(kv.get, "no such key", 7) for _ in range(4 * others_first)]
            eventually(partial(_waits, kv, len(others)), "they wait")

            def interrupt() -> None:
                eventually(partial(_waits, kv, len(others) + 1), "the main thread waits, too")
                others.extend(pool.submit(kv.get, "no such key", 7) for _ in range(4))
                eventually(partial(_waits, kv, len(others) + 1), "and some more")
                signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)

            interrupter = pool.submit(interrupt)
            with pytest.raises(KeyboardInterrupt):
                kv.get("key", timeout_s=60.0)
            interrupter.result(WAIT_S)
        finally:
            cluster.resume("manager")
        all_done(others)
        assert {future.result() for future in others} == {7}
        assert kv.put("key", 1).version > 0


# --- locks ---------------------------------------------------------------------------------------------------------


def test_thread_that_lost_shared_lock_does_not_release_next_holder(shared: Client) -> None:
    lock = shared.lock("shared", ttl_s=0.05)
    with threads(1) as pool:
        with pytest.raises(LockLost), lock:  # noqa: PT012
            shared.lock("shared", ttl_s=0.05).acquire(timeout_s=WAIT_S)
            second = pool.submit(lock.acquire, WAIT_S)
            lock.renew()
        token = second.result(WAIT_S)
        assert lock.token is None
        with raises(TimedOut):
            lock.acquire(timeout_s=0)
        lock.token = token
        lock.renew()
        lock.release()


class Interrupted(TimeoutError):
    """Raised by a signal handler. It is an OSError, like the exceptions of most such handlers."""


@pytest.fixture
def alarm() -> Iterator[Callable[[float], object]]:
    """Return a function that interrupts the main thread after the given number of seconds."""

    def interrupt(*_: object) -> None:
        raise Interrupted

    former = signal.signal(signal.SIGALRM, interrupt)
    yield partial(signal.setitimer, signal.ITIMER_REAL)
    signal.setitimer(signal.ITIMER_REAL, 0)
    signal.signal(signal.SIGALRM, former)


def test_interrupted_acquire_leaks_no_lock(shared: Client, alarm: Callable[[float], object]) -> None:
    lock = shared.lock("job", ttl_s=10 * WAIT_S)
    for turn in range(1, 41):
        with pytest.raises(Interrupted):  # noqa: PT012
            alarm(0.0002 * turn)
            lock.acquire()
            eventually(lambda: False, "the interrupt comes later")
        if lock.token is not None:
            lock.release()
        with shared.lock("job"):
            pass


@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
def test_interrupt_while_connecting_propagates(cluster: LocalCluster, alarm: Callable[[float], object]) -> None:
    """The interrupt is not reported as a connection error, and no file stays open."""

    def files() -> int:
        return sum(os.readlink(path) == os.devnull for path in Path("/dev/fd").iterdir() if path.is_symlink())

    before = files()
    for turn in range(400):
        with suppress(Interrupted):
            alarm(0.00005 + 0.000002 * turn)
            open_connection(Connection, cluster.manager, subscribe=True, hedging=True, sticky=False).close()
            time.sleep(0.01)  # the signal has arrived by now; a few are lost in finalizers
    assert files() == before
    gc.collect()  # or a later test would get the warnings about sockets that were interrupted at their creation


# --- forks ---------------------------------------------------------------------------------------------------------


def in_a_child(work: Callable[[], object]) -> None:
    """Run `work` in a forked child, which must succeed."""
    pid = os.fork()
    if pid == 0:
        code = 1
        try:
            signal.alarm(int(WAIT_S))  # stops a hanging child
            work()
            code = 0
        except BaseException:  # noqa: BLE001 - nothing may get back into the test runner of the child
            traceback.print_exc()
        finally:
            os._exit(code)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0


def test_fork_during_concurrent_calls_works_in_parent_and_child(shared: Client, cluster: LocalCluster) -> None:
    stop = threading.Event()

    def use(number: int) -> int:
        count = 0
        while not stop.is_set():
            count += 1
            assert shared.incr(f"parent{number}") == count
        return count

    def child() -> None:
        for number in range(1, 21):
            assert shared.incr("child") == number
        with ThreadPoolExecutor(4) as pool:
            assert sorted(pool.map(lambda _: shared.incr("child"), range(40))) == list(range(21, 61))
        in_a_child(lambda: shared.mput({"grandchild": 1, "other": 2}))
        shared.close()

    with threads() as pool:
        futures = [pool.submit(use, number) for number in range(6)]
        try:
            for _ in range(5):
                shared.delete("child")
                in_a_child(child)
        finally:
            stop.set()
            all_done(futures)
    counts = [future.result() for future in futures]
    assert shared.mget([f"parent{number}" for number in range(6)]) == counts
    assert shared.mget(["child", "grandchild"]) == [60, 1]


def test_forked_or_copied_lock_is_a_different_owner(shared: Client) -> None:
    lock = shared.lock("job", ttl_s=WAIT_S)

    def child() -> None:
        assert (lock.held, lock.token) == (False, None)
        with pytest.raises(TimedOut):
            lock.acquire(timeout_s=0)

    with lock:
        in_a_child(child)
        client, pickled = pickle.loads(pickle.dumps((shared, lock)))
        with client:
            for twin in (pickled, copy.copy(lock)):
                with pytest.raises(TimedOut):
                    twin.acquire(timeout_s=0)
        assert lock.held
    in_a_child(lambda: lock.acquire(timeout_s=0))
    with pytest.raises(TimedOut):
        lock.acquire(timeout_s=0)


def _work_of_a_process(kv: Client, number: int) -> None:
    for _ in range(10):
        kv.incr("total")
    with kv.pipeline() as p:
        p.put(f"process{number}", os.getpid())


def test_client_works_in_multiprocessing_children(shared: Client) -> None:
    shared.put("total", 0)
    context = multiprocessing.get_context("fork")
    processes = [context.Process(target=_work_of_a_process, args=(shared, number)) for number in range(3)]
    for process in processes:
        process.start()
    assert shared.put("parent", 1).version > 0
    for process in processes:
        process.join(WAIT_S)
        assert process.exitcode == 0
        process.close()
    assert shared.get("total") == 30
    assert len(set(shared.mget([f"process{number}" for number in range(3)]))) == 3


# --- tasks and loops -----------------------------------------------------------------------------------------------


@pytest.fixture(params=["asyncio", "uvloop"])
def runner(request: pytest.FixtureRequest) -> Iterator[asyncio.Runner]:
    """An event loop of each kind."""
    pytest.importorskip(request.param)
    with asyncio.Runner(loop_factory=importlib.import_module(request.param).new_event_loop) as runner:
        yield runner


def test_cancelled_task_does_not_affect_other_tasks(runner: asyncio.Runner, cluster: LocalCluster) -> None:
    async def main() -> None:
        async with AsyncClient(cluster.manager, timeout_s=WAIT_S) as kv:
            for turn in range(30):
                tasks = [asyncio.ensure_future(kv.put(f"{turn}:{number}", number)) for number in range(50)]
                for _ in range(turn % 3):
                    await asyncio.sleep(0)  # the tasks are not started, in flight or possibly done
                for task in tasks[::5]:
                    task.cancel()
                results = await asyncio.gather(*tasks, return_exceptions=True)
                for number, result in enumerate(results):
                    if number % 5:
                        assert not isinstance(result, BaseException)
                    else:
                        assert isinstance(result, asyncio.CancelledError | tuple)
                left = [number for number in range(50) if number % 5]
                assert await kv.mget([f"{turn}:{number}" for number in left]) == left
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(kv.wait("no such key", timeout_s=60.0), 0.01)
            assert await kv.get("0:1") == 1

    runner.run(main())


def test_cancelled_task_leaks_no_lock(runner: asyncio.Runner, cluster: LocalCluster) -> None:
    async def main() -> None:
        async with AsyncClient(cluster.manager, timeout_s=WAIT_S) as kv:
            for turn in range(40):
                try:
                    async with asyncio.timeout(0.0002 * turn), kv.lock("task", ttl_s=10 * WAIT_S):
                        pass
                except TimeoutError:
                    if cleanups := asyncio.all_tasks() - {asyncio.current_task()}:  # some continue in the background
                        await asyncio.wait(cleanups, timeout=WAIT_S)
                    assert asyncio.all_tasks() == {asyncio.current_task()}, "no task is left running"
                async with kv.lock("task"):
                    pass

    runner.run(main())


def test_async_client_rejects_second_open_loop(runner: asyncio.Runner, cluster: LocalCluster) -> None:
    kv = AsyncClient(cluster.manager, timeout_s=WAIT_S)
    runner.run(kv.put("key", 1))
    with raises(UsageError):
        asyncio.run(kv.get("key"))
    assert runner.run(kv.get("key")) == 1
    runner.run(kv.close())


def test_async_client_moves_to_new_loop_after_old_one_closes(cluster: LocalCluster) -> None:
    kv = AsyncClient(cluster.manager, timeout_s=WAIT_S)

    async def use(number: int) -> None:
        await asyncio.gather(*(kv.incr(f"loop{number}:{other}") for other in range(20)))
        assert await kv.get(f"loop{number}:0") == 1

    for number in range(3):
        asyncio.run(use(number))
    asyncio.run(kv.close())


def test_batch_is_unaffected_by_later_change_of_key_list(runner: asyncio.Runner, cluster: LocalCluster) -> None:
    async def main() -> None:
        async with AsyncClient(cluster.manager, timeout_s=WAIT_S) as kv:
            await kv.mput({"a": 1, "b": 2, "c": 3})
            keys: list[str | bytes] = ["a", "b"]
            call = kv.mdelete(keys)
            keys[:] = ["c", "c"]
            await call
            assert await kv.mget(["a", "b", "c"]) == [None, None, 3]

    runner.run(main())


def test_busy_async_client_does_not_starve_other_tasks(runner: asyncio.Runner, cluster: LocalCluster) -> None:
    turns = 0

    async def other() -> None:
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    async def main() -> None:
        async with AsyncClient(cluster.manager, timeout_s=WAIT_S) as kv:
            task = asyncio.ensure_future(other())
            await asyncio.gather(*(kv.incr("count") for _ in range(2000)))
            task.cancel()
            assert turns > 2
            with pytest.raises(TimedOut):
                await kv.wait("no such key", timeout_s=0.05)

    runner.run(main())


def test_leader_of_many_unanswered_calls_blocks_instead_of_polling_briefly(cluster: LocalCluster) -> None:
    threads = 8
    with cluster.client(timeout_s=WAIT_S, sticky=True) as kv, ThreadPoolExecutor(threads) as pool:
        primary = kv.put("key", 0).server
        connection = kv._connection
        cluster.pause(primary)
        try:
            calls = [pool.submit(kv.incr, "key") for _ in range(threads)]
            eventually(lambda: len(connection._waiters) == threads, "all calls are in flight")
            eventually(lambda: connection._polling and not connection._polls_briefly, "the leader blocks")
        finally:
            cluster.resume(primary)
        assert sorted(call.result() for call in calls) == list(range(1, threads + 1))


@pytest.mark.parametrize(
    ("name", "arguments", "expected"), [("get", ("key",), "7"), ("put", ("key", 7), "Unavailable")]
)
def test_child_forked_during_call_does_not_hang(
    cluster: LocalCluster, name: str, arguments: Any, expected: str
) -> None:
    """A signal handler forks, so the child also returns into the call.

    The child must not spin: libzmq reports EINTR in a forked process, and pyzmq retries interrupted calls.
    """
    with cluster.client(timeout_s=WAIT_S, sticky=True) as kv:  # the option gives it a connection of its own
        primary = kv.put("key", 7).server
        parent, children, sent = os.getpid(), list[int](), kv.stats()["operations"]
        reading, writing = os.pipe()

        def interrupt() -> None:
            try:
                eventually(lambda: kv.stats()["operations"] > sent and kv._connection._polling, "the call waits")
                signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGALRM)
                eventually(lambda: children, "the handler forks")
            finally:
                cluster.resume(primary)

        former = signal.signal(signal.SIGALRM, lambda *_: children.append(os.fork()))
        cluster.pause(primary)  # so that the call is blocked when the signal arrives
        interrupter = threading.Thread(target=interrupt)
        interrupter.start()
        try:
            out = str(getattr(kv, name)(*arguments))
        except ZkvError as error:
            out = type(error).__name__
        if os.getpid() != parent:
            os.write(writing, out.encode())
            os._exit(0)
        interrupter.join()
        signal.signal(signal.SIGALRM, former)
        os.close(writing)
        with os.fdopen(reading) as answer:
            assert answer.read() == expected
        os.waitpid(children[0], 0)
        assert out != "Unavailable"


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # it may hit socket creation
def test_async_exception_in_one_thread_does_not_close_client(cluster: LocalCluster) -> None:
    """An exception thrown into a thread may break the shared connection. Other threads continue on a new one."""

    class Stop(Exception):
        """Thrown into a thread."""

    with cluster.client(timeout_s=WAIT_S) as kv:
        over = threading.Event()
        thrown, survived = 0, -1

        def work() -> None:
            nonlocal survived
            while not over.is_set():
                with suppress(Stop):
                    while not over.is_set():
                        survived = thrown
                        kv.incr("theirs")

        def call_until_worker_can_catch() -> None:
            """Make calls until the worker is inside `suppress` again. An exception outside it would end the thread."""
            deadline_s = now_s() + WAIT_S
            while survived != thrown:
                assert now_s() < deadline_s
                with suppress(Unavailable):  # the exception broke the connection during this call
                    kv.incr("ours")

        worker = threading.Thread(target=work)
        worker.start()
        try:
            call_until_worker_can_catch()
            for _ in range(200):
                ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(worker.ident or 0), ctypes.py_object(Stop))
                thrown += 1
                call_until_worker_can_catch()
        finally:
            over.set()
        worker.join(WAIT_S)
        assert not worker.is_alive()
    gc.collect()  # or a later test would get the warnings about such sockets
