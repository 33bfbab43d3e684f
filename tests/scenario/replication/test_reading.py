"""Tests of reads at a backup (SAFETY 13, 14), and of waiting for read leases in a takeover (SAFETY 15)."""

from __future__ import annotations

import pytest

from tests.scenario.harness import S2, Bench, S, T

LEASE_MS = 600
WAIT_MS = 660


EDGES = [{}, {"P": 1.1, "C": 1.1, "B": 1.0}, {"P": 1.0, "C": 1.1, "B": 1.0}, {"P": 1.1, "C": 1.0, "B": 1.0}]
"""Clock rates up to the limit of the drift margin. The reader B has a slow clock, and other nodes a fast one."""


def bench_with_readers(s: str = "PBC", t: str = "CPB", at: str = "B", rates: dict[str, float] | None = None) -> Bench:
    """Return a cluster in which S is "old", and the backups in `at` have read it under a read lease."""
    bench = Bench(s=s, t=t, rates=rates)
    bench.put("P", S, "old")
    for pid in at:
        bench.get_any(pid, S)
    bench.advance(200)
    for pid in at:
        assert bench.get_any(pid, S).value == "old"
    return bench


# --- rule 13: read leases ------------------------------------------------------------------------------------------


def test_rule_13_backup_without_read_lease_redirects_to_primary() -> None:
    bench = Bench(s="PBC", t="CPB")
    bench.put("P", S, "one")
    bench.drop("P", "B", "READ_GRANT")
    bench.advance(200)
    for _ in range(3):
        assert bench.get_any("B", S).status == "MOVED"
        bench.advance(100)
    assert bench.get_any("P", S).value == "one", "the primary needs no read lease"


def test_rule_13_read_leases_are_requested_only_while_clients_read() -> None:
    bench = bench_with_readers()
    asked = bench.trace.count("B -> P READ_LEASE")
    bench.advance(1900)
    assert bench.trace.count("B -> P READ_LEASE") > asked + 10
    bench.advance(200)
    asked = bench.trace.count("B -> P READ_LEASE")
    bench.advance(5000)
    assert bench.trace.count("B -> P READ_LEASE") == asked


def test_rule_13_read_lease_expires_with_primary_lease() -> None:
    bench = bench_with_readers()
    bench.drop("C", "P", "GRANT")
    bench.advance(LEASE_MS - 200)
    asked_late = bench.trace.count("P -> B READ_GRANT")
    assert bench.get_any("B", S).value == "old"
    bench.advance(200)
    assert bench.trace.count("P -> B READ_GRANT") > asked_late, "P kept granting ever shorter read leases"
    assert not bench.serves("P", "s")
    assert bench.get_any("B", S).status == "MOVED"


def test_rule_13_read_lease_starts_when_request_is_sent() -> None:
    bench = bench_with_readers()
    grants = bench.hold("P", "B", "READ_GRANT")
    bench.advance(LEASE_MS + 300)
    assert bench.get_any("B", S).status == "MOVED"
    bench.release(grants, most=1)
    assert bench.get_any("B", S).status == "MOVED"
    bench.heal(grants)
    assert bench.get_any("B", S).value == "old"


def test_rule_13_only_active_primary_grants_read_leases() -> None:
    bench = bench_with_readers()
    tails = bench.hold("*", "P", "TAILS")
    bench.change(s="PBC")
    bench.advance(100)
    assert bench.get_any("B", S).status == "MOVED"
    bench.heal(tails)
    bench.advance(200)
    assert bench.get_any("B", S).value == "old"


def test_rule_13_a_newer_epoch_ends_a_read_lease() -> None:
    bench = bench_with_readers()
    bench.drop("P", "B")
    assert bench.get_any("B", [S, S2]).results == ["old", None]
    bench.decide(s="PBC")
    bench.tell("B")
    assert bench.get_any("B", [S, S2]).status == "MOVED"


# --- rule 14: a backup returns only committed values ------------------------------------------------------------------


def test_rule_14_backup_returns_only_values_known_to_be_committed() -> None:
    bench = bench_with_readers()
    acks = bench.hold("C", "P", "ACK")
    write = bench.put("P", S, "new")
    assert bench.held_by("B", S) == bench.held_by("P", S)
    assert bench.get_any("B", S).status == "MOVED"
    bench.advance(300)
    assert bench.get_any("B", S).status == "MOVED"
    bench.heal(acks)
    assert write.status == "OK"
    assert bench.get_any("B", S).status == "MOVED", "B has not yet learned of the commit"
    bench.advance(200)
    read = bench.get_any("B", [S, S2])
    assert (read.results, read.versions) == (["new", None], [write.version, 0])


def test_rule_14_commit_of_one_group_does_not_expose_another() -> None:
    bench = Bench(s="PB", t="PBC")
    bench.get_any("B", S)
    acks = bench.hold("C", "P", "ACK")
    slow = bench.put("P", T, "slow")
    fast = bench.put("P", S, "fast")
    bench.advance(300)
    assert (slow.status, fast.status) == ("UNANSWERED", "OK")
    assert bench.get_any("B", T).status == "MOVED"
    bench.heal(acks)
    bench.advance(300)
    assert bench.get_any("B", [T, S]).results == ["slow", "fast"]


def test_rule_14_entries_of_earlier_epoch_are_readable_after_activation() -> None:
    bench = Bench(s="PBC", t="CPB")
    bench.drop("C", "P", "ACK")
    bench.put("P", S, "old")
    bench.crash("P")
    bench.faults.clear()
    bench.get_any("C", S)
    bench.change(s="BC", t="CB", dead="P")
    bench.advance(300)
    assert bench.active("s") == "B"
    assert bench.get_any("C", S).value == "old"


# --- rule 15: a takeover waits for outstanding read leases ------------------------------------------------------------


def test_rule_15_primary_waits_for_read_lease_of_dropped_backup() -> None:
    bench = bench_with_readers()
    bench.cut("B")
    bench.change(s="PC", t="CP")
    bench.advance(100)
    assert bench.put("P", S, "new").status == "UNANSWERED"
    bench.advance(WAIT_MS)
    assert bench.put("P", S, "new").status == "OK"


@pytest.mark.extended
@pytest.mark.parametrize("rates", EDGES)
def test_rule_15_dropped_backup_never_returns_overwritten_value(rates: dict[str, float]) -> None:
    """B is dropped without learning of it. Once a write is acknowledged without B, B must serve no reads."""
    bench = bench_with_readers(rates=rates)
    for pid in "PC":
        bench.drop("B", pid)
        bench.drop(pid, "B")
    bench.decide(s="PC", t="CP")
    bench.tell("P", "C")
    overwritten = False
    for _ in range(200):
        bench.advance(5)
        overwritten = overwritten or bench.put("P", S, "new").status == "OK"
        read = bench.get_any("B", S)
        assert not overwritten or read.status == "MOVED"
    assert overwritten


def test_rule_15_ack_or_proof_of_death_ends_wait_for_read_lease() -> None:
    for how in ("fenced", "proof"):
        bench = bench_with_readers()
        if how == "proof":
            bench.crash("B")
        bench.change(s="PC", t="CP", dead="B" if how == "proof" else "")
        bench.advance(50)
        assert bench.put("P", S, "new").status == "OK"


@pytest.mark.parametrize("rates", EDGES)
def test_rule_15_successor_waits_for_read_leases_of_former_primary(rates: dict[str, float]) -> None:
    """P has crashed, and the partitioned B still has a read lease from P. C must accept no write until it expires."""
    bench = bench_with_readers(rates=rates)
    bench.crash("P")
    bench.drop("B", "C")
    bench.drop("C", "B")
    bench.decide(s="C", t="C", dead="P")
    bench.tell("C")
    overwritten = False
    for _ in range(160):
        bench.advance(5)
        overwritten = overwritten or bench.put("C", S, "new").status == "OK"
        read = bench.get_any("B", S)
        assert not overwritten or read.status == "MOVED"
    assert overwritten


def test_rule_13_read_lease_is_not_prolonged_by_another_group_of_the_primary() -> None:
    bench = bench_with_readers(s="PBC", t="PB")
    for pid in "PB":
        bench.drop("C", pid)
        bench.drop(pid, "C")
    bench.decide(s="C")
    bench.tell("C")
    bench.advance(WAIT_MS + 10)
    assert bench.put("C", S, "new").status == "OK"
    assert bench.get_any("B", S).status == "MOVED"
