"""Tests that progress in one shard, batch or replica does not count for another (SAFETY 5, 8, 11, 14, 16, 19, 27)."""

import pytest

from tests.scenario.harness import S2, Bench, S, T
from tests.scenario.requests.scans import survey
from zkv.core import operations
from zkv.core.protocol import wire


def test_write_to_two_groups_waits_for_the_second_after_the_first_is_activated_again():
    bench = Bench(s="PB", t="PC")
    bench.hold("P", "C", "BATCH")
    write = bench.put("P", [S, T], ["one", "two"])
    bench.change(s="PB")
    bench.advance(50)
    assert bench.serves("P", "s")
    assert write.status == "UNANSWERED"
    bench.heal()
    assert write.status == "OK"


def test_scan_of_two_shards_waits_for_the_newer_of_their_writes():
    bench = Bench(s="PB", t="PB")
    batches = bench.hold("P", "B", "BATCH")
    older = bench.put("P", T, "older")
    bench.put("P", S, "newer")
    modes = [1 << wire.SCAN_MODE_BITS | wire.SCAN_KEYS] * 2
    scan = bench.op(operations.SCAN, "P", ["", ""], modes, operands=[0, 0], shards=[0, 1], client="y")
    bench.release(batches, most=1)
    assert (older.status, scan.status) == ("OK", "UNANSWERED")
    bench.heal()
    assert scan.status == "OK"


@pytest.mark.parametrize(("silent", "statuses"), [("B", ["UNANSWERED", "OK"]), ("C", ["OK", "UNANSWERED"])])
def test_lease_of_one_group_does_not_cover_another(silent, statuses):
    bench = Bench(s="PB", t="PC")
    bench.drop(silent, "P", "GRANT")
    bench.advance(700)
    assert [bench.get("P", key).status for key in (S, T)] == statuses


def test_shard_below_min_in_sync_refuses_writes_after_another_shard_changes():
    bench = Bench(s="PB", t="PB", min_in_sync=2)
    bench.change(s="P")
    bench.change(t="PB")
    bench.advance(50)
    assert [bench.put("P", key, "one").status for key in (S, T)] == ["THIN", "OK"]


def test_old_route_is_refused_after_a_shard_with_an_older_term_is_activated_again():
    bench = Bench(s="PB", t="BP")
    bench.change(t="PB")
    bench.change(s="PB")
    bench.advance(50)
    assert [bench.put("P", key, "one", routed_by=1).status for key in (S, T)] == ["OK", "OLD_ROUTE"]


def test_early_write_waits_until_every_backup_has_returned_its_read_lease():
    bench = Bench(s="PBC", t="PBC")
    for pid in "BC":
        bench.get_any(pid, S)
    bench.advance(130)
    bench.hold("P", "*", "BATCH")
    recalls = bench.hold("P", "C", "READ_RECALL")
    write = bench.put("P", S, "new", ack="primary")
    assert (bench.get_any("C", S).status, write.status) == ("OK", "UNANSWERED")
    bench.heal(recalls)
    assert (bench.get_any("C", S).status, write.status) == ("MOVED", "OK")


def test_backup_judges_each_key_of_a_read_by_the_commit_point_of_its_own_primary():
    bench = Bench(s="PB", t="QBC")
    bench.get_any("B", S)
    bench.drop("Q", "C", "BATCH")
    bench.put("P", S, "committed")
    bench.put("Q", T, "uncommitted")
    bench.advance(200)
    assert bench.get_any("B", [S, T]).statuses == ["OK", "MOVED"]


def test_stale_read_hides_the_tail_of_a_former_primary_until_the_takeover_ends():
    bench = Bench(s="PBC", t="B")
    bench.drop("P", "B", "BATCH")
    bench.put("P", S, "one")
    tails = bench.hold("C", "B", "TAILS")
    bench.fail_over("P", s="BC")
    assert bench.op(operations.GET_STALE, "C", [S], None).status == "MOVED"
    bench.heal(tails)
    bench.advance(50)
    assert bench.op(operations.GET_STALE, "C", [S], None).value == "one"


def test_takeover_waits_until_each_lagging_replica_has_the_entries_of_both_shards():
    bench = Bench(s="PBCD", t="PBCD")
    bench.drop("P", "D", "BATCH")
    bench.put("P", S, "one")
    bench.drop("P", "C", "BATCH")
    bench.put("P", [S2, T], ["two", "three"])
    resent = bench.hold("B", "D", "BATCH")
    bench.fail_over("P", s="BCD", t="BCD")
    bench.advance(50)
    assert bench.active("s") == bench.active("t") == ""
    bench.heal(resent)
    assert bench.active("s") == bench.active("t") == "B"
    for pid in "CD":
        assert [bench.held_by(pid, key)[1] for key in (S, S2, T)] == ["one", "two", "three"]


def test_multi_shard_scan_waits_for_the_last_of_two_pending_batches():
    bench = Bench(s="PB", t="PB")
    batches = bench.hold("P", "B", "BATCH")
    first = bench.put("P", S, "one")
    bench.put("P", T, "two")
    scan = survey(bench, "P", client="y")
    bench.release(batches, most=1)
    assert (first.status, scan.status) == ("OK", "UNANSWERED")
    bench.heal()
    assert sorted(scan.value[0]) == [S, T]
