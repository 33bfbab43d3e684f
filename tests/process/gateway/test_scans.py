"""KEYS, SCAN, the flushes, and the scans of collections."""

import random

import pytest

from tests.process.support import cluster_of_module, eventually
from tests.support.gateway import OK, RawClient, error_of, gateway_in_thread
from zkv import UsageError
from zkv.gateway import limits
from zkv.gateway.formats.patterns import Pattern

pytestmark = pytest.mark.process


def pages(clients, *request, options=()):
    """Yield the pages of a scan, for which the clients take turns."""
    cursor, turn = b"0", 0
    while turn == 0 or cursor != b"0":
        cursor, page = clients[turn % len(clients)](*request, cursor, *options)
        assert int(cursor) < 2**53
        turn += 1
        yield page


def scanned(client, *request, options=()):
    return sorted(name for page in pages([client], *request, options=options) for name in page)


def test_keys_that_redis_cannot_name_are_neither_listed_nor_flushed(ask, kv):
    assert error_of(ask("randomkey")) == ""
    assert ask("dbsize") == 0
    kv.mput({"a": 1, "é": 1, b"\xff": 1, b"plain": 1, ("tuple", 1): 1})
    visible = [b"a", "é".encode(), b"\xff"]
    assert sorted(ask("keys", "*")) == scanned(ask, "scan") == visible
    assert (ask("dbsize"), ask("keys", b"\xc3*"), ask("keys", b"\xff*")) == (3, [visible[1]], [b"\xff"])
    assert ask("keys", b"\0zkv:ns:*") == []
    assert ask("randomkey") in visible
    assert ask("flushdb") == OK
    assert (kv.keys(""), kv.keys(b""), kv.keys(())) == ([], [b"plain"], [("tuple", 1)])


def test_flushdb_empties_one_database_and_flushall_all(ask):
    ask.pipeline([("set", "a", 1), ("select", 15), ("set", "b", 1), ("select", 1), ("set", "c", 1), ("flushdb",)])
    sizes = [("select", 0), ("dbsize",), ("select", 1), ("dbsize",), ("select", 15), ("dbsize",)]
    assert ask.pipeline(sizes)[1::2] == [1, 0, 1]
    assert error_of(ask("flushall", "later")) == "ERR syntax error"
    assert ask("flushall", "ASYNC") == OK
    assert ask.pipeline(sizes)[1::2] == [0, 0, 0]


def test_flushes_leave_one_event_for_each_database_that_had_keys(ask, cluster, namespace):
    def flushes():
        events = [event for event in cluster.events(before) if event["kind"] == "flush"]
        return sorted((event["namespace"], "FLUSHALL" in event["text"]) for event in events)

    before = cluster.events()[-1]["number"]
    ask.pipeline([("set", "a", 1), ("set", b"\xff", 1), ("flushdb",), ("select", 1), ("set", "b", 1), ("flushall",)])
    eventually(lambda: len(flushes()) >= 2, "two events")
    assert flushes() == [(namespace, False), (f"{namespace}.1", True)]


def test_scan_selects_by_pattern_and_type(ask, kv):
    kv.mput({"a1": 1, "a2": 2, "b1": 3})
    kv.sorted_set("a3").add("m")
    assert scanned(ask, "scan", options=("match", "a*", "type", "STRING", "count", 1)) == [b"a1", b"a2"]
    assert scanned(ask, "scan", options=("type", "zset")) == [b"a3"]
    assert scanned(ask, "scan", options=("type", "none")) == []
    assert error_of(ask("scan", 2**64 - 1)).startswith("ERR the cursor ")
    assert error_of(ask("scan", 2**64)) == "ERR invalid cursor"
    assert error_of(ask("scan", 0, "count", 0)) == error_of(ask("scan", 0, "match")) == "ERR syntax error"


def test_script_lists_keys_only_before_its_writes(ask):
    ask("mset", "a1", 1, "a2", 2, "b", 3)
    assert ask("eval", "return redis.call('del', unpack(redis.call('keys', 'a*')))", 0) == 2
    assert "only before" in error_of(ask("eval", "redis.call('set', 'c', 1) return redis.call('keys', '*')", 0))


def test_script_deletes_the_pages_of_a_scan(ask):
    ask("mset", *(word for n in range(200) for word in (f"a{n}", n)), "b", 1)
    script = """
    local cursor, pages = '0', 0
    repeat
        local page = redis.call('scan', cursor, 'match', 'a*')
        for _, key in ipairs(page[2]) do redis.call('del', key) end
        cursor, pages = page[1], pages + 1
    until cursor == '0'
    return pages"""
    assert ask("eval", script, 0) > 1
    assert ask("eval", "return {redis.call('dbsize'), redis.call('randomkey')}", 0) == [1, b"b"]
    for call in ("'scan', 0", "'dbsize'", "'randomkey'"):
        assert "only before" in error_of(ask("eval", f"redis.call('set', 'c', 1) return redis.call({call})", 0))


def test_script_scans_the_elements_that_it_has_written(ask):
    for scan, write in (
        ("hscan", "'hset', 'k', 'a', 1"),
        ("sscan", "'sadd', 'k', 'a'"),
        ("zscan", "'zadd', 'k', 1, 'a'"),
    ):
        script = f"redis.call('del', 'k') redis.call({write}) return redis.call('{scan}', 'k', 0)[2][1]"
        assert ask("eval", script, 0) == b"a"


def test_patterns_match_as_in_redis(redis_port):
    rng = random.Random(1)
    names = list({bytes(rng.choices(b"ab-]^\\[*\n", k=rng.randrange(4))) for _ in range(300)})
    texts = [bytes(rng.choices(b"ab**?[[]]^-\\", k=rng.randrange(7))) for _ in range(1000)]
    with RawClient(redis_port) as redis:
        redis.pipeline([("set", name, 1) for name in names])
        for text in texts:
            pattern, expected = Pattern(text), redis("keys", text)
            assert set(filter(pattern.matches, names)) == set(expected), text
            assert all(name.startswith(pattern.prefix) for name in expected)


def test_a_pattern_with_many_stars_ends_and_large_replies_are_refused(ask, monkeypatch):
    ask("set", "a" * 200, 1)
    assert ask("keys", "a*" * 100 + "b") == []
    assert "at most" in error_of(ask("keys", "*" * (limits.PATTERN_BYTES + 1)))
    monkeypatch.setattr(limits, "LISTED_BYTES", 100)
    assert "use SCAN" in error_of(ask("keys", "*"))


@pytest.mark.parametrize("command", ["hscan", "sscan", "zscan"])
def test_a_scan_of_a_changing_collection_returns_what_stays(ask, other, kv, command):
    names = [f"m{number}" for number in range(4500)]
    collection = {"hscan": kv.hash, "sscan": kv.set, "zscan": kv.sorted_set}[command]("c")
    collection.update(names if command == "sscan" else dict.fromkeys(names, 1))
    remove = {"hscan": "delete", "sscan": "discard", "zscan": "remove"}[command]

    def in_multi(*request):
        return ask.pipeline([["multi"], request, ["exec"]])[2][0]

    found = []
    for page in pages([ask, in_multi, other], command, "c"):
        elements = page[:: 1 if command == "sscan" else 2]
        assert len(elements) < len(names)
        found += elements
        getattr(collection, remove)(max(elements).decode())
    assert sorted(found) == sorted(map(str.encode, names))
    assert ask("keys", "*") == [b"c"]
    assert ask(command, "c", 12345) == ask(command, "c", 0)


def test_a_cursor_works_on_any_gateway_in_small_and_large_shards(ask, other, kv, monkeypatch):
    monkeypatch.setattr("zkv.client.scans.key_listing.LARGE_SHARD_KEYS", 1)
    names = [f"k{number}" for number in range(500)]
    kv.mput(dict.fromkeys(names, 1))
    found = list(pages([ask, other], "scan"))
    assert len(found) > 1
    assert sorted(name for page in found for name in page) == sorted(map(str.encode, names))

    kv.mput(dict.fromkeys(names := [f"k{number}" for number in range(40_000)], 1))
    found = list(pages([ask, other], "scan"))
    assert len(found) > 16
    assert sorted(name for page in found for name in page) == sorted(map(str.encode, names))
    assert ask("flushdb") == OK
    assert ask("dbsize") == 0


def test_a_sparse_cluster_with_many_shards_is_scanned_in_one_call(tmp_path_factory, monkeypatch):
    monkeypatch.setattr(limits, "DEADLINE_S", 20.0)
    with (
        cluster_of_module(tmp_path_factory, nodes=1, replicas=1, shards=1024) as cluster,
        gateway_in_thread(cluster.manager) as gateway,
        RawClient(gateway.port) as client,
    ):
        client("mset", "a", 1, "b", 1, b"\xff", 1)
        assert [sorted(page) for page in pages([client], "scan")] == [[b"a", b"b", b"\xff"]]


@pytest.mark.parametrize("arguments", [[("a",)], ["", -1], ["", 2**52], ["", "0"], ["", 0, 0]])
def test_keys_page_refuses_bad_arguments(kv, arguments):
    with pytest.raises(UsageError):
        kv.keys_page(*arguments)
