"""Tests of acknowledgement levels and of `min_in_sync` (SAFETY 27)."""

from __future__ import annotations

import pytest

from tests.scenario.harness import S2, Bench, S
from tests.scenario.parts import Fault
from zkv.core.node.serving.decision import MAX_WAIT_MS


def test_rule_27_early_ack_precedes_commit_but_reads_wait() -> None:
    bench = Bench(s="PB", t="BP")
    slow = bench.hold("P", "B", "BATCH")
    assert bench.put("P", S, "early", ack="primary").status == "OK"
    reader = bench.get("P", S)
    assert reader.status == "UNANSWERED", "a write is not readable before its commit"
    bench.heal(slow)
    assert reader.value == "early"


@pytest.mark.parametrize("ack", ["all", "primary"])
def test_rule_27_request_ack_level_overrides_cluster_setting(ack: str) -> None:
    bench = Bench(s="PB", t="BP", ack="primary" if ack == "all" else "all")
    bench.hold("P", "B", "BATCH")
    assert bench.put("P", S, "one", ack=ack).status == ("UNANSWERED" if ack == "all" else "OK")


def test_rule_27_early_write_is_reconciled_in_takeover() -> None:
    bench = Bench(s="PBC", t="BP")
    bench.drop("P", "C", "BATCH")
    early = bench.put("P", S, "early", ack="primary")
    assert early.status == "OK"
    bench.crash("P")
    bench.faults.clear()
    bench.change(s="CB", t="B", dead="P")
    bench.advance(50)
    assert bench.get("C", S).value == "early", "B had the write"
    assert bench.again(early, "C").version == early.version


def test_rule_27_unreplicated_early_write_is_lost_with_primary() -> None:
    bench = Bench(s="PB", t="BP")
    bench.drop("P", "B", "BATCH")
    assert bench.put("P", S, "early", ack="primary").status == "OK"
    bench.crash("P")
    bench.faults.clear()
    bench.change(s="B", t="B", dead="P")
    bench.advance(50)
    assert bench.get("B", S).value is None


def test_rule_27_failed_condition_waits_for_commit() -> None:
    bench = Bench(s="PB", t="BP")
    bench.put("P", S, "one")
    slow = bench.hold("P", "B", "BATCH")
    assert bench.delete("P", S, ack="primary").status == "OK"
    missing = bench.delete("P", [S, S2], ack="primary")
    assert missing.status == "UNANSWERED", "the absence of S depends on an uncommitted delete"
    bench.heal(slow)
    assert missing.status == "UNMET"


def _read_at_a_backup(bench: Bench) -> None:
    """Give B a read lease, and check that it serves reads."""
    bench.put("P", S, "old")
    bench.get_any("B", S)
    bench.advance(130)
    assert bench.get_any("B", S).value == "old"


def test_rule_27_backup_never_returns_value_replaced_by_early_write() -> None:
    bench = Bench(s="PB", t="BP")
    _read_at_a_backup(bench)
    slow = bench.hold("P", "B", "BATCH")
    assert bench.put("P", S, "new", ack="primary").status == "OK"
    assert bench.get("P", S).status == "UNANSWERED", "the primary makes readers wait for the commit"
    assert bench.get_any("B", S).status == "MOVED", "B has returned its read lease"
    bench.advance(1200)
    assert bench.get_any("B", S).status == "MOVED", "B gets no new read lease while it lacks the write"
    bench.heal(slow)
    bench.advance(130)
    assert bench.get_any("B", S).value == "new"


def _assert_void_after_a_write(bench: Bench, grants: Fault) -> None:
    """Assert that read leases in flight during an early acknowledgement are invalid when they arrive."""
    slow = bench.hold("P", "B", "BATCH")
    assert bench.put("P", S, "new", ack="primary").status == "OK"
    bench.heal(grants)
    assert bench.get_any("B", S).status == "MOVED"
    bench.heal(slow)


def test_rule_27_recall_voids_read_lease_in_flight() -> None:
    bench = Bench(s="PB", t="BP")
    _read_at_a_backup(bench)
    grants = bench.hold("P", "B", "READ_GRANT")
    bench.advance(130)
    assert grants.held, "B has requested another read lease"
    _assert_void_after_a_write(bench, grants)


def test_rule_27_recall_voids_read_lease_despite_duplicate_request() -> None:
    """A duplicate of an older READ_LEASE arrives at P before the write."""
    bench = Bench(s="PB", t="BP")
    questions = bench.hold("B", "P", "READ_LEASE")
    bench.put("P", S, "old")
    bench.get_any("B", S)
    bench.advance(10)
    assert questions.held
    older = questions.held[0]
    bench.heal(questions)
    grants = bench.hold("P", "B", "READ_GRANT")
    bench.advance(130)
    assert grants.held, "B has requested another read lease"
    bench.replay(older)
    _assert_void_after_a_write(bench, grants)


def test_rule_27_early_write_waits_for_commit_if_recall_is_unanswered() -> None:
    bench = Bench(s="PB", t="BP")
    _read_at_a_backup(bench)
    recalls, slow = bench.hold("P", "B", "READ_RECALL"), bench.hold("P", "B", "BATCH")
    write = bench.put("P", S, "new", ack="primary")
    bench.advance(MAX_WAIT_MS + 1)
    assert write.status == "UNANSWERED"
    assert bench.get_any("B", S).value == "old", "the new value has not been acknowledged"
    bench.heal(slow)
    assert write.status == "OK"
    assert bench.get_any("B", S).value != "old"
    bench.heal(recalls)


@pytest.mark.parametrize("ack", ["all", "primary"])
def test_rule_27_below_min_in_sync_writes_fail_and_reads_succeed(ack: str) -> None:
    bench = Bench(s="PB", t="BP", min_in_sync=2)
    assert bench.put("P", S, "one", ack=ack).status == "OK"
    bench.fail_over("B", s="P", t="P")
    bench.advance(50)
    assert bench.get("P", S).value == "one"
    assert bench.put("P", S, "two", ack=ack).status == "THIN"
    assert bench.delete("P", S, ack=ack).status == "THIN"
    assert bench.get("P", S).value == "one"


def test_rule_27_min_in_sync_is_rechecked_before_ack() -> None:
    bench = Bench(s="PBC", t="BP", others="L", min_in_sync=2)
    bench.drop("P", "B", "BATCH")
    held = bench.put("P", S, "one")
    bench.crash("B")
    bench.crash("C")
    bench.faults.clear()
    bench.change(s="P", t="P", dead="BC")
    bench.advance(50)
    assert held.status == "UNANSWERED", "only P has the write"
    bench.change(s="P+L")
    bench.advance(200)
    bench.change(s="PL")
    bench.advance(50)
    assert held.status == "OK"


def test_rule_27_write_waiting_for_replicas_is_dropped_at_deadline() -> None:
    bench = Bench(s="PB", t="BP", others="L", min_in_sync=2)
    bench.drop("P", "B", "BATCH")
    held = bench.put("P", S, "one", timeout_ms=1000)
    bench.crash("B")
    bench.faults.clear()
    bench.change(s="P", t="P", dead="B")
    bench.advance(2000)
    bench.change(s="P+L")
    bench.advance(200)
    bench.change(s="PL")
    bench.advance(100)
    assert held.status == "UNANSWERED", "the client has already reported an unknown outcome"
    assert not bench.node("P").primary.replies.unconfirmed
    assert bench.get("P", S).value == "one"
