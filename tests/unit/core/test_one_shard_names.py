"""The names of one-shard namespaces, and the shards of their keys."""

import random

import pytest
import xxhash

from zkv.client.namespaces import stored_key
from zkv.core.keys import internal_key, pack_tuple
from zkv.core.locations import checked_gateway_namespace, checked_namespace, parse_location
from zkv.core.namespaces import MARKER, TAGGED
from zkv.core.node.memory.key_filter import EXACT_KEYS, KeyFilter
from zkv.core.protocol import wire
from zkv.core.shardmap import shard_of, shard_of_namespace, shards_of
from zkv.core.users import User, UserTable
from zkv.errors import SettingError
from zkv.gateway.accounts import namespace_of
from zkv.gateway.limits import DATABASES

KEYS = ["", "a", "é}", "{other}", b"", b"\0\xff}", pack_tuple(("p", 1)), pack_tuple((b"\0}", "x"))]


@pytest.mark.parametrize("name", ["{a}", "{shop}", "{redis}.15", "{a.b-c_}.x.y", "{" + "a" * 62 + "}"])
def test_a_name_in_braces_is_valid(name):
    assert checked_namespace(name) == name


@pytest.mark.parametrize(
    "name", ["{}", "{a", "a}", "a{b}", "{a}b", "{a}.", "{{a}}", "{a}.{b}", "{.a}", "{a:b}", "{a}\n", f"{{{'a' * 63}}}"]
)
def test_misplaced_braces_are_refused_with_an_example(name):
    with pytest.raises(SettingError, match=r"\{shop\}"):
        checked_namespace(name)


@pytest.mark.parametrize("path", ["{shop}.1", "%7Bshop%7D.1", "%7bshop%7d.1/"])
def test_an_address_may_have_plain_or_encoded_braces(path):
    assert parse_location(f"zkv://127.0.0.1:1/{path}?timeout_s=1").namespace == "{shop}.1"


def test_a_gateway_accepts_exactly_the_names_that_are_valid_for_all_databases():
    assert len(checked_namespace(namespace_of(checked_gateway_namespace("a" * 61), DATABASES - 1))) == 64
    with pytest.raises(SettingError, match="at most 61"):
        checked_gateway_namespace("a" * 62)


@pytest.mark.parametrize("shards", [1, 7, 256, 1024])
def test_all_keys_of_namespaces_with_one_tag_have_the_shard_of_the_tag(shards):
    expected = xxhash.xxh3_64_intdigest(b"shop") % shards
    for namespace in ("{shop}", "{shop}.1"):
        assert shard_of_namespace(namespace, shards) == expected
        assert {shard_of(stored_key(namespace, key), shards) for key in KEYS} == {expected}


@pytest.mark.parametrize("namespace", [None, "shop", "z"])
def test_braces_in_a_key_do_not_change_its_shard(namespace):
    assert shard_of_namespace(namespace, 1024) is None
    for key in ("{shop}:a", "a" + TAGGED + "shop}:"):
        stored = stored_key(namespace, key)
        expected = xxhash.xxh3_64_intdigest(stored.encode()) % 1024
        assert shard_of(stored, 1024) == shard_of(stored.encode(), 1024) == expected


def test_shards_of_agrees_with_shard_of_for_any_mixture():
    rng = random.Random(1)
    pool = [stored_key(namespace, key) for namespace in (None, "a", "{a}", "{a}.1", "{ab}", "{b}") for key in KEYS]
    pool += [internal_key(3), TAGGED, TAGGED + "a", TAGGED + "ab", MARKER + "|", TAGGED.encode() + b"a"]
    for kinds in (str, bytes, str | bytes):
        candidates = [key for key in pool if isinstance(key, kinds)]
        for _ in range(1500):
            keys = rng.choices(candidates, k=rng.randrange(4))
            assert shards_of(keys, 1024) == [shard_of(key, 1024) for key in keys], keys


@pytest.mark.parametrize("namespace", ["shop", "{shop}"])
def test_a_table_of_users_is_written_in_format_2_with_or_without_braces(namespace):
    table = UserTable().with_user(User("shop", 5, 1, {namespace: True}, 1))
    assert (wire.unpack(table.packed)[0], UserTable.unpacked(table.packed)) == (2, table)


def test_the_filter_of_used_keys_tells_the_keys_of_one_shard_apart():
    used = KeyFilter()
    keys = [stored_key("{shop}", str(number)) for number in range(EXACT_KEYS + 1001)]
    used.update(keys[1000:], len(keys))
    assert all(key in used for key in keys[1000:])
    assert sum(key in used for key in keys[:1000]) < 200
