"""The cache of recent map deltas, which are sent to members and clients that are a few versions behind."""

from __future__ import annotations

from zkv.core.mapsync.delta_cache import DeltaCache
from zkv.core.protocol import wire
from zkv.core.shardmap import Delta, Shard, ShardMap

FIRST = ShardMap(7, 1, {}, tuple(Shard(1, 1, (1, 2)) for _ in range(32)))


def next_map(deltas: DeltaCache, map: ShardMap, shards: int) -> ShardMap:
    """Return the next map, with this many shards changed, and add its delta to the cache."""
    entry = Shard(map.version + 1, map.version + 1, (2, 1))
    delta = Delta(7, map.version, map.version + 1, dict.fromkeys(range(shards), entry))
    after = map.with_changes(delta)
    deltas.add(delta, wire.pack(delta.to_wire()), after)
    return after


def caught_up(deltas: DeltaCache, map: ShardMap) -> ShardMap:
    """Return `map` after applying the deltas that the cache has for its version."""
    for packed in deltas.since(map.version):
        map = map.with_changes(Delta.from_wire(wire.decode_body(packed, 0)))
    return map


def test_cached_deltas_bring_older_maps_up_to_date() -> None:
    deltas, maps = DeltaCache(), [FIRST]
    for _ in range(4):
        maps.append(next_map(deltas, maps[-1], 2))
    for map in maps:
        assert caught_up(deltas, map) == maps[-1]
    assert deltas.since(maps[-1].version) == []


def test_cache_size_is_limited_to_map_size() -> None:
    deltas = DeltaCache()
    newest = next_map(deltas, FIRST, 1)
    assert len(deltas.since(1)) == 1
    for _ in range(40):
        newest = next_map(deltas, newest, 4)
    assert deltas.since(1) == []
    left = next(bodies for version in range(1, newest.version) if (bodies := deltas.since(version)))
    assert 0 < sum(map(len, left)) <= 24 * 32


def test_no_deltas_are_returned_for_empty_map_or_after_clear() -> None:
    deltas = DeltaCache()
    map = next_map(deltas, ShardMap.empty(7), 0)
    assert deltas.since(0) == []
    map = next_map(deltas, next_map(deltas, FIRST, 1), 1)
    deltas.clear()
    assert deltas.since(map.version - 1) == []
