"""One operation starts a watch in all shards of a node, and an index finds the shards in which it is behind."""

import pytest
from msgpack import ExtType

from tests.scenario.harness import S, T
from tests.scenario.shared_waits import DOUBT, WAITING, outcome, position, waiting_cluster, watch
from zkv.core import operations
from zkv.core.node.peers import streams
from zkv.core.node.waits import prefixes, recent_keys
from zkv.core.protocol import wire
from zkv.core.protocol.messages import WatchesPart, packed
from zkv.core.protocol.waits import WATCH_LIST
from zkv.core.shardmap import shard_of

BOTH = wire.pack_u16([0, 1])


def start(bench, shards=BOTH, token=wire.NOW):
    return bench.op(operations.WATCH, "P", [""], [shards], operands=[token], shards=[0])


@pytest.mark.parametrize("is_lost", [False, True])
def test_start_waits_for_the_commit_in_every_listed_shard(is_lost):
    bench = waiting_cluster(t="PC")
    before = start(bench).value
    batches = bench.hold("P", "C", "BATCH")
    bench.put("P", T, "new")
    started = start(bench)
    assert started.status != "OK"
    if is_lost:
        bench.change(t="C")
        assert started.status == "MAYBE"
    else:
        bench.heal(batches)
        assert before != started.value == wire.pack_u64([position(bench), position(bench, shard="t")])


@pytest.mark.parametrize("other", [1, 999])
def test_start_gets_no_column_unless_the_node_serves_every_listed_shard(other):
    started = start(waiting_cluster(), wire.pack_u16([0, other]))
    assert (started.status, started.value) == ("OK", None)


def listed(prefixes, code=WATCH_LIST):
    return ExtType(code, packed(WatchesPart([0], True, [1] * len(prefixes), prefixes)))


@pytest.mark.parametrize("limit", ["BATCHES", "BYTES"])
def test_starts_add_nothing_to_a_stream_whose_reserve_is_used_up(limit, monkeypatch):
    bench = waiting_cluster()
    monkeypatch.setattr(streams, f"WINDOW_{limit}", 0)
    monkeypatch.setattr(streams, f"RESERVE_{limit}", 1)
    batches = bench.hold("P", "B", "BATCH")
    starts = [start(bench, listed([""])) for _ in range(5)]
    assert len(bench.node("P").state.peers.outgoing[bench.boot("B")].unacked) == 1
    bench.heal(batches)
    assert [started.status for started in starts] == ["OK"] * 5


def test_starts_in_the_reserve_do_not_starve_the_writes(monkeypatch):
    bench = waiting_cluster()
    monkeypatch.setattr(streams, "WINDOW_BATCHES", 2)
    batches = bench.hold("P", "B", "BATCH")
    for _ in range(6):
        start(bench, listed([""]))
    assert bench.put("P", S, "refused").status == "BUSY"
    bench.release(batches, 1)
    admitted = bench.put("P", S, "admitted")
    assert bench.put("P", S, "refused").status == "BUSY"
    bench.heal(batches)
    assert admitted.status == "OK"
    assert not bench.node("P").state.peers.outgoing[bench.boot("B")].reserved


WRONG_VALUES = [b"\0", -7, "7", BOTH * 2, ExtType(WATCH_LIST, b""), listed([""], 3), listed([b""]), listed([""] * 65)]


@pytest.mark.parametrize("wrong", [{"token": 1}, *({"shards": value} for value in WRONG_VALUES)])
def test_invalid_start_is_refused(wrong):
    assert start(waiting_cluster(), **wrong).status == "REFUSED"


@pytest.mark.parametrize("limit", ["none", "MAX_KEYS", "KEYS_AT_ONCE", "KEY_LENGTH"])
def test_rule_55_index_hides_no_event_from_watches_with_different_tokens(limit, monkeypatch):
    monkeypatch.setattr(prefixes, "FEW_SHARDS", 0)
    if limit != "none":
        monkeypatch.setattr(recent_keys, limit, 2)
    bench, tokens = waiting_cluster(), []
    keys = [key for number in range(40) if shard_of(key := f"{number}:key", 2) == 0][:5]
    for written, new in enumerate(keys, 1):
        tokens.append(position(bench))
        bench.put("P", new, "new")
        for first in reversed(range(written)) if written > 2 else ():
            found = [outcome(watch(bench, key, token=tokens[first])) for key in keys[:written]]
            assert found == [WAITING] * first + [["new"]] * (written - first)


def test_index_accepts_no_token_that_the_shard_has_never_had(monkeypatch):
    monkeypatch.setattr(prefixes, "FEW_SHARDS", 0)
    bench = waiting_cluster(t="PB")
    first, foreign, last = (bench.put("P", key, 1).version for key in (S, T, S))
    watches = [watch(bench, "other", token=token) for token in (first, foreign, last + 1)]
    bench.advance(100)
    assert list(map(outcome, watches)) == [WAITING, DOUBT, DOUBT]
