"""A namespace stays within its quota on every path, and evicts only its own keys (SAFETY 60)."""

from itertools import cycle

import pytest

from tests.scenario.memory.every_write import HOUR_MS, SIZES, addressed, every_write, plain, verb
from tests.scenario.memory.full_node import FORMS, TRANSACTIONS
from tests.scenario.memory.quota_cluster import QUOTA, VALUE, QuotaCluster
from zkv.client.plans import One
from zkv.client.translate import out_of_memory
from zkv.core import gateway_keys, operations
from zkv.core.keys import pack_tuple, with_partition_prefix
from zkv.core.namespaces import prefix_of
from zkv.core.node.collections import short_lived
from zkv.core.node.execution import parts
from zkv.core.node.memory.evictor import EVICTED_AT_ONCE, Evictor
from zkv.core.protocol import wire
from zkv.core.protocol.collections import PUT_BACK
from zkv.core.shardmap import shard_of

pytestmark = pytest.mark.extended

NAMES = ["spread", "{one}"]
SLACK = 1.02
"""The bound on a namespace's size as a multiple of its quota, if the manager answers."""


def put(key, value=VALUE):
    return plain(operations.PUT, value)._replace(key=key, ttl_ms=0)


def push(key, items=1, value=VALUE):
    return verb("deque.push", [value] * items, False, None)._replace(key=key)


def with_policy(name, policy="none", quota_bytes=QUOTA, **settings):
    cluster = QuotaCluster(**settings)
    cluster.set_policy(name, quota_bytes, policy)
    cluster.watched = name
    return cluster


def put_back(cluster, op):
    plan = One(op.op, op.key, lambda reply, *_: reply.status, value=op.value, operand=PUT_BACK, timeout_s=2)
    return cluster.writer._run(plan)


def shards_of_one_node(cluster):
    return sorted(cluster.cores[0].primary.active)[:2]


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("batch", [1, 50])
def test_namespace_without_eviction_fills_its_quota_and_no_more(name, batch):
    cluster = with_policy(name)
    keys = cluster.write(name, 150, batch)
    assert 0.95 * QUOTA < cluster.size_of(name) <= cluster.peak_bytes <= SLACK * QUOTA
    assert cluster.existing(keys) == keys
    assert len(cluster.write("other", 100)) == len(cluster.write(f"{name}.1", 100)) == 100


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize(("eviction", "batch"), [("lru", 2), ("lru", 300), ("ttl", 10)])
def test_namespace_beyond_its_quota_evicts_only_its_own_keys(name, eviction, batch):
    cluster = with_policy(name, eviction, eviction="lru")
    others = cluster.write("other", 100, ttl_ms=HOUR_MS // 2) + cluster.write("", 100)
    assert len(cluster.write(name, 600, batch, ttl_ms=HOUR_MS)) == 600
    assert cluster.peak_bytes <= 1.1 * QUOTA
    assert cluster.size_of(name) > 0.7 * QUOTA
    assert cluster.existing(others) == others


def test_refusal_names_the_namespace_and_its_quota():
    cluster = with_policy("shop")
    cluster.fill("shop")
    for op in (put(cluster.key("shop"), 5 * VALUE), push(cluster.key("shop"), 5)):
        _, (details,), (status,), (source,) = cluster.writer.columns([op])
        assert status == wire.NO_ROOM
        error = out_of_memory(details[1] if op.op == operations.COLLECTION else details, source, cluster.map)
        assert (error.namespace, error.limit_bytes) == ("shop", QUOTA)
        assert 0.9 * QUOTA < error.used_bytes <= QUOTA


def test_batch_of_several_namespaces_is_refused_only_in_the_full_one():
    cluster = with_policy("full")
    cluster.set_policy("cache", eviction="lru")
    cluster.fill("full")
    keys = {name: [cluster.key(name) for _ in range(100)] for name in ("full", "cache", "free")}
    mixed = [key for row in zip(*keys.values(), strict=True) for key in row]
    assert set(cluster.put_all(mixed, 2 * VALUE)) == {*keys["cache"], *keys["free"]}
    assert cluster.size_of("cache") <= SLACK * QUOTA


@pytest.mark.parametrize(("name", "size"), [("spread", "small"), ("{one}", "large")])
def test_far_over_a_lowered_quota_exactly_the_writes_that_grow_are_refused(name, size):
    cluster, cases = QuotaCluster(replicas=1, nodes=1), []
    writer = cluster.writer
    for write, form in zip(every_write(SIZES[size]), cycle(FORMS)):
        keys = [cluster.key(name, None if "{" in name else shard) for shard in (0, 1)][: 1 + (form != "alone")]
        ops = []
        for key in keys:
            assert not write.setup or writer.commit([op._replace(key=key) for op in write.setup]) == {"OK"}
            jobs = ()
            if write.needs_claims:
                jobs = wire.unpack(writer.columns([write.take_all._replace(key=key)])[1][0])
            ops.append(addressed(write, key, *writer.versions([key]), {job: claim for job, claim, *_ in jobs}))
        cases.append((write, form, ops))
    cluster.set_policy(name, 1000)
    wrong = []
    for write, form, ops in cases:
        if form in TRANSACTIONS:
            statuses = writer.commit(ops, with_locks="locks" in form)
        else:
            statuses = writer.send_series(ops) if form == "series" else writer.send(ops)
        if statuses != {"NO_ROOM" if write.grows else "OK"}:
            wrong.append((write.name, form, statuses))
    assert not wrong


@pytest.mark.parametrize("order", [1, -1])
def test_transaction_that_moves_a_value_within_a_node_works_over_the_quota(order):
    cluster = QuotaCluster()
    source, target = (cluster.key("shop", shard) for shard in shards_of_one_node(cluster)[::order])
    cluster.put_all([source])
    cluster.write("shop", 100)
    cluster.set_policy("shop", 10_000)
    delete = plain(operations.DELETE)._replace(key=source)
    assert cluster.writer.commit([delete, put(target, 2 * VALUE)]) == {"NO_ROOM"}
    assert cluster.writer.commit([delete, put(target)]) == {"OK"}


@pytest.mark.parametrize("eviction", ["none", "lru"])
def test_one_collection_can_use_the_whole_quota_of_a_spread_namespace(eviction):
    cluster = with_policy("spread", eviction)
    key = cluster.key("spread")
    while cluster.size_of("spread") < 0.95 * QUOTA:
        assert cluster.writer.send([push(key)]) == {"OK"}
        assert not cluster.evicted()


def test_growing_queue_displaces_the_cached_keys_of_other_primaries_and_is_then_refused():
    cluster = with_policy("spread", "lru")
    cached, lock, queue = cluster.write("spread", 100), prefix_of("spread") + "zkv:lock:a", cluster.key("spread")
    cluster.put_all([lock])
    jobs = 0
    while cluster.writer.send([verb("queue.add", b"%d" % jobs, 4 * VALUE, 0, 0)._replace(key=queue)]) == {"OK"}:
        jobs += 1
    assert cluster.existing([*cached, lock, queue]) == [lock, queue]
    assert 0.9 * QUOTA < cluster.size_of("spread") <= SLACK * QUOTA


@pytest.mark.parametrize("name", NAMES)
def test_cache_makes_room_for_most_of_its_quota_but_evicts_nothing_for_more(name):
    cluster = with_policy(name, "lru")
    cluster.write(name, 100)
    cluster.advance(1000)  # the manager moves room to the primaries that have evicted for these writes
    evicted = cluster.evicted()
    assert not cluster.put_all([cluster.key(name)], 101 * VALUE)
    assert cluster.evicted() == evicted
    assert cluster.put_all([cluster.key(name)], 80 * VALUE)
    assert cluster.peak_bytes <= 1.1 * QUOTA


@pytest.mark.parametrize("name", NAMES)
def test_lru_keeps_the_keys_that_are_read(name):
    cluster = with_policy(name, "lru", 4 * QUOTA)
    hot = cluster.write(name, 30)
    for _ in range(60):
        cluster.write(name, 20, 20)
        cluster.writer.versions(hot)
    assert cluster.existing(hot) == hot


def test_ttl_evicts_the_soonest_expiries_and_no_key_without_one():
    cluster = with_policy("{one}", "ttl")
    cluster.write("other", 3000, 500, value=b"", ttl_ms=HOUR_MS // 4)
    lasting, late = cluster.write("{one}", 20), cluster.write("{one}", 20, ttl_ms=2 * HOUR_MS)
    assert len(cluster.write("{one}", 200, ttl_ms=HOUR_MS)) == 200
    assert cluster.existing(lasting + late) == lasting + late
    lasting += cluster.fill("{one}")
    assert cluster.existing(lasting + late) == lasting


def test_lowered_quota_is_approached_in_bounded_steps_while_writes_succeed(monkeypatch):
    cluster, counts, evict = with_policy("{one}", "lru", 100 * QUOTA), [], Evictor.evict
    cluster.write("{one}", 10_000, 1000, value=b"")
    monkeypatch.setattr(Evictor, "evict", lambda *args, **how: counts.append(evict(*args, **how)) or counts[-1])
    cluster.set_policy("{one}", QUOTA, "lru")
    assert len(cluster.write("{one}", 50)) == 50
    assert cluster.until(lambda: 0.9 * QUOTA < cluster.size_of("{one}") <= QUOTA)
    assert len(counts) > 10
    assert max(counts) <= EVICTED_AT_ONCE


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("eviction", ["lru", "ttl"])
def test_namespace_with_nothing_to_evict_is_refused_and_its_nodes_rest(monkeypatch, name, eviction):
    cluster, searches, evict = QuotaCluster(), [], Evictor.evict
    cluster.put_all([f"{prefix_of(name)}zkv:lock:{number}" for number in range(200)], ttl_ms=HOUR_MS)
    cluster.set_policy(name, QUOTA, eviction)
    assert not cluster.write(name, 10)
    monkeypatch.setattr(Evictor, "evict", lambda *args, **how: searches.append(1) or evict(*args, **how))
    cluster.advance(3000)
    assert not cluster.evicted()
    assert len(searches) <= 3 * 30


def test_cache_keeps_accepting_writes_without_a_manager():
    cluster = with_policy("spread", "lru")
    cluster.crash_manager()
    began_ms = cluster.clock.now_ms
    assert len(cluster.write("spread", 500)) == 500
    assert cluster.clock.now_ms - began_ms < 5000
    assert cluster.peak_bytes <= SLACK * QUOTA


def test_prepared_transaction_keeps_its_room_until_it_commits():
    cluster = with_policy("shop")
    keys = [cluster.key("shop", min(core.primary.active)) for core in cluster.cores]
    other, statuses = cluster.client("other"), []

    def write_before_commit(op):
        if op == operations.COMMIT:
            call = cluster.ask(other, operations.PUT, [cluster.key("shop") for _ in range(60)], [VALUE] * 60, 500)
            statuses.extend(status for at, status in enumerate(call.columns()[2]) if at not in call.failures)

    cluster.writer.before = write_before_commit
    assert cluster.writer.commit([put(key, 25 * VALUE) for key in keys]) == {"OK"}
    cluster.advance(600)  # the home finishes the participants after the commit
    assert 0 < statuses.count(wire.OK) < 25
    assert cluster.existing(keys) == keys
    assert cluster.size_of("shop") <= QUOTA


def test_members_that_are_written_ahead_count_against_the_quota(monkeypatch):
    monkeypatch.setattr(parts, "AHEAD_ROWS", 1000)
    cluster = with_policy("{one}", quota_bytes=20 * QUOTA, nodes=1, replicas=1)
    key, storage = cluster.key("{one}"), cluster.cores[0].state.storage
    assert cluster.writer.commit([push(key, 1000, b"")] * 40) == {"NO_ROOM"}
    assert storage.used_bytes < 1.25 * 20 * QUOTA
    assert cluster.size_of("{one}") == 0


@pytest.mark.parametrize("eviction", ["none", "lru"])
def test_published_messages_have_their_own_room_and_displace_no_key(eviction):
    cluster = with_policy("{one}", eviction)
    messages = with_partition_prefix(pack_tuple(gateway_keys.MESSAGES), prefix_of("{one}").encode())
    shard = shard_of(messages, cluster.cores[0].state.settings.shards)
    keys = cluster.write("{one}", 40)
    publish = verb("stream.add", [(b"", 10 * VALUE)], None, 30_000)._replace(key=messages)
    for _ in range(25):
        assert cluster.writer.send([publish]) == {"OK"}
        stored = [short_lived.stored_bytes(core.state, shard, messages) for core in cluster.cores]
        assert 0 < max(stored) <= 1.03 * QUOTA
    assert cluster.peak_bytes < 0.6 * QUOTA
    keys += cluster.write("{one}", 30)
    assert len(cluster.existing(keys)) == 70
    cluster.write("{one}", 30)
    assert cluster.writer.send([publish]) == {"OK"}


def test_workers_may_exceed_a_full_quota_by_a_quarter_and_producers_may_not():
    cluster = with_policy("{one}")
    backlog, taken, unacked, result = (
        prefix_of("{one}") + name for name in ("celery", "taken", "unacked", "celery-task-meta-1")
    )
    cluster.writer.send([push(backlog, 10)])
    cluster.fill("{one}")
    cluster.fill("{one}", value=b"")
    assert cluster.writer.send([push(backlog)]) == {"NO_ROOM"}
    move = [push(taken), verb("deque.pop", True)._replace(key=backlog)]
    assert cluster.writer.commit(move) == {"OK"}
    assert cluster.put_all([result]) == [result]
    statuses = [status for _ in range(8) for status in cluster.writer.send([push(unacked, 4)])]
    assert statuses[:4] == ["OK"] * 4
    assert statuses[-1] == "NO_ROOM"
    assert cluster.peak_bytes <= 1.25 * QUOTA


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("limit", ["quota", "node"])
def test_results_leave_room_for_the_records_of_popped_jobs_and_both_are_bounded(name, limit):
    if limit == "quota":
        cluster, bounds = with_policy(name, nodes=1, replicas=1), (1.125, 1.25)
    else:
        cluster, bounds = QuotaCluster(nodes=1, replicas=1, memory_limit_bytes=QUOTA), (0.95, 1)

    def share():
        return (cluster.size_of(name) if limit == "quota" else cluster.cores[0].state.storage.used_bytes) / QUOTA

    cluster.fill(name)
    results = [f"{prefix_of(name)}celery-task-meta-{number}" for number in range(50)]
    assert cluster.put_all(results[:1]) == results[:1]
    for result in results[1:]:
        cluster.writer.commit([put(result)])
    assert cluster.put_all(results[-1:]) == []
    assert bounds[0] - 0.03 < share() <= bounds[0]
    statuses = [status for _ in range(50) for status in cluster.writer.send([push(prefix_of(name) + "unacked")])]
    assert (statuses[0], statuses[-1]) == ("OK", "NO_ROOM")
    assert bounds[1] - 0.03 < share() <= bounds[1]


def test_popped_item_is_put_back_far_over_the_quota_but_further_items_are_not():
    cluster = QuotaCluster()
    key = cluster.key("{one}")
    cluster.writer.send([push(key, 50)])
    cluster.set_policy("{one}", 10_000)
    assert cluster.writer.send([verb("deque.pop", True)._replace(key=key)]) == {"OK"}
    assert [put_back(cluster, push(key)) for _ in range(2)] == [wire.OK, wire.NO_ROOM]


def test_values_on_disk_count_and_can_be_replaced_over_the_quota():
    cluster = with_policy("shop", quota_bytes=4 * QUOTA, overflow="disk", memory_limit_bytes=QUOTA, nodes=1, replicas=1)
    keys = cluster.fill("shop", value=4 * VALUE)
    assert cluster.cores[0].state.storage.store.spilled_bytes > 2 * QUOTA
    assert 0.9 < cluster.size_of("shop") / (4 * QUOTA) <= SLACK
    cluster.set_policy("shop", 1000)
    assert cluster.put_all(keys[:5], b"n" * 4000) == keys[:5]


# --- a full node ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", NAMES)
def test_cache_gives_way_on_a_full_node_of_a_cluster_without_eviction(name):
    cluster = with_policy(name, "lru", None, memory_limit_bytes=4 * QUOTA, replicas=3)
    assert len(cluster.write(name, 500)) == 500
    orders = cluster.fill("orders")
    assert len(orders) > 250
    assert cluster.existing(orders) == orders
    assert cluster.size_of(name) == 0


@pytest.mark.parametrize("eviction", ["lru", "ttl"])
def test_namespace_without_eviction_loses_no_key_in_a_cluster_that_evicts(eviction):
    cluster = with_policy("orders", "none", None, memory_limit_bytes=4 * QUOTA, eviction=eviction)
    orders = cluster.write("orders", 100, ttl_ms=HOUR_MS // 2)
    assert len(cluster.write("cache", 800, ttl_ms=HOUR_MS)) == 800
    orders += cluster.fill("orders", ttl_ms=HOUR_MS)
    assert cluster.existing(orders) == orders


def test_full_node_evicts_from_the_namespace_that_uses_most():
    cluster = with_policy("small", "lru", memory_limit_bytes=4 * QUOTA, eviction="lru", nodes=1, replicas=1)
    small = cluster.write("small", 50)
    assert len(cluster.write("large", 800)) == 800
    assert cluster.existing(small) == small


def test_evictions_for_a_quota_do_not_make_other_primaries_evict():
    cluster = with_policy("cache", "lru", QUOTA // 2, memory_limit_bytes=5 * QUOTA, eviction="lru", replicas=3)
    large = cluster.write("{large}", 250)  # far more than its primary's share of the limit
    assert len(cluster.write("cache", 300, 2)) == 300
    assert cluster.existing(large) == large


def test_tombstones_and_garbage_of_one_namespace_evict_no_key_of_another():
    cluster = with_policy("churn", memory_limit_bytes=4 * QUOTA, eviction="lru", replicas=3)
    others, delete = cluster.write("other", 150), plain(operations.DELETE)
    for _ in range(12):
        keys = [*cluster.write("churn", 200, 200, value=b""), cluster.key("churn")]
        assert cluster.writer.send([push(keys[-1], 100, b"")]) == {"OK"}
        assert cluster.writer.send([delete._replace(key=key) for key in keys]) == {"OK"}
        others += cluster.put_all([cluster.key("other")])
    assert len(cluster.existing(others)) == 162
