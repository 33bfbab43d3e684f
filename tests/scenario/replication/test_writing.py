"""Tests of the write path (SAFETY 2-10): boot ids, fencing, map updates, commit, streams, replies and deletes."""

from __future__ import annotations

import pytest

from tests.scenario.harness import S2, T2, Ask, Bench, S, T
from tests.scenario.parts import Frame
from zkv.core.node.cluster import manager_link
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import PUBLISH
from zkv.core.protocol.messages import ActivePart, packed_parts
from zkv.core.shardmap import shard_of

# --- rule 2: boot ids ------------------------------------------------------------------------------------------------


def test_rule_02_frame_for_earlier_boot_is_refused() -> None:
    bench = Bench(s="PB", t="PB")
    bench.crash("B")
    bench.start("B'")
    bench.tell("B'")
    ask = bench.put("P", S, "one")
    bench.advance(50)
    assert ask.status == "UNANSWERED"
    assert bench.node("B'").state.peers.incoming == {}
    assert "B' -> P REFUSED" in bench.trace


def test_rule_02_ack_counts_only_for_its_boot_id() -> None:
    bench = Bench(s="PB", t="PB", others="C")
    acks = bench.hold("B", "P", "ACK")
    ask = bench.put("P", S, "one")
    assert acks.held is not None
    ack = acks.held.pop()
    forged = wire.HEADER.pack(*wire.HEADER.unpack_from(ack.data)[:4], bench.boot("C"), bench.boot("P"), 1)
    ack.data = forged + ack.data[wire.HEADER.size :]
    bench.replay(ack)
    assert ask.status == "UNANSWERED"


# --- rule 3: fencing -------------------------------------------------------------------------------------------------


def test_rule_03_replicas_refuse_entries_of_older_epoch() -> None:
    bench = Bench(s="PBC", t="CBP")
    bench.drop("*", "P", "MAP")
    bench.decide(s="BC")
    bench.tell("B", "C")
    ask = bench.put("P", S, "stale")
    assert ask.status == "UNANSWERED"
    assert bench.held_by("B", S) is None
    assert bench.held_by("C", S) is None
    assert not bench.serves("P", "s")


def test_rule_03_one_replica_is_enough_to_fence_primary() -> None:
    bench = Bench(s="PBC", t="PBC")
    bench.drop("*", "P", "MAP")
    bench.decide(s="BC")
    bench.tell("B")
    both = bench.put("P", [S, T], ["stale", "fresh"])
    other = bench.put("P", T2, "fresh")
    assert both.status == "UNANSWERED"
    assert other.status == "OK"
    assert bench.held_by("B", S) is None
    assert bench.held_by("B", T) == bench.held_by("C", T) == bench.held_by("P", T), "the rest of the batch was applied"


# --- rule 4: a refusal makes the sender fetch the map -----------------------------------------------------------------


def test_rule_04_primary_pulls_map_from_refusing_replica() -> None:
    bench = Bench(s="PBC", t="PBC")
    bench.decide(s="PB")
    bench.tell("B")  # as if the manager crashed in the middle of a broadcast
    ask = bench.put("P", S, "one")
    assert bench.node("P").map.version == 2
    bench.advance(50)  # wait for a grant under the new map
    assert ask.status == "OK"
    assert bench.held_by("B", S) == (ask.version, "one", 0)


def test_rule_04_replica_pulls_map_before_acting_on_new_epoch() -> None:
    bench = Bench(s="PBC", t="PBC")
    maps = bench.hold("P", "C", "MAP")
    bench.decide(s="PCB")
    bench.tell("P")
    ask = bench.put("P", T, "one")
    assert bench.node("B").map.version == 2
    assert ask.status == "UNANSWERED"
    assert bench.held_by("B", T) is not None
    assert bench.held_by("C", T) is None
    bench.heal(maps)
    assert ask.status == "OK"


def test_rule_04_node_never_takes_map_from_client() -> None:
    """A client could send any map, so a node asks only the manager, or other members at their known addresses."""
    bench = Bench(s="PB", t="PB", others="C")
    bench.client("x")
    bench.drop("B", "P")  # P now receives frames only from its client
    bench.decide(s="BP")
    bench.tell("x")
    bench.put("P", T, "by x", client="x", routed_by=2)
    assert "P -> M MAP_PULL" in bench.trace
    assert "P -> x MAP_PULL" not in bench.trace
    bench.publish("x")
    forged = bench.map.to_wire()
    bench.node("P").step([(b"x", wire.encode(wire.MAP, bench.map.cluster, 7, 0, 2, forged))], bench.clock_ms("P"))
    assert bench.node("P").map.version == 1


def test_rule_04_request_routed_by_newer_map_waits_for_it() -> None:
    bench = Bench(s="PB", t="PB")
    bench.decide(s="BP")
    ask = bench.put("P", S, "one", routed_by=2)
    assert ask.status == "UNANSWERED"
    assert bench.held_by("P", S) is None
    bench.tell("P")
    assert ask.status == "MOVED"


# --- rule 5: commit --------------------------------------------------------------------------------------------------


def test_rule_05_write_waits_indefinitely_for_every_replica() -> None:
    bench = Bench(s="PBC", t="PBC")
    acks = bench.drop("C", "P", "ACK")
    ask = bench.put("P", S, "one")
    assert bench.held_by("B", S) is not None
    bench.advance(20_000)
    assert ask.status == "UNANSWERED"
    bench.heal(acks)
    bench.advance(1000)
    assert ask.status == "OK"


def test_rule_05_write_is_acknowledged_although_its_commit_outlasts_the_lease() -> None:
    bench = Bench(s="PBC", t="PBC")
    acks = bench.hold("C", "P", "ACK")
    ask = bench.put("P", S, "one")
    bench.drop("B", "P", "GRANT")
    bench.advance(700)
    assert ask.status == "UNANSWERED"
    bench.heal(acks)
    assert ask.status == "OK"


def test_rule_05_acknowledgements_of_the_former_epoch_do_not_count() -> None:
    bench = Bench(s="PBC", t="BPC")
    acks = bench.hold("C", "P", "ACK")
    ask = bench.put("P", S, "one")
    tails = bench.hold("*", "P", "TAILS")
    bench.decide(s="PCB")
    bench.tell("P")
    bench.release(acks)
    assert ask.status == "UNANSWERED"
    bench.heal(tails, acks)
    bench.advance(50)  # wait for a grant under the new map
    assert ask.status == "OK"


# --- rule 6: partial refusal -----------------------------------------------------------------------------------------


def test_rule_06_refusal_is_repeated_until_primary_has_newer_map() -> None:
    bench = Bench(s="PB", t="PB", others="C")
    bench.drop("*", "P", "MAP")
    acks = bench.hold("B", "P", "ACK")
    bench.decide(s="BP")
    bench.tell("B")
    bench.put("P", S, "refused")
    bench.put("P", T, "one")
    bench.put("P", T, "two")
    assert acks.held is not None
    refusals = [wire.decode_body(frame.data)[2] for frame in acks.held]
    assert refusals == [[[0, 2, 2]]] * 3
    bench.faults.clear()
    bench.tell("P")
    bench.advance(1)
    seen = bench.hold("B", "P", "ACK")
    bench.put("P", T, "three")
    assert seen.held is not None
    assert wire.decode_body(seen.held[0].data)[2] == []


def test_rule_06_refused_entry_does_not_block_rest_of_batch() -> None:
    bench = Bench(s="PB", t="PB")
    bench.drop("*", "P", "MAP")
    bench.decide(s="BP")
    bench.tell("B")
    batches = bench.hold("P", "B", "BATCH")
    refused, applied = bench.put("P", S, "one"), bench.put("P", T, "two")
    bench.heal(batches)
    assert applied.status == "OK"
    assert refused.status == "UNANSWERED"


def _refused_in_the_turn_of_a_write(bench: Bench) -> tuple[Ask, Ask]:
    """Make B refuse a write, and deliver the refusal in the step in which P accepts a second write. Return both."""
    acks = bench.hold("B", "P", "ACK")
    first = bench.put("P", S, "one")
    bench.pause("P")
    second = bench.put("P", S2, "two")  # queued first in P's inbox
    bench.heal(acks)  # B's refusal of the first write is queued behind it
    bench.resume("P")
    return first, second


def test_rule_06_write_and_refusal_in_one_step_commit_if_primary_stays() -> None:
    bench = Bench(s="PBC", t="BPC", others="L")
    maps = [bench.hold("*", "P", kind) for kind in ("MAP", "MAP_DELTA")]
    bench.decide(s="PBC+L")
    bench.tell("B")
    first, second = _refused_in_the_turn_of_a_write(bench)
    bench.tell("C", "L")
    bench.heal(*maps)
    bench.advance(200)
    assert bench.active("s") == "P"
    assert (first.status, second.status) == ("OK", "OK")


def test_rule_06_write_and_refusal_in_one_step_return_maybe_if_demoted() -> None:
    bench = Bench(s="PBC", t="BPC")
    maps = [bench.hold("*", "P", kind) for kind in ("MAP", "MAP_DELTA")]
    slow = bench.hold("B", "C")  # C learns of the new epoch a moment later
    bench.decide(s="BPC")
    bench.tell("B")
    first, second = _refused_in_the_turn_of_a_write(bench)
    bench.heal(slow)
    bench.tell("C")
    bench.heal(*maps)
    bench.advance(500)
    assert bench.active("s") == "B"
    assert (first.status, second.status) == ("MAYBE", "MAYBE")
    assert bench.get("B", S2).value == "two", "C applied the write, so the takeover adopts it"


# --- rule 7: streams -------------------------------------------------------------------------------------------------


def test_rule_07_batch_after_gap_is_refused_and_resent() -> None:
    bench = Bench(s="PB", t="PB")
    lost = bench.drop("P", "B", "BATCH")
    first = bench.put("P", S, "one")
    bench.heal(lost)
    resent = bench.hold("P", "B", "BATCH")
    second = bench.put("P", S, "two")
    bench.release(resent, most=1)  # the second batch, which follows the gap
    assert bench.held_by("B", S) is None
    bench.heal(resent)
    assert (first.status, second.status) == ("OK", "OK")
    assert bench.held_by("B", S) == (second.version, "two", 0)


def test_rule_07_lost_last_batch_is_resent() -> None:
    bench = Bench(s="PB", t="PB")
    lost = bench.drop("P", "B", "BATCH")
    ask = bench.put("P", S, "one")
    bench.heal(lost)
    bench.advance(200)
    assert ask.status == "OK"


def test_rule_07_duplicate_batch_is_applied_once() -> None:
    bench = Bench(s="PB", t="PB")
    held = bench.hold("P", "B", "BATCH")
    bench.put("P", S, "old")
    bench.put("P", S, "new")
    assert held.held is not None
    old = held.held[0]
    bench.heal(held)
    bench.replay(old)
    assert bench.held_by("B", S) == bench.held_by("P", S)


def test_rule_07_streams_continue_after_return_from_foreign_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    """N holds no data when another cluster's manager briefly has the port.

    B remembers the position of N's stream. If N restarted its sequence numbers, B would acknowledge new batches as
    duplicates without applying them.
    """
    monkeypatch.setattr(manager_link, "FOREIGN_MANAGER_WAIT_MS", 0.0)
    bench = Bench(s="NB", t="NB", others="P")
    for value in range(3):
        assert bench.put("N", S, value).status == "OK"
    bench.change(s="BP", t="BP")
    beacon = wire.encode(wire.BEACON, 999, 77, 0, 5, [77])
    bench.replay(Frame("M", "N", PUBLISH, beacon))
    assert bench.node("N").map.version == 0
    bench.advance(500)
    bench.tell("N")
    bench.change(s="BP+N", t="BP+N")
    bench.advance(500)
    assert bench.filled == {"s": {"N"}, "t": {"N"}}
    bench.change(s="NB", t="NB")
    bench.advance(1000)
    for value in range(10, 15):
        ask = bench.put("N", S, value)
        assert ask.status == "OK"
        assert bench.held_by("B", S) == (ask.version, value, 0)


# --- rule 8: no reply before its commit ----------------------------------------------------------------------------


@pytest.mark.parametrize("kind", ["get", "exists", "delete of what a pending delete removed", "retry", "many"])
def test_rule_08_reply_waits_for_commit_of_what_it_reveals(kind: str) -> None:
    bench = Bench(s="PB", t="PB")
    bench.put("P", S2, "before")
    acks = bench.hold("B", "P", "ACK")
    write = bench.put("P", S, "one")
    match kind:
        case "get":
            ask = bench.get("P", S, client="y")
        case "many":
            ask = bench.get("P", [S2, S, T], client="y")
        case "exists":
            ask = bench.exists("P", S, client="y")
        case "retry":
            ask = bench.again(write, "P")
        case _:
            bench.delete("P", S, client="z")
            ask = bench.delete("P", S, client="y")
    assert ask.status == "UNANSWERED"
    assert bench.get("P", S2).status == "OK", "a committed value is returned immediately"
    bench.heal(acks)
    assert ask.status == ("UNMET" if kind.startswith("delete") else "OK")


def test_rule_08_delete_of_unknown_key_waits_for_no_commit() -> None:
    bench = Bench(s="PB", t="PB")
    bench.drop("B", "P", "ACK")
    bench.put("P", S, "one")
    ask = bench.delete("P", S2)
    assert (ask.status, ask.version) == ("UNMET", 0)


def test_rule_08_commit_point_is_kept_per_replica_group() -> None:
    bench = Bench(s="PB", t="PC")
    acks = bench.hold("B", "P", "ACK")
    first = bench.put("P", S, "one")
    second = bench.put("P", T, "two")
    assert second.status == "OK", "a slow replica delays only its own groups"
    read = bench.get("P", S)
    assert (first.status, read.status) == ("UNANSWERED", "UNANSWERED")
    bench.heal(acks)
    assert (first.status, read.value) == ("OK", "one")


def test_rule_08_batch_across_two_groups_waits_for_both() -> None:
    bench = Bench(s="PB", t="PC")
    acks = bench.hold("B", "P", "ACK")
    ask = bench.put("P", [S, T], ["one", "two"])
    assert ask.status == "UNANSWERED"
    bench.heal(acks)
    assert ask.status == "OK"


# --- rules 9 and 10: outcomes, deletes -----------------------------------------------------------------------------


def test_rule_09_replicas_apply_outcome_not_condition() -> None:
    bench = Bench(s="PB", t="PB")
    bench.put("P", S, "one")
    held = bench.hold("P", "B", "BATCH")
    bench.delete("P", S)
    bench.delete("P", S)  # the key is absent, so there is no outcome to replicate
    assert held.held is not None
    assert len(held.held) == 1
    bench.heal(held)
    assert bench.held_by("B", S) == bench.held_by("P", S)


def test_multi_key_delete_reports_whether_each_key_existed() -> None:
    bench = Bench(s="PB", t="PB")
    bench.put("P", [S, S2, T], ["v", "w", "x"])
    all_there = bench.delete("P", [S, T])
    assert all_there.statuses == ["OK"] * 2
    assert [bench.held_by("B", key) for key in (S, T)] == [(version, None, 0) for version in all_there.versions]
    assert bench.delete("P", [S, S2]).statuses == ["UNMET", "OK"]
    bench.put("P", S, "again")
    assert bench.delete("P", [S, S]).statuses == ["OK", "UNMET"], "the second delete finds no key"


def test_rule_10_tombstone_is_kept_until_all_replicas_have_it() -> None:
    bench = Bench(s="PBC", t="PBC", tombstone_ms=1000)
    bench.put("P", S, "one")
    acks = bench.hold("C", "P", "ACK")
    delete = bench.delete("P", S)
    bench.advance(3000)
    assert bench.held_by("P", S) is not None, "C has not acknowledged the delete"
    bench.heal(acks)
    assert delete.status == "OK"
    read = bench.get("P", S)
    assert (read.status, read.value, read.version) == ("OK", None, delete.version)
    bench.advance(3000)
    assert [bench.held_by(pid, S) for pid in "PBC"] == [None, None, None]
    assert bench.get("P", S).version == 0


def test_rule_10_rewritten_key_survives_tombstone_collection() -> None:
    bench = Bench(s="PB", t="PB", tombstone_ms=1000)
    bench.put("P", S, "one")
    bench.delete("P", S)
    bench.put("P", S, "two")
    bench.advance(3000)
    assert bench.get("P", S).value == "two"
    assert bench.held_by("B", S) == bench.held_by("P", S)


def test_backup_distrusts_primary_that_commits_unsent_version() -> None:
    """A faulty primary claims that a version is committed although it never sent that version."""
    bench = Bench(s="PB", t="BP")
    bench.put("P", S, "one")
    primary, shard = bench.node("P").state, shard_of(S, 2)
    entry = bench.map.shards[shard]
    claim = ActivePart([shard], [entry.epoch], [primary.storage.store.positions[shard] + 2**30])
    primary.peers.send_batch(bench.boot("B"), packed_parts([claim]))
    bench.advance(1000)
    assert bench.node("B").backup.distrusted == {bench.boot("P")}
    assert bench.held_by("B", S) is not None
    assert bench.put("P", S, "two").status != "OK", "writes stall until the manager separates P and B"
