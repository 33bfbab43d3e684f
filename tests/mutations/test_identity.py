"""Scenarios for the mutations in identity.toml that no other scenario detects by their effect on clients."""

from tests.scenario.harness import Bench, S


def test_rule_10_read_waits_for_uncommitted_delete_older_than_tombstone_ms():
    bench = Bench(s="PBC", t="PBC", tombstone_ms=1000)
    bench.put("P", S, "one")
    batches = bench.hold("P", "C", "BATCH")
    bench.delete("P", S)
    bench.advance(3000)
    assert bench.held_by("C", S)[1] == "one"
    read = bench.get("P", S)
    assert read.status == "UNANSWERED", "C would return the value again if it took over"
    bench.heal(batches)
    assert (read.status, read.value) == ("OK", None)
