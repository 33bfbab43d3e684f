"""The manager moves no primary that a dump is reading, because the dump would start again (SAFETY 49)."""

import pytest

from tests.unit.core.manager.harness import ManagerHarness, boot_of
from zkv import __version__
from zkv.core.protocol import wire
from zkv.core.protocol.messages import CODECS, Announcement


def announce(harness, is_dumped):
    body = CODECS[Announcement].encode(Announcement(__version__, [], "", [], is_dumped=is_dumped))
    harness.step([harness.frame(wire.HELLO, name, body) for name in sorted(harness.heartbeating)])


def primaries(harness):
    return [shard.primary for shard in harness.manager.map.shards]


def dumped_cluster(replicas):
    harness = ManagerHarness("ABCD", working=True, shards=24, replicas=replicas)
    harness.run_until_stable()
    announce(harness, True)
    return harness


@pytest.mark.parametrize("replicas", [1, 3])
@pytest.mark.parametrize("change", [lambda each: each.join("E"), lambda each: each.admin("drain", name="A")])
def test_join_or_drain_moves_primaries_only_after_the_dump(change, replicas):
    before = primaries(harness := dumped_cluster(replicas))
    change(harness)
    harness.run(5000)
    assert primaries(harness) == before
    announce(harness, None)
    harness.run_until_stable()
    assert primaries(harness) != before
    assert harness.admin("plan")["balanced"]
    assert {len(shard.replicas) for shard in harness.manager.map.shards} == {replicas}


def test_dump_delays_neither_failover_nor_repair():
    harness = dumped_cluster(3)
    harness.heartbeating.discard("A")
    harness.run(20_000)
    assert all(set(shard.replicas) == set(map(boot_of, "BCD")) for shard in harness.manager.map.shards)


def test_second_change_during_a_dump_leaves_no_extra_replica():
    harness = dumped_cluster(2)
    for name in "EF":
        harness.join(name)
        harness.run(5000)
    announce(harness, None)
    harness.run_until_stable()
    assert {len(shard.replicas) for shard in harness.manager.map.shards} == {2}
