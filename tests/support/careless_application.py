"""A program that uses zkv carelessly for a while and exits without closing its clients.

    python -m tests.support.careless_application MANAGER SEED SECONDS

It prints one line of JSON for each action. It exits with status 1 and an explanation if an action raised an unexpected
exception, took too long, or leaked descriptors or threads.
"""

from __future__ import annotations

import asyncio
import faulthandler
import gc
import json
import os
import pickle
import random
import resource
import signal
import sys
import threading
import time
from collections.abc import Callable
from typing import Any, Final

import zkv

TIMEOUT_S: Final = 2.0
LIMIT_S: Final = 20.0
"""No action may take longer than this, even on a busy machine; most calls have a deadline of `TIMEOUT_S`."""
SPARE: Final = 40
"""Maximum number of threads, and half the maximum number of descriptors. This allows for connections that are being
opened or closed.
"""


class Application:
    """The actions of the program: methods whose names begin with `do_`."""

    def __init__(self, manager: str, seed: int) -> None:
        self.manager = manager
        self.rng = random.Random(seed)
        self.kv = zkv.Client(manager, timeout_s=TIMEOUT_S)
        self.watch: Any = None

    def _key(self) -> str:
        return f"key{self.rng.randrange(100)}"

    def do_call(self) -> None:
        kv, key = self.kv, self._key()
        kv.put(key, 1)
        kv.incr(key)
        kv.mget([self._key() for _ in range(self.rng.choice((3, 1000)))])

    def do_forget_a_client(self) -> None:
        class Repository:
            def __init__(self, manager: str) -> None:
                self.kv = zkv.Client(manager, timeout_s=TIMEOUT_S, read=random.choice(("primary", "any")))
                self.me = self

        Repository(self.manager).kv.put(self._key(), 1)

    def do_forget_a_thread(self) -> None:
        def work() -> None:
            try:
                kv = zkv.Client(self.manager, timeout_s=TIMEOUT_S)
                kv.me = kv  # type: ignore[attr-defined]
                kv.incr("thread")
            except zkv.ZkvError:
                pass

        threads = [threading.Thread(target=work) for _ in range(5)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()

    def do_forget_a_loop(self) -> None:
        async def main() -> None:
            asyncio.get_running_loop().set_exception_handler(lambda *_: None)  # it would report unretrieved results
            kv = zkv.AsyncClient(self.manager, timeout_s=TIMEOUT_S)
            left = [asyncio.ensure_future(kv.wait("never", timeout_s=TIMEOUT_S)) for _ in range(3)]
            left[0].cancel()
            await asyncio.gather(*(kv.incr(self._key()) for _ in range(20)))

        asyncio.run(main())

    def do_cancel(self) -> None:
        async def main() -> None:
            async with zkv.AsyncClient(self.manager, timeout_s=TIMEOUT_S) as kv:
                for _ in range(10):
                    try:
                        async with asyncio.timeout(self.rng.choice((0.0, 0.0005, 0.002))):
                            await asyncio.gather(*(kv.put(self._key(), 1) for _ in range(20)))
                    except TimeoutError:
                        pass
                await kv.get("key1")

        asyncio.run(main())

    def do_fork(self) -> None:
        child = os.fork()
        if child == 0:
            status = 1
            try:
                signal.alarm(int(LIMIT_S))
                self.kv.incr("child")
                status = 0
            except zkv.ZkvError:
                status = 0
            finally:
                os._exit(status)
        try:
            self.kv.incr("parent")
        finally:
            status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
            if status:
                raise AssertionError(f"a forked child exited with status {status}")

    def do_be_interrupted(self) -> None:
        def interrupt(number: int, frame: Any) -> None:
            raise KeyboardInterrupt

        signal.signal(signal.SIGALRM, interrupt)
        for _ in range(10):
            try:
                try:
                    signal.setitimer(signal.ITIMER_REAL, self.rng.choice((0.0002, 0.001, 0.005)))
                    for _ in range(50):  # a finalizer may swallow the interrupt
                        self.kv.mput({self._key(): 1 for _ in range(100)})
                        self.kv.get("key1")
                finally:
                    signal.setitimer(signal.ITIMER_REAL, 0)
            except KeyboardInterrupt:
                pass  # perhaps raised while another error was being handled
        self.kv.get("key1")

    def do_run_out_of_descriptors(self) -> None:
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors() + self.rng.randrange(1, 30), hard))
        try:
            clients = [zkv.Client(self.manager, timeout_s=TIMEOUT_S, hedge=bool(place % 2)) for place in range(50)]
            for client in clients:
                client.get(self._key())
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))

    def do_watch(self) -> None:
        if self.watch is None:
            self.watch = self.kv.watch("key")
        try:
            self.kv.put(self._key(), 2)
            self.watch.poll(0.5)
        except zkv.WatchLost:
            self.watch = None
            raise

    def do_lock(self) -> None:
        with self.kv.lock("one", ttl_s=1.0):
            self.kv.incr("locked")

    def do_list(self) -> None:
        self.kv.count()
        self.kv.keys("key1")

    def do_travel(self) -> None:
        with pickle.loads(pickle.dumps(self.kv)) as kv:
            kv.get("key1")


def descriptors() -> int:
    """Return how many descriptors are open."""
    return len(os.listdir("/proc/self/fd"))


def threads() -> int:
    """Return how many threads exist, including those of libraries."""
    return len(os.listdir("/proc/self/task"))


def do(what: Callable[[], None]) -> dict[str, Any]:
    """Do one action. Return its name, outcome and duration."""
    start_s = time.monotonic()
    faulthandler.dump_traceback_later(LIMIT_S)  # prints where an action hangs
    try:
        what()
        outcome = "done"
    except zkv.ZkvError as error:
        outcome = type(error).__name__
    faulthandler.cancel_dump_traceback_later()
    seconds = time.monotonic() - start_s
    if seconds > LIMIT_S:
        raise AssertionError(f"{what.__name__} took {seconds:.1f} s")
    return {"did": what.__name__.removeprefix("do_"), "outcome": outcome, "seconds": round(seconds, 3)}


def _interrupted(what: sys.UnraisableHookArgs) -> None:
    """Do not report interrupts that arrive in a finalizer, where Python drops them."""
    if what.exc_type is not KeyboardInterrupt:
        sys.__unraisablehook__(what)


def main() -> None:
    """Do random actions for a while."""
    manager, seed, life_s = sys.argv[1], int(sys.argv[2]), float(sys.argv[3])
    application = Application(manager, seed)
    sys.unraisablehook = _interrupted
    things = [getattr(application, name) for name in sorted(dir(application)) if name.startswith("do_")]
    end_s = time.monotonic() + life_s
    while time.monotonic() < end_s:
        line = do(application.rng.choice(things))
        sys.stdout.write(json.dumps(line) + "\n")
        sys.stdout.flush()
        if application.rng.random() < 0.3:
            gc.collect()
            if descriptors() > 2 * SPARE or threads() > SPARE:
                time.sleep(1.0)  # ZeroMQ closes sockets in the background
            assert descriptors() <= 2 * SPARE, f"{descriptors()} descriptors are open after {line}"
            assert threads() <= SPARE, f"{threads()} threads are left after {line}"


if __name__ == "__main__":
    main()
