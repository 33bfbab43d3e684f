"""What the recipes, the gateway and `load` do in a namespace that has reached its quota."""

import pytest

from tests.process.support import STEADY, WAIT_S, run, succeed
from zkv import LocalCluster, OutOfMemory

pytestmark = pytest.mark.process
QUOTA = 64 * 1024
VALUE = b"v" * 4000


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(2, 2, shards=8, gateway=True, **STEADY) as started:
        yield started


def test_work_can_be_finished_far_over_a_lowered_quota(cluster):
    with cluster.client(namespace="shop", timeout_s=WAIT_S) as kv:
        kv.mput({f"order:{number}": VALUE for number in range(100)} | {"stock": 5, "sold": 0})
        queue, items, lock = kv.queue("mail"), kv.deque("items"), kv.lock("leader", ttl_s=60)
        for number in range(3):
            queue.put(number)
        items.extend([1, 2])
        with lock:
            cluster.set_namespace("shop", quota=QUOTA, eviction="none")
            for write in (lambda: kv.put("new", 1), lambda: queue.put(4), lambda: items.append(3)):
                with pytest.raises(OutOfMemory, match="namespace set shop --quota") as refused:
                    write()
                assert (refused.value.namespace, refused.value.limit_bytes) == ("shop", QUOTA)
            lock.renew()
        assert queue.release(queue.take()) == 1
        for _ in range(3):
            assert queue.done(queue.take()) == 1
        assert items.popleft() == 1
        kv.transact(lambda tx: (tx.incr("stock", -1), tx.incr("sold")))
        assert kv.mget(["stock", "sold"]) == [4, 1]
        kv.flush("")
        assert kv.count() == 0


def test_gateway_replies_oom_to_commands_transactions_and_scripts(cluster):
    redis = pytest.importorskip("redis")
    pytest.importorskip("lupa")
    with redis.Redis.from_url(cluster.gateway_url, socket_timeout=WAIT_S) as client:
        client.mset({f"key{number}": VALUE for number in range(50)})
        cluster.set_namespace("redis", quota=QUOTA, eviction="none")
        for write in (
            lambda: client.set("new", VALUE),
            lambda: client.append("key0", VALUE),
            lambda: client.pipeline().set("a", VALUE).rpush("b", VALUE).execute(),
            lambda: client.eval("return redis.call('SET', KEYS[1], ARGV[1])", 1, "new", VALUE),
        ):
            with pytest.raises(redis.ResponseError, match="the namespace 'redis' has no room"):
                write()
        assert client.eval("return redis.call('DEL', KEYS[1])", 1, "key1") == 1
        assert client.dbsize() == 49


def test_load_stops_at_the_quota(cluster, tmp_path):
    file, flags = str(tmp_path / "dump"), (f"--manager={cluster.manager}", f"--timeout={WAIT_S}", "--namespace=source")
    with cluster.client(namespace="source", timeout_s=WAIT_S) as kv:
        kv.mput({f"key{number}": VALUE for number in range(200)})
    succeed("admin", "dump", file, *flags)
    cluster.set_namespace("target", quota=QUOTA, eviction="none")
    refused = run("admin", "load", file, "--into=target", *flags)
    assert refused.returncode != 0
    assert "'target'" in refused.stdout + refused.stderr
    with cluster.client(namespace="target", timeout_s=WAIT_S) as kv:
        assert kv.count() <= QUOTA // len(VALUE)


def test_cache_evicts_nothing_for_a_transaction_that_exceeds_the_quota(cluster):
    cluster.set_namespace("cache", quota=QUOTA, eviction="lru")
    with cluster.client(namespace="cache", timeout_s=WAIT_S) as kv:
        kv.mput({f"old{number}": VALUE for number in range(8)})
        kept = kv.keys()
        with pytest.raises(OutOfMemory, match="the namespace 'cache'"):
            kv.mput({f"new{number}": VALUE for number in range(20)}, atomic=True)
        assert sorted(kv.keys()) == sorted(kept)
        kv.transact(lambda tx: [tx.put(f"new{number % 4}", VALUE) for number in range(40)])
        assert kv.mget([f"new{number}" for number in range(4)]) == [VALUE] * 4
