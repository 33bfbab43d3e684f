"""Client processes that share the operations of a task, and measure how many a second one peer does.

The processes are started once for a cluster. For each task some of them connect, warm up, and wait until all are ready;
then they begin together. The time counts from the first beginning to the last end. Every process has its own keys, so
it knows what each get must find, and checks it.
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
from experiments.speed.sides import Awaited, Face, Open
from tests.support.processes import answer, running

GETS: Final = "gets"
PUTS: Final = "puts"
MANY: Final = "many clients"
LARGE_GETS: Final = "large gets"
LARGE_PUTS: Final = "large puts"
LARGE_BYTES: Final = 1_000_000
LARGE_KEYS: Final = 8
LARGE_WARM: Final = 20
"""How often each value is put before the measurement. The kernel and, on a virtual machine, its host take time to
provide the first megabytes that a process needs: 4 to 5 ms each were measured, five times what the put takes. A zkv
node stops growing after 16 MiB, which it remembers for watches."""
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
    """What all processes together are to do."""

    client: str
    operations: int
    step: int
    """Operations in one call or pipeline."""
    value_bytes: int
    coroutines: int
    """Coroutines of a process, each with one operation under way."""

    def shared(self, processes: int) -> Task:
        """The part of the task for one process: puts and gets in pairs."""
        return self._replace(operations=max(2, self.operations // processes // 2 * 2))


def _check(same: bool) -> None:
    if not same:
        raise AssertionError("a value was not what had been put")


def _items(task: Task, first: int, count: int) -> list[tuple[str, bytes]]:
    return [(key_of(number), value_of(number, task.value_bytes)) for number in range(first, first + count)]


def one(face: Face, task: Task, first: int, ready: Ready) -> Ran:
    """A put, a get of the same key, a put, each when the one before has returned."""
    put, get = face.put, face.get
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


def gets(face: Face, task: Task, first: int, ready: Ready) -> Ran:
    """Gets, one at a time. All keys have the same value, because the echo process has only one."""
    keys, value = [key_of(number) for number in range(first, first + WARM_OPERATIONS)], value_of(0, task.value_bytes)
    get = face.get
    face.put_batch(dict.fromkeys(keys, value))
    for key in keys:
        _check(get(key) == value)
    ready()
    began_s = time.monotonic()
    for number in range(task.operations):
        _check(get(keys[number % WARM_OPERATIONS]) == value)
    return began_s, time.monotonic()


def puts(face: Face, task: Task, first: int, ready: Ready) -> Ran:
    """Puts, one at a time; the values are checked afterwards."""
    put = face.put
    items = _items(task, first, task.operations)
    for key, value in items[:WARM_OPERATIONS]:
        put(key, value)
    ready()
    began_s = time.monotonic()
    for key, value in items:
        put(key, value)
    ended_s = time.monotonic()
    _check(face.get_batch([key for key, _ in items]) == [value for _, value in items])
    return began_s, ended_s


def _batches(task: Task, first: int, size: int) -> list[dict[str, bytes]]:
    end = first + task.operations // 2
    return [
        {key_of(number): value_of(number, task.value_bytes) for number in range(start, min(start + size, end))}
        for start in range(first, end, size)
    ]


def batched(face: Face, task: Task, first: int, ready: Ready) -> Ran:
    """A call that puts `step` keys, one that gets them, and so on."""
    batches = _batches(task, first, task.step)
    face.put_batch(batches[0])
    _check(face.get_batch(list(batches[0])) == list(batches[0].values()))
    ready()
    began_s = time.monotonic()
    answers = []
    for batch in batches:
        face.put_batch(batch)
        answers.append(face.get_batch(list(batch)))
    ended_s = time.monotonic()
    for batch, found in zip(batches, answers, strict=True):
        _check(found == list(batch.values()))
    return began_s, ended_s


def pipelined(face: Face, task: Task, first: int, ready: Ready) -> Ran:
    """Pipelines of `step` operations, puts and gets in turn: each gets what the one before has put."""
    batches = _batches(task, first, max(1, task.step // 2))
    asked = [list(batch)[: len(next_)] for batch, next_ in zip([batches[0], *batches], batches, strict=False)]
    face.put_batch(batches[0])
    face.mixed_batch(batches[0], asked[0])
    ready()
    began_s = time.monotonic()
    answers = [face.mixed_batch(batch, keys) for batch, keys in zip(batches, asked, strict=True)]
    ended_s = time.monotonic()
    for keys, found, batch in zip(asked, answers, [batches[0], *batches], strict=False):
        _check(found == [batch[key] for key in keys])
    return began_s, ended_s


def coroutines(face: Face, task: Task, first: int, ready: Ready) -> Ran:
    """Coroutines that share a client, each with one operation under way: a put, a get of the same key."""
    return asyncio.run(_coroutines(face, task, first, ready, clients=1))


def many(face: Face, task: Task, first: int, ready: Ready) -> Ran:
    """The same, but each coroutine has a client of its own. (zkv's clients in one event loop share a connection even
    so.)"""
    return asyncio.run(_coroutines(face, task, first, ready, clients=task.coroutines))


async def _coroutines(face: Face, task: Task, first: int, ready: Ready, *, clients: int) -> Ran:
    async with AsyncExitStack() as stack:
        connections = task.coroutines // clients
        opened = [await stack.enter_async_context(face.asynchronous(connections)) for _ in range(clients)]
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


def large_puts(face: Face, task: Task, first: int, ready: Ready) -> Ran:
    """Puts of 1 MB, one at a time; the values are checked afterwards."""
    items, put = _large(first), face.put
    for key, value in LARGE_WARM * items:
        put(key, value)
    ready()
    began_s = time.monotonic()
    for number in range(task.operations):
        put(*items[number % LARGE_KEYS])
    ended_s = time.monotonic()
    for key, value in items:
        _check(face.get(key) == value)
    return began_s, ended_s


def large_gets(face: Face, task: Task, first: int, ready: Ready) -> Ran:
    """Gets of 1 MB, one at a time; the time for checking them does not count."""
    items, get = _large(first), face.get
    for key, value in LARGE_WARM * items:
        face.put(key, value)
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


WORK: Final[dict[str, Callable[[Face, Task, int, Ready], Ran]]] = {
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
    """How many operations this many processes really do for a task: each does the same number."""
    each = task.shared(processes)
    if task.client in (ASYNCIO, MANY):
        return processes * 2 * task.coroutines * max(1, each.operations // 2 // task.coroutines)
    return processes * each.operations


class Crew(Open):
    """A context manager: client processes of one peer, which do tasks."""

    def __init__(self, peer: Peer, address: Any, processes: int) -> None:
        self._tasks = 0
        with ExitStack() as stack:
            members = (running(_work, peer.face, address, number) for number in range(processes))
            self._ends = [stack.enter_context(member) for member in members]
            for end in self._ends:
                answer(end)
            self._stack = stack.pop_all()

    def ops_per_s(self, task: Task, processes: int) -> float:
        """Do a task with this many of the processes. Returns operations a second. Raises RuntimeError if a client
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


def _work(end: Connection, open_face: Callable[[Any], Face], address: Any, number: int) -> None:
    """A client process: it receives tasks, and sends when it began and ended each."""

    def ready() -> None:
        gc.collect()
        gc.freeze()  # the collector must not traverse what was prepared
        end.send(None)
        end.recv()

    with open_face(address) as face:
        end.send("ready")
        while True:
            task, turn = end.recv()
            first = SHARE * (number + 1) + SHARE // 1000 * turn
            end.send(WORK[task.client](face, task, first, ready))
            gc.unfreeze()
