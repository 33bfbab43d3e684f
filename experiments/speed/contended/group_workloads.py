"""The workloads of consumer groups, for zkv's own clients and for redis-py.

All turns on a store read the same stream. Each turn has new groups, which begin at its start.
"""

from __future__ import annotations

from functools import cache, partial
from typing import Any, Final

from experiments.speed.contended.redis_workloads import Link, own_values
from experiments.speed.contended.workload import JOBS_AT_ONCE, Calls, NoJobLeft, Workload, own_keys, result
from experiments.speed.contended.zkv_workloads import transact
from zkv import Client

STREAM: Final = "entries"
ENTRIES: Final = 50_000
VALUE: Final = b"x" * 100
GROUPS: Final = 3
"""How many groups share the callers that complete their entries in transactions."""
BATCHES: Final = {"batches": 100, "single": 1}
"""Name of a workload -> the number of entries in each call."""
TRANSACTIONS: Final = "transactions"


def names_of(prefix: str) -> list[str]:
    """Return the names of a turn's groups. The workloads without transactions use only the first."""
    return [f"{prefix}group{number}" for number in range(GROUPS)]


# --- zkv --------------------------------------------------------------------------------------------------------------


@cache
def group_of(kv: Any, name: str) -> Any:
    """Return the object that all workers of a client share. Making one takes a request."""
    return kv.stream(STREAM).group(name, from_start=True)


def prepare(kv: Client, prefix: str) -> None:
    stream = kv.stream(STREAM)
    stream.add_many([VALUE] * (ENTRIES - stream.length()))
    for name in names_of(prefix):
        group_of(kv, name)


async def take(group: Any, most: int) -> list[Any]:
    jobs: list[Any] = await result(group.take_many(most, timeout_s=0))
    if not [job.value for job in jobs]:  # decodes the values, as redis-py parses its reply
        raise NoJobLeft
    return jobs


async def handle(most: int, kv: Any, prefix: str, number: int) -> None:
    group = group_of(kv, names_of(prefix)[0])
    await result(group.done(*await take(group, most)))


async def complete(tx: Any, key: str, name: str, job: Any) -> None:
    await result(tx.put(key, f"{name} {job.id}"))
    await result(tx.stream(STREAM).group(name).done(job))


async def handle_in_transaction(kv: Any, prefix: str, number: int) -> None:
    name = names_of(prefix)[number % GROUPS]
    (job,) = await take(group_of(kv, name), 1)
    await transact(complete, kv, f"{prefix}{number}", name, job)


def handled(kv: Client, prefix: str) -> int:
    counts = [group_of(kv, name).counts() for name in names_of(prefix)]
    return sum(ENTRIES - its["ready"] - its["taken"] for its in counts)


def are_batches_done(most: int, kv: Client, prefix: str, calls: Calls) -> bool:
    batches, rest = divmod(handled(kv, prefix), most)
    return calls.explain(batches) and not rest


def is_each_entry_done_once(kv: Client, prefix: str, calls: Calls) -> bool:
    done = [value for value in kv.mget(own_keys(prefix, calls)) if value is not None]
    return calls.explain(len(done), len(set(done)), handled(kv, prefix))


ZKV: Final = {
    **{
        name: Workload(partial(handle, most), partial(are_batches_done, most), prepare=prepare)
        for name, most in BATCHES.items()
    },
    TRANSACTIONS: Workload(handle_in_transaction, is_each_entry_done_once, prepare=prepare),
}


# --- redis-py ---------------------------------------------------------------------------------------------------------


def prepare_redis(link: Link, prefix: str) -> None:
    while missing := ENTRIES - link.client.xlen(STREAM):
        pipeline = link.client.pipeline(transaction=False)
        for _ in range(min(missing, JOBS_AT_ONCE)):
            pipeline.xadd(STREAM, {"value": VALUE})
        pipeline.execute()
    for name in names_of(prefix):
        link.client.xgroup_create(STREAM, name, "0")


async def read_ids(link: Link, name: str, most: int) -> list[bytes]:
    streams, *_ = await link.write(("XREADGROUP", "GROUP", name, "worker", "COUNT", most, "STREAMS", STREAM, ">"))
    if not streams:
        raise NoJobLeft
    return [entry_id for entry_id, _ in streams[0][1]]


async def handle_in_redis(most: int, link: Link, prefix: str, number: int) -> None:
    name = names_of(prefix)[0]
    await link.write(("XACK", STREAM, name, *await read_ids(link, name, most)))


async def handle_in_multi(link: Link, prefix: str, number: int) -> None:
    name = names_of(prefix)[number % GROUPS]
    (entry_id,) = await read_ids(link, name, 1)
    await link.transact(("SET", f"{prefix}{number}", f"{name} {entry_id.decode()}"), ("XACK", STREAM, name, entry_id))


def acknowledged(link: Link, prefix: str) -> int:
    groups = [group for group in link.client.xinfo_groups(STREAM) if group["name"].decode() in names_of(prefix)]
    return sum((group["entries-read"] or 0) - group["pending"] for group in groups)


def are_batches_acknowledged(most: int, link: Link, prefix: str, calls: Calls) -> bool:
    batches, rest = divmod(acknowledged(link, prefix), most)
    return calls.explain(batches) and not rest


def is_each_entry_acknowledged_once(link: Link, prefix: str, calls: Calls) -> bool:
    done = own_values(link, prefix, calls)
    return calls.explain(len(done), len(set(done)), acknowledged(link, prefix))


REDIS: Final = {
    **{
        name: Workload(partial(handle_in_redis, most), partial(are_batches_acknowledged, most), prepare=prepare_redis)
        for name, most in BATCHES.items()
    },
    TRANSACTIONS: Workload(handle_in_multi, is_each_entry_acknowledged_once, prepare=prepare_redis),
}
