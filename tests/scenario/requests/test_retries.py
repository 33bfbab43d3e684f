"""Tests of retries at the nodes (SAFETY 24-26): deduplication, watermarks, failed conditions and deadlines.

The client side is tested in tests/unit/core/client/test_client.py.
"""

from __future__ import annotations

import pytest

from tests.scenario.harness import S2, S3, Bench, S, T
from zkv.core import operations
from zkv.core.node.storage import sessions
from zkv.core.protocol import wire
from zkv.core.stalls import STALL_MS

# --- rules 24 and 25: deduplication and definite refusals -------------------------------------------------------------


def test_rule_24_a_retry_returns_the_first_result() -> None:
    bench = Bench(s="PB", t="PB")
    first = bench.put("P", S, "one", client="x")
    bench.put("P", S, "two", client="y")
    retry = bench.again(first, "P")
    assert (retry.status, retry.version) == ("OK", first.version)
    assert bench.get("P", S).value == "two"


def test_rule_24_a_repeated_first_attempt_returns_the_first_result() -> None:
    bench = Bench(s="PB", t="PB")
    bench.put("P", S, "zero", client="x")
    first = bench.put("P", S, "one", client="x")
    repeat = bench.put("P", S, "one", client="x", batch=first.batch)
    assert (repeat.status, repeat.version) == ("OK", first.version)


def test_rule_24_a_retry_of_a_delete_returns_the_first_result() -> None:
    bench = Bench(s="PB", t="PB")
    bench.put("P", S, "one")
    first = bench.delete("P", S)
    retry = bench.again(first, "P")
    assert (retry.status, retry.version) == ("OK", first.version)


def test_rule_24_a_retry_is_recognised_by_the_next_primary() -> None:
    bench = Bench(s="PBC", t="CBP")
    first = bench.put("P", S, "one", client="x")
    bench.put("P", S, "two", client="y")
    bench.fail_over("P", s="BC", t="CB")
    bench.advance(50)
    retry = bench.again(first, "B")
    assert (retry.status, retry.version) == ("OK", first.version)
    assert bench.get("B", S).value == "two"


def test_rule_24_a_retry_of_an_adopted_entry_is_recognised() -> None:
    bench = Bench(s="PBC", t="CBP")
    bench.drop("P", "B", "BATCH")
    first = bench.put("P", [S, S2], ["one", "two"])
    bench.crash("P")
    bench.faults.clear()
    bench.change(s="BC", t="CB", dead="P")
    bench.advance(50)
    for pid, change in (("B", "CB"), ("C", "BC")):  # both B, which adopted the entry, and C deduplicate it
        retry = bench.again(first, pid)
        assert retry.status == "OK"
        assert [wire.epoch_of(version) for version in retry.versions] == [1, 1]
        bench.change(s=change)
        bench.advance(50)


def test_rule_24_batch_split_across_primaries_is_deduplicated_by_index() -> None:
    bench = Bench(s="PBC", t="CBP")
    half = bench.put("P", [S], ["one"], batch=1, indices=[0])
    other = bench.put("C", [T], ["two"], batch=1, indices=[1])
    bench.crash("P")
    bench.crash("C")
    bench.change(s="B", t="B", dead="PC")
    bench.advance(50)
    whole = bench.put("B", [S, T, S3], ["one", "two", "three"], batch=1)
    assert whole.statuses == ["OK", "OK", "OK"]
    assert whole.versions[:2] == [half.version, other.version]
    assert wire.epoch_of(whole.versions[2]) == 2


def test_rule_24_retry_of_partly_applied_batch_applies_the_rest() -> None:
    bench = Bench(s="PB", t="BP")
    first = bench.put("P", [S, T], ["one", "two"])
    assert first.statuses == ["OK", "MOVED"]
    bench.change(t="PB")
    bench.advance(50)
    retry = bench.again(first, "P")
    assert retry.statuses == ["OK", "OK"]
    assert retry.versions[0] == first.versions[0]
    assert bench.get("P", T).value == "two"


def test_rule_24_request_below_watermark_is_not_executed() -> None:
    bench = Bench(s="PB", t="PB")
    first = bench.put("P", S, "one", batch=1)
    bench.put("P", S2, "two", batch=3, watermark=3)
    again, never_seen = bench.again(first, "P"), bench.put("P", S3, "late", batch=2)
    assert (again.status, never_seen.status) == ("EXPIRED", "EXPIRED")
    assert bench.held_by("P", S3) is None


def test_rule_24_watermark_survives_takeover() -> None:
    bench = Bench(s="PBC", t="CBP")
    bench.put("P", S2, "two", batch=3, watermark=3)
    bench.fail_over("P", s="BC", t="CB")
    bench.advance(50)
    assert bench.put("B", S3, "late", batch=2).status == "EXPIRED"


def test_rule_24_a_failed_condition_is_remembered() -> None:
    bench = Bench(s="PB", t="PB")
    bench.drop("P", "x", "REPLY")
    first = bench.delete("P", S, client="x")
    bench.put("P", S, "since then", client="y")
    bench.faults.clear()
    assert bench.again(first, "P").status == "UNMET"
    assert bench.get("P", S).value == "since then"


def test_rule_24_retry_of_batch_repeats_met_and_unmet_results() -> None:
    bench = Bench(s="PB", t="PB")
    bench.put("P", S, "one", client="y")
    first = bench.delete("P", [S, S2, S], client="x")
    assert first.statuses == ["OK", "UNMET", "UNMET"]
    assert first.versions[2] == first.versions[0]
    bench.put("P", [S, S2], ["new", "new"], client="y")
    retry = bench.again(first, "P")
    assert (retry.statuses, retry.versions) == (first.statuses, first.versions)
    assert bench.get("P", [S, S2]).results == ["new", "new"]


def test_rule_24_primary_remembers_result_after_replying_maybe() -> None:
    bench = Bench(s="PBC", t="BPC")
    bench.drop("C", "P", "ACK")
    first = bench.put("P", [S, S2], ["one", "two"])
    bench.change(s="BPC")
    assert first.status == "MAYBE"
    bench.faults.clear()
    bench.advance(50)
    bench.change(s="PBC")  # P becomes the primary again
    bench.advance(50)
    retry = bench.again(first, "P")
    assert retry.status == "OK"
    assert retry.versions == bench.get("P", [S, S2]).versions
    assert [wire.epoch_of(version) for version in retry.versions] == [1, 1]


def test_rule_25_duplicate_of_refused_attempt_has_no_effect() -> None:
    bench = Bench(s="PB", t="PB")
    requests = bench.hold("x", "P", "REQUEST")
    grants = bench.drop("B", "P", "GRANT")
    bench.advance(STALL_MS + 300)
    refused = bench.put("P", S, "one")
    assert requests.held
    frame = requests.held[0]
    bench.heal(requests)
    assert refused.status == "NOT_READY", "the client may treat this refusal as definite"
    bench.heal(grants)
    bench.advance(150)
    bench.replay(frame)
    bench.advance(50)
    assert bench.held_by("P", S) is None
    assert bench.again(refused, "P").status == "OK", "the next attempt is evaluated independently"


def test_rule_25_attempt_refused_for_distant_deadline_stays_refused() -> None:
    """By the time a duplicate of the refused attempt arrives, its deadline is within the limit."""
    bench = Bench(s="PB", t="PB")
    requests = bench.hold("x", "P", "REQUEST")
    refused = bench.put("P", S, "one", timeout_ms=2 * bench.settings.timeout_limit_ms + 100)
    assert requests.held
    frame = requests.held[0]
    bench.heal(requests)
    assert refused.status == "FAR"
    bench.advance(200)
    bench.replay(frame)
    bench.advance(50)
    assert bench.held_by("P", S) is None


def test_rule_25_duplicate_of_applied_attempt_gets_no_definite_refusal() -> None:
    """The original is still waiting for its commit when the duplicate arrives, after the primary has begun to
    refuse requests, or after the deadline.
    """
    duplicate_denies_nothing(later_ms=STALL_MS + 300, timeout_ms=2 * STALL_MS)
    duplicate_denies_nothing(later_ms=810, timeout_ms=800)


def duplicate_denies_nothing(later_ms: float, timeout_ms: float) -> None:
    bench = Bench(s="PB", t="PB")
    requests = bench.hold("x", "P", "REQUEST")
    batches = bench.hold("P", "B", "BATCH")
    write = bench.put("P", S, "one", timeout_ms=timeout_ms)
    assert requests.held
    frame = requests.held[0]
    bench.heal(requests)
    assert write.status == "UNANSWERED"
    assert bench.held_by("P", S) is not None
    grants = bench.drop("B", "P", "GRANT")
    bench.advance(later_ms)
    bench.replay(frame)
    bench.advance(150)
    assert write.status == "MAYBE", "the client treats this as the reply to its attempt"
    bench.heal(grants)
    bench.heal(batches)
    bench.advance(130)  # the grants were lost, so the lease returns with the next renewal
    assert bench.get("P", S).value == "one"


def test_rule_24_sessions_outlive_every_deadline() -> None:
    bench = Bench(s="PB", t="PB", session_ttl_ms=1000, timeout_limit_ms=400)
    first = bench.put("P", S, "one", client="x", timeout_ms=800)
    bench.put("P", S, "two", client="y", timeout_ms=800)
    assert bench.put("P", S2, "never", client="y", timeout_ms=900).status == "FAR"
    bench.advance(790)
    assert bench.again(first, "P").version == first.version
    bench.advance(2500)
    assert len(bench.node("P").state.storage.sessions) == 0
    assert bench.again(first, "P").status == "LATE"
    assert bench.get("P", S, timeout_ms=100).value == "two"


# --- rule 26: deadlines ----------------------------------------------------------------------------------------------


def test_rule_26_request_past_deadline_is_not_applied() -> None:
    bench = Bench(s="PB", t="PB")
    requests = bench.hold("x", "P", "REQUEST")
    write, read = bench.put("P", S, "late", timeout_ms=100), bench.get("P", S, timeout_ms=100)
    bench.advance(101)
    bench.heal(requests)
    assert (write.status, read.status) == ("LATE", "LATE")
    assert bench.held_by("P", S) is None


def test_rule_26_deadline_is_checked_after_pause() -> None:
    bench = Bench(s="PB", t="PB")
    bench.pause("P")
    write = bench.put("P", S, "late", timeout_ms=100)
    bench.advance(101)
    bench.resume("P")
    assert write.status == "LATE"
    assert bench.held_by("P", S) is None


def test_rule_26_deadline_is_checked_after_waiting_for_map() -> None:
    bench = Bench(s="PB", t="PB")
    bench.decide(t="BP")
    write = bench.put("P", S, "late", timeout_ms=100, routed_by=2)
    bench.advance(101)
    bench.tell("P")
    assert write.status == "LATE"


def test_rule_26_deadline_is_converted_to_node_clock() -> None:
    bench = Bench(s="PB", t="PB", rates={"P": 1.1})
    bench.client("x")
    bench.advance(3000)
    requests = bench.hold("x", "P", "REQUEST")
    call = bench.call("x", operations.PUT, [S], ["late"], timeout_ms=300)
    assert requests.held
    bench.advance(301)
    assert call.failure is not None
    assert call.failure.unknown
    bench.heal(requests)
    assert bench.held_by("P", S) is None


def test_rule_25_unrecorded_refusal_is_not_definite(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "MAX_REFUSED_ATTEMPTS", 0)
    monkeypatch.setattr(sessions, "RECORDS_LIMIT", 2)
    bench = Bench(s="PB", t="PB")
    assert [bench.put("P", key, "one").status for key in (S, S2)] == ["OK", "OK"]
    assert bench.put("P", S3, "one").status == "MAYBE", "a duplicate might still be applied"
    monkeypatch.setattr(sessions, "SESSIONS_LIMIT", 1)
    assert bench.put("P", S3, "one", client="y").status == "MAYBE"


def test_unmet_condition_is_reevaluated_after_retry_at_other_primary() -> None:
    """P remembers which conditions failed, but B does not, so a delete that found no key at P finds one at B.

    P's later reply must still be consistent with a single order of the operations.
    """
    bench = Bench(s="PB", t="PB")
    bench.put("P", S, "old", client="y")
    first = bench.mixed("P", bytes((operations.DELETE,) * 3), [S] * 3, [None] * 3, client="x")
    assert first.statuses == ["OK", "UNMET", "UNMET"]
    bench.change(s="BP", t="BP")
    bench.advance(1000)
    bench.put("B", S, "new", client="y")
    second = bench.again(first, "B")
    assert second.statuses == ["OK", "OK", "UNMET"]
    bench.change(s="PB", t="PB")
    bench.advance(1000)
    third = bench.again(second, "P")
    assert third.statuses == ["OK", "OK", "UNMET"]
    assert third.versions == sorted(third.versions)


def test_rule_25_attempt_refused_at_session_limit_is_never_applied(monkeypatch: pytest.MonkeyPatch) -> None:
    bench = Bench(s="PB", t="PB")
    lost = bench.drop("x", "P", "REQUEST")
    asked = bench.put("P", S, "one", client="x")
    bench.heal(lost)
    with monkeypatch.context() as patch:
        patch.setattr(sessions, "SESSIONS_LIMIT", 0)
        bench.replay(bench.lost[-1])
    assert (asked.status, asked.version) == ("BUSY", 1000), "the reply carries a retry delay"
    assert bench.put("P", S2, "two", client="x").status == "OK"
    bench.replay(bench.lost[-1])
    assert bench.held_by("P", S) is None
    assert bench.again(asked, "P").status == "OK"
