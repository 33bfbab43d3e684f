"""Tests that a primary without a lease answers once its replicas have confirmed it, and not before (SAFETY 11)."""

from collections import deque

import pytest

from tests.scenario.harness import LEASE_MS, Bench, S, T
from zkv.core import operations
from zkv.core.stalls import STALL_MS

LATE_MS = 3 * LEASE_MS


class LateGrants:
    """Delivers each grant to P so late that it has long expired."""

    def __init__(self, bench, delay_ms=LATE_MS):
        self.bench = bench
        self.delay_ms = delay_ms
        self.fault = bench.hold("*", "P", "GRANT")
        self.in_flight = deque()
        self.advance(delay_ms + LEASE_MS)
        assert not bench.serves("P", "s")

    def advance(self, ms):
        bench = self.bench
        for _ in range(int(ms // 20)):
            bench.advance(20)
            self.in_flight.extend((bench.now_ms + self.delay_ms, frame) for frame in self.fault.held)
            self.fault.held.clear()
            while self.in_flight and self.in_flight[0][0] <= bench.now_ms:
                bench.replay(self.in_flight.popleft()[1])


def depose(bench):
    """Give s to B without the knowledge of P, which keeps t and its link to B."""
    for kind in ("MAP", "MAP_DELTA", "FENCE"):
        bench.drop("*", "P", kind)
    bench.decide(s="B")
    bench.tell("B")
    bench.advance(2 * LEASE_MS)
    assert bench.put("B", S, "new").status == "OK"
    assert "P" in bench.active("s")


READS = {
    "get": lambda bench: bench.get("P", S),
    "replica read": lambda bench: bench.get_any("P", S),
    "cached read": lambda bench: bench.op(operations.CACHED_GET, "P", [S], None, operands=[0]),
    "failed condition": lambda bench: bench.delete("P", T),
    "scan": lambda bench: bench.scan("P"),
    "watch": lambda bench: bench.watch("P", {"s": bench.held_by("P", S)[0]}, ack="primary"),
}


@pytest.mark.parametrize("kind", READS)
def test_rule_11_read_is_answered_although_every_grant_arrives_expired(kind):
    bench = Bench(s="PBC", t="PBC")
    bench.put("P", S, "one")
    grants = LateGrants(bench)
    read = READS[kind](bench)
    assert read.status == "UNANSWERED"
    grants.advance(LATE_MS)
    assert read.status in ("OK", "UNMET")


def test_rule_11_round_trip_longer_than_the_limit_of_silence_only_delays_a_read():
    bench = Bench(s="PB", t="PB")
    grants = LateGrants(bench, delay_ms=2 * STALL_MS)
    read = bench.get("P", S)
    grants.advance(2 * STALL_MS)
    assert read.status == "OK"
    assert not bench.node("P").stall_monitor.stalls


def test_rule_11_acknowledgements_confirm_a_write_and_the_reads_before_it():
    bench = Bench(s="PBC", t="PBC")
    bench.drop("*", "P", "GRANT")
    bench.advance(2 * LEASE_MS)
    before = bench.get("P", T)
    assert before.status == "UNANSWERED"
    assert bench.put("P", S, "one").status == "OK"
    assert before.status == "OK"


def test_rule_11_acknowledgement_of_an_earlier_batch_confirms_no_later_read():
    bench = Bench(s="PB", t="PB")
    bench.put("P", S, "old")
    acks = bench.hold("B", "P", "ACK")
    bench.put("P", T, "unrelated")
    depose(bench)
    read = bench.get("P", S)
    bench.release(acks, most=1)  # B has sent it before it took over
    assert read.status == "UNANSWERED"


def test_rule_11_acknowledgement_under_a_newer_map_confirms_no_read():
    bench = Bench(s="PB", t="PB")
    bench.put("P", S, "old")
    depose(bench)
    read = bench.get("P", S)
    bench.put("P", T, "unrelated")
    assert bench.held_by("B", T)
    assert read.status == "UNANSWERED"


@pytest.mark.parametrize("kind", READS)
def test_rule_11_deposed_primary_sends_no_result(kind):
    bench = Bench(s="PB", t="PB")
    bench.put("P", S, "old")
    depose(bench)
    read = READS[kind](bench)
    bench.advance(LATE_MS)
    assert read.status == "UNANSWERED"


def test_rule_11_deposed_primary_does_not_report_the_token_of_its_successor_as_lost():
    bench = Bench(s="PB", t="PB")
    depose(bench)
    watch = bench.watch("P", {"s": bench.held_by("B", S)[0]})
    bench.advance(LEASE_MS)
    assert watch.status == "UNANSWERED"
    bench.heal()
    bench.tell("P")
    assert watch.status == "MAYBE"


def test_rule_27_write_without_a_lease_is_not_acknowledged_early():
    bench = Bench(s="PB", t="PB")
    grants = LateGrants(bench)
    batches = bench.hold("P", "B", "BATCH")
    write = bench.put("P", S, "one", ack="primary")
    grants.advance(LATE_MS)
    assert write.status == "UNANSWERED"
    bench.heal(batches)
    assert write.status == "OK"


def test_rule_13_backup_of_a_primary_without_a_lease_redirects_its_reads():
    bench = Bench(s="PB", t="PB")
    grants = LateGrants(bench)
    bench.get_any("B", S)
    grants.advance(LEASE_MS)
    assert bench.get_any("B", S).status == "MOVED"


def test_rule_11_primary_refuses_requests_while_a_replica_stays_silent():
    bench = Bench(s="PB", t="PC")
    silence = bench.drop("B", "P")
    bench.advance(STALL_MS + LEASE_MS)
    assert bench.put("P", S, "one").status == "NOT_READY"
    assert bench.held_by("P", S) is None
    assert bench.put("P", T, "one").status == "OK"
    bench.heal(silence)
    bench.advance(LEASE_MS)
    assert bench.put("P", S, "one").status == "OK"


def test_rule_22_backfill_ends_although_every_grant_arrives_expired():
    bench = Bench(s="PB", t="PB", others="L")
    bench.put("P", S, "one")
    grants = LateGrants(bench)
    bench.change(s="PB+L")
    grants.advance(3 * LATE_MS)
    assert bench.filled == {"s": {"L"}}
