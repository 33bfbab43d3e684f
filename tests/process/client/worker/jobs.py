"""The functions that the tests give to `zkv worker`. A job's value names what it does."""

import asyncio
import ctypes
import functools
import logging
import multiprocessing
import os
import resource
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress

from zkv import AsyncClient, Client
from zkv.codecs import PickleCodec

kv, async_kv, codec = Client(timeout_s=60), AsyncClient(timeout_s=60), PickleCodec()
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))


def plain(job):
    match job.value:
        case "raise":
            raise ValueError("bad\x1b[2J\nforged")
        case "sys.exit":
            sys.exit(0)
        case "os._exit":
            os._exit(7)
        case "segfault":
            ctypes.string_at(0)
        case "sigkill":
            os.kill(os.getpid(), signal.SIGKILL)
        case "c":
            sum(range(10**15))
        case "sleep":
            while True:
                with suppress(BaseException):
                    time.sleep(600)
        case "subprocess":
            kv.put("started", subprocess.Popen(["sleep", "600"]).pid)
            sum(range(10**15))
        case "wait":
            kv.put("started", os.getpid())
            kv.wait("go")
        case "terminate":
            for _ in range(10):
                process = multiprocessing.get_context("fork").Process(target=time.sleep, args=[600])
                process.start()
                process.terminate()
                process.join()
        case "log":
            for name in (__name__, "library"):
                logging.getLogger(name).info("message of %s", name)
        case "leave thread":
            threading.Thread(target=time.sleep, args=[600]).start()
        case "release":
            kv.queue("q").release(job, delay_s=600)
    kv.deque("ran").append(str(job.value)[:20])


async def awaiting(job):
    match job.value:
        case "wait":
            await async_kv.put("started", os.getpid())
            await async_kv.wait("go")
        case "neighbour":
            await asyncio.sleep(0.01)
        case "hang":
            await asyncio.Event().wait()
        case "thread":
            await asyncio.to_thread(subprocess.run, ["sleep", "600"])
        case "pid":
            await async_kv.deque("pids").append(os.getpid())
        case "swallow":
            while True:
                with suppress(BaseException):
                    await asyncio.sleep(600)
        case "cancel":
            asyncio.current_task().cancel()
            await asyncio.sleep(0)
        case "cancel all":
            for task in asyncio.all_tasks() - {asyncio.current_task()}:
                task.cancel()
        case "meet":
            await everybody.wait()
        case _:
            plain(job)


everybody = asyncio.Barrier(100)
forked = asyncio.Event()


def hidden(job):
    return awaiting(job)


decorated = functools.wraps(awaiting)(lambda job: awaiting(job))
with_own_loop = functools.wraps(awaiting)(lambda job: asyncio.run(awaiting(job)))


async def with_block(job):
    with suppress(ValueError):
        async with job:
            await awaiting(job)


async def forking(job):
    if job.value == "neighbour":
        try:
            await forked.wait()
        finally:
            sys.stderr.write("cleanup of the neighbour\n")
        return
    for end in (sys.exit, lambda: sys.exit(4), lambda: 1 / 0, lambda: ctypes.string_at(0)):
        if not (pid := os.fork()):
            end()
        kv.deque("statuses").append(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
    forked.set()
    while (await async_kv.queue("q").counts())["taken"] > 1:
        pass
    os._exit(7)


def generator(job):
    yield


def two_arguments(job, other):
    pass


def commit(job):
    kv.transact(lambda tx: (tx.incr("total", job.value), tx.queue("q").done(job)))


def commit_entry(job):
    kv.transact(lambda tx: (tx.incr("total", job.value), tx.stream("s").group("g").done(job)))


def mark(job):
    kv.mput({f"done:{job.value}": 1, "pid:mark": os.getpid()})


async def mark_async(job):
    await async_kv.mput({f"done:{job.value}": 1, "pid:mark_async": os.getpid()})
