"""A namespace in braces works like any other, but uses only one shard."""

from functools import partial

import pytest
import redis
from celery import Celery
from kombu import Connection

from tests.process.support import STEADY, WAIT_S, cluster_of_module, succeed
from zkv import AccessDenied, Client, LocalCluster, TimedOut
from zkv.client.current_map import with_map
from zkv.client.queues.listing import list_queues
from zkv.client.scans import key_listing
from zkv.core import operations
from zkv.core.client.routing import Router
from zkv.core.shardmap import shard_of_namespace
from zkv.integrations.clients import close_all

pytestmark = pytest.mark.process
SHARDS = 16


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with cluster_of_module(tmp_path_factory, nodes=2, shards=SHARDS, gateway_namespace="{redis}") as running:
        yield running
        close_all()


@pytest.fixture
def shop(cluster):
    with cluster.client(timeout_s=WAIT_S) as kv:
        kv._flush_all()
    with Client(f"{cluster.manager}/%7Bshop%7D", timeout_s=WAIT_S) as kv:
        yield kv


@pytest.fixture
def asked(shop, monkeypatch):
    """The shards that the requests of this process name. A POLL names any shard of the node that it is for."""
    shards, register = set(), Router.register

    def record(router, batch):
        shards.update(() if batch.op == operations.POLL else batch.shards)
        register(router, batch)

    monkeypatch.setattr(Router, "register", record)
    return shards


def test_pages_of_keys_continue_one_scan_and_repeat_no_key(shop, monkeypatch):
    monkeypatch.setattr(key_listing, "LARGE_SHARD_KEYS", 1)
    monkeypatch.setattr(key_listing, "MAX_STRIDE", 2**45)  # so that cursors go far back
    ids, page_plan = set(), key_listing.page_plan
    monkeypatch.setattr(key_listing, "page_plan", lambda *arguments: ids.add(arguments[4]) or page_plan(*arguments))
    shop.mput(items := {f"key{number}": number for number in range(5000)})
    listed, cursor = shop.keys_page(limit=10)
    while cursor:
        page, cursor = shop.keys_page(cursor=cursor, limit=10)
        listed += page
    assert sorted(listed) == sorted(items)
    assert len(ids) == 1
    shop.flush("")


def test_listing_returns_empty_pages_while_the_node_sorts(shop, monkeypatch):
    monkeypatch.setattr(key_listing, "MAX_EMPTY_REQUESTS", 1)
    shop.mput(items := {f"key{number}": number for number in range(5000)})
    listed, cursor = shop.keys_page()
    assert (listed, bool(cursor)) == ([], True)
    while cursor:
        page, cursor = shop.keys_page(cursor=cursor)
        listed += page
    assert sorted(listed) == sorted(items)
    shop.flush("")


def page_at(kv, place, shard_map):
    return key_listing.page_from_place(kv, shard_map, "", place, 1000, None)


def test_evenly_spaced_cursors_lead_to_different_keys(shop):
    """RANDOMKEY begins at a random cursor, and must be able to reach every key."""
    shop.mput({f"key{number}": number for number in range(200)})
    places = [quarter * 2**key_listing.CURSOR_BITS // 4 for quarter in range(4)]
    pages = [shop._run(with_map(partial(page_at, shop, place))) for place in places]
    assert [round(len(keys) / 50) for keys, _ in pages] == [4, 3, 2, 1]


def test_listings_ask_only_the_shard_of_the_namespace(shop, asked):
    items = {f"key{number}": number for number in range(5000)}
    shop.mput({**items, b"bytes": 1, ("a", 1): 2, (b"b", 1): 3})
    assert {entry.key: entry.value for entry in shop.scan()} == items
    assert (shop.count(), shop.keys(b""), set(shop.keys(()))) == (5000, [b"bytes"], {("a", 1), (b"b", 1)})
    listed, cursor = shop.keys_page(limit=10)
    while cursor:
        page, cursor = shop.keys_page(cursor=cursor, limit=10)
        listed += page
    assert set(listed) == set(items)
    assert (shop.flush(""), shop.flush(()), shop.keys_page()) == (5000, 2, ([], 0))
    shop.queue("mail").put("welcome")
    assert list(list_queues(shop, "{shop}").queues) == [("{shop}", "mail")]
    assert asked == {shard_of_namespace("{shop}", SHARDS)}


@pytest.mark.parametrize(("prefix", "key"), [("", "key"), ((), ("partition", 1))])
def test_watch_asks_one_shard_and_skips_the_other_namespaces_in_it(cluster, shop, asked, prefix, key):
    with cluster.client(namespace="{shop}.1", timeout_s=WAIT_S) as other:
        with shop.watch(prefix) as watch:
            other.put(key, "other")
            shop.put(key, "first")
            event, position = next(watch), watch.position
        assert (event.key, event.value) == (key, "first")
        shop.put(key, "second")
        with shop.watch(prefix, since=position) as watch:
            assert next(watch).value == "second"
    assert asked == {shard_of_namespace("{shop}", SHARDS)}


def test_mirror_asks_one_shard(shop, asked):
    shop.put("flag", 1)
    with shop.mirror("") as mirror:
        assert dict(mirror) == {"flag": 1}
    assert asked == {shard_of_namespace("{shop}", SHARDS)}


def test_waiter_for_a_lock_finds_a_place_for_its_line(shop):
    with shop.lock("till", ttl_s=WAIT_S), pytest.raises(TimedOut):
        shop.lock("till").acquire(timeout_s=0.3)


@pytest.mark.parametrize("path", ["{shop}", "%7Bshop%7D"])
def test_url_of_a_broker_may_have_braces(cluster, shop, path):
    url = f"{cluster.manager.replace('tcp', 'zkv')}/{path}"
    transport = "zkv.integrations.kombu.transport:Transport"
    with Connection(url, transport=transport) as connection, connection.SimpleQueue("tasks") as queue:
        queue.put("resize")
    assert list(list_queues(shop).queues) == [("{shop}", "kombu.tasks")]


@pytest.mark.parametrize("path", ["{shop}", "%7Bshop%7D"])
def test_url_of_a_result_backend_may_have_braces(cluster, shop, path):
    with Celery(backend=f"{cluster.manager.replace('tcp', 'zkv')}/{path}", set_as_current=False) as app:
        app.backend.store_result("task", 7, "SUCCESS")
    assert shop.count() + shop.count(b"") == 1


def fill(kv):
    kv.mput({"text": "a", b"bytes": b"b", ("row", 1): "c"})
    kv.put("session", "d", ttl_s=3600)
    kv.hash("user").update({"name": "Ada"})
    kv.set("tags").add("new")
    kv.deque("list").extend(range(3))
    kv.queue("mail").put("welcome")
    kv.stream("log").add("started")


def contents(kv):
    return (
        kv.mget(["text", b"bytes", ("row", 1), "session"]),
        0 < kv.ttl("session") <= 3600,
        (dict(kv.hash("user").items()), list(kv.set("tags")), list(kv.deque("list"))),
        (kv.queue("mail").counts()["ready"], list(kv.stream("log"))),
        (kv.count(), kv.count(b""), kv.count(())),
    )


def move(source, target, file, *renames):
    succeed("admin", "dump", str(file), "--json", f"--manager={source.manager}", f"--timeout={WAIT_S}")
    for old, new in renames:
        options = f"--namespace={old}", f"--into={new}", f"--manager={target.manager}", f"--timeout={WAIT_S}"
        succeed("admin", "load", str(file), "--yes", "--json", *options)


def test_dump_moves_a_gateways_data_out_of_braces_and_back_across_clusters(cluster, shop, tmp_path):
    with redis.Redis.from_url(cluster.gateway_url, db=1) as client:
        client.rpush("jobs", "resize")
        script = client.script_load("return redis.call('LINDEX', KEYS[1], 0)")
    with cluster.client(namespace="{redis}", timeout_s=WAIT_S) as kv:
        fill(kv)
        expected = contents(kv)
        with LocalCluster(nodes=1, shards=7, gateway=True) as other:
            move(cluster, other, tmp_path / "out.zkv", ("{redis}", "redis"), ("{redis}.1", "redis.1"))
            with other.client(namespace="redis", timeout_s=WAIT_S) as spread:
                assert contents(spread) == expected
            with redis.Redis.from_url(other.gateway_url, db=1) as client:
                assert client.evalsha(script, 1, "jobs") == b"resize"
            move(other, cluster, tmp_path / "in.zkv", ("redis", "{shop}"))
    assert contents(shop) == expected


def test_export_and_import_keep_the_namespace(cluster, shop, tmp_path):
    fill(shop)
    expected, options = contents(shop), ("--json", f"--manager={cluster.manager}", f"--timeout={WAIT_S}")
    succeed("client", "export", str(tmp_path / "all.jsonl"), *options)
    shop._flush_all()
    succeed("client", "import", str(tmp_path / "all.jsonl"), *options)
    assert contents(shop) == expected


def test_grant_names_the_braces_and_survives_a_restart(tmp_path):
    options = {"nodes": 1, "shards": 4, "secure": True, "gateway_namespace": "{shop}", **STEADY}
    with LocalCluster(data_dir=tmp_path / "data", **options) as first:
        secret = tmp_path / "secret"
        secret.touch(0o600)
        with open(first.add_user("shop", write="{shop}"), "rb") as file:
            secret.write_bytes(file.read())
        with Client(first.manager, WAIT_S, namespace="{shop}", secret=secret) as kv:
            kv.transact(lambda tx: [tx.put(key, 1) for key in "ab"])
    password = succeed("admin", "secret", "text", str(secret)).strip()
    with LocalCluster(data_dir=tmp_path / "data") as second:
        with redis.Redis.from_url(second.gateway_url, password=password) as client:
            assert client.mget("a", "b") == [b"1", b"1"]
        for namespace in ("shop", "{shop}.1"):
            with Client(second.manager, WAIT_S, namespace=namespace, secret=secret) as kv, pytest.raises(AccessDenied):
                kv.get("a")
