"""Tests of the manager's list of diverged nodes."""

from zkv.core.manager.event_log import EventLog
from zkv.core.manager.state.diverged_nodes import DivergedNodes
from zkv.core.protocol import wire
from zkv.core.protocol.messages import Join, encode
from zkv.core.shardmap import UP, Member, ShardMap


def test_node_is_not_reported_as_diverged_once_its_next_process_has_rejoined():
    nodes, join = DivergedNodes(EventLog(())), Join("a", "tcp://a:1")
    nodes.record(wire.decode_header(encode(join, 0, 1, 0, 7)), ShardMap.empty(), join, 0.0)
    assert nodes.names(0.0) == ["a"]
    nodes.forget(2, {2: Member(2, "a", "tcp://a:2", "", 1.0, UP, former_boots=(1,))})
    assert nodes.names(0.0) == []
