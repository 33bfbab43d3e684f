"""When the shard map is asked for again, and which maps are not accepted."""

from __future__ import annotations

from itertools import pairwise

import pytest

from zkv.core.mapsync.follower import MAX_BACKOFF_MS, Follower, MapUpdate, PullBackoff
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import MANAGER
from zkv.core.protocol.wire import Malformed
from zkv.core.shardmap import Delta, Member, Shard, ShardMap


def asked_at(pulls: PullBackoff, source: str, first_ms: int, last_ms: int) -> list[int]:
    """When `source` is asked, if the caller wants to ask every millisecond."""
    return [now_ms for now_ms in range(first_ms, last_ms) if pulls.begin(source, now_ms)]


def test_who_does_not_answer_is_asked_less_and_less_often() -> None:
    """At a fixed pace the answers would queue up on a narrow network. (Found by the simulator.)"""
    times = asked_at(PullBackoff(20.0), "manager", 0, 5000)
    pauses = [later - earlier for earlier, later in pairwise(times)]
    assert pauses[:6] == [20, 40, 80, 160, 320, 640]
    assert set(pauses[6:]) == {int(MAX_BACKOFF_MS)}


def test_a_map_that_contradicts_itself_is_nobodys_news() -> None:
    member = Member(2**32 + 1, "a", "tcp://a:1", "", 1.0, 0)
    known = ShardMap(1, 1, {member.boot: member}, (Shard(1, 1, (member.boot,)),))
    follower = Follower(lambda source: None, 20.0)

    def news(kind: int, version: int, body: object) -> MapUpdate | None:
        frame = wire.encode(kind, 1, 7, 0, version, body)
        return follower.read_update(MANAGER, wire.decode_header(frame), frame, known, 0.0)

    for removed, members in (((member.boot,), ()), ((), (member._replace(stack=2**63),))):
        with pytest.raises(Malformed):
            news(wire.MAP_DELTA, 2, Delta(1, 1, 2, {}, members, removed).to_wire())
    with pytest.raises(Malformed):
        news(wire.MAP, 2, ShardMap(1, 2, {}, known.shards).to_wire())
    came = news(wire.MAP_DELTA, 2, Delta(1, 1, 2, {0: Shard(2, 2, (member.boot,))}).to_wire())
    assert came is not None
    assert came.map.shards[0].epoch == 2


def test_who_answers_is_asked_again_soon() -> None:
    pulls = PullBackoff(20.0)
    last_ms = asked_at(pulls, "manager", 0, 1000)[-1]
    pulls.on_reply("manager")
    assert asked_at(pulls, "manager", last_ms + 1, last_ms + 50) == [last_ms + 20]
    assert pulls.begin("server1", last_ms), "others are asked by themselves"


def test_an_old_map_is_no_reason_to_ask_again_at_once() -> None:
    """On a slow link answers wait behind each other. If each made the receiver ask again, they would do so for ever,
    and nodes would live by a map of seconds ago. (Found by the simulator.)"""
    member = Member(2**32 + 1, "a", "tcp://a:1", "", 1.0, 0)
    known = ShardMap(1, 5, {member.boot: member}, (Shard(5, 5, (member.boot,)),))
    asked: list[float] = []
    follower = Follower(lambda source: asked.append(now_ms), 20.0)
    frame = wire.encode(wire.MAP, 1, 7, 0, 4, known.to_wire())
    for now_ms in map(float, range(2000)):
        follower.pull((MANAGER,), now_ms)
        assert follower.read_update(MANAGER, wire.decode_header(frame), frame, known, now_ms) is None
    assert len(asked) < 12
