"""Everyday operations need as many function calls and messages as `tests/golden/call_costs.csv` records.

The real `AsyncClient` calls three simulated nodes with three replicas, so the counts do not depend on the machine.
`--update-golden` rewrites the table. A gain must be recorded too, so that it cannot be lost again unnoticed.
"""

import asyncio
import csv
import os
import sys
from collections import Counter

import pytest

from tests.sim.quiet_programs import SETTINGS, QuietPrograms
from tests.simulator.hosts.host import Host
from tests.simulator.processes import NodeProcess
from tests.support.hosts import on_host
from tests.support.wording import GOLDEN, UPDATE
from zkv.core.protocol import wire

pytestmark = pytest.mark.essential

TABLE = GOLDEN / "call_costs.csv"
COLUMNS = ("client_calls", "node_calls", "direct_requests", "other_requests", "batches")
TOLERANCE = 0.05
ROUNDS = 9
"""The first creates the keys. The least count of the others leaves out the timers that happen to run."""
KEYS = [f"key{number}" for number in range(200)]


async def limit_rate(kv):
    async with kv.pipeline() as pipeline:
        pipeline.incr("visits")
        pipeline.touch("visits", 600)


async def run_job(kv):
    queue = kv.queue("jobs")
    await queue.put(1)
    await queue.done(await queue.take())


async def push_and_pop(kv):
    await kv.deque("recent").append(1)
    await kv.deque("recent").popleft()


async def hold_lock(kv):
    async with kv.lock("report"):
        pass


async def copy(tx, source, target):
    await tx.put(target, await tx.get(source))


async def count_order(tx):
    await tx.put("order", 1)
    await tx.incr("total")


async def put_forty(tx):
    for key in KEYS[:40]:
        await tx.put(key, 1)


OPERATIONS = {
    "get": lambda kv: kv.get("key0"),
    "put": lambda kv: kv.put("key0", 1),
    "get by 4 tasks": lambda kv: asyncio.gather(*map(kv.get, KEYS[:4])),
    "mget of 5": lambda kv: kv.mget(KEYS[:5]),
    "mget of 200": lambda kv: kv.mget(KEYS),
    "mput of 200": lambda kv: kv.mput(dict.fromkeys(KEYS, 1)),
    "incr and touch": limit_rate,
    "update": lambda kv: kv.update("key0", lambda value: value + 1),
    "sorted set incr": lambda kv: kv.sorted_set("scores").incr("ada", 1),
    "push and pop": push_and_pop,
    "job": run_job,
    "lock": hold_lock,
    "transaction in one shard": lambda kv: kv.transact(copy, "key0", "key0"),
    "transaction in two shards": lambda kv: kv.transact(count_order),
    "transaction of 40 puts": lambda kv: kv.transact(put_forty),
}


def module_of(frame):
    return frame.f_globals.get("__name__", "")


class Meter:
    """Counts the messages of a cluster, and the calls of zkv's functions except those that the simulator makes."""

    def __init__(self, sim):
        self.counts = Counter()
        self._step, sim.step_process = sim.step_process, self._count_step
        sim.interceptor = self._count_frame

    def _count_frame(self, kind, sender, receiver, message):
        if kind == wire.REQUEST:
            self.counts["other_requests" if message[0] == sender.pid.encode() else "direct_requests"] += 1
        self.counts["batches"] += kind == wire.BATCH

    def _count_step(self, process):
        self._column = {Host: "client_calls", NodeProcess: "node_calls"}.get(type(process))
        self._in_check = [False]
        sys.setprofile(self._count_call)
        try:
            self._step(process)
        finally:
            sys.setprofile(None)

    def _count_call(self, frame, event, argument):
        if event == "return":
            self._in_check.pop()
        elif event == "call":
            name, module, caller = frame.f_code.co_name, module_of(frame), frame.f_back
            is_product = module.startswith("zkv.") and not module.startswith("tests.simulator")
            # The simulator's subclasses pass the real work on to the method of the same name, or to `execute`.
            is_passed_on = name in ("execute", caller.f_code.co_name)
            is_check = is_product and module_of(caller).startswith("tests.simulator") and not is_passed_on
            self._in_check.append(is_check or self._in_check[-1])
            if is_product and not self._in_check[-1] and name.isidentifier():  # Python 3.12 inlines comprehensions
                self.counts[self._column] += 1


async def measure(meter, kv, operation):
    rounds = []
    for _ in range(ROUNDS):
        meter.counts = Counter()
        await operation(kv)
        await asyncio.sleep(0.005)  # the nodes finish a transaction after its reply
        rounds.append(meter.counts)
    return [min(counts[column] for counts in rounds[1:]) for column in COLUMNS]


@on_host(QuietPrograms, SETTINGS, _namespace="recipes", timeout_s=3.0)
async def test_operations_cost_what_the_table_records(part, monkeypatch):
    monkeypatch.setattr("tests.simulator.processes.STEP_DELAY_MS", (0.01, 0.01))
    monkeypatch.setattr("tests.simulator.faults.forged_frames.STEP_INTERVAL", 10**9)
    await part.kv.mput(dict.fromkeys(KEYS, 1))
    await asyncio.sleep(0.5)  # the direct connections are opened
    meter = Meter(part.sim)
    found = {name: await measure(meter, part.kv, operation) for name, operation in OPERATIONS.items()}
    if os.environ.get(UPDATE):
        with TABLE.open("w", newline="") as file:
            rows = [(name, *counts) for name, counts in found.items()]
            csv.writer(file, lineterminator="\n").writerows([("operation", *COLUMNS), *rows])
    _, *rows = csv.reader(TABLE.read_text().splitlines())
    assert found == {name: pytest.approx(list(map(int, counts)), rel=TOLERANCE) for name, *counts in rows}


ITEMS = range(500)
LOADS = {
    "hash": lambda kv: kv.hash("large").update(dict.fromkeys(ITEMS, 1)),
    "set": lambda kv: kv.set("large").update(ITEMS),
    "sorted set": lambda kv: kv.sorted_set("large").update(dict.fromkeys(ITEMS, 1)),
    "queue": lambda kv: kv.queue("large").put_many(ITEMS),
    "stream": lambda kv: kv.stream("large").add_many(ITEMS),
    "small deques": lambda kv: asyncio.gather(*(kv.deque(key).extend(range(5)) for key in KEYS[:50])),
}


@pytest.mark.slow
@on_host(QuietPrograms, SETTINGS, _namespace="recipes", timeout_s=3.0)
async def test_writes_of_other_keys_cost_no_more_beside_many_watches_than_beside_few(part, monkeypatch):
    monkeypatch.setattr("tests.simulator.processes.STEP_DELAY_MS", (0.01, 0.01))
    monkeypatch.setattr("tests.simulator.faults.forged_frames.STEP_INTERVAL", 10**9)
    kv = part.kv
    meter = Meter(part.sim)
    polls = []

    async def node_calls_with_more_watches(count):
        prefixes = [f"room:{len(polls) + number}:" for number in range(count)]
        watches = await asyncio.gather(*(kv.watch(prefix).__aenter__() for prefix in prefixes))
        polls.extend(asyncio.create_task(watch.poll()) for watch in watches)
        await asyncio.sleep(0.5)  # until the nodes hold the polls
        costs = [await measure(meter, kv, OPERATIONS[name]) for name in ("put", "mput of 200")]
        return [cost[COLUMNS.index("node_calls")] for cost in costs]

    few = await node_calls_with_more_watches(10)
    many = await node_calls_with_more_watches(300)
    assert many == pytest.approx(few, rel=TOLERANCE)
    assert not any(poll.done() for poll in polls)
    for poll in polls:
        poll.cancel()


@on_host(QuietPrograms, SETTINGS, _namespace="recipes", timeout_s=3.0)
async def test_freeing_collections_needs_fewer_calls_than_loading_them(part, monkeypatch):
    monkeypatch.setattr("tests.simulator.faults.forged_frames.STEP_INTERVAL", 10**9)
    meter = Meter(part.sim)

    async def node_calls(work):
        meter.counts = Counter()
        await work
        await asyncio.sleep(2)  # until the tombstones of members are dropped
        return meter.counts["node_calls"]

    for kind, load in LOADS.items():
        loading, freeing = await node_calls(load(part.kv)), await node_calls(part.kv.flush(""))
        assert not any(node.core.state.storage.store.collections.members.count() for node in part.sim.nodes.values())
        assert freeing < loading, kind
