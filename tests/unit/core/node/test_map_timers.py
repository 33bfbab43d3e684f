"""A node's leases and waits follow the timers of its map (SAFETY 15)."""

from zkv.core.key_rules import NO_EXEMPTIONS
from zkv.core.node.environment.context import NodeContext
from zkv.core.node.peers.leases import Leases
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import ShardMap
from zkv.core.timers import MapTimers

SHORT, LONG = ClusterSettings().timers, ClusterSettings(lease_ms=5000, dead_ms=6000).timers


def test_node_that_leaves_an_abandoned_change_still_waits_for_its_leases():
    node = NodeContext("A", 1, ClusterSettings(), ShardMap.empty(1), NO_EXEMPTIONS)
    node.set_map(ShardMap(1, 5, {}, (), timers=MapTimers(LONG, LONG, SHORT)))
    node.set_map(ShardMap(1, 100, {}, (), timelines=(1, 4, 100)))
    node.now_ms = 5500
    assert (node.settings.timers, node.longest_timers) == (SHORT, LONG)
    node.now_ms = 6000
    assert node.longest_timers == SHORT


def test_longer_lease_needs_a_grantor_that_knows_it():
    leases = Leases(600)
    leases.set_duration(5000, version=2)
    for version, until_ms in ((1, 600), (2, 5000)):
        leases.record_grant(1, leases.record_request(1, 0.0), version, 2)
        assert leases.until_ms([1], 1) == until_ms


def test_long_grant_does_not_keep_a_short_one_under_a_newer_map_from_counting():
    leases = Leases(5000)
    leases.record_grant(1, leases.record_request(1, 0.0), 1, 1)
    leases.set_duration(600, version=2)
    leases.record_grant(1, leases.record_request(1, 10.0), 2, 2)
    assert leases.until_ms([1], 2) == 610
