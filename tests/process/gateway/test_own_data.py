"""The messages, scripts and cursors of a gateway neither displace keys nor show in other databases."""

from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.process.support import cluster_of_module
from tests.support.gateway import OK, RawClient, error_of, gateway_in_thread
from zkv.core.limits import MIB
from zkv.gateway import limits
from zkv.gateway.execution import cursors
from zkv.gateway.lua.store import PARTITION, digest_of

pytestmark = pytest.mark.process
VALUE = b"x" * 100_000


@contextmanager
def connected(cluster, namespace="redis"):
    with gateway_in_thread(cluster.manager, namespace=namespace) as gateway, RawClient(gateway.port) as client:
        yield client


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    monkeypatch.setattr(limits, "DEADLINE_S", 20.0)


@pytest.mark.parametrize("eviction", ["none", "lru", "ttl"])
def test_a_full_node_keeps_its_keys_and_scripts_and_serves_subscribers(tmp_path_factory, eviction):
    settings = {"nodes": 1, "replicas": 1, "shards": 4, "memory_limit": "8MB", "eviction": eviction}
    with (
        cluster_of_module(tmp_path_factory, **settings) as cluster,
        connected(cluster) as ask,
        connected(cluster) as subscriber,
    ):
        digest = ask("script", "load", "return 7")
        for number in range(200):
            ask("set", number, VALUE, "ex", 1000)
        assert ask("del", *ask("keys", "*")[:3]) == 3  # the node then has no reason to evict ahead of need
        keys = sorted(ask("keys", "*"))
        assert 50 < len(keys) < 80

        for _ in range(20):
            assert ask("publish", "nobody", VALUE) == 0
        assert subscriber("subscribe", "news") == [b"subscribe", b"news", 1]
        assert ask("pubsub", "numsub", "news") == [b"news", 1]
        assert ask("publish", "news", VALUE) == 0
        assert subscriber.read() == [b"message", b"news", VALUE]
        assert error_of(ask("publish", "news", bytes(4 * MIB))).startswith("OOM")
        assert ask.pipeline([("multi",), ("set", "new", VALUE), ("publish", "news", VALUE), ("exec",)])[-1] == [OK, 0]
        assert subscriber.read() == [b"message", b"news", VALUE]
        assert sorted(ask("keys", "*")) == sorted([*keys, b"new"])
        assert ask("script", "exists", digest) == [1]


@pytest.mark.parametrize("database", [0, 1])
def test_a_message_may_be_as_large_as_a_value(cluster, namespace, ask, database):
    channel = b"c" * limits.CHANNEL_BYTES
    with connected(cluster, namespace) as subscriber:
        subscriber("subscribe", channel)
        ask("select", database)
        for message in (bytes(2_500_000), bytes(16 * MIB)):
            assert ask("publish", channel, message) == 0
            first = subscriber.read()  # a node keeps two of the largest messages for only a second
            result = [("multi",), ("set", "result", message), ("publish", channel, message), ("exec",)]  # as Celery's
            assert ask.pipeline(result)[-1] == [OK, 0]
            is_delivered = [first, subscriber.read()] == [[b"message", channel, message]] * 2
            assert is_delivered
        assert error_of(ask("publish", channel, bytes(17 * MIB)))


@pytest.mark.parametrize("database", [0, 1])
def test_script_whose_messages_exceed_the_quota_has_no_effect(cluster, namespace, ask, database):
    cluster.set_namespace(namespace, quota="1MiB", eviction="none")
    script = "for i = 1, 3 do redis.call('publish', 'news', i .. ARGV[1]) end return redis.call('incr', 'runs')"
    with connected(cluster, namespace) as subscriber:
        subscriber("subscribe", "news")
        ask("select", database)
        assert error_of(ask("eval", script, 0, 4 * VALUE)).startswith("OOM")
        assert ask.pipeline([("exists", "runs"), ("publish", "news", "next")]) == [0, 0]
        assert subscriber.read() == [b"message", b"news", b"next"]


@pytest.mark.parametrize("database", [0, 1])
def test_exec_with_a_refused_message_has_no_effect(ask, database):
    requests = [("select", database), ("multi",), ("set", "a", 1), ("publish", "news", bytes(17 * MIB)), ("exec",)]
    assert "too large" in error_of(ask.pipeline(requests)[-1])
    assert ask("exists", "a") == 0


def test_scripts_are_bounded_and_eval_leaves_room_for_script_load(cluster, namespace, ask, kv, monkeypatch, caplog):
    sources = [b"return %d" % number for number in range(10)]
    monkeypatch.setattr(limits, "STORED_SCRIPTS_BYTES", 4 * (len(sources[0]) + limits.SCRIPT_OVERHEAD_BYTES))
    kv.put((PARTITION, digest_of(b"return 'old'").decode()), b"return 'old'")
    assert [ask("eval", source, 0) for source in sources[:6]] == list(range(6))
    assert [error_of(ask("script", "load", source)) for source in sources[6:8] * 2] == [""] * 4
    assert [ask("evalsha", ask("script", "load", source), 0) for source in sources[8:]] == [8, 9]
    assert caplog.text.count("SCRIPT FLUSH") == 1
    assert ask("evalsha", digest_of(sources[5]), 0) == 5
    with connected(cluster, namespace) as other:
        assert other("script", "exists", *map(digest_of, sources)) == [1, 1, 0, 0, 0, 0, 1, 1, 0, 0]
        assert other("evalsha", digest_of(b"return 'old'"), 0) == b"old"
        assert other("script", "flush") == OK
        assert other("evalsha", ask("script", "load", sources[8]), 0) == 8


def test_generated_scripts_take_only_their_share_of_a_small_node(tmp_path_factory):
    settings = {"nodes": 1, "replicas": 1, "shards": 4, "memory_limit": "4MB", "eviction": "lru"}
    with cluster_of_module(tmp_path_factory, **settings) as cluster, connected(cluster) as ask:
        loaded = ask("script", "load", "return 'loaded'")
        assert [ask("set", number, VALUE) for number in range(20)] == [OK] * 20
        for number in range(40):
            assert ask("evalsha", ask("script", "load", b"return %d --%b" % (number, VALUE)), 0) == number
        assert ask("dbsize") == 20
        with connected(cluster) as other:
            assert other("evalsha", loaded, 0) == b"loaded"


def scan(clients, key, on_page=lambda members: None):
    """Return the members of a sorted set, for whose pages the clients take turns, and the number of calls."""
    cursor, found, calls = b"0", [], 0
    while not calls or cursor != b"0":
        cursor, page = clients[calls % len(clients)]("zscan", key, cursor)
        on_page(page[::2])
        found, calls = found + page[::2], calls + 1
    return found, calls


MEMBERS = {f"member {number:04}": number for number in range(3500)}
NAMES = [name.encode() for name in MEMBERS]


def test_a_user_that_may_only_read_another_database_scans_in_pages_and_nothing_is_stored(tmp_path_factory):
    with (
        cluster_of_module(tmp_path_factory, nodes=1, replicas=1, shards=4, secure=True) as cluster,
        cluster.client(namespace="redis.1") as kv,
        connected(cluster) as first,
        connected(cluster) as second,
    ):
        kv.sorted_set("tokens").update(MEMBERS)
        reader = Path(cluster.add_user("reader", read="redis.1")).read_text()
        writer = Path(cluster.add_user("writer", write=["redis", "redis.1"])).read_text()
        for password in (reader, writer):
            for client in (first, second):
                assert client.pipeline([("auth", password), ("select", 1)]) == [OK, OK]
            assert scan([first, second], "tokens") == (NAMES, 4)
        with cluster.client(namespace="redis") as home:
            assert home.keys(()) == kv.keys(()) == []


def test_a_forgotten_cursor_is_searched_for_in_several_calls(ask, kv, monkeypatch):
    kv.sorted_set("z").update(MEMBERS)
    monkeypatch.setattr(limits, "CURSOR_SEARCH_S", 0)
    monkeypatch.setattr(cursors.Cursors, "issue", lambda _, collection, last, following: cursors._cursor_of(following))
    found, calls = scan([ask], "z")
    assert found == NAMES
    assert calls > 4


def test_a_scan_whose_next_member_is_removed_still_returns_the_others(cluster, namespace, ask, kv):
    kv.sorted_set("z").update(MEMBERS)
    with connected(cluster, namespace) as other:
        found, _ = scan([ask, other], "z", lambda _: ask("zrem", "z", NAMES[999]))
    assert set(found) >= {*NAMES[:999], *NAMES[1000:]}


@pytest.mark.parametrize("cursor", [1, 2**52, 2**53])
def test_a_cursor_that_no_gateway_issues_starts_the_scan_again(ask, kv, cursor):
    kv.sorted_set("z").update(MEMBERS)
    assert ask("zscan", "z", cursor) == ask("zscan", "z", 0)
