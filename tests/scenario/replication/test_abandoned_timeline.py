"""Tests of a stream whose batches were created under a map that the next manager never knew (SAFETY 30)."""

from tests.scenario.harness import Bench, S
from tests.scenario.parts import CLUSTER
from zkv.core.protocol import wire
from zkv.core.shardmap import TIMELINE_GAP, ShardMap


def write_under_abandoned_map(t):
    """Let P alone learn that shard t has only Q, write without reaching B, and then get another timeline's map."""
    bench = Bench(s="PB", t=t)
    known = bench.map
    bench.drop("P", "B")
    bench.decide(t="Q")
    bench.tell("P")
    put = bench.put("P", S, "new")
    version = known.version + TIMELINE_GAP
    bench.map = ShardMap(CLUSTER, version, known.members, known.shards, (*known.timelines, known.version, version))
    bench.tell("P", "B")
    assert bench.node("P").map.version == bench.node("B").map.version == version
    return bench, put


def test_batch_from_an_abandoned_timeline_does_not_block_its_stream():
    bench, put = write_under_abandoned_map(t="QC")
    bench.heal()
    bench.advance(1000)
    assert (put.status, bench.held_by("B", S)[1]) == ("OK", "new")


def test_batch_keeps_its_map_version_if_the_abandoned_map_changed_the_shards_of_its_sender():
    bench, _ = write_under_abandoned_map(t="QP")
    (_, frame), *_ = bench.node("P").state.peers.outgoing[bench.boot("B")].unacked
    assert not bench.map.descends_from(wire.decode_header(frame).map_version)
