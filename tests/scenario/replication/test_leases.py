"""Tests of leases (SAFETY 11, 12, 15): when a primary may serve, and when its successor may.

With the default settings a lease lasts 600 ms. A successor adds a margin of ten per cent and waits 660 ms.
"""

from __future__ import annotations

import pytest

from tests.scenario.harness import LEASE_MS, LONG_MS, Bench, S, T
from tests.scenario.parts import CLUSTER, Frame
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import MANAGER

WAIT_MS = 660

# --- rule 11: a primary serves while it holds grants from all backups -------------------------------------------------


def test_rule_11_primary_answers_no_read_without_grant_of_one_replica() -> None:
    bench = Bench(s="PBC", t="PBC")
    bench.put("P", S, "one")
    bench.drop("C", "P", "GRANT")
    bench.advance(LEASE_MS - 150)
    assert bench.get("P", S).value == "one"
    bench.advance(150)
    assert bench.get("P", S).status == "UNANSWERED"


def test_rule_11_lease_starts_when_request_is_sent() -> None:
    bench = Bench(s="PB", t="PB")
    grants = bench.hold("B", "P", "GRANT")
    bench.advance(LEASE_MS + 200)
    assert not bench.serves("P", "s")
    bench.release(grants, most=1)  # the reply to a request sent more than a lease ago
    assert not bench.serves("P", "s")
    assert bench.get("P", S).status == "UNANSWERED"
    bench.heal(grants)
    assert bench.serves("P", "s")


def test_late_backup_gets_no_more_lease_requests_than_prompt_one() -> None:
    bench = Bench(s="PB", t="PB")
    requests = bench.hold("P", "B", "LEASE")
    bench.advance(LEASE_MS)
    assert not bench.serves("P", "s")
    before = len(requests.held)
    bench.advance(2 * LEASE_MS)
    assert len(requests.held) - before == 10
    bench.heal(requests)
    assert bench.serves("P", "s")


def test_rule_11_duplicate_grant_does_not_renew_lease() -> None:
    bench = Bench(s="PB", t="PB")
    grants = bench.hold("B", "P", "GRANT")
    bench.advance(150)
    assert grants.held
    frame = grants.held[-1]
    bench.heal(grants)
    bench.drop("B", "P", "GRANT")
    bench.advance(LEASE_MS)
    assert not bench.serves("P", "s")
    bench.replay(frame)  # a duplicate
    assert not bench.serves("P", "s")


def test_rule_11_primary_waits_for_a_grant_after_long_pause() -> None:
    bench = Bench(s="PB", t="PB")
    bench.put("P", S, "one")
    bench.pause("P")
    read = bench.get("P", S)
    bench.advance(LEASE_MS + 1)
    grants = bench.hold("B", "P", "GRANT")
    bench.resume("P")
    assert read.status == "UNANSWERED"
    bench.heal(grants)
    assert read.value == "one"


# --- idle mode --------------------------------------------------------------------------------------------------------

REST_MS = 100_000


def resting(*, s: str = "PBC", t: str = "PBC") -> Bench:
    """Return a cluster that has been in idle mode long enough for its leases to expire."""
    bench = Bench(s=s, t=t)
    bench.put("P", S, "one")
    bench.advance(LONG_MS)
    bench.beacon(rest_ms=REST_MS)
    bench.advance(2 * LEASE_MS)
    assert bench.active("s") == "P"
    assert not bench.serves("P", "s")
    return bench


def test_rule_11_first_request_in_idle_mode_waits_for_new_leases() -> None:
    bench = resting()
    bench.trace.clear()
    bench.advance(LEASE_MS)
    assert bench.trace == [], "idle nodes send nothing except replies to beacons"
    bench.beacon(rest_ms=REST_MS)
    told = [line for line in bench.trace if not line.startswith("M ")]
    assert sorted(told) == ["B -> M HEARTBEAT", "C -> M HEARTBEAT", "P -> M HEARTBEAT"]
    grants = bench.hold("B", "P", "GRANT")
    read = bench.get("P", S)
    assert read.status == "UNANSWERED"
    assert "P -> M REST" in bench.trace, "P ends idle mode"
    bench.heal(grants)
    assert read.value == "one"
    assert bench.put("P", S, "two").status == "OK"


def test_rule_11_request_in_idle_mode_is_not_answered_without_a_replica() -> None:
    bench = resting()
    bench.drop("B", "P")
    read, write = bench.get("P", S), bench.put("P", S, "two")
    bench.advance(150)
    assert (read.status, write.status) == ("UNANSWERED", "UNANSWERED")


def test_rule_15_successor_skips_wait_for_leases_expired_in_idle_mode() -> None:
    bench = resting()
    bench.cut("P")
    bench.change(s="BC", t="BC")
    bench.advance(50)
    assert bench.get("B", S).value == "one"
    assert bench.get("P", S).status == "UNANSWERED"
    bench.advance(150)
    assert not bench.serves("P", "s")


def test_node_with_recent_request_declines_idle_mode() -> None:
    bench = Bench(s="PB", t="BP")
    bench.get("P", S)
    bench.beacon(rest_ms=REST_MS)
    assert "P -> M REST" in bench.trace
    assert "B -> M REST" not in bench.trace
    bench.advance(2 * LEASE_MS)
    assert bench.serves("P", "s")
    assert not bench.serves("B", "t")


def test_idle_mode_ends_on_beacon_or_timeout() -> None:
    bench = resting()
    bench.beacon()
    assert bench.serves("P", "s")
    bench.advance(LONG_MS)
    bench.beacon(rest_ms=1000)
    bench.advance(999)
    assert not bench.serves("P", "s")
    bench.advance(2)
    assert bench.serves("P", "s")


@pytest.mark.extended
def test_rule_32_only_partitioned_peer_is_reported_in_idle_mode() -> None:
    bench = resting()
    bench.drop("P", "B")
    bench.advance(20_000)
    assert "P -> M ACCUSE" in bench.trace
    assert "C -> M ACCUSE" not in bench.trace
    bench.beacon()
    bench.advance(100)  # the nodes withdraw their reports
    bench.trace.clear()
    bench.advance(600)
    assert not any("ACCUSE" in line for line in bench.trace), "peers get a grace period after idle mode"
    bench.advance(200)
    assert "P -> M ACCUSE" in bench.trace


# --- rule 12: a grant carries the grantor's map version ---------------------------------------------------------


def test_rule_12_grants_for_other_shard_do_not_lease_deposed_primary() -> None:
    """P has lost s to B without learning of it. The grants that P still gets from B for t must not count for s."""
    bench = Bench(s="PB", t="PB")
    bench.put("P", S, "one")
    bench.drop("*", "P", "MAP")
    bench.drop("*", "P", "FENCE")
    bench.decide(s="B")
    bench.tell("B")
    bench.advance(WAIT_MS - 1)  # meanwhile P keeps requesting and receiving grants
    assert bench.active("s") == "P"
    bench.advance(2)
    assert not bench.serves("P", "s")
    assert bench.serves("B", "s")
    assert bench.get("P", S).status == "UNANSWERED"
    assert bench.get("B", S).value == "one"


def test_rule_12_grant_under_older_map_does_not_count() -> None:
    bench = Bench(s="PBC", t="PBC")
    bench.drop("B", "P", "GRANT")
    bench.change(s="PB")
    bench.advance(1)  # the batch that announces the activation confirms the time at which it was sent
    assert bench.active("s") == "P"
    assert not bench.serves("P", "s")
    assert bench.get("P", S).status == "UNANSWERED"
    assert bench.get("P", T).status == "OK", "t did not change"
    bench.faults.clear()
    bench.advance(50)
    assert bench.get("P", S).status == "OK"


def test_rule_12_grant_under_newer_map_does_not_replace_valid_grant() -> None:
    bench = Bench(s="PB", t="BP")
    maps = bench.hold("*", "P", "MAP")
    bench.decide(t="B")
    bench.tell("B")
    bench.advance(300)  # B grants under a map that P does not have
    assert bench.serves("P", "s")
    bench.heal(maps)
    bench.drop("B", "P", "GRANT")
    bench.advance(LEASE_MS - 150)
    assert bench.serves("P", "s"), "B's grant counts now that P has the map"
    bench.advance(150)
    assert not bench.serves("P", "s")


# --- rule 15: a successor waits for leases to expire ------------------------------------------------------------------


def test_rule_15_successor_waits_for_lease_of_unresponsive_primary() -> None:
    bench = Bench(s="PBC", t="CBP")
    bench.cut("P")
    bench.change(s="BC", t="CB")
    bench.advance(WAIT_MS - 1)
    assert bench.active("s") == "P"
    assert bench.get("B", S).status == "UNANSWERED", "only active primaries serve, reads included"
    assert bench.put("B", S, "early").status == "UNANSWERED"
    assert bench.held_by("B", S) is None
    bench.advance(2)
    assert bench.active("s") == "BP"
    assert not bench.serves("P", "s")
    assert bench.put("B", S, "in time").status == "OK"


def test_rule_15_wait_starts_at_last_grant() -> None:
    bench = Bench(s="PBC", t="CBP")
    bench.advance(500)
    bench.drop("P", "B")
    bench.drop("B", "P")
    granted_ms = bench.node("B").state.peers.grants.granted_ms(bench.boot("P"))
    bench.advance(400)
    bench.change(s="BC")
    bench.advance(granted_ms + WAIT_MS - bench.clock_ms("B") - 1)
    assert "B" not in bench.active("s")
    bench.advance(2)
    assert bench.serves("B", "s")


def test_rule_15_proof_of_death_ends_the_wait() -> None:
    bench = Bench(s="PBC", t="CBP")
    bench.put("P", S, "one")
    bench.crash("P")
    bench.change(s="BC", t="CB")
    assert bench.active("s") == ""
    bench.decide(dead="P")
    bench.tell("B", "C")
    bench.advance(50)
    assert bench.get("B", S).value == "one"


def test_rule_15_proof_of_death_ends_wait_for_that_node_only() -> None:
    bench = Bench(s="PBC", t="BPC")
    bench.crash("P")
    bench.cut("C")
    bench.decide(s="B", dead="P")
    bench.tell("B")
    assert bench.active("s") == ""
    bench.decide(dead="C")
    bench.tell("B")
    assert bench.active("s") == "B"


def test_rule_15_ack_of_new_epoch_ends_the_wait() -> None:
    bench = Bench(s="PBC", t="PBC")
    fenced = bench.hold("P", "B", "FENCED")
    bench.change(s="BC")
    assert bench.active("s") == ""
    bench.heal(fenced)
    assert bench.active("s") == "B"


def test_rule_15_node_acks_new_epoch_only_after_receiving_map() -> None:
    bench = Bench(s="PBC", t="PBC")
    maps = bench.hold("*", "P", "MAP")
    bench.decide(s="BC")
    bench.tell("B", "C")
    bench.advance(20)
    assert "B -> P FENCE" in bench.trace
    assert bench.active("s") == "P"
    bench.heal(maps)
    bench.advance(50)
    assert bench.active("s") == "B"


def test_rule_15_new_replica_waits_from_learning_it_is_in_sync() -> None:
    bench = Bench(s="PB", t="PB", others="N")
    bench.cut("P")
    bench.decide(s="NB")
    bench.advance(5000)
    bench.tell("N", "B")  # N never granted P a lease, but B may have done so until now
    bench.advance(WAIT_MS - 1)
    assert not bench.serves("N", "s")
    bench.advance(51)
    assert bench.serves("N", "s")


def test_rule_15_active_primary_that_stays_does_not_wait() -> None:
    bench = Bench(s="PBC", t="PBC")
    bench.cut("C")
    bench.change(s="PB", t="PB")
    bench.advance(50)
    assert bench.serves("P", "s")


def test_rule_15_primary_that_never_activated_inherits_the_wait() -> None:
    bench = Bench(s="PBC", t="PBC")
    bench.cut("P")
    bench.change(s="BC")
    bench.advance(100)
    bench.change(s="B")  # B was not yet active, so it must still wait for P
    assert "B" not in bench.active("s")
    bench.advance(WAIT_MS)
    assert bench.serves("B", "s")


def test_rule_15_activation_is_reported_until_acked() -> None:
    bench = Bench(s="PB", t="PB")
    lost = bench.drop("P", "M", "ACTIVE")
    bench.change(s="PB")
    bench.advance(1000)
    assert bench.reported == {0: 1, 1: 1}
    bench.heal(lost)
    bench.advance(200)
    assert bench.reported == {0: 2, 1: 1}
    asked = bench.trace.count("P -> M ACTIVE")
    bench.advance(1000)
    assert bench.trace.count("P -> M ACTIVE") == asked


def test_rule_15_activations_are_reported_again_to_new_manager() -> None:
    bench = Bench(s="PB", t="PB")
    bench.reported.clear()
    bench.manager_boot += 1
    bench.advance(3000)  # without beacons, the node sends another JOIN and reaches the new manager
    assert bench.reported == {0: 1, 1: 1}


def test_rule_15_activation_ack_from_former_manager_is_ignored() -> None:
    """The acknowledgement may sit in a socket while the manager is replaced.

    If it counted, the new manager would never learn that the shards are active, and would never promote their learners.
    """
    bench = Bench(s="PB", t="PB")
    columns = [wire.pack_u64([0, 1]), wire.pack_u64([1, 1])]
    late = wire.encode(wire.ACTIVE_ACK, CLUSTER, bench.manager_boot, 0, 0, columns)
    bench.reported.clear()
    bench.manager_boot += 1
    lost = bench.drop("P", "M", "ACTIVE")
    bench.beacon()
    bench.replay(Frame("M", "P", MANAGER, late))
    bench.heal(lost)
    bench.advance(1000)
    assert bench.reported == {0: 1, 1: 1}


@pytest.mark.parametrize(("slow", "fast"), [("P", "B"), ("B", "P")])
def test_rule_29_margin_covers_maximum_clock_drift(slow: str, fast: str) -> None:
    bench = Bench(s="PBC", t="PBC", rates={slow: 1.0, fast: 1.1})
    bench.put("P", S, "one")
    # P serves for as long as it can: it receives grants, but neither the map nor B's FENCE.
    bench.drop("*", "P", "MAP")
    bench.drop("B", "P", "FENCE")
    bench.decide(s="BC")
    bench.tell("B", "C")
    for _ in range(140):  # the harness checks after every step that at most one node serves
        bench.advance(5)
        bench.get("P", S)
        bench.get("B", S)
    bench.advance(100)
    assert bench.get("B", S).value == "one"


def test_rule_15_ack_of_an_earlier_epoch_does_not_end_the_wait() -> None:
    bench = Bench(s="PBC", t="PBC")
    fenced = bench.hold("P", "B", "FENCED")
    for replicas in ("BC", "BC+P", "PBC"):
        bench.change(s=replicas)
        bench.advance(2 * WAIT_MS)
    bench.cut("P")
    bench.change(s="BC")
    assert fenced.held
    assert bench.serves("P", "s")
    bench.release(fenced, most=1)
    bench.advance(50)
    assert bench.active("s") == "P"
