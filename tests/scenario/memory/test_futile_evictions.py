"""A quota and a full node evict nothing for a call that stores nothing (SAFETY 60)."""

from itertools import permutations
from types import SimpleNamespace

import pytest
from msgpack import ExtType

from tests.scenario.memory.every_write import HOUR_MS, TAKE_ALL, plain, verb
from tests.scenario.memory.quota_cluster import QUOTA, VALUE, QuotaCluster
from zkv.client.transactions.least_size import put_bytes
from zkv.core import operations
from zkv.core.node.entries.stored import WalLocation, spilled_entry
from zkv.core.node.memory import evictable
from zkv.core.node.memory.budget import Demand
from zkv.core.node.storage.store import Store
from zkv.core.protocol import wire

NAME = "cache"
both_limits = pytest.mark.parametrize("limit", ["quota", "node"])


def cache(limit, eviction="lru"):
    if limit == "node":
        return QuotaCluster(nodes=1, replicas=1, memory_limit_bytes=QUOTA, eviction=eviction)
    cluster = QuotaCluster(nodes=2, replicas=1)
    cluster.set_policy(NAME, eviction=eviction)
    return cluster


def put(key, kilobytes, op=operations.PUT):
    return plain(op, kilobytes * VALUE)._replace(key=key)


def evicted(cluster):
    cluster.advance(700)
    return cluster.evicted()


@both_limits
def test_failed_conditions_evict_nothing(limit):
    cluster = cache(limit)
    key, *_ = cluster.write(NAME, 60)
    for op in (
        put(key, 40, operations.PUT_IF_ABSENT),
        put(key, 40, operations.PUT_IF_VERSION)._replace(operand=1),
        put(cluster.key(NAME), 40, operations.PUT_IF_PRESENT),
        plain(operations.APPEND, "x" * 40_000)._replace(key=key),
    ):
        assert cluster.writer.send([op]) <= {"UNMET", "WRONG_TYPE"}
    assert not evicted(cluster)
    assert cluster.writer.send([put(key, 40, operations.PUT_IF_PRESENT)]) == {"OK"}


@both_limits
@pytest.mark.parametrize("ballast", ["queue", "keys without a TTL", "queue beside unexamined keys"])
def test_write_that_cannot_fit_beside_what_stays_evicts_nothing(limit, ballast, monkeypatch):
    cluster = cache(limit, "ttl" if "TTL" in ballast else "lru")
    if "unexamined" in ballast:
        monkeypatch.setattr(evictable, "MAX_EXAMINED", 4)
    if "TTL" in ballast:
        cluster.write(NAME, 40)
    else:
        cluster.writer.send([verb("queue.add", b"job", 48 * VALUE, 0, 0)._replace(key=cluster.key(NAME, 0))])
    cluster.write(NAME, 20, ttl_ms=HOUR_MS)
    for shard in range(2):
        key = cluster.key(NAME, shard)
        for op in (put(key, 60), verb("deque.push", [60 * VALUE], False, None)._replace(key=key)):
            assert cluster.writer.send([op]) == cluster.writer.commit([op]) == {"NO_ROOM"}
    assert not evicted(cluster)
    assert cluster.writer.send([put(key, 33)]) == {"OK"}


@both_limits
def test_transaction_evicts_only_if_it_commits(limit):
    cluster = cache(limit)
    cluster.write(NAME, 70 if limit == "quota" else 60)
    writes = [put(cluster.key(NAME, shard), 10) for shard in range(2)]
    (error,) = cluster.writer.commit([*writes, put(cluster.key(NAME, 5), 1, operations.PUT_IF_PRESENT)])
    assert "ConditionFailed" in error
    assert cluster.writer.commit([put(cluster.key(NAME, shard), 20) for shard in range(6)]) == {"NO_ROOM"}
    assert not evicted(cluster)
    assert cluster.writer.commit(writes) == {"OK"}
    assert evicted(cluster)
    assert cluster.size_of(NAME) <= QUOTA
    assert len(cluster.existing([op.key for op in writes])) == 2


@pytest.mark.parametrize("refusing", ["quota", "node"])
def test_one_limit_evicts_nothing_for_a_write_that_the_other_refuses(refusing):
    cluster = cache("node", "lru" if refusing == "quota" else "none")
    cluster.set_policy(NAME, QUOTA // 2, "none" if refusing == "quota" else "lru")
    assert len(cluster.write(NAME, 20) + cluster.write("other", 40)) == 60
    op = put(cluster.key(NAME), 45)
    assert cluster.writer.send([op]) == cluster.writer.commit([op]) == {"NO_ROOM"}
    assert not evicted(cluster)


@pytest.mark.parametrize("length", [256, 2**16 - 1, 2**16])
@pytest.mark.parametrize("make", [bytes, "x".__mul__, "\U0001f600".__mul__, lambda length: ExtType(1, bytes(length))])
def test_value_has_one_size_in_a_quota_which_is_the_least_that_earlier_releases_gave_it(make, length):
    store, value = Store(1), make(length)
    store.apply([0], ["key"], [1], [value])
    size = store.quota_size_of(0, "key")
    assert size <= store.sizes_of(0, "key")[0]
    store.exchange(0, "key", spilled_entry(1, 0, WalLocation(1, 0, len(wire.pack(value)), 0)))
    assert size == store.quota_size_of(0, "key") == store.sizes_of(0, "key")[0]


def test_values_that_a_read_holds_in_memory_cause_no_eviction():
    cluster = QuotaCluster(nodes=1, replicas=1, memory_limit_bytes=QUOTA, eviction="lru", overflow="disk")
    keys = cluster.write(NAME, 20, value="é" + "x" * 10_000)
    cluster.spill_bytes = 100 * QUOTA  # as while the request waits for its last value
    assert cluster.writer.send([plain(operations.GET)._replace(key=key) for key in keys]) == {"OK"}
    assert cluster.cores[0].state.storage.used_bytes > QUOTA
    assert not evicted(cluster)


def test_transaction_does_not_wait_for_tombstones_that_the_node_keeps():
    cluster = cache("node")
    keys = cluster.write(NAME, 60, 60, value=1)
    cluster.writer.send([plain(operations.DELETE)._replace(key=key) for key in keys])
    memory = cluster.cores[0].memory
    assert memory._leaving_bytes() > memory.reserve_bytes
    assert cluster.cores[0].budgets.admit({memory: 45_000}, Demand(transient_bytes=45_000)) is None


@pytest.mark.parametrize(("share", "has_causes"), [(0.7, True), (0.85, False)])
def test_causes_of_failed_jobs_evict_nothing_on_a_fuller_backup(share, has_causes):
    cluster = QuotaCluster(memory_limit_bytes=2 * QUOTA, eviction="lru")
    shards, cores = cluster.cores[0].map.shards, {core.boot: core for core in cluster.cores}
    home, other = next(
        (home, other)
        for home, other in permutations(range(len(shards)), 2)
        if shards[other].primary in shards[home].replicas and shards[home].primary not in shards[other].replicas
    )
    backup, releases = cores[shards[other].primary].state.storage, []
    for key in [cluster.key(NAME, home) for _ in range(12)]:
        cluster.writer.send([verb("queue.add", b"job", 1, 0, 0)._replace(key=key)])
        ((job, claim, *_),) = wire.unpack(cluster.writer.columns([TAKE_ALL._replace(key=key)])[1][0])
        releases.append(verb("queue.release_with_cause", [(job, claim)], 0, False, 4 * VALUE)._replace(key=key))
    while (before := backup.used_bytes) < share * backup.limit_bytes:
        cluster.writer.send([put(cluster.key(NAME, other), 2)])
    assert not evicted(cluster)
    assert cluster.writer.send(releases) == {"OK"}
    assert not evicted(cluster)
    assert (backup.used_bytes > before + 8000) == has_causes


ROWS = [(b"%d" % number, VALUE) for number in range(18)]
ADDING = [
    ("deque.push", [VALUE] * len(ROWS), False, None),
    ("hash.update", ROWS),
    ("set.add", [name + value for name, value in ROWS]),
    ("sorted.update", [(name + value, 1) for name, value in ROWS]),
    ("stream.add", [(b"", VALUE)] * len(ROWS), None, 0),
    ("queue.put", [(*row, 0, 0, 0, False) for row in ROWS]),
]


@pytest.mark.parametrize("call", ADDING, ids=lambda call: call[0])
def test_transaction_whose_collections_can_never_fit_evicts_nothing(call):
    cluster = cache("node")
    cluster.write(NAME, 60)
    ops = [verb(*call)._replace(key=cluster.key(NAME, shard)) for shard in range(6)]
    assert cluster.writer.commit(ops) == {"NO_ROOM"}
    assert not evicted(cluster)


@pytest.mark.parametrize("call", ADDING, ids=lambda call: call[0])
def test_least_size_of_a_transaction_is_at_most_what_it_stores(call):
    cluster = QuotaCluster(nodes=1, replicas=1)
    add, clear = verb(*call), verb(call[0].split(".")[0] + ".clear")
    writes = [[add, add], [add, clear], [add, plain(operations.DELETE)], [verb(*ADDING[0][:3], 1)]]
    writes += [[plain(operations.PUT, value)] * 2 for value in (1, True, "é", VALUE)]
    ops = [op._replace(key=key) for some in writes for key in [cluster.key(NAME)] for op in some]
    assert cluster.writer.commit(ops) == {"OK"}
    assert put_bytes({0: SimpleNamespace(ops=ops)}) <= cluster.size_of(NAME)


def test_least_size_of_a_transaction_allows_for_inline_hashes():
    cluster, add = QuotaCluster(nodes=1, replicas=1), verb("hash.update", [(b"%d" % at, "v" * 20) for at in range(20)])
    ops = [add._replace(key=cluster.key(NAME)) for _ in range(40)]
    assert cluster.writer.commit(ops) == {"OK"}
    assert put_bytes({0: SimpleNamespace(ops=ops)}) <= cluster.size_of(NAME)


@pytest.mark.extended
@pytest.mark.parametrize("old_keys", [4, 8, 16])
@pytest.mark.parametrize(("new_keys", "fits"), [(69, True), (72, False)])
def test_transaction_near_the_size_of_its_quota_evicts_older_keys_before_its_own(old_keys, new_keys, fits):
    cluster = QuotaCluster()
    cluster.set_policy(NAME, eviction="lru")
    cluster.writer.send([verb("queue.add", b"job", 10 * VALUE, 0, 0)._replace(key=cluster.key(NAME))])
    old = cluster.write(NAME, old_keys, 4, value=4 * VALUE)
    cluster.advance(1000)
    new = [cluster.key(NAME) for _ in range(new_keys)]
    outcome = cluster.writer.commit([put(key, 1) for key in new])
    cluster.advance(4000)
    if fits:
        assert (outcome, cluster.existing(new)) == ({"OK"}, new)
    else:  # no primary knows what the transaction frees at the others, so it may be accepted
        assert (outcome, cluster.existing(old)) in (({"OK"}, []), ({"NO_ROOM"}, old))
    assert cluster.size_of(NAME) <= QUOTA


@pytest.mark.parametrize("nodes", [1, 3])
def test_transaction_gets_the_room_of_a_queue_that_it_deletes(nodes):
    cluster = QuotaCluster(nodes=nodes, replicas=1)
    cluster.set_policy(NAME, eviction="lru")
    new, queue = [cluster.key(NAME) for _ in range(12)], cluster.key(NAME, 0)
    cluster.writer.send([verb("queue.add", b"job", 60 * VALUE, 0, 0)._replace(key=queue)])
    cluster.write(NAME, 20)
    cluster.advance(1000)
    ops = [plain(operations.DELETE)._replace(key=queue), *(put(key, 4) for key in new)]
    assert cluster.writer.commit(ops) == {"OK"}
    cluster.advance(4000)
    assert cluster.existing(new) == new
