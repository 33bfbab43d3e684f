"""The client's cache serves an entry only under both of its leases, whatever the order of the replies."""

import sys

import pytest

from zkv.core import operations
from zkv.core.client import read_cache
from zkv.core.client.read_cache import ReadCache
from zkv.core.namespaces import prefix_of
from zkv.core.protocol import wire

NODE = 7


class Reader:
    def __init__(self, max_bytes=read_cache.DEFAULT_CACHE_BYTES):
        self.cache, self.requests = ReadCache(max_bytes), 0

    def send(self, key, node=NODE):
        self.requests += 1
        return self.requests, self.cache.positions(self.requests, node, [key])[0]

    def read(self, key, value="v", *, at=0.0, since=1, position=1, recalled=(), key_ms=60_000, request=None, node=NODE):
        """Absorb a reply to a request that was sent at `at`, and return its result."""
        request = request or self.send(key, node)[0]
        result = [value, key_ms, [20.0, since, position, list(recalled)]]
        return self.cache.absorb(operations.CACHED_GET, request, at, node, [key], [5], [result])[0]

    def served(self, key, at=1.0):
        result = self.cache.find(key, at)
        return "nothing" if result is None else result.value


def test_entry_is_served_until_its_node_lease_ends():
    reader = Reader()
    assert reader.read("a", at=100.0) == "v"
    assert [reader.served("a", at) for at in (119.9, 120.0)] == ["v", "nothing"]
    assert reader.cache.find("a", 101.0) == (wire.OK, 5, "v", NODE)
    assert reader.cache.hits == 2


def test_read_of_another_key_renews_the_node_lease_but_not_the_key_lease():
    reader = Reader()
    reader.read("a", key_ms=110)
    reader.read("b", at=100.0, key_ms=0)
    assert [reader.served("a", 109.0), reader.served("a", 110.0), reader.served("b", 101)] == ["v", *["nothing"] * 2]


@pytest.mark.parametrize("other", [{"key": "b", "node": NODE + 1}, {"key": prefix_of("shop") + "b"}])
def test_lease_of_another_node_or_namespace_renews_nothing(other):
    reader = Reader()
    reader.read("a")
    reader.read(**other, at=100.0)
    assert [reader.served("a", 101.0), reader.served(other["key"], 101.0)] == ["nothing", "v"]


def test_renewal_removes_the_recalled_keys():
    reader = Reader()
    reader.read("a"), reader.read("b")
    reader.read("c", at=100.0, position=2, recalled=["a"])
    assert [reader.served(key, 101.0) for key in "abc"] == ["nothing", "v", "v"]
    assert reader.send("a")[1] == 2


def test_missed_recalls_let_all_entries_lapse():
    reader = Reader()
    reader.read("a")
    reader.read("b", at=100.0, since=9, position=9)
    assert [reader.served(key, 101.0) for key in "ab"] == ["nothing", "v"]


def test_overtaken_reply_is_returned_but_not_stored():
    reader = Reader()
    reader.read("b", position=2, recalled=["a"])
    assert reader.read("a", "old", at=5.0) == "old"
    assert [reader.served("a"), reader.served("b", 21.0)] == ["nothing", "nothing"]


def test_key_lease_without_a_node_lease_is_ignored():
    reader = Reader()
    reader.read("b")
    assert reader.cache.absorb(operations.CACHED_GET, 2, 0.0, NODE, ["a"], [5], [["v", 100, None]]) == ["v"]
    assert reader.served("a") == "nothing"


def test_discard_ends_the_entries_and_the_requests_in_flight():
    reader = Reader()
    reader.read("a")
    first, second = reader.send("b")[0], reader.send("c")[0]
    reader.cache.discard()
    assert reader.served("a") == "nothing"
    reader.read("b", request=first)
    reader.read("d")
    reader.read("c", request=second)
    assert [reader.served(key) for key in "abcd"] == ["nothing", "nothing", "nothing", "v"]


@pytest.mark.parametrize("successor", [{"since": 9, "position": 9}, {"node": NODE + 1}])
def test_discard_ends_the_entries_of_a_lease_that_was_replaced(monkeypatch, successor):
    monkeypatch.setattr(read_cache, "MAX_LEASES", 1)
    reader = Reader()
    reader.read("a")
    reader.read("b", **successor)
    reader.cache.discard()
    reader.read("c")
    assert [reader.served(key) for key in "abc"] == ["nothing", "nothing", "v"]


@pytest.mark.parametrize(("result", "exists"), [(False, False), ([False, 9, None], True), ([None, 9, None], False)])
def test_cached_exists_returns_whether_the_key_exists(result, exists):
    assert ReadCache().absorb(operations.CACHED_EXISTS, 1, 0.0, NODE, ["a"], [5], [result]) == [exists]


@pytest.mark.parametrize("max_bytes", [0, 2000, 50_000])
def test_oldest_entries_make_room(max_bytes):
    reader = Reader(max_bytes)
    for number in range(200):
        reader.read(f"key{number}", "x" * 500)
        assert sum(entry.size for entry in reader.cache.entries.values()) == reader.cache.bytes <= max_bytes
    count = len(reader.cache.entries)
    assert list(reader.cache.entries) == [f"key{number}" for number in range(200 - count, 200)]
    assert count >= max_bytes // 1100


def test_number_of_node_leases_is_bounded(monkeypatch):
    monkeypatch.setattr(read_cache, "MAX_LEASES", 3)
    reader = Reader()
    for node in range(5):
        reader.read(f"key{node}", node=node)
    assert [reader.send("key", node)[1] for node in range(5)] == [0, 0, 1, 1, 1]


@pytest.mark.parametrize(
    "result",
    [[], ["v", -1, None], ["v", 10**9, None], [[], 1, None], ["v", 1, 3], ["v", 1, [1, 1, 1, [2]]], ["v", 1, [1] * 4]],
)
def test_malformed_result_is_refused(result):
    with pytest.raises(wire.UNPARSABLE):
        ReadCache().absorb(operations.CACHED_GET, 1, 0.0, NODE, ["a"], [5], [result])


def test_recalled_entry_is_not_served_between_any_two_lines_of_a_renewal():
    reader, seen = Reader(), []
    reader.read("a", "old")

    def look(frame, event, _):
        seen.append(reader.served("a", 101.0))
        return look

    previous = sys.gettrace()
    sys.settrace(look)
    try:
        reader.read("b", at=100.0, position=2, recalled=["a"])
    finally:
        sys.settrace(previous)
    assert len(seen) > 20
    assert set(seen) == {"nothing"}
