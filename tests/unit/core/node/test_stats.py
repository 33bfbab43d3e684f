"""The load in a node's heartbeat."""

from __future__ import annotations

from zkv.core.node.state import NodeState
from zkv.core.protocol.messages import Load, encode, read
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import ShardMap


def test_heartbeat_is_valid_when_a_backfill_sends_more_keys_than_estimated() -> None:
    state = NodeState("A", 1, ClusterSettings(shards=2), ShardMap.empty(1))
    state.stats.fill_left_keys = -3
    assert read(Load, encode(state.load(), 1, 1, 0, 0)).fill_left_keys == 0
