"""Counts and listings are exact, and their work is at most linear. The client runs on a simulated host."""

import asyncio

import pytest

from tests.scenario.transactions.support import Idle
from tests.support.hosts import on_host
from zkv.client.internal.scans import keys_from as keys_from_place
from zkv.client.namespaces import stored_key
from zkv.client.scans import key_listing
from zkv.core.node.scans import scan, whole_shards
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import scan_hash_of, shard_of
from zkv.errors import UsageError
from zkv.gateway.commands.scans import _size

SHARDS = 3
SETTINGS = ClusterSettings(nodes=1, replicas=1, shards=SHARDS, suspect_ms=9000, dead_ms=20_000, lease_ms=12_000)
KEYS = [f"key{number}" for number in range(600)]
in_cluster = on_host(Idle, SETTINGS, _namespace="recipes", timeout_s=3.0)


@pytest.fixture
def compared(monkeypatch):
    """Make the shards count as large, and return the keys that nodes compare with a prefix."""
    for module, name, value in (
        (scan, "SORTED_AT_ONCE", 10),
        (whole_shards, "SMALL_SCAN_KEYS", 10),
        (key_listing, "LARGE_SHARD_KEYS", 1),
        (key_listing, "MAX_STRIDE", 2**44),  # so that cursors go far back
    ):
        monkeypatch.setattr(module, name, value)
    seen, matching = [], scan.matching
    for module in (scan, whole_shards):
        monkeypatch.setattr(module, "matching", lambda prefix, keys: seen.extend(keys) or matching(prefix, keys))
    return seen


async def pages_from(kv, cursor):
    while True:
        keys, cursor = await kv.keys_page("", cursor, 20)
        yield keys, cursor
        if not cursor:
            return


def keys_from(kv, cursor):
    """Return the keys from this cursor on, which encodes a shard and a hash."""
    width = 2**52 // SHARDS
    start = cursor // width, cursor % width * -(-(2**64) // width)
    stored = {key: stored_key(kv.namespace, key) for key in KEYS}
    return {key for key, name in stored.items() if (shard_of(name, SHARDS), scan_hash_of(name)) >= start}


@in_cluster
async def test_paging_compares_each_key_once_and_its_cursors_name_a_shard_and_a_hash(part, compared):
    async with part.new_client(hedge=False, timeout_s=10) as kv:
        await kv.mput(dict.fromkeys(KEYS, 1))
        listed, pages = [], 0
        async for keys, cursor in pages_from(kv, 0):
            listed, pages = listed + keys, pages + 1
            assert set(KEYS).difference(listed) == (keys_from(kv, cursor) if cursor else set())
        assert pages > 4 * SHARDS
        assert len(listed) == len(compared) == len(KEYS)


@pytest.mark.parametrize("cursor", [1, 2**50 + 12345, 2**51, 2**52 - 2**47 - 2**44 + 7])
@in_cluster
async def test_paging_continues_from_any_place(part, compared, cursor):
    async with part.new_client(hedge=False, timeout_s=10) as kv:
        await kv.mput(dict.fromkeys(KEYS, 1))
        listed, following = await keys_from_place(kv, "", cursor, 20)
        if following:
            listed += [key async for keys, _ in pages_from(kv, following) for key in keys]
        assert sorted(listed) == sorted(keys_from(kv, cursor))


@pytest.mark.parametrize("cursor", [1, 2**50 + 12345, 2**52 // SHARDS, 2**52 // 5 * 2])
@in_cluster
async def test_cursor_without_the_number_of_shards_is_refused(part, cursor):
    with pytest.raises(UsageError):
        await part.kv.keys_page("", cursor)


@in_cluster
async def test_count_is_exact_without_looking_at_keys(part, compared):
    async with part.new_client(hedge=False, timeout_s=10) as kv:
        await kv.mput(dict.fromkeys([*KEYS, b"text", "é".encode(), b"\xff", b"\xfe", ("tuple", 1)], 1))
        await kv.hash("hash").update(dict.fromkeys(KEYS, 1))
        assert (await kv.count(), await kv.count(b""), await _size(kv)) == (601, 4, 603)
        await kv.mdelete([*KEYS[:100], "missing", b"\xff", b"text"])
        await kv.mput(dict.fromkeys(KEYS[90:200], 2), ttl_s=0.1)
        assert (await kv.count(), await kv.count(b""), await _size(kv)) == (511, 2, 512)
        await asyncio.sleep(0.11)
        assert await kv.count() == 401
        assert not compared
        assert await kv.count("key") == 400


@in_cluster
async def test_scan_skips_shards_without_keys_of_its_type(part, compared):
    async with part.new_client(hedge=False, timeout_s=10) as kv:
        await kv.mput(dict.fromkeys(KEYS, 1))
        assert (await kv.keys(b""), compared) == ([], [])
