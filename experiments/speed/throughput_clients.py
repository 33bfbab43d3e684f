"""Client processes that share the operations of a task and measure the throughput of one store.

The processes are started once per cluster. For each task, some of them connect, warm up, wait for each other and then
start together. Time is measured from the first start to the last finish. Each process has its own keys, so it can check
the result of every get.
"""

from __future__ import annotations

import asyncio
import gc
import time
from collections.abc import Callable
from contextlib import AsyncExitStack, ExitStack
from multiprocessing.connection import Connection
from typing import Any, Final, NamedTuple

from experiments.shared.filling import key_of, value_of
from experiments.speed.peers import ASYNCIO, BATCHED, ONE, PIPELINED, Peer
from experiments.speed.sides import Awaited, Open, StoreClient
from tests.support.processes import answer, running

GETS: Final = "gets"
PUTS: Final = "puts"
MANY: Final = "many clients"
LARGE_GETS: Final = "large gets"
LARGE_PUTS: Final = "large puts"
LARGE_BYTES: Final = 1_000_000
LARGE_KEYS: Final = 8
LARGE_WARM: Final = 20
"""Warm-up puts of each value. The kernel, and the host of a virtual machine, take 4 to 5 ms to provide each new
megabyte, which is five times the cost of a put. A zkv node stops growing after the 16 MiB of history that it keeps for
watches.
"""
WARM_OPERATIONS: Final = 100
SHARE: Final = 10**9
"""Distance between the key numbers of two processes."""
JOB_S: Final = 600.0
"""How long a task may take. If it takes longer a client hangs."""
Ready = Callable[[], None]
"""Report that a process is prepared, and wait for the others."""
Ran = tuple[float, float]
"""When the work began and ended, by the monotonic clock, which the processes of a machine share; in seconds."""


class Task(NamedTuple):
    """The work of all processes together."""

    client: str
    operations: int
    step: int
    """Operations in one call or pipeline."""
    value_bytes: int
    coroutines: int
    """Coroutines of a process, each with one operation in flight."""

    def shared(self, processes: int) -> Task:
        """Return the part of the task for one process: puts and gets in pairs."""
        return self._replace(operations=max(2, self.operations // processes // 2 * 2))


def _check(same: bool) -> None:
    if not same:
        raise AssertionError("a get returned a wrong value")


def _items(task: Task, first: int, count: int) -> list[tuple[str, bytes]]:
    return [(key_of(number), value_of(number, task.value_bytes)) for number in range(first, first + count)]


def one(store_client: StoreClient, task: Task, first: int, ready: Ready) -> Ran:
    """Alternate puts and gets of the same key, one at a time."""
    put, get = store_client.put, store_client.get
    items = _items(task, first, task.operations // 2)
    for key, value in items[:WARM_OPERATIONS]:
        put(key, value)
        _check(get(key) == value)
    ready()
    began_s = time.monotonic()
    for key, value in items:
        put(key, value)
        _check(get(key) == value)
    return began_s, time.monotonic()


def gets(store_client: StoreClient, task: Task, first: int, ready: Ready) -> Ran:
    """Make single gets. All keys have the same value, because the echo server has only one."""
    keys, value = [key_of(number) for number in range(first, first + WARM_OPERATIONS)], value_of(0, task.value_bytes)
    get = store_client.get
    store_client.put_batch(dict.fromkeys(keys, value))
    for key in keys:
        _check(get(key) == value)
    ready()
    began_s = time.monotonic()
    for number in range(task.operations):
        _check(get(keys[number % WARM_OPERATIONS]) == value)
    return began_s, time.monotonic()


def puts(store_client: StoreClient, task: Task, first: int, ready: Ready) -> Ran:
    """Make single puts, and check the values afterwards."""
    put = store_client.put
    items = _items(task, first, task.operations)
    for key, value in items[:WARM_OPERATIONS]:
        put(key, value)
    ready()
    began_s = time.monotonic()
    for key, value in items:
        put(key, value)
    ended_s = time.monotonic()
    _check(store_client.get_batch([key for key, _ in items]) == [value for _, value in items])
    return began_s, ended_s


def _batches(task: Task, first: int, size: int) -> list[dict[str, bytes]]:
    end = first + task.operations // 2
    return [
        {key_of(number): value_of(number, task.value_bytes) for number in range(start, min(start + size, end))}
        for start in range(first, end, size)
    ]


def batched(store_client: StoreClient, task: Task, first: int, ready: Ready) -> Ran:
    """Alternate between putting and getting `step` keys per call."""
    batches = _batches(task, first, task.step)
    store_client.put_batch(batches[0])
    _check(store_client.get_batch(list(batches[0])) == list(batches[0].values()))
    ready()
    began_s = time.monotonic()
    answers = []
    for batch in batches:
        store_client.put_batch(batch)
        answers.append(store_client.get_batch(list(batch)))
    ended_s = time.monotonic()
    for batch, found in zip(batches, answers, strict=True):
        _check(found == list(batch.values()))
    return began_s, ended_s


def pipelined(store_client: StoreClient, task: Task, first: int, ready: Ready) -> Ran:
    """Run pipelines of `step` alternating puts and gets. Each reads what the previous pipeline wrote."""
    batches = _batches(task, first, max(1, task.step // 2))
    asked = [list(batch)[: len(next_)] for batch, next_ in zip([batches[0], *batches], batches, strict=False)]
    store_client.put_batch(batches[0])
    store_client.mixed_batch(batches[0], asked[0])
    ready()
    began_s = time.monotonic()
    answers = [store_client.mixed_batch(batch, keys) for batch, keys in zip(batches, asked, strict=True)]
    ended_s = time.monotonic()
    for keys, found, batch in zip(asked, answers, [batches[0], *batches], strict=False):
        _check(found == [batch[key] for key in keys])
    return began_s, ended_s


def coroutines(store_client: StoreClient, task: Task, first: int, ready: Ready) -> Ran:
    """Alternate puts and gets from coroutines that share a client, each with one operation in flight."""
    return asyncio.run(_coroutines(store_client, task, first, ready, clients=1))


def many(store_client: StoreClient, task: Task, first: int, ready: Ready) -> Ran:
    """Do the same as `coroutines`, with one client each. zkv's clients in one event loop still share a connection."""
    return asyncio.run(_coroutines(store_client, task, first, ready, clients=task.coroutines))


async def _coroutines(store_client: StoreClient, task: Task, first: int, ready: Ready, *, clients: int) -> Ran:
    async with AsyncExitStack() as stack:
        connections = task.coroutines // clients
        opened = [await stack.enter_async_context(store_client.asynchronous(connections)) for _ in range(clients)]
        each = max(1, task.operations // 2 // task.coroutines)
        items = [_items(task, first + each * worker, each) for worker in range(task.coroutines)]

        async def all_of(count: int) -> None:
            await asyncio.gather(*(_pairs(opened[at % clients], mine[:count]) for at, mine in enumerate(items)))

        await all_of(max(1, min(each, WARM_OPERATIONS // 10)))
        ready()
        began_s = time.monotonic()
        await all_of(each)
        return began_s, time.monotonic()


async def _pairs(client: Awaited, items: list[tuple[str, bytes]]) -> None:
    put, get = client
    for key, value in items:
        await put(key, value)
        _check(await get(key) == value)


def _large(first: int) -> list[tuple[str, bytes]]:
    return [(key_of(number), value_of(number, LARGE_BYTES)) for number in range(first, first + LARGE_KEYS)]


def large_puts(store_client: StoreClient, task: Task, first: int, ready: Ready) -> Ran:
    """Make single puts of 1 MB, and check the values afterwards."""
    items, put = _large(first), store_client.put
    for key, value in LARGE_WARM * items:
        put(key, value)
    ready()
    began_s = time.monotonic()
    for number in range(task.operations):
        put(*items[number % LARGE_KEYS])
    ended_s = time.monotonic()
    for key, value in items:
        _check(store_client.get(key) == value)
    return began_s, ended_s


def large_gets(store_client: StoreClient, task: Task, first: int, ready: Ready) -> Ran:
    """Make single gets of 1 MB. The time for checking them is not counted."""
    items, get = _large(first), store_client.get
    for key, value in LARGE_WARM * items:
        store_client.put(key, value)
        _check(get(key) == value)
    ready()
    began_s = time.monotonic()
    comparing_s = 0.0
    for number in range(task.operations):
        key, value = items[number % LARGE_KEYS]
        found = get(key)
        then_s = time.monotonic()
        _check(found == value)
        comparing_s += time.monotonic() - then_s
    return began_s, time.monotonic() - comparing_s


WORK: Final[dict[str, Callable[[StoreClient, Task, int, Ready], Ran]]] = {
    ONE: one,
    PIPELINED: pipelined,
    BATCHED: batched,
    ASYNCIO: coroutines,
    GETS: gets,
    PUTS: puts,
    MANY: many,
    LARGE_PUTS: large_puts,
    LARGE_GETS: large_gets,
}


def done(task: Task, processes: int) -> int:
    """Return how many operations this many processes really do for a task: each does the same number."""
    each = task.shared(processes)
    if task.client in (ASYNCIO, MANY):
        return processes * 2 * task.coroutines * max(1, each.operations // 2 // task.coroutines)
    return processes * each.operations


class ClientPool(Open):
    """A context manager: client processes of one peer, which do tasks."""

    def __init__(self, peer: Peer, address: Any, processes: int) -> None:
        self._tasks = 0
        with ExitStack() as stack:
            members = (running(_work, peer.store_client, address, number) for number in range(processes))
            self._ends = [stack.enter_context(member) for member in members]
            for end in self._ends:
                answer(end)
            self._stack = stack.pop_all()

    def ops_per_s(self, task: Task, processes: int) -> float:
        """Do a task with this many of the processes. Return operations per second. Raises RuntimeError if a client
        fails."""
        ends = self._ends[:processes]
        self._tasks += 1
        for end in ends:
            end.send((task.shared(processes), self._tasks))
        for end in ends:
            answer(end, JOB_S)  # ready
        for end in ends:
            end.send("go")
        ran: list[Ran] = [answer(end, JOB_S) for end in ends]
        return done(task, processes) / (max(ended for _, ended in ran) - min(began for began, _ in ran))


def _work(end: Connection, open_store_client: Callable[[Any], StoreClient], address: Any, number: int) -> None:
    """Receive tasks and send the start and finish time of each. Runs in a client process."""

    def ready() -> None:
        gc.collect()
        gc.freeze()  # the collector must not traverse what was prepared
        end.send(None)
        end.recv()

    with open_store_client(address) as store_client:
        end.send("ready")
        while True:
            task, turn = end.recv()
            first = SHARE * (number + 1) + SHARE // 1000 * turn
            end.send(WORK[task.client](store_client, task, first, ready))
            gc.unfreeze()
