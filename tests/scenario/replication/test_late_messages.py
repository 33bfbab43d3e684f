"""Tests of replication messages that arrive late or damaged, or under a newer map (SAFETY 6, 7, 16, 20, 27)."""

from dataclasses import replace

from tests.scenario.harness import Bench, S, T
from zkv.core import operations


def test_late_return_of_an_old_read_lease_does_not_prevent_the_next_recall():
    bench = Bench(s="PB", t="PB")
    bench.get_any("B", S)
    bench.advance(130)
    returns = bench.hold("B", "P", "READ_RETURN")
    bench.put("P", S, "old", ack="primary")
    duplicate = returns.held[0]
    bench.heal()
    bench.advance(1300)
    assert bench.get_any("B", S).value == "old"
    bench.replay(duplicate)
    bench.hold("P", "B", "BATCH")
    assert bench.put("P", S, "new", ack="primary").status == "OK"
    assert bench.get_any("B", S).status == "MOVED"


def bench_two_maps_ahead():
    """Return a cluster in which only B knows that map 3 gives it s, and the frame that brings P the unchanged map 2."""
    bench = Bench(s="PBC", t="PBC")
    maps = bench.hold("*", "P", "MAP")
    bench.drop("B", "C")
    bench.decide()
    bench.tell("P", "C")
    bench.decide(s="BCP")
    bench.tell("B")
    return bench, maps.held[0]


def test_lost_refusal_is_repeated_to_a_primary_whose_new_map_is_still_too_old():
    bench, second_map = bench_two_maps_ahead()
    acks = bench.drop("B", "P", "ACK")
    refused = bench.put("P", S, "refused")
    bench.replay(second_map)
    bench.heal(acks)
    assert bench.put("P", T, "accepted").status == "OK"
    assert refused.status == "UNANSWERED"


def test_refused_write_stays_uncommitted_at_other_backups_after_an_unrelated_map():
    bench, second_map = bench_two_maps_ahead()
    bench.put("P", S, "refused")
    bench.replay(second_map)
    assert bench.put("P", T, "accepted").status == "OK"
    assert bench.held_by("C", S)[1] == "refused"
    assert bench.op(operations.GET_STALE, "C", [S], None).status == "MOVED"


def test_one_acknowledgement_fences_every_shard_that_it_refuses():
    bench = Bench(s="PB", t="PB")
    bench.drop("*", "P", "MAP")
    bench.decide(s="BP", t="BP")
    bench.tell("B")
    bench.pause("P")
    writes = [bench.put("P", key, "refused") for key in (S, T)]
    bench.resume("P")
    assert [write.status for write in writes] == ["UNANSWERED"] * 2
    assert bench.node("P").primary.fenced == {0, 1}


def test_takeover_commits_nothing_if_a_replica_refuses_the_resent_entries():
    bench = Bench(s="PBC", t="C")
    bench.drop("P", "C", "BATCH")
    bench.put("P", S, "uncommitted")
    resent = bench.hold("B", "C", "BATCH")
    bench.fail_over("P", s="BC")
    assert resent.held
    bench.drop("*", "B", "MAP")
    bench.decide(s="C")
    bench.tell("C")
    bench.heal(resent)
    bench.advance(50)
    assert bench.held_by("C", S) is None
    assert bench.op(operations.GET_STALE, "B", [S], None).status == "MOVED"


def test_damaged_batch_is_not_acknowledged_and_its_retransmission_is_applied():
    bench = Bench(s="PB", t="PB")
    bench.drop("P", "B", "BATCH")
    write = bench.put("P", S, "one")
    (batch,) = bench.lost
    bench.replay(replace(batch, data=batch.data[:-1]))
    assert write.status == "UNANSWERED"
    bench.heal()
    bench.advance(200)
    assert (write.status, bench.held_by("B", S)[1]) == ("OK", "one")


def test_late_chunk_of_a_former_primary_does_not_restore_a_deleted_key():
    bench = Bench(s="PB", t="B", others="L", tombstone_ms=0)
    bench.put("P", S, "deleted")
    bench.hold("P", "L", "BATCH")
    bench.change(s="PB+L")
    bench.advance(50)
    bench.change(s="B")
    assert bench.delete("B", S).status == "OK"
    bench.advance(300)
    assert bench.held_by("B", S) is None, "no tombstone protects the key"
    bench.change(s="B+L")
    bench.heal()
    bench.advance(100)
    bench.change(s="L")
    read = bench.get("L", S)
    assert (read.status, read.value) == ("OK", None)


def test_late_ack_of_an_earlier_backfill_does_not_cancel_the_next_report():
    bench = Bench(s="PB", t="B", others="L")
    acks = bench.hold("M", "P", "FILLED_ACK")
    bench.change(s="PB+L")
    bench.advance(100)
    bench.drop("P", "M", "FILLED")
    bench.change(s="PB+L")
    bench.advance(100)
    assert acks.held
    assert bench.lost
    bench.heal()
    bench.advance(300)
    assert bench.filled == {"s": {"L"}}
