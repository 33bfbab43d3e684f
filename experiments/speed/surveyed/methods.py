"""A case for each method of the Python clients, with the script that does the same work on Redis.

A call works with both the blocking and the asyncio client. If it has several steps, it is a generator, as in
experiments/speed/everyday/workloads.py.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final, NamedTuple

from experiments.speed.everyday.workloads import Steps, transact
from experiments.speed.surveyed.data import TTL_S, Inputs
from zkv import AsyncClient, Map

Call = Callable[[Any, Any], Any]
"""Receives the client or one of its objects, and the `Inputs` or the result of the case's preparation."""


class Case(NamedTuple):
    """A call of one or more methods."""

    name: str
    """The methods that it times, as in "Lock.acquire Lock.release", and then an optional remark after a comma."""
    call: Call
    script: str
    consumes: bool = False
    """Whether the data must be stored again before each call."""
    prepare: Call | None = None
    """Runs before each call, and is not timed."""
    prepare_script: str = ""
    is_blocking_only: bool = False


_LOCAL: Final = "it sends no request"
_HANDLE: Final = "it only makes an object, whose methods are timed"
EXCLUDED: Final = {
    **dict.fromkeys(("Client.deque", "Client.hash", "Client.set", "Client.sorted_set", "Client.stream"), _HANDLE),
    **dict.fromkeys(("Client.lock", "Client.pipeline", "Client.queue", "Stream.group", "Transaction.queue"), _HANDLE),
    **dict.fromkeys(("Client.locate", "Client.stats", "WorkQueue.key", "Follower.position", "Watch.position"), _LOCAL),
    **dict.fromkeys(("Lock.held", "Lock.token", "Lock.ttl_s", "Mirror.age_s", "Mirror.get", "Mirror.items"), _LOCAL),
    **dict.fromkeys(("Mirror.keys", "Mirror.values"), _LOCAL),
    "Client.close": "it ends the client",
    "Mirror.wait_for": "it waits for an event of a watch, which is timed",
}
"""The methods that are not timed, with the reasons."""


def _cases(owner: str, open_target: Callable[[Any], Any], *cases: Case) -> Iterator[Case]:
    """Yield cases whose calls receive an object of the client, and whose names lack its class."""

    def on_target(call: Call) -> Call:
        return lambda kv, given: call(open_target(kv), given)

    for case in cases:
        prepare = on_target(case.prepare) if case.prepare else None
        yield case._replace(name=f"{owner}.{case.name}", call=on_target(case.call), prepare=prepare)


def _listed(found: Any) -> Any:
    """Return the items of an iterator, or a coroutine that returns those of an asynchronous one."""

    async def collect() -> list[Any]:
        return [item async for item in found]

    return collect() if hasattr(found, "__aiter__") else list(found)


def _within(manager: Any, body: Callable[[Any], Steps]) -> Steps:
    """Run the steps of `body` in the block of a context manager of either kind."""
    is_async = hasattr(manager, "__aenter__")
    entered = yield manager.__aenter__() if is_async else manager.__enter__()
    yield from body(entered)
    yield manager.__aexit__(None, None, None) if is_async else manager.__exit__(None, None, None)


def _nothing(_: object) -> Steps:
    yield from ()


# --- keys -------------------------------------------------------------------------------------------------------------

_ON_ONE_KEY: Final = (
    Case("get", lambda kv, given: kv.get(given.key), "GET $key"),
    Case("entry", lambda kv, given: kv.entry(given.key), "GET $key; PTTL $key"),
    Case("exists", lambda kv, given: kv.exists(given.key), "EXISTS $key"),
    Case("kind", lambda kv, given: kv.kind(given.key), "TYPE $key"),
    Case("ttl", lambda kv, given: kv.ttl(given.key), "PTTL $key"),
    Case("version", lambda kv, given: kv.version(given.key), "EXISTS $key"),
    Case("put", lambda kv, given: kv.put(given.key, given.value), "SET $key $value"),
    Case("put, with a TTL", lambda kv, given: kv.put(given.key, given.value, ttl_s=TTL_S), "SET $key $value EX 3600"),
    Case("getset", lambda kv, given: kv.getset(given.key, given.value), "GETSET $key $value"),
    Case("append", lambda kv, given: kv.append(given.key, given.item), "APPEND $key $item"),
    Case("incr", lambda kv, given: kv.incr(given.counter), "INCR $counter"),
    Case("touch", lambda kv, given: kv.touch(given.key, TTL_S), "EXPIRE $key 3600"),
    Case("persist", lambda kv, given: kv.persist(given.key), "PERSIST $key", consumes=True),
    Case("delete", lambda kv, given: kv.delete(given.key), "DEL $key", consumes=True),
    Case("cas", lambda kv, given: kv.cas("new", given.value, version=0), "SET new $value NX", consumes=True),
)
"""The methods that clients, transactions and pipelines have in common."""
_ON_SEVERAL_KEYS: Final = (
    Case("mget", lambda kv, given: kv.mget(given.keys), "MGET $keys"),
    Case("range", lambda kv, _: kv.range(("rows",)), "HGETALL rows"),
)
_ON_COLLECTIONS: Final = (
    Case("hash", lambda kv, given: kv.hash("hash").put(given.key, given.item), "HSET hash $key $item"),
    Case("hash, get", lambda kv, given: kv.hash("hash").get("m000001"), "HGET hash m000001"),
    Case("deque", lambda kv, given: kv.deque("list").append(given.item), "RPUSH list $item"),
    Case("set", lambda kv, given: kv.set("set").add(given.key), "SADD set $key", consumes=True),
    Case("sorted_set", lambda kv, given: kv.sorted_set("zset").incr(given.key), "ZINCRBY zset 1 $key"),
    Case("stream", lambda kv, given: kv.stream("stream").add(given.item), "XADD stream * value $item"),
)
"""Transactions and pipelines have the collections of the client, so a typical method of each stands for the others."""


def _call_cached(kv: Any, given: Inputs) -> Any:
    def compute(size: int) -> bytes:
        return given.value

    async def compute_async(size: int) -> bytes:
        return given.value

    return kv.cached(TTL_S, name="cached")(compute_async if isinstance(kv, AsyncClient) else compute)(given.size)


def _watch_a_put(kv: Any, given: Inputs) -> Steps:
    def put_and_poll(watch: Any) -> Steps:
        yield kv.put(given.key, given.value)
        yield watch.poll(TTL_S)

    return _within(kv.watch(given.key), put_and_poll)


def _hold_lock(kv: Any, _: Inputs, *, renews: bool = False) -> Steps:
    lock = kv.lock("lock")
    yield lock.acquire()
    if renews:
        yield lock.renew()
    yield lock.release()


_TAKE_LOCK: Final = "SET lock holder NX PX 10000"
_OF_CLIENT: Final = (
    Case("mget, atomic", lambda kv, given: kv.mget(given.keys, atomic=True), "MGET $keys"),
    Case("mput", lambda kv, given: kv.mput(given.entries), "MSET $entries"),
    Case("mput, atomic", lambda kv, given: kv.mput(given.entries, atomic=True), "MSET $entries"),
    Case("mput, with a TTL", lambda kv, given: kv.mput(given.entries, ttl_s=TTL_S), "each SET $key $value EX 3600"),
    Case("mdelete", lambda kv, given: kv.mdelete(given.keys), "DEL $keys", consumes=True),
    Case("count", lambda kv, _: kv.count("key:"), "KEYS key:*"),
    Case("keys", lambda kv, _: kv.keys("key:"), "KEYS key:*"),
    Case("keys_page", lambda kv, _: kv.keys_page("key:"), "SCAN 0 MATCH key:* COUNT 1000"),
    Case("scan", lambda kv, _: _listed(kv.scan("key:")), "KEYS key:* | MGET $keys"),
    Case("flush", lambda kv, _: kv.flush("key:"), "KEYS key:* | DEL $keys", consumes=True),
    Case("ping", lambda kv, _: kv.ping(), "PING"),
    Case("update", lambda kv, given: kv.update(given.key, lambda _: given.value), "GET $key | SET $key $value"),
    Case("cached", _call_cached, "GET $key"),
    Case("wait", lambda kv, given: kv.wait(given.keys), "EXISTS $keys"),
    Case("wait_any", lambda kv, _: kv.wait_any([kv.deque("list"), kv.set("set")]), "EXISTS list set"),
    Case("wait_for_change", lambda kv, given: kv.wait_for_change(given.key, 0), "EXISTS $key"),
    Case(
        "ephemeral",
        lambda kv, given: _within(kv.ephemeral("alive", given.item), _nothing),
        "SET alive $item NX PX 10000 | DEL alive",
    ),
    Case("mirror Mirror.close", lambda kv, _: _within(kv.mirror("key:"), _nothing), "KEYS key:* | MGET $keys"),
    Case("watch Watch.poll Watch.close", _watch_a_put, "SUBSCRIBE news; UNSUBSCRIBE news | SET $key $value"),
)
_LOCKS: Final = (
    Case("Lock.acquire Lock.release", _hold_lock, f"{_TAKE_LOCK} | DEL lock"),
    Case("Lock.renew", partial(_hold_lock, renews=True), f"{_TAKE_LOCK} | PEXPIRE lock 10000 | DEL lock"),
)


# --- transactions and pipelines ---------------------------------------------------------------------------------------


def _in_transaction(case: Case) -> Case:
    def function(tx: Any, given: Any) -> Steps:
        yield case.call(tx, given)

    return case._replace(call=lambda kv, given: transact(kv, function, given), script=f"MULTI; {case.script}; EXEC")


def _in_pipeline(case: Case, *, atomic: bool = False) -> Case:
    def call(kv: Any, given: Inputs) -> Any:
        pipeline = kv.pipeline(atomic=atomic)
        for inputs in given.each:
            case.call(pipeline, inputs)
        return pipeline.execute()

    script = ";".join(f"each {command}" for command in case.script.split(";"))
    if atomic:
        return case._replace(name=f"Pipeline.{case.name}, atomic", call=call, script=f"MULTI; {script}; EXEC")
    return case._replace(name=f"Pipeline.{case.name}", call=call, script=script)


def _update_all(tx: Any, given: Inputs) -> Steps:
    values = yield tx.mget(given.keys)
    for key, value in zip(given.keys, values, strict=True):
        yield tx.put(key, value)


def _evaluate(tx: Any, given: Inputs) -> Steps:
    yield tx.hash("hash").put(given.member, given.item)
    tx.evaluate_writes()


def _expect_absent(kv: Any, given: Inputs) -> Any:
    pipeline = kv.pipeline(atomic=True)
    pipeline.expect("absent", 0)
    pipeline.put(given.key, given.value)
    return pipeline.execute()


_TOGETHER: Final = (
    Case(
        "Client.transact",
        lambda kv, given: transact(kv, _update_all, given),
        "WATCH $keys; MGET $keys | MULTI; each SET $key $value; EXEC",
    ),
    Case(
        "Transaction.evaluate_writes",
        lambda kv, given: transact(kv, _evaluate, given),
        "MULTI; HSET hash $member $item; EXEC",
    ),
    Case("Pipeline.expect Pipeline.execute", _expect_absent, "WATCH absent; MULTI; SET $key $value; EXEC"),
)


# --- collections ------------------------------------------------------------------------------------------------------


def _whole(view: Any) -> Any:
    """Return the items of a view of the blocking client. The asyncio client's method returns them itself."""
    return view if hasattr(view, "__await__") else _listed(view)


_HASH: Final = (
    Case("get", lambda fields, given: fields.get(given.member), "HGET hash $member"),
    Case("mget", lambda fields, given: fields.mget(given.members), "HMGET hash $members"),
    Case("contains", lambda fields, given: fields.contains(given.member), "HEXISTS hash $member"),
    Case("length", lambda fields, _: fields.length(), "HLEN hash"),
    Case("copy", lambda fields, _: fields.copy(), "HGETALL hash"),
    Case("items", lambda fields, _: _whole(fields.items()), "HGETALL hash"),
    Case("keys", lambda fields, _: _whole(fields.keys()), "HKEYS hash"),
    Case("values", lambda fields, _: _whole(fields.values()), "HVALS hash"),
    Case("page", lambda fields, _: fields.page(), "HSCAN hash 0 COUNT 1000"),
    Case("put", lambda fields, given: fields.put(given.member, given.item), "HSET hash $member $item"),
    Case("update", lambda fields, given: fields.update(given.items), "HSET hash $items"),
    Case("incr", lambda fields, _: fields.incr("visits"), "HINCRBY hash visits 1"),
    Case("setdefault", lambda fields, _: fields.setdefault("other", 1), "HSETNX hash other 1", consumes=True),
    Case("delete", lambda fields, given: fields.delete(*given.members), "HDEL hash $members", consumes=True),
    Case("pop", lambda fields, given: fields.pop(given.member), "HGET hash $member; HDEL hash $member", consumes=True),
    Case("popitem", lambda fields, _: fields.popitem(), "HRANDFIELD hash | HDEL hash $member", consumes=True),
    Case("clear", lambda fields, _: fields.clear(), "DEL hash", consumes=True),
)
_DEQUE: Final = (
    Case("get", lambda items, _: items.get(5), "LINDEX list 5"),
    Case("get, all", lambda items, _: items.get(slice(None)), "LRANGE list 0 -1"),
    Case("length", lambda items, _: items.length(), "LLEN list"),
    Case("count", lambda items, given: items.count(given.member), "LPOS list $member COUNT 0"),
    Case("index", lambda items, given: items.index(given.member), "LPOS list $member"),
    Case("append", lambda items, given: items.append(given.item), "RPUSH list $item"),
    Case("appendleft", lambda items, given: items.appendleft(given.item), "LPUSH list $item"),
    Case("put", lambda items, given: items.put(5, given.item), "LSET list 5 $item"),
    Case("insert", lambda items, given: items.insert(given.size // 2, given.item), "LINSERT list BEFORE $member $item"),
    Case("extend", lambda items, given: items.extend(given.values), "RPUSH list $values", consumes=True),
    Case("extendleft", lambda items, given: items.extendleft(given.values), "LPUSH list $values", consumes=True),
    Case("pop", lambda items, _: items.pop(), "RPOP list", consumes=True),
    Case("popleft", lambda items, _: items.popleft(), "LPOP list", consumes=True),
    Case("pop_many", lambda items, given: items.pop_many(given.size), "RPOP list $size", consumes=True),
    Case("popleft_many", lambda items, given: items.popleft_many(given.size), "LPOP list $size", consumes=True),
    Case("remove", lambda items, given: items.remove(given.member), "LREM list 1 $member", consumes=True),
    Case("discard", lambda items, given: items.discard(given.member), "LREM list 0 $member", consumes=True),
    Case("trim", lambda items, _: items.trim(1), "LTRIM list 1 -1", consumes=True),
    Case("clear", lambda items, _: items.clear(), "DEL list", consumes=True),
)
_SET: Final = (
    Case("contains", lambda members, given: members.contains(given.member), "SISMEMBER set $member"),
    Case("contains_many", lambda members, given: members.contains_many(given.members), "SMISMEMBER set $members"),
    Case(
        "isdisjoint",
        lambda members, given: members.isdisjoint(given.keys),
        "SMISMEMBER set $keys",
        is_blocking_only=True,
    ),
    Case("length", lambda members, _: members.length(), "SCARD set"),
    Case("copy", lambda members, _: members.copy(), "SMEMBERS set"),
    Case("page", lambda members, _: members.page(), "SSCAN set 0 COUNT 1000"),
    Case("add", lambda members, _: members.add("other"), "SADD set other", consumes=True),
    Case("update", lambda members, given: members.update(given.ids), "SADD set $ids", consumes=True),
    Case("remove", lambda members, given: members.remove(given.member), "SREM set $member", consumes=True),
    Case("discard", lambda members, given: members.discard(*given.members), "SREM set $members", consumes=True),
    Case("pop", lambda members, _: members.pop(), "SPOP set", consumes=True),
    Case("pop_many", lambda members, given: members.pop_many(given.size), "SPOP set $size", consumes=True),
    Case("clear", lambda members, _: members.clear(), "DEL set", consumes=True),
)
_SORTED_SET: Final = (
    Case("contains", lambda scores, given: scores.contains(given.member), "ZSCORE zset $member"),
    Case("score", lambda scores, given: scores.score(given.member), "ZSCORE zset $member"),
    Case("rank", lambda scores, given: scores.rank(given.member), "ZRANK zset $member"),
    Case("length", lambda scores, _: scores.length(), "ZCARD zset"),
    Case("count", lambda scores, _: scores.count(1), "ZCOUNT zset 1 +inf"),
    Case("count_by_member", lambda scores, _: scores.count_by_member("m"), "ZLEXCOUNT zset [m +"),
    Case("top", lambda scores, _: scores.top(10), "ZREVRANGE zset 0 9 WITHSCORES"),
    Case("range_by_rank", lambda scores, _: scores.range_by_rank(), "ZRANGE zset 0 -1 WITHSCORES"),
    Case("range_by_score", lambda scores, _: scores.range_by_score(1), "ZRANGEBYSCORE zset 1 +inf WITHSCORES"),
    Case("range_by_member", lambda scores, _: scores.range_by_member("m"), "ZRANGEBYLEX zset [m +"),
    Case("incr", lambda scores, given: scores.incr(given.member), "ZINCRBY zset 1 $member"),
    Case("add", lambda scores, _: scores.add("other", 1), "ZADD zset 1 other", consumes=True),
    Case("remove", lambda scores, given: scores.remove(*given.members), "ZREM zset $members", consumes=True),
    Case("pop_min", lambda scores, _: scores.pop_min(), "ZPOPMIN zset", consumes=True),
    Case("pop_max", lambda scores, given: scores.pop_max(given.size), "ZPOPMAX zset $size", consumes=True),
    Case("remove_by_rank", lambda scores, _: scores.remove_by_rank(1), "ZREMRANGEBYRANK zset 1 -1", consumes=True),
    Case("remove_by_score", lambda scores, _: scores.remove_by_score(1), "ZREMRANGEBYSCORE zset 1 +inf", consumes=True),
    Case("remove_by_member", lambda scores, _: scores.remove_by_member("m"), "ZREMRANGEBYLEX zset [m +", consumes=True),
    Case("clear", lambda scores, _: scores.clear(), "DEL zset", consumes=True),
)
_NEW_SORTED_SET: Final = Case(
    "SortedSet.update", lambda kv, given: kv.sorted_set("new").update(given.scores), "ZADD new $scored", consumes=True
)
_MAP: Final = (
    Case("get", lambda found, _: found.get("0"), "GET key:0"),
    Case("items", lambda found, _: list(found.items()), "KEYS key:* | MGET $keys"),
    Case("keys", lambda found, _: list(found.keys()), "KEYS key:*"),
    Case("values", lambda found, _: list(found.values()), "KEYS key:* | MGET $keys"),
    Case("setdefault", lambda found, _: found.setdefault("0"), "GET key:0"),
    Case("update", lambda found, given: found.update(dict.fromkeys(map(str, range(given.size)))), "MSET $entries"),
    Case("pop", lambda found, _: found.pop("0"), "GETDEL key:0", consumes=True),
    Case("popitem", lambda found, _: found.popitem(), "SCAN 0 MATCH key:* | GETDEL key:0", consumes=True),
    Case("clear", lambda found, _: found.clear(), "KEYS key:* | DEL $keys", consumes=True),
)


# --- streams and queues -----------------------------------------------------------------------------------------------


def _follow(stream: Any, given: Inputs) -> Steps:
    def poll_all(follower: Any) -> Steps:
        for _ in range(given.size):
            yield follower.poll(TTL_S)

    return _within(stream.follow(from_start=True), poll_all)


_STREAM: Final = (
    Case("read", lambda stream, _: stream.read(), "XRANGE stream - +"),
    Case("length", lambda stream, _: stream.length(), "XLEN stream"),
    Case("last_id", lambda stream, _: stream.last_id(), "XREVRANGE stream + - COUNT 1"),
    Case("groups", lambda stream, _: stream.groups(), "XINFO GROUPS stream"),
    Case("follow Follower.poll Follower.close", _follow, "XREAD STREAMS stream 0"),
    Case("add", lambda stream, given: stream.add(given.item), "XADD stream * value $item"),
    Case("add_many", lambda stream, given: stream.add_many(given.values), "each XADD stream * value $item"),
    Case("keep_unhandled", lambda stream, _: stream.keep_unhandled(False), "XSETID stream 5-0"),
    Case("discard", lambda stream, given: stream.discard(*given.ids), "XDEL stream $ids", consumes=True),
    Case("trim", lambda stream, _: stream.trim(1), "XTRIM stream MAXLEN 1", consumes=True),
    Case("clear", lambda stream, _: stream.clear(), "XTRIM stream MAXLEN 0", consumes=True),
)


def _take_all(source: Any, given: Inputs) -> Any:
    return source.take_many(given.size, TTL_S)


def _bury_all(source: Any, given: Inputs) -> Steps:
    """Let each job fail its only attempt, and return the dead letters."""
    yield source.release(*(yield _take_all(source, given)))
    yield source.take(0)
    return (yield source.dead(given.size))


def _of_taken_jobs(take: str, done: str, change: str, count: str, dead: str) -> Iterator[Case]:
    """Yield the cases that queues and consumer groups have in common. The arguments are the scripts for Redis."""
    yield Case("counts", lambda source, _: source.counts(), count)
    yield Case("take_many", _take_all, take, consumes=True)
    for case in (
        Case("done", lambda source, jobs: source.done(*jobs), done, prepare=_take_all),
        Case("extend", lambda source, jobs: source.extend(*jobs), change, prepare=_take_all),
        Case("release", lambda source, jobs: source.release(*jobs, attempted=False), change, prepare=_take_all),
        Case("dead", lambda source, jobs: source.dead(len(jobs)), dead, prepare=_bury_all),
        Case("revive", lambda source, jobs: source.revive(*jobs), change, prepare=_bury_all),
    ):
        yield case._replace(consumes=True, prepare_script=take)


_TAKE_JOBS: Final = "each LMOVE jobs taken LEFT RIGHT"
_TAKE_ENTRIES: Final = "XREADGROUP GROUP workers worker COUNT $size STREAMS stream >"
_FINISH_JOBS: Final = "each LREM taken 1 $item; LLEN jobs"
_FINISH_ENTRIES: Final = "XACK stream workers $ids"
_ADD_JOB: Final = "HSETNX ids one 1; RPUSH jobs $item"
_ON_QUEUE: Final = (
    Case("put", lambda jobs, given: jobs.put(given.item), "RPUSH jobs $item"),
    Case("put_many", lambda jobs, given: jobs.put_many(given.values), "RPUSH jobs $values", consumes=True),
    Case("add", lambda jobs, given: jobs.add(given.item, id="one"), _ADD_JOB, consumes=True),
    Case("get", lambda jobs, _: jobs.get("one"), "LINDEX jobs 0", prepare=lambda jobs, _: jobs.add(1, id="one")),
    Case(
        "cancel",
        lambda jobs, _: jobs.cancel("one"),
        "LREM jobs -1 $item",
        prepare=lambda jobs, _: jobs.add(1, id="one"),
        prepare_script=_ADD_JOB,
    ),
)
"""The methods of a queue that a transaction has too."""
_QUEUE: Final = (
    Case("take", lambda jobs, _: jobs.take(TTL_S), "LMOVE jobs taken LEFT RIGHT", consumes=True),
    Case("clear", lambda jobs, _: jobs.clear(), "DEL jobs", consumes=True),
    *_of_taken_jobs(
        take=_TAKE_JOBS,
        done=_FINISH_JOBS,
        change="each LMOVE taken jobs LEFT RIGHT",
        count="LLEN jobs; LLEN taken",
        dead="LRANGE taken 0 -1",
    ),
)
_GROUP: Final = (
    Case("take", lambda group, _: group.take(TTL_S), _TAKE_ENTRIES.replace("$size", "1"), consumes=True),
    Case("delete", lambda group, _: group.delete(), "XGROUP DESTROY stream workers", True, _take_all, _TAKE_ENTRIES),
    *_of_taken_jobs(
        take=_TAKE_ENTRIES,
        done=_FINISH_ENTRIES,
        change="XCLAIM stream workers worker 0 $ids JUSTID",
        count="XINFO GROUPS stream",
        dead="XREADGROUP GROUP workers worker STREAMS stream 0",
    ),
)


def _queue(kv: Any) -> Any:
    return kv.queue("jobs", tries=1, backoff_s=0)


def _group(kv: Any) -> Any:
    return kv.stream("stream").group("workers", tries=1, backoff_s=0)


_DONE_IN_TRANSACTION: Final = (
    Case(
        "TransactionQueue.done",
        lambda tx, jobs: tx.queue("jobs").done(*jobs),
        _FINISH_JOBS,
        consumes=True,
        prepare=lambda kv, given: _take_all(_queue(kv), given),
        prepare_script=_TAKE_JOBS,
    ),
    Case(
        "TransactionGroup.done",
        lambda tx, jobs: tx.stream("stream").group("workers").done(*jobs),
        _FINISH_ENTRIES,
        consumes=True,
        prepare=lambda kv, given: _take_all(_group(kv), given),
        prepare_script=_TAKE_ENTRIES,
    ),
)


def _itself(target: Any) -> Any:
    return target


CASES: Final = (
    *_cases("Client", _itself, *_ON_ONE_KEY, *_ON_SEVERAL_KEYS, *_OF_CLIENT),
    *_LOCKS,
    *map(_in_transaction, _cases("Transaction", _itself, *_ON_ONE_KEY, *_ON_SEVERAL_KEYS, *_ON_COLLECTIONS)),
    *map(_in_pipeline, _ON_ONE_KEY + _ON_COLLECTIONS),
    *(_in_pipeline(case, atomic=True) for case in _ON_ONE_KEY if case.name in ("get", "put", "incr")),
    *_TOGETHER,
    *_cases("Hash", lambda kv: kv.hash("hash"), *_HASH),
    *_cases("Deque", lambda kv: kv.deque("list"), *_DEQUE),
    *_cases("Set", lambda kv: kv.set("set"), *_SET),
    *_cases("SortedSet", lambda kv: kv.sorted_set("zset"), *_SORTED_SET),
    _NEW_SORTED_SET,
    *(case._replace(is_blocking_only=True) for case in _cases("Map", lambda kv: Map(kv, "key:"), *_MAP)),
    *_cases("Stream", lambda kv: kv.stream("stream"), *_STREAM),
    *_cases("WorkQueue", _queue, *_ON_QUEUE, *_QUEUE),
    *_cases("Group", _group, *_GROUP),
    *map(_in_transaction, _cases("TransactionQueue", lambda kv: kv.queue("jobs"), *_ON_QUEUE)),
    *map(_in_transaction, _DONE_IN_TRANSACTION),
)
