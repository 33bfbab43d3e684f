"""Tests of watches at the nodes.

Events are delivered at their commit, in order and without gaps or duplicates, even across a change of primary. If the
history does not go back far enough, the reply is GONE.
"""

from __future__ import annotations

from typing import Any

import pytest

from tests.scenario.harness import S2, S3, T2, Ask, Bench, S, T
from zkv.core import operations
from zkv.core.node.waits import watch
from zkv.core.protocol import wire

NAMES = {wire.PUT_EVENT: "put", wire.DELETE_EVENT: "delete", wire.EXPIRE_EVENT: "expire", wire.EVICT_EVENT: "evict"}
PAST_MS = watch.WAIT_MS + 10


def events(ask: Ask, place: int = 0) -> list[tuple[str, str, Any]]:
    """Return the (kind, key, value) of each event in a reply."""
    assert ask.statuses[place] == "OK", ask.status
    if not ask.results or ask.results[place] is None:
        return []
    versions, kinds, keys, values, expiries = ask.results[place]
    assert wire.unpack_u64(versions) == sorted(wire.unpack_u64(versions))
    assert len(wire.unpack_u64(expiries)) == len(kinds)
    assert ask.versions[place] >= wire.unpack_u64(versions)[-1]
    return [(NAMES[kind], key, value) for kind, key, value in zip(kinds, keys, values, strict=True)]


class Watcher:
    """A client that watches one shard, resuming each poll from the token of the previous reply."""

    def __init__(self, bench: Bench, at: str, shard: str = "s", prefix: str = "") -> None:
        self.bench, self.shard, self.prefix = bench, shard, prefix
        begun = bench.watch(at, {shard: wire.NOW}, prefix=prefix)
        assert begun.status == "OK"
        self.token = begun.version
        self.told: list[tuple[str, str, Any]] = []

    def ask(self, at: str) -> Ask:
        return self.bench.watch(at, {self.shard: self.token}, prefix=self.prefix)

    def take(self, ask: Ask) -> list[tuple[str, str, Any]]:
        """Return the events of a reply, and advance the token past them."""
        assert ask.version >= self.token
        self.token = ask.version
        found = events(ask)
        self.told += found
        return found

    def read(self, at: str) -> list[tuple[str, str, Any]]:
        """Poll until no events are left, and return all that were received."""
        found: list[tuple[str, str, Any]] = []
        while True:
            ask = self.ask(at)
            if ask.status == "UNANSWERED":
                self.bench.advance(PAST_MS)
                assert self.take(ask) == []
                return found
            found += self.take(ask)


# --- delivery of events -----------------------------------------------------------------------------------------------


def test_watch_delivers_events_immediately() -> None:
    bench = Bench(s="PB", t="BP")
    bench.put("P", S, "before")
    watcher = Watcher(bench, "P")
    ask = watcher.ask("P")
    assert ask.status == "UNANSWERED"
    bench.put("P", [S, S2], ["one", "two"])
    assert watcher.take(ask) == [("put", S, "one"), ("put", S2, "two")]
    bench.delete("P", S)
    bench.op(operations.GETSET, "P", [S2], ["three"])
    bench.op(operations.PUT_IF_ABSENT, "P", [S2], ["not done"])
    assert watcher.read("P") == [("delete", S, None), ("put", S2, "three")]


def test_watch_delivers_each_event_kind_with_its_version() -> None:
    bench = Bench(s="PB", t="BP")
    watcher = Watcher(bench, "P")
    put = bench.put("P", [S, S2, S3], ["v", "w", "x"], ttls=[50, 0, 0])
    touch = bench.touch("P", S2, 5000)
    delete = bench.delete("P", S3)
    bench.advance(100)
    ask = watcher.ask("P")
    versions, kinds, keys, values, expiries = ask.value
    assert [NAMES[kind] for kind in kinds] == ["put", "put", "put", "put", "delete", "expire"]
    assert (keys, values) == ([S, S2, S3, S2, S3, S], ["v", "w", "x", "w", None, None])
    assert wire.unpack_u64(versions)[:5] == [*put.versions, touch.version, delete.version]
    assert [until > 0 for until in wire.unpack_u64(expiries)] == [True, False, False, True, False, False]


def test_prefix_filters_events_and_token_still_advances() -> None:
    bench = Bench(s="PB", t="BP")
    watcher = Watcher(bench, "P", prefix=S2)
    before = watcher.token
    ask = watcher.ask("P")
    bench.put("P", [S, S3], ["v", "w"])
    assert ask.status == "UNANSWERED"
    bench.advance(PAST_MS)
    assert watcher.take(ask) == []
    assert watcher.token > before
    bench.put("P", S2, "it")
    assert watcher.read("P") == [("put", S2, "it")]
    bytes_too = bench.watch("P", {"s": before}, prefix=b"")  # type: ignore[arg-type]
    bench.advance(PAST_MS)
    assert events(bytes_too) == [], "a bytes prefix does not match str keys"


def test_poll_of_several_shards_returns_on_first_event() -> None:
    bench = Bench(s="PB", t="PC")
    begun = bench.watch("P", {"s": wire.NOW, "t": wire.NOW})
    ask = bench.watch("P", {"s": begun.versions[0], "t": begun.versions[1]})
    bench.put("P", T, "v")
    assert events(ask, 0) == []
    assert events(ask, 1) == [("put", T, "v")]


def test_many_events_are_split_across_replies(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch, "REPLY_EVENTS", 3)
    bench = Bench(s="PB", t="BP")
    watcher = Watcher(bench, "P")
    for number in range(10):
        bench.put("P", S, number)
    answers = [len(watcher.take(watcher.ask("P"))) for _ in range(4)]
    assert answers == [3, 3, 3, 1]
    assert [value for _, _, value in watcher.told] == list(range(10))
    monkeypatch.setattr(watch, "REPLY_BYTES", 1000)
    for _ in range(3):
        bench.put("P", S, "x" * 800)
    assert [len(watcher.take(watcher.ask("P"))) for _ in range(2)] == [2, 1]


# --- no delivery before the commit ------------------------------------------------------------------------------------


@pytest.mark.parametrize("ack", ["all", "primary"])
def test_events_are_not_delivered_before_commit(ack: str) -> None:
    bench = Bench(s="PBC", t="CPB")
    watcher = Watcher(bench, "P")
    slow = bench.hold("C", "P", "ACK")
    bench.put("P", [S, S2], ["one", "two"], ack=ack)
    late = watcher.ask("P")
    bench.advance(PAST_MS)
    assert watcher.take(late) == []
    ask = watcher.ask("P")
    bench.heal(slow)
    assert watcher.take(ask) == [("put", S, "one"), ("put", S2, "two")]


def test_expiry_event_is_delivered_at_commit() -> None:
    bench = Bench(s="PB", t="BP")
    bench.put("P", S, "v", ttls=[100])
    watcher = Watcher(bench, "P")
    slow = bench.hold("B", "P", "ACK")
    bench.advance(110)
    ask = watcher.ask("P")
    bench.advance(50)
    assert ask.status == "UNANSWERED"
    bench.heal(slow)
    assert watcher.take(ask) == [("expire", S, None)]


def test_new_watch_starts_after_pending_writes() -> None:
    """All writes up to the token are committed when the reply arrives, so a subsequent read misses none of them."""
    bench = Bench(s="PB", t="BP")
    slow = bench.hold("P", "B", "BATCH")
    bench.put("P", S, "before")
    begun = bench.watch("P", {"s": wire.NOW})
    bench.put("P", S, "after")
    assert begun.status == "UNANSWERED"
    bench.heal(slow)
    assert bench.put("P", S, "later").status == "OK"
    ask = bench.watch("P", {"s": begun.version})
    assert [value for _, _, value in events(ask)] == ["after", "later"]


def test_deposed_primary_does_not_deliver_refused_write() -> None:
    """P has lost s to B without learning of it, and B refuses P's write. P must not deliver that write to watches."""
    bench = Bench(s="PB", t="PB")
    watcher = Watcher(bench, "P")
    for kind in ("MAP", "MAP_DELTA"):
        bench.drop("B", "P", kind)
    bench.drop("M", "P")
    bench.decide(s="BP")
    bench.tell("B")
    bench.put("P", S, "refused")
    assert bench.put("P", T, "taken").status == "OK"
    ask = watcher.ask("P")
    bench.advance(PAST_MS)
    assert ask.status in ("NOT_READY", "UNANSWERED") or events(ask) == []
    bench.faults.clear()
    bench.tell("P")
    bench.advance(1000)
    assert bench.active("s") == "B"
    assert watcher.read("B") == [("put", S, "refused")], "the takeover committed the write"
    assert bench.get("B", S).value == "refused"


# --- resuming at another node -----------------------------------------------------------------------------------------


def test_watch_resumes_after_crash_without_gap_or_duplicate() -> None:
    bench = Bench(s="PBC", t="CPB")
    watcher = Watcher(bench, "P")
    bench.put("P", S, 1)
    assert watcher.read("P") == [("put", S, 1)]
    bench.put("P", [S, S2], [2, 2])
    bench.drop("P", "B", "BATCH")
    bench.put("P", S, 3)
    ask = watcher.ask("P")
    assert watcher.take(ask) == [("put", S, 2), ("put", S2, 2)], "the third write reached only C"
    bench.crash("P")
    bench.faults.clear()
    bench.change(s="BC", t="CB", dead="P")
    bench.advance(50)
    assert bench.node("B").state.counters["tails adopted"]
    assert watcher.read("B") == [("put", S, 3)]
    bench.put("B", S2, 4)
    bench.change(s="CB")
    bench.advance(50)
    bench.put("C", S2, 5)
    assert watcher.read("C") == [("put", S2, 4), ("put", S2, 5)], "C has the complete history"


def test_resent_tail_is_delivered_once() -> None:
    bench = Bench(s="PBC", t="CPB")
    watcher = Watcher(bench, "P")
    bench.drop("P", "C", "BATCH")
    bench.put("P", [S, S2], ["v", "w"], ttls=[400, 0])
    bench.crash("P")
    bench.faults.clear()
    bench.change(s="BC", t="CB", dead="P")
    bench.advance(50)
    bench.change(s="C", t="C")
    bench.advance(1000)
    assert watcher.read("C") == [("put", S, "v"), ("put", S2, "w"), ("expire", S, None)]


def test_tail_is_not_delivered_before_takeover_completes() -> None:
    bench = Bench(s="PBC", t="CPB")
    watcher = Watcher(bench, "P")
    bench.drop("P", "C", "BATCH")
    bench.put("P", S, "v")
    bench.crash("P")
    bench.faults.clear()
    acks = bench.hold("C", "B", "ACK")
    bench.change(s="BC", t="CB", dead="P")
    bench.advance(50)
    ask = watcher.ask("B")
    bench.advance(150)
    assert ask.status == "NOT_READY", "the poll waited briefly for the takeover"
    bench.heal(acks)
    bench.advance(50)
    assert watcher.read("B") == [("put", S, "v")]


def test_promoted_learner_has_complete_history() -> None:
    bench = Bench(s="PB", t="BP", others="L")
    bench.put("P", [S, S2], ["old", "old"])
    early = Watcher(bench, "P")
    bench.put("P", S, 1)
    bench.change(s="PB+L")
    watcher = Watcher(bench, "P")
    for number in range(2, 6):
        bench.put("P", S, number)
        bench.advance(30)
    assert bench.filled == {"s": {"L"}}
    bench.change(s="PBL")
    bench.put("P", S2, 6)
    bench.change(s="LPB")
    bench.advance(100)
    bench.put("L", S2, 7)
    assert [value for _, _, value in watcher.read("L")] == [2, 3, 4, 5, 6, 7]
    assert [value for _, _, value in early.read("L")] == [1, 2, 3, 4, 5, 6, 7], "L inherited the earlier history"


def test_history_is_not_sent_before_learner_subscribes() -> None:
    """History that arrived before the learner subscribed would be lost.

    Here the epoch of s changes in the middle of a backfill, which t keeps running.
    """
    bench = Bench(s="PB", t="PB", others="L", fill_bytes_per_s=65_536)
    early = Watcher(bench, "P", prefix=S)
    for number in range(8):
        bench.put("P", [S, S2], [number, 15_000 * "x"])  # more history than fits into one message
    bench.change(s="PB+L", t="PB+L")
    answers = bench.hold("B", "P")
    bench.change(s="PB+L")
    bench.advance(500)
    bench.heal(answers)
    bench.advance(10_000)
    assert bench.filled == {"s": {"L"}, "t": {"L"}}
    bench.change(s="L", t="L")
    bench.advance(1000)
    assert [value for _, _, value in early.read("L")] == list(range(8))


def test_learner_inherits_only_retained_history() -> None:
    bench = Bench(s="PB", t="BP", others="L", history_bytes=3000)
    early = Watcher(bench, "P")
    for number in range(40):
        bench.put("P", S, number)
    late = Watcher(bench, "P")
    bench.put("P", S, "last")
    bench.change(s="PB+L")
    bench.advance(200)
    assert bench.filled == {"s": {"L"}}
    bench.change(s="L")
    bench.advance(1000)
    assert late.read("L") == [("put", S, "last")]
    assert early.ask("L").status == "GONE", "P had already discarded those events"


def test_latest_token_stays_valid_on_promoted_learner() -> None:
    bench = Bench(s="PB", t="BP", others="L")
    bench.put("P", [S, S2], ["old", "old"])
    watcher = Watcher(bench, "P")
    bench.change(s="PB+L")
    bench.advance(200)
    bench.change(s="L")
    bench.advance(1000)
    assert watcher.read("L") == []
    bench.put("L", S, "new")
    assert watcher.read("L") == [("put", S, "new")]


def test_demoted_primary_replies_to_waiting_polls_immediately() -> None:
    bench = Bench(s="PB", t="PB")
    begun = bench.watch("P", {"s": wire.NOW, "t": wire.NOW})
    ask = bench.watch("P", {"s": begun.versions[0], "t": begun.versions[1]})
    bench.change(s="BP")
    assert ask.statuses == ["NOT_READY", "OK"]
    assert ask.versions[1] >= begun.versions[1]


def test_starting_watch_returns_maybe_when_shard_is_lost() -> None:
    """A new watch waits for the commit of earlier writes. If P loses the shard meanwhile, it replies MAYBE."""
    bench = Bench(s="PBC", t="CPB")
    slow = bench.hold("P", "B", "BATCH")
    bench.put("P", S, "v")
    begun = bench.watch("P", {"s": wire.NOW})
    bench.change(s="CB")
    bench.heal(slow)
    bench.advance(50)
    assert begun.status == "MAYBE"
    assert begun.versions == [0]


def test_watch_of_shard_served_elsewhere_returns_moved() -> None:
    bench = Bench(s="PB", t="BP")
    assert bench.watch("P", {"s": wire.NOW, "t": wire.NOW}).statuses == ["OK", "MOVED"]
    assert bench.watch("B", {"s": 5}).status == "MOVED"
    begun = bench.watch("P", {"s": 5, "t": 5})
    assert begun.statuses == ["OK", "MOVED"]
    assert begun.versions[0] == 5, "nothing is skipped"


# --- discarded history ------------------------------------------------------------------------------------------------


def test_token_before_retained_history_returns_gone() -> None:
    bench = Bench(s="PB", t="PB", history_bytes=1)
    watcher = Watcher(bench, "P")
    quiet = Watcher(bench, "P", "t")
    first = bench.put("P", S, 0)
    for number in range(1, 40):
        bench.put("P", S, number)
    for pid in "PB":
        if pid == "B":
            bench.change(s="BP", t="BP")
            bench.advance(50)
        assert watcher.ask(pid).status == "GONE"
        assert bench.watch(pid, {"s": first.version}).status == "GONE"
        assert quiet.read(pid) == [], "shard t has lost no events"
    fresh = Watcher(bench, "B")
    bench.put("B", S, "new")
    assert fresh.read("B") == [("put", S, "new")]


def test_gone_names_the_oldest_token_from_which_no_event_is_missing() -> None:
    bench = Bench(s="PB", t="PB", history_bytes=1)
    watcher = Watcher(bench, "P")
    versions = [bench.put("P", S, number).version for number in range(40)]
    gone = watcher.ask("P")
    assert (gone.status, bench.watch("P", {"s": gone.version - 1}).status) == ("GONE", "GONE")
    watcher.token = gone.version
    kept = [("put", S, number) for number, version in enumerate(versions) if version > gone.version]
    assert watcher.read("P") == kept != []


def test_waiting_poll_misses_nothing_when_history_is_trimmed() -> None:
    """A waiting poll receives each event as soon as it is committed."""
    bench = Bench(s="PB", t="PB", history_bytes=1)
    watcher = Watcher(bench, "P")
    for number in range(30):
        ask = watcher.ask("P")
        bench.put("P", [S, T], [number, number])
        assert watcher.take(ask) == [("put", S, number)]


@pytest.mark.parametrize("fresh", [False, True], ids=["that backed it up", "that has just started"])
def test_token_from_before_shard_reset_returns_gone(fresh: bool) -> None:
    bench = Bench(s="PB", t="PB", others="" if fresh else "C")
    watcher = Watcher(bench, "P")
    bench.put("P", S, "old")
    assert watcher.read("P")
    bench.crash("P")
    bench.crash("B")
    if fresh:
        bench.decide(s="B", t="B", dead="P")  # no node receives this map
        bench.start("C")
    bench.decide(s="C", t="C", dead="PB")
    bench.reset_shard("s")
    bench.reset_shard("t")
    bench.tell("C")
    bench.advance(1000)
    assert bench.active("s") == "C"
    assert watcher.ask("C").status == "GONE"
    restarted = Watcher(bench, "C")
    bench.put("C", S, "new")
    assert restarted.read("C") == [("put", S, "new")]
    assert watcher.ask("C").status == "GONE"


# --- bounds ----------------------------------------------------------------------------------------------------------


def test_waiting_polls_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch, "POLLS_LIMIT", 2)
    bench = Bench(s="PB", t="BP")
    watcher = Watcher(bench, "P")
    asks = [watcher.ask("P") for _ in range(3)]
    assert [ask.status for ask in asks] == ["UNANSWERED", "UNANSWERED", "OK"]
    bench.put("P", S, "v")
    assert [len(events(ask)) for ask in asks] == [1, 1, 0]


def test_poll_returns_before_its_deadline() -> None:
    bench = Bench(s="PB", t="BP")
    watcher = Watcher(bench, "P")
    ask = bench.watch("P", {"s": watcher.token}, timeout_ms=100)
    bench.advance(60)
    assert ask.status == "OK"
    assert bench.watch("P", {"s": watcher.token}, timeout_ms=20).status == "OK", (
        "a poll with a short timeout returns immediately"
    )


def test_unwatched_shards_stop_being_tracked() -> None:
    bench = Bench(s="PB", t="PB")
    for shard in "st":
        Watcher(bench, "P", shard).read("P")
    tracks = bench.node("P").state.storage.history.tracks
    assert set(tracks) == {0, 1}
    bench.advance(watch.IDLE_MS + 1000)
    assert set(tracks) == set()


def test_two_watches_of_one_shard_receive_same_events() -> None:
    bench = Bench(s="PB", t="BP")
    bench.put("P", S, 0)
    watcher = Watcher(bench, "P")
    bench.put("P", S, 1)
    two = Watcher(bench, "P")
    late = two.ask("P")
    bench.put("P", T2, "elsewhere")
    bench.put("P", S, 2)
    assert watcher.read("P") == [("put", S, 1), ("put", S, 2)]
    assert two.take(late) == [("put", S, 2)]


# --- invalid requests and poll modes ----------------------------------------------------------------------------------


@pytest.mark.parametrize(("operands", "shards"), [(None, [0]), ([1, 2], [0]), ([1], [7])])
def test_malformed_watch_is_refused(operands: list[int] | None, shards: list[int]) -> None:
    bench = Bench(s="PB", t="BP")
    ask = bench.op(operations.WATCH, "P", [""], None, operands=operands, shards=shards)
    assert ask.status == "REFUSED"
    assert bench.put("P", S, "v").status == "OK"


def test_future_token_returns_gone() -> None:
    assert Bench(s="PB", t="BP").watch("P", {"s": 2**63}).status == "GONE"


def test_immediate_poll_covers_all_shards_or_is_refused() -> None:
    bench = Bench(s="PB", t="BP")
    token = Watcher(bench, "P").token

    def at_once(*shards: int) -> Ask:
        count = len(shards)
        return bench.op(
            operations.WATCH, "P", [""] * count, None, operands=[token] * count, shards=shards, ack="primary"
        )

    assert events(at_once(0)) == []
    bench.put("P", S, "v")
    assert events(at_once(0)) == [("put", S, "v")]
    assert at_once(0, 1).statuses == ["NOT_READY"] * 2


# --- undone history ---------------------------------------------------------------------------------------------------


def test_token_that_the_shard_never_had_returns_gone() -> None:
    """Writes to t give P versions that s skips, as if an undone history had used them."""
    bench = Bench(s="PB", t="PB")
    first = bench.put("P", S, 1).version
    bench.put("P", T, "elsewhere")
    last = bench.put("P", S, 2).version
    for pid in "PB":
        assert [bench.watch(pid, {"s": token}).status for token in (first + 1, last + 1)] == ["GONE", "GONE"]
        assert events(bench.watch(pid, {"s": first})) == [("put", S, 2)]
        bench.change(s="BP")
        bench.advance(50)


def test_token_of_a_quiet_shard_stays_its_position() -> None:
    bench = Bench(s="PB", t="PB")
    version = bench.put("P", S, 1).version
    watcher = Watcher(bench, "P")
    bench.put("P", T, "elsewhere")
    assert (watcher.read("P"), watcher.token) == ([], version)


def test_token_at_a_renewal_stays_valid_on_promoted_learner() -> None:
    bench = Bench(s="PB", t="BP", others="L")
    bench.put("P", S, "up", ttls=[100_000])
    bench.op(operations.RENEW, "P", [S], ["up"], ttls=[100_000])
    watcher = Watcher(bench, "P")
    bench.op(operations.RENEW, "P", [S], ["up"], ttls=[100_000])
    bench.change(s="PB+L")
    bench.advance(200)
    bench.change(s="L")
    bench.advance(1000)
    assert watcher.read("L") == []


def test_token_between_the_floor_and_the_first_write_returns_gone() -> None:
    bench = Bench(s="PB", t="BP")
    watcher = Watcher(bench, "P")
    watcher.token = bench.node("P").primary.bases[0] + 12345
    bench.put("P", S, "v")
    assert watcher.ask("P").status == "GONE"


def test_rule_27_catch_up_waits_for_a_write_that_was_acknowledged_early():
    bench = Bench(s="PB", t="QC")
    watcher = Watcher(bench, "P")
    batches = bench.hold("P", "B", "BATCH")
    assert bench.put("P", S, "early", ack="primary").status == "OK"
    ask = bench.watch("P", {"s": watcher.token}, ack="primary")  # this number is also WATCH_NO_WAIT
    bench.heal(batches)
    bench.advance(10)
    assert watcher.take(ask) == [("put", S, "early")]
