"""The shard map and its deltas: encoding, validation, applying deltas, and the key hash."""

from __future__ import annotations

import contextlib
import zlib
from collections.abc import Callable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgpack import ExtType

from tests.unit.core.frames import BODIES, BOOTS, MAPS, MEMBERS, SHARDS
from zkv.core.protocol import wire
from zkv.core.protocol.wire import Malformed
from zkv.core.shardmap import DEFLATED, Delta, Member, Shard, ShardMap, shard_of, shards_of

A = Member(2**32 + 1, "a", "tcp://a:1", "", 1.0, 0)
B = Member(2**32 + 2, "b", "tcp://b:1", "", 1.0, 0)


def packed(body: Any) -> Any:
    """Return `body` after a round trip through a frame."""
    return wire.decode_body(wire.encode(wire.MAP, 0, 0, 0, 0, body))


@given(MAPS)
def test_map_round_trip(shard_map: ShardMap) -> None:
    assert ShardMap.from_wire(packed(shard_map.to_wire())) == shard_map


def test_large_map_is_compressed() -> None:
    shards = tuple(Shard(number % 3 + 1, 1, (A.boot, B.boot)) for number in range(5000))
    shard_map = ShardMap(1, 1, {A.boot: A, B.boot: B}, shards)
    body = shard_map.to_wire()
    assert len(wire.pack(body)) < 5000
    assert ShardMap.from_wire(packed(body)) == shard_map
    for wrong in (ExtType(DEFLATED, b"no such thing"), ExtType(DEFLATED + 1, b""), ExtType(DEFLATED, b"")):
        with pytest.raises(Malformed):
            ShardMap.from_wire(packed([*body[:5], wrong, *body[6:]]))


def test_decompression_bomb_is_malformed() -> None:
    bomb = ExtType(DEFLATED, zlib.compress(bytes(2**22)))
    with pytest.raises(Malformed):
        ShardMap.from_wire(packed([1, 1, 0, 1, [], bomb, bomb, bomb, [], []]))


@pytest.mark.extended
@given(
    st.integers(0, 2**64 - 1),
    st.dictionaries(st.integers(0, 70_000), SHARDS, max_size=5),
    st.lists(MEMBERS, max_size=3).map(tuple),
    st.lists(BOOTS, max_size=3).map(tuple),
)
def test_delta_round_trip(
    version: int, shards: dict[int, Shard], members: tuple[Member, ...], removed: tuple[int, ...]
) -> None:
    delta = Delta(1, 5, version, shards, members, removed)
    assert Delta.from_wire(packed(delta.to_wire())) == delta


@pytest.mark.extended
@given(MAPS, st.data())
def test_corrupted_map_or_delta_parses_or_is_malformed(shard_map: ShardMap, data: st.DataObject) -> None:
    delta = Delta(1, 1, 2, dict(enumerate(shard_map.shards)), tuple(shard_map.members.values()))
    parsers: list[tuple[list[Any], Callable[[Any], object]]] = [
        (shard_map.to_wire(), ShardMap.from_wire),
        (delta.to_wire(), Delta.from_wire),
    ]
    for body, parse in parsers:
        body[data.draw(st.integers(0, len(body) - 1))] = data.draw(BODIES)
        with contextlib.suppress(Malformed):
            parse(packed(body))


def test_map_version_beyond_limit_is_malformed() -> None:
    """A manager that adopted it would crash at each start."""
    with pytest.raises(Malformed):
        ShardMap.from_wire(packed(ShardMap(1, 2**64 - 1, {}, (Shard(1, 1, (A.boot,)),)).to_wire()))


@pytest.mark.parametrize("version", [float("inf"), float("nan"), None, "x", [], {}])
def test_non_integer_version_is_malformed(version: Any) -> None:
    for body, parse in (
        (ShardMap(1, version, {}, (Shard(1, 1, (A.boot,)),)).to_wire(), ShardMap.from_wire),
        (Delta(1, version, 2, {}).to_wire(), Delta.from_wire),
    ):
        with pytest.raises(Malformed):
            parse(packed(body))


@given(BODIES)
def test_arbitrary_body_is_malformed_as_map_or_delta(body: Any) -> None:
    with pytest.raises(Malformed):
        ShardMap.from_wire(packed(body))
    with pytest.raises(Malformed):
        Delta.from_wire(packed(body))


def test_a_shard_without_replicas_is_malformed() -> None:
    with pytest.raises(Malformed):
        ShardMap.from_wire(packed(ShardMap(1, 1, {}, (Shard(1, 1, ()),)).to_wire()))


def test_delta_changes_only_listed_shards_and_members() -> None:
    old = ShardMap(1, 4, {A.boot: A, B.boot: B}, (Shard(1, 1, (A.boot, B.boot)), Shard(2, 3, (B.boot,))))
    dead = B._replace(state=2)
    new = old.with_changes(Delta(1, 4, 5, {0: Shard(2, 5, (A.boot,), (), (B.boot,))}, (dead,)))
    assert new.version == 5
    assert new.members == {A.boot: A, B.boot: dead}
    assert new.shards == (Shard(2, 5, (A.boot,), (), (B.boot,)), Shard(2, 3, (B.boot,)))
    assert old.shards[0].epoch == 1, "maps are immutable"
    assert A.boot not in new.with_changes(Delta(1, 5, 6, {}, (), (A.boot, 99))).members


def test_first_delta_creates_all_shards() -> None:
    shards = {1: Shard(1, 1, (B.boot,)), 0: Shard(1, 1, (A.boot,))}
    formed = ShardMap.empty(1).with_changes(Delta(1, 0, 1, shards, (A, B)))
    assert [shard.primary for shard in formed.shards] == [A.boot, B.boot]
    assert (formed.name_of(A.boot), formed.name_of(0xAB)) == ("a", "00000000000000ab")


@pytest.mark.parametrize(("cluster", "base"), [(1, 3), (1, 5), (2, 4)])
def test_delta_with_wrong_base_or_cluster_is_refused(cluster: int, base: int) -> None:
    with pytest.raises(ValueError):
        ShardMap(1, 4, {}, (Shard(1, 1, (1,)),)).with_changes(Delta(cluster, base, 9, {}))


def test_key_hash_is_stable() -> None:
    # These numbers must never change, because they determine the shard of every stored key.
    keys: list[str | bytes] = ["key1", "", "ü", b"\x00\xff", b"key1"]
    assert shards_of(keys, 1024) == [482, 194, 878, 1011, 482]


@pytest.mark.extended
@given(st.lists(st.text(max_size=9) | st.binary(max_size=9), max_size=9), st.integers(1, 70_000))
def test_shards_of_agrees_with_shard_of(keys: list[str | bytes], shards: int) -> None:
    assert shards_of(keys, shards) == [shard_of(key, shards) for key in keys]
    assert all(0 <= shard < shards for shard in shards_of(keys, shards))
    texts = [key for key in keys if isinstance(key, str)]
    assert shards_of(texts, shards) == shards_of([text.encode() for text in texts], shards)


def test_member_whose_disk_has_failed_keeps_its_former_boots_on_the_wire():
    members = {2: Member(2, "server1", "tcp://server1:1", "", 1.0, 0, disk=False, former_boots=(1,))}
    assert ShardMap.from_wire(ShardMap(7, 1, members, ()).to_wire()).members == members
