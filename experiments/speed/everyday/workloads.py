"""The data of the everyday calls, and each call for zkv and for Redis. Some are defined for etcd too.

A call receives a client and its own number, and works with both blocking and asyncio clients. If it has several steps,
it is a generator: it yields what each method of the client returns, and is sent the result.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from functools import cache, partial
from itertools import chain
from types import GeneratorType
from typing import Any, Final, NamedTuple

from zkv import AsyncClient, Client
from zkv.core.shardmap import shard_of

VALUE: Final = b"x" * 100
SIZE: Final = 1000
"""The number of keys, of pairs of accounts, and of items in each collection."""
KEYS: Final = [f"key:{number}" for number in range(SIZE)]
ITEMS: Final[dict[Any, bytes]] = dict.fromkeys(KEYS, VALUE)
RARE_KEYS: Final = [f"rare:{number}" for number in range(10)]
OTHER_KEYS: Final = 16_000
"""These bring the number of keys to about 20,000."""
HASHES: Final = [f"user:{number}" for number in range(10)]
ENTRIES: Final = 100
CALLS_PER_WRITE: Final = 20
SHARDS: Final = 1024
"""The shards of a cluster that has many."""
TRANSFER: Final = "redis.call('DECR', KEYS[1]) return redis.call('INCR', KEYS[2])"

Call = Callable[[Any, int], Any]
Steps = Generator[Any, Any, Any]


class Workload(NamedTuple):
    """A call on zkv, and the commands that do the same on Redis."""

    zkv: Call
    redis: Call
    uses_gateway: bool = False
    is_concurrent: bool = True


def finish(steps: Any) -> Any:
    """Return the result of a call on a blocking client."""
    if not isinstance(steps, GeneratorType):
        return steps
    result = None
    try:
        while True:
            result = steps.send(result)
    except StopIteration as end:
        return result if end.value is None else end.value


async def finish_async(steps: Any) -> Any:
    """Return the result of a call on an asyncio client."""
    if not isinstance(steps, GeneratorType):
        return await steps
    result = None
    try:
        while True:
            result = await steps.send(result)
    except StopIteration as end:
        return result if end.value is None else end.value


def key(number: int) -> str:
    return KEYS[number % SIZE]


def several_keys(number: int, count: int, missing: int = 0) -> list[str]:
    """Return the keys of a call, of which the last `missing` do not exist."""
    first = count * number % SIZE
    return KEYS[first : first + count - missing] + [f"missing:{number}:{place}" for place in range(missing)]


BATCHES: Final = [dict.fromkeys(several_keys(number, 100), VALUE) for number in range(SIZE // 100)]


def _in_two_shards(number: int) -> tuple[str, str]:
    """Return two accounts that are in different shards if the cluster has many."""
    source, target = f"source:{number}", f"target:{number}"
    while shard_of(source, SHARDS) == shard_of(target, SHARDS):
        target += "+"
    return source, target


ACCOUNTS: Final = [_in_two_shards(number) for number in range(SIZE)]


def _plain_keys() -> dict[Any, Any]:
    counters = [*(f"visits:{number}" for number in range(SIZE)), *(name for pair in ACCOUNTS for name in pair)]
    others = [*RARE_KEYS, *(f"other:{number}" for number in range(OTHER_KEYS))]
    return ITEMS | dict.fromkeys(counters, 0) | dict.fromkeys(others, VALUE)


# --- zkv --------------------------------------------------------------------------------------------------------------


def fill(kv: Client) -> None:
    kv.mput(_plain_keys())
    kv.hash("hash").update(ITEMS)
    kv.sorted_set("scores").update(dict.fromkeys(KEYS, 0))


def _put(kv: Any, number: int) -> Any:
    return kv.put(key(number), VALUE)


def _mput_100(kv: Any, number: int) -> Any:
    return kv.mput(BATCHES[number % len(BATCHES)])


def transact(kv: Any, function: Callable[..., Steps], *arguments: Any) -> Any:
    """Run the steps of `function` in a transaction of either client."""

    async def run_async(tx: Any) -> Any:
        return await finish_async(function(tx, *arguments))

    return kv.transact(run_async if isinstance(kv, AsyncClient) else lambda tx: finish(function(tx, *arguments)))


def _transfer(tx: Any, source: Any, target: Any) -> Steps:
    balances = yield tx.mget([source, target], 0)
    yield tx.put(source, balances[0] - 1)
    yield tx.put(target, balances[1] + 1)


def _count(tx: Any, number: int) -> Steps:
    yield tx.put(key(number), VALUE)
    yield tx.incr("total")


def _limit_rate(kv: Any, number: int) -> Any:
    pipeline, name = kv.pipeline(), f"visits:{number % SIZE}"
    pipeline.incr(name)
    pipeline.touch(name, 3600)
    return pipeline.execute()


def _run_job(kv: Any, _: int) -> Steps:
    jobs = kv.queue("jobs")
    yield jobs.put(VALUE)
    yield jobs.done((yield jobs.take(timeout_s=kv.timeout_s)))


def _handle_entries(kv: Client, _: int) -> None:
    stream = kv.stream("events")
    stream.add_many([VALUE] * ENTRIES)
    group = _group_of(kv)
    jobs = group.take_many(ENTRIES, timeout_s=kv.timeout_s)
    _expect([job.value for job in jobs], [VALUE] * ENTRIES)
    group.done(*jobs)
    stream.trim(0)


@cache
def _group_of(kv: Client) -> Any:
    """Return the consumer group. Making the object takes a request."""
    return kv.stream("events").group("workers", from_start=True)


def _expect(found: object, expected: object) -> None:
    if found != expected:
        raise RuntimeError(f"a store returned {found!r:.200} instead of {expected!r:.200}")


# --- Redis ------------------------------------------------------------------------------------------------------------


def fill_redis(link: Any) -> None:
    link.mset(_plain_keys())
    link.hset("hash", mapping=ITEMS)
    link.zadd("scores", dict.fromkeys(KEYS, 0))
    link.xgroup_create("events", "workers", "0", mkstream=True)
    fill_hashes(link)


def fill_hashes(link: Any) -> None:
    for name in HASHES:
        link.hset(name, "name", VALUE)


def _write(link: Any, *commands: tuple[Any, ...]) -> Any:
    """Send commands, and wait in the same round trip until both replicas have their writes."""
    pipeline = link.pipeline(transaction=False)
    pipeline.response_callbacks = {}  # they cannot parse the reply QUEUED
    for command in commands:
        pipeline.execute_command(*command)
    return pipeline.execute_command("WAIT", 2, 0).execute()


def _run_redis_job(link: Any, _: int) -> Steps:
    yield _write(link, ("RPUSH", "jobs", VALUE))
    job, _ = yield _write(link, ("LMOVE", "jobs", "taken", "LEFT", "RIGHT"))
    yield _write(link, ("LREM", "taken", 1, job))


def _handle_redis_entries(link: Any, _: int) -> None:
    *ids, _ = _write(link, *[("XADD", "events", "*", "value", VALUE)] * ENTRIES)
    _write(link, ("XREADGROUP", "GROUP", "workers", "worker", "COUNT", ENTRIES, "STREAMS", "events", ">"))
    _expect(_write(link, ("XACK", "events", "workers", *ids))[0], ENTRIES)
    _write(link, ("XTRIM", "events", "MAXLEN", 0))


def _get(client: Any, number: int) -> Any:
    return client.get(key(number))


def _set(link: Any, number: int) -> Any:
    return _write(link, ("SET", key(number), VALUE))


def _mset_100(link: Any, number: int) -> Any:
    return _write(link, ("MSET", *chain.from_iterable(BATCHES[number % len(BATCHES)].items())))


def _redis_transfer(link: Any, number: int) -> Any:
    return _write(link, ("EVAL", TRANSFER, 2, *ACCOUNTS[number % SIZE]))


def _gateway_set(link: Any, number: int) -> Any:
    return link.set(key(number), VALUE)


def _gateway_set_100(link: Any, number: int) -> Any:
    pipeline = link.pipeline(transaction=False)
    pipeline.response_callbacks = {}  # as in `_write`
    for name, value in BATCHES[number % len(BATCHES)].items():
        pipeline.execute_command("SET", name, value)
    return pipeline.execute()


def _set_100(link: Any, number: int) -> Any:
    return _write(link, *(("SET", name, value) for name, value in BATCHES[number % len(BATCHES)].items()))


# --- reads of several keys, which check their results -----------------------------------------------------------------


def _mget_5(client: Any, number: int, missing: int = 0) -> Steps:
    values = yield client.mget(several_keys(number, 5, missing))
    _expect(values, [VALUE] * (5 - missing) + [None] * missing)


def _get_100(link: Any, number: int, missing: int = 0) -> Steps:
    pipeline = link.pipeline(transaction=False)
    for name in several_keys(number, 100, missing):
        pipeline.get(name)
    _expect((yield pipeline.execute()), [VALUE] * (100 - missing) + [None] * missing)


def _hget_10(link: Any, _: int) -> Steps:
    pipeline = link.pipeline(transaction=False)
    for name in HASHES:
        pipeline.hget(name, "name")
    _expect((yield pipeline.execute()), [VALUE] * len(HASHES))


def _mix(write: Call, client: Any, number: int) -> Any:
    """Read five keys, or now and then write one of those that the next call reads."""
    if number % CALLS_PER_WRITE:
        return _mget_5(client, number)
    return write(client, 5 * (number + 1))


_mget_5_with_miss: Final = partial(_mget_5, missing=1)
_get_100_with_miss: Final = partial(_get_100, missing=1)
_redis_mix: Final = partial(_mix, _set)

WORKLOADS: Final = {
    "search": Workload(
        lambda kv, _: _expect(sorted(kv.keys("rare:")), RARE_KEYS),
        lambda link, _: _expect(sorted({name.decode() for name in link.scan_iter("rare:*", 1000)}), RARE_KEYS),
        is_concurrent=False,
    ),
    "get": Workload(_get, _get),
    "put": Workload(_put, _set),
    "mget-5": Workload(_mget_5, _mget_5),
    "mget-5-miss": Workload(_mget_5_with_miss, _mget_5_with_miss),
    "mget-5-mix": Workload(partial(_mix, _put), _redis_mix),
    "mget-1000": Workload(lambda kv, _: kv.mget(KEYS), lambda link, _: link.mget(KEYS)),
    "mput-100": Workload(_mput_100, _mset_100),
    "mput-1000": Workload(
        lambda kv, _: kv.mput(ITEMS), lambda link, _: _write(link, ("MSET", *chain.from_iterable(ITEMS.items())))
    ),
    "pipeline": Workload(
        _limit_rate,
        lambda link, n: _write(link, ("INCR", f"visits:{n % SIZE}"), ("EXPIRE", f"visits:{n % SIZE}", 3600)),
    ),
    "hash-get": Workload(lambda kv, n: kv.hash("hash").get(key(n)), lambda link, n: link.hget("hash", key(n))),
    "sorted-incr": Workload(
        lambda kv, n: kv.sorted_set("scores").incr(key(n)),
        lambda link, n: _write(link, ("ZINCRBY", "scores", 1, key(n))),
    ),
    "job": Workload(_run_job, _run_redis_job),
    "group": Workload(_handle_entries, _handle_redis_entries, is_concurrent=False),
    "transfer": Workload(lambda kv, n: transact(kv, _transfer, *ACCOUNTS[n % SIZE]), _redis_transfer),
    "counter": Workload(
        lambda kv, n: transact(kv, _count, n),
        lambda link, n: _write(link, ("MULTI",), ("SET", key(n), VALUE), ("INCR", "total"), ("EXEC",)),
    ),
    "gateway-get": Workload(_get, _get, uses_gateway=True),
    "gateway-set": Workload(_gateway_set, _set, uses_gateway=True),
    "gateway-set-100": Workload(_gateway_set_100, _set_100, uses_gateway=True),
    "gateway-mget-5": Workload(_mget_5, _mget_5, uses_gateway=True),
    "gateway-mget-5-miss": Workload(_mget_5_with_miss, _mget_5_with_miss, uses_gateway=True),
    "gateway-mget-5-mix": Workload(partial(_mix, _gateway_set), _redis_mix, uses_gateway=True),
    "gateway-get-100": Workload(_get_100, _get_100, uses_gateway=True),
    "gateway-get-100-miss": Workload(_get_100_with_miss, _get_100_with_miss, uses_gateway=True),
    "gateway-hget-10": Workload(_hget_10, _hget_10, uses_gateway=True),
}
"""The search comes first, before other calls have added keys."""
COMPARED: Final = ("get", "put", "mput-100", "transfer", "job")
"""The calls that peers.py measures. calls.py measures the others."""
ETCD_CALLS: Final[dict[str, Call]] = {
    "get": _get,
    "put": _put,
    "mput-100": _mput_100,
    "transfer": lambda etcd, n: etcd.transfer(*ACCOUNTS[n % SIZE]),
}
