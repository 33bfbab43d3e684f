"""The members of a replaced header are deleted on every replica, whatever interrupts that (SAFETY 51)."""

import pytest

from tests.scenario.collection_calls import C, all_members, call, fill, members, op
from tests.scenario.replication.test_appending import Log
from tests.scenario.transaction_calls import Steps, cluster, live_nodes
from zkv.core.node.memory.garbage import AT_ONCE

FIELDS = 4 * AT_ONCE
COLLECTED_MS = 1500
REMOVALS = {
    "delete": lambda bench: bench.delete("P", C),
    "overwrite": lambda bench: bench.put("P", C, "plain"),
    "expiry": lambda bench: bench.touch("P", C, 10),
    "clear": lambda bench: call(bench, "hash.clear"),
    "step": lambda bench: Steps(bench).atomic("s", op("hash.update", [(b"new", 1)]), op("hash.clear")),
}


@pytest.mark.parametrize("removal", REMOVALS)
def test_rule_51_removed_collection_leaves_nothing(removal):
    bench = cluster()
    fill(bench, FIELDS)
    bench.advance(100)
    REMOVALS[removal](bench)
    bench.advance(COLLECTED_MS)
    assert not all_members(bench)
    for registry in (node.state.storage.store.collections for node in live_nodes(bench)):
        assert (registry.anchors, registry.garbage, registry.garbage_bytes) == ({}, {}, {})


def test_rule_51_hash_that_is_created_again_has_only_its_new_fields():
    bench = cluster()
    fill(bench, FIELDS)
    bench.delete("P", C)
    call(bench, "hash.update", [(b"new", 1)])
    assert call(bench, "hash.page", b"", False)[0] == [b"new"]
    bench.advance(COLLECTED_MS)
    assert call(bench, "hash.get", b"new") == 1
    assert len(members(bench.node("B"))) == 2


def interrupt_collection(bench):
    """Delete a hash, and let P delete only some of its members. Return the fault that holds the acknowledgements."""
    fill(bench, FIELDS)
    bench.advance(100)
    acks = bench.hold("B", "P", "ACK")
    bench.delete("P", C)
    bench.advance(30)
    assert 0 < len(members(bench.node("B"))) < FIELDS
    return acks


def test_rule_51_new_primary_continues_the_collection():
    bench = cluster(s="PBD")
    interrupt_collection(bench)
    bench.fail_over("P", s="BD")
    bench.advance(COLLECTED_MS)
    assert not all_members(bench)


def test_rule_51_learner_that_was_backfilled_meanwhile_continues_the_collection(monkeypatch):
    bench = cluster(others="L")
    acks = interrupt_collection(bench)
    monkeypatch.setattr(bench.node("P").garbage, "_may_write", lambda shard: False)
    bench.heal(acks)
    bench.change(s="PB+L")
    bench.advance(300)
    assert members(bench.node("L"))
    bench.change(s="PBL")
    bench.fail_over("P", s="LB")
    bench.advance(COLLECTED_MS)
    assert not all_members(bench)


def test_rule_51_backfill_during_the_collection_leaves_nothing():
    bench = cluster(others="L")
    acks = interrupt_collection(bench)
    bench.change(s="PB+L")
    bench.heal(acks)
    bench.advance(COLLECTED_MS)
    assert bench.filled["s"] == {"L"}
    assert not all_members(bench)


def test_rule_51_restarted_node_finds_the_remaining_garbage():
    bench = cluster()
    log = Log(bench, "B")
    interrupt_collection(bench)
    log.write()
    log.write()
    log.compact_oldest()
    restarted = log.restart()
    assert sorted(members(restarted)) == sorted(members(bench.node("B")))
    assert restarted.state.storage.store.collections.garbage == {0: {min(members(restarted)): None}}
