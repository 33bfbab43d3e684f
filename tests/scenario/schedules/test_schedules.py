"""Script eight schedules that random faults rarely produce. docs/internals/safety.md cites them by number.

The letters are those of its counterexamples.

1. Rule 6: B knows a newer epoch and refuses the entry of s in batch 1, but that acknowledgement is lost. Batch 2
   concerns only t, and its cumulative acknowledgement covers batch 1. Unless it repeats the refusal, P treats the entry
   as committed, and B takes over without it.
2. Rule 15 (b): The learner L last granted P a lease long ago. P gives B a read lease, and then reports L as
   backfilled. The set becomes {P, B, L}, and then {L} when P dies and B is cut off. Counting from its last grant
   alone, L would serve while B still answers reads.
3. Rule 1: The set shrinks from {P, B} to {P}, and no activation is reported. L is backfilled afterwards, so it has
   never seen a map that lists B. P dies and L takes over. Only the wait list tells L that B may still hold a lease.
4. Rule 15 (a): B was removed from s but is the primary of t, so N keeps granting it leases. If N counted its wait from
   those grants, it would never serve s.
5. Rule 22: P is not yet active, because B holds a read lease. If P backfilled and reported L now and then died, L would
   take over without knowing of B's lease.
6. Rule 22: If a backfill were complete only when every batch sent is acknowledged, it would never complete under
   steady load.
7. Rule 19: The first attempt of x is delayed. The second succeeds at N, and the session is later forgotten. P becomes
   primary again, the first attempt arrives, and P would execute the write a second time.
8. Rules 16 and 17: A key is written, and its primary dies before all replicas have it. The next primary adopts the
   entry, the key is deleted, and its tombstone is dropped. A replica that still counted the first primary's batch as a
   tail would bring the key back at the next takeover.
"""

from __future__ import annotations

import pytest

from tests.scenario.harness import S2, T2, Bench, S, T
from zkv.core.protocol import wire


def test_schedule_1_refusal_survives_lost_ack() -> None:
    """Rule 6: B refuses s in batch 1, and that ACK is lost. Batch 2, for t, is acked cumulatively. Then P crashes."""
    bench = Bench(s="PBC", t="PB")
    bench.drop("*", "P", "MAP")  # P can learn of the change only from acknowledgements
    bench.drop("B", "C")
    bench.decide(s="PB")
    bench.tell("B")
    acks = bench.drop("B", "P", "ACK")
    on_s = bench.put("P", S, "one")
    assert bench.lost[-1].kind == "ACK"
    bench.heal(acks)
    on_t = bench.put("P", T, "two")
    assert on_t.status == "OK", "a refused entry must not block later ones"
    stream = bench.node("P").state.peers.outgoing[bench.boot("B")]
    assert stream.acked == stream.last_seq
    assert on_s.status == "UNANSWERED", "the batch is acknowledged by all, but the entry is not"
    bench.crash("P")
    bench.crash("C")
    bench.faults.clear()
    bench.decide(s="B", t="B", dead="PC")
    bench.tell("B")
    bench.advance(50)
    assert bench.get("B", [S, T]).results == [None, "two"]
    assert on_s.status == "UNANSWERED"


def test_schedule_1_both_writes_commit_after_primary_learns_map() -> None:
    bench = Bench(s="PBC", t="PB")
    maps = bench.hold("*", "P", "MAP")
    bench.decide(s="PB")
    bench.tell("B")
    acks = bench.drop("B", "P", "ACK")
    on_s = bench.put("P", S, "one")
    bench.heal(acks)
    on_t = bench.put("P", T, "two")
    bench.heal(maps)
    bench.advance(50)
    assert (on_s.status, on_t.status) == ("OK", "OK")
    assert bench.held_by("B", S) == (on_s.version, "one", 0)


def reads_at(bench: Bench, pid: str) -> bool:
    """Return whether a backup serves a read of S without redirecting it."""
    return bench.get_any(pid, S).status == "OK"


def lease_reads(bench: Bench, pid: str) -> None:
    """Make a backup request and obtain a read lease."""
    reads_at(bench, pid)
    bench.advance(130)
    assert reads_at(bench, pid)


def test_schedule_2_learner_waits_for_read_lease_granted_before_it_joined() -> None:
    """Rule 15 (b): L must wait until B's read lease has expired, although L's last grant to P is older.

    P grants B a read lease, then reports L as backfilled. The in-sync replicas become {P, B, L}, and then {L} when P is
    proven dead and B is partitioned.
    """
    bench = Bench(s="PB", t="BP", others="L")
    bench.put("P", S, "old")
    chunks = bench.drop("P", "L", "BATCH")
    bench.change(s="PB+L")
    bench.advance(100)
    no_more = bench.drop("P", "L", "LEASE")
    bench.advance(400)  # L's last grant is old, but still valid at the time of the report
    lease_reads(bench, "B")
    bench.heal(chunks)
    bench.advance(200)
    bench.heal(no_more)
    bench.drop("B", "*")
    for sender in "PLM":
        bench.drop(sender, "B")
    if not bench.filled:
        bench.advance(50)
    assert bench.filled == {"s": {"L"}}
    bench.decide(s="PBL")
    bench.crash("P")
    bench.decide(s="L", t="L", dead="P")
    bench.tell("L")
    bench.heal(*[fault for fault in bench.faults if fault.sender == "B" and fault.receiver == "*"])
    bench.drop("B", "L")
    read_until = served_from = 0.0
    for _ in range(1500):
        bench.advance(1)
        if reads_at(bench, "B"):
            read_until = bench.now_ms
        if bench.active("s") == "L":
            served_from = bench.now_ms
            break
    assert 0 < read_until < served_from


def test_schedule_3_wait_list_names_replica_that_learner_never_saw() -> None:
    """Rule 1: B was dropped before L was backfilled. Only the wait list tells L that B may still hold a lease."""
    bench = Bench(s="PB", t="BP", others="L")
    bench.drop("P", "M", "ACTIVE")  # the manager never learns that the second epoch was activated
    bench.drop("*", "L", "MAP")
    bench.change(s="P")
    bench.advance(700)
    bench.faults.pop()
    bench.decide(s="P+L")
    bench.tell("P", "L")
    bench.advance(200)
    assert bench.filled == {"s": {"L"}}
    bench.crash("P")
    bench.drop("L", "B")
    bench.drop("B", "L")
    bench.decide(s="L", t="L", dead="P")
    bench.tell("L")
    waiting = bench.node("L").takeovers.running[0].wait
    assert waiting == {bench.boot("B")}, "B comes from the map's wait list"
    bench.advance(600)
    assert bench.active("s") == ""
    bench.advance(100)
    assert bench.active("s") == "L"


def test_schedule_5_only_active_primary_backfills_and_reports() -> None:
    """Rule 22: P is not yet active, because B holds a read lease, and must not backfill L.

    If P did so and then crashed, L would take over without waiting for B.
    """
    bench = Bench(s="PB", t="BP", others="L")
    bench.put("P", S, "old")
    lease_reads(bench, "B")
    for other in "PLM":
        bench.drop(other, "B")
        bench.drop("B", other)
    bench.decide(s="P+L")
    bench.tell("P", "L")
    filled_at = read_until = 0.0
    for _ in range(1500):
        bench.advance(1)
        if reads_at(bench, "B"):
            read_until = bench.now_ms
        if bench.held_by("L", S) and not filled_at:
            filled_at = bench.now_ms
        if bench.filled:
            break
    assert 0 < read_until < filled_at
    assert bench.filled == {"s": {"L"}}


def test_schedule_6_backfill_finishes_under_steady_load() -> None:
    """Rule 22: L is backfilled once it has every batch up to the commit point, even with newer batches in flight."""
    bench = Bench(s="PB", t="BP", others="L")
    bench.put("P", S2, "one")
    behind = bench.hold("L", "P", "ACK")
    bench.change(s="PB+L")
    for number in range(300):
        bench.put("P", S, f"v{number}")
        if len(behind.held or ()) > 3:
            bench.release(behind, 1)
        bench.advance(1)
        if bench.filled:
            break
    assert bench.filled == {"s": {"L"}}, "L must complete although it is always three batches behind"
    assert number < 250


def test_schedule_4_grants_to_dropped_replica_do_not_delay_takeover() -> None:
    """Rule 15 (a): B has lost s but is the primary of t, so N keeps granting it leases. N must still activate s."""
    bench = Bench(s="BNC", t="BN")
    bench.put("B", S, "one")
    bench.drop("*", "B", "MAP")
    bench.drop("N", "B", "FENCE")
    bench.decide(s="NC")
    bench.tell("N", "C")
    asked = bench.trace.count("N -> B GRANT")
    bench.advance(659)
    assert bench.trace.count("N -> B GRANT") > asked + 5
    assert bench.active("s") == "B"
    bench.advance(2)
    assert bench.serves("N", "s"), "grants under the newer map do not delay the takeover"
    assert not bench.serves("B", "s")
    assert bench.get("N", S).value == "one"


def test_schedule_7_first_attempt_delayed_past_two_takeovers_is_refused() -> None:
    """Rule 19: attempt 1 is delayed, the retry succeeds at N, the session expires, and P becomes the primary again."""
    bench = Bench(s="PN", t="NP")
    cut_off = bench.hold("x", "P", "REQUEST")
    first = bench.put("P", S, "one", client="x")
    bench.change(s="NP")
    bench.advance(50)
    assert bench.again(first, "N").status == "OK"
    bench.put("N", S, "two", client="y")
    for pid in "PN":
        # The settings make sessions outlive all deadlines. Rule 19 must hold without that.
        bench.node(pid).state.storage.sessions.expire(float("inf"))
    bench.change(s="PN")
    bench.advance(50)
    assert bench.get("P", S, client="y").value == "two"
    bench.heal(cut_off)
    assert first.status == "OLD_ROUTE"
    assert bench.get("P", S, client="y").value == "two", "a write takes effect at most once"


def test_schedule_8_old_tail_does_not_resurrect_deleted_key() -> None:
    """Rules 16, 17: B adopts entries of P. One of them is deleted, and its tombstone is dropped.

    The tail in the next takeover must not contain that entry.
    """
    bench = Bench(s="PBCD", t="DCBP", tombstone_ms=1000)
    bench.drop("P", "B", "BATCH")
    bench.drop("P", "C", "BATCH")
    bench.put("P", S, "on D alone")
    bench.put("P", S2, "on D alone")
    bench.crash("P")
    bench.faults.clear()
    bench.change(s="BCD", t="DCB", dead="P")
    bench.advance(50)
    assert bench.get("B", S).value == "on D alone"
    deleted = bench.delete("B", S)
    bench.advance(3000)
    assert deleted.status == "OK"
    assert [bench.held_by(pid, S) for pid in "BCD"] == [None, None, None], "the tombstone is gone"
    bench.drop("B", "C", "BATCH")
    bench.drop("B", "x")
    bench.put("B", S2, "half way")
    bench.crash("B")
    bench.faults.clear()
    tails = bench.hold("D", "C", "TAILS")
    bench.change(s="CD", t="DC", dead="B")
    assert tails.held
    ((_, _, _, rows),) = wire.decode_body(tails.held[0].data)
    assert [row[1:3] for row in rows] == [[S2, "half way"]], "a tail holds only entries above the commit position"
    bench.heal(tails)
    bench.advance(50)
    assert bench.active("s") == "C"
    assert bench.get("C", [S, S2]).results == [None, "half way"]
    assert bench.held_by("D", S) is None


def test_schedule_8_tail_combines_batches_of_two_crashed_primaries() -> None:
    """Rule 17: a tail covers the streams of all senders. B adopts an entry of P and crashes; D must adopt it too."""
    bench = Bench(s="PBCD", t="DCBP")
    bench.drop("P", "B", "BATCH")
    bench.drop("P", "D", "BATCH")
    bench.put("P", S, "on C alone")
    bench.crash("P")
    written = bench.held_by("C", S)
    bench.faults.clear()
    bench.drop("B", "D", "BATCH")  # B adopts the entry, and crashes before D has it
    bench.change(s="BCD", t="DCB", dead="P")
    bench.advance(50)
    assert bench.held_by("B", S) == written
    assert bench.active("s") == ""
    bench.crash("B")
    bench.faults.clear()
    bench.change(s="DC", t="DC", dead="B")
    bench.advance(50)
    assert bench.active("s") == "D"
    assert bench.held_by("D", S) == written
    assert bench.get("D", S).value == "on C alone"


def test_schedule_8_demoted_primary_supplies_longest_tail() -> None:
    bench = Bench(s="PBC", t="CBP")
    bench.drop("P", "B", "BATCH")
    bench.drop("P", "C", "BATCH")
    write = bench.put("P", S, "on P alone")
    bench.change(s="BPC")
    bench.advance(50)
    assert write.status == "MAYBE"
    assert bench.get("B", S).value == "on P alone"
    assert bench.again(write, "B").version == bench.get("B", S).version
    bench.faults.clear()
    assert bench.held_by("C", S) == bench.held_by("P", S)


@pytest.mark.extended
@pytest.mark.parametrize(("fast", "slow"), [("PN", ""), ("N", "P"), ("P", "N")])
def test_schedule_8_leases_do_not_overlap_at_maximum_clock_drift(fast: str, slow: str) -> None:
    """Rules 15, 29: P misses the change and serves as long as its clock allows. N starts as early as its own allows."""
    bench = Bench(s="PN", t="NP", rates=dict.fromkeys(fast, 1.1) | dict.fromkeys(slow, 1.0))
    bench.put("P", S, "old")
    bench.put("N", T2, "two")
    bench.advance(119)
    bench.drop("N", "P")
    asked_last = bench.now_ms
    bench.decide(s="N", t="N")
    bench.advance(2)  # P can still reach N, but gets no reply
    bench.tell("N")
    served_until = served_from = 0.0
    for _ in range(1000):
        bench.advance(1)  # the harness checks after every step that at most one node serves
        if bench.get("P", S).status == "OK":
            served_until = bench.now_ms
        if bench.get("N", S).status == "OK":
            served_from = bench.now_ms
            break
    assert asked_last < served_until < served_from <= bench.now_ms
    assert bench.get("N", S).value == "old"
