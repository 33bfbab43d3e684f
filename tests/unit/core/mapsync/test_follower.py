"""The backoff of map requests, and the validation of received maps."""

from __future__ import annotations

from itertools import pairwise

import pytest

from zkv.core.mapsync.follower import MAX_BACKOFF_MS, Follower, MapUpdate, PullBackoff
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import MANAGER
from zkv.core.protocol.wire import Malformed
from zkv.core.shardmap import Delta, Member, Shard, ShardMap


def pull_times(pulls: PullBackoff, source: str, first_ms: int, last_ms: int) -> list[int]:
    """Return the times at which `source` is sent a request if the caller attempts one every millisecond."""
    return [now_ms for now_ms in range(first_ms, last_ms) if pulls.begin(source, now_ms)]


def test_pulls_back_off_exponentially_without_reply() -> None:
    """At a fixed interval, the replies would queue up on a low-bandwidth network."""
    times = pull_times(PullBackoff(20.0), "manager", 0, 5000)
    pauses = [later - earlier for earlier, later in pairwise(times)]
    assert pauses[:6] == [20, 40, 80, 160, 320, 640]
    assert set(pauses[6:]) == {int(MAX_BACKOFF_MS)}


def test_inconsistent_map_or_delta_is_malformed() -> None:
    member = Member(2**32 + 1, "a", "tcp://a:1", "", 1.0, 0)
    known = ShardMap(1, 1, {member.boot: member}, (Shard(1, 1, (member.boot,)),))
    follower = Follower(lambda source: None, 20.0)

    def receive(kind: int, version: int, body: object) -> MapUpdate | None:
        frame = wire.encode(kind, 1, 7, 0, version, body)
        return follower.read_update(MANAGER, wire.decode_header(frame), frame, known, 0.0)

    for removed, members in (((member.boot,), ()), ((), (member._replace(stack=2**63),))):
        with pytest.raises(Malformed):
            receive(wire.MAP_DELTA, 2, Delta(1, 1, 2, {}, members, removed).to_wire())
    with pytest.raises(Malformed):
        receive(wire.MAP, 2, ShardMap(1, 2, {}, known.shards).to_wire())
    update = receive(wire.MAP_DELTA, 2, Delta(1, 1, 2, {0: Shard(2, 2, (member.boot,))}).to_wire())
    assert update is not None
    assert update.map.shards[0].epoch == 2


@pytest.mark.parametrize("kind", [wire.MAP, wire.MAP_DELTA])
def test_known_map_is_not_parsed_again(kind: int) -> None:
    frame = wire.encode(kind, 1, 7, 0, 5, "no map")
    follower = Follower(lambda source: None, 20.0)
    assert follower.read_update(MANAGER, wire.decode_header(frame), frame, ShardMap(1, 5, {}, ()), 0.0) is None


def test_reply_resets_pull_backoff() -> None:
    pulls = PullBackoff(20.0)
    last_ms = pull_times(pulls, "manager", 0, 1000)[-1]
    pulls.on_reply("manager")
    assert pull_times(pulls, "manager", last_ms + 1, last_ms + 50) == [last_ms + 20]
    assert pulls.begin("server1", last_ms), "each source has its own backoff"


def test_stale_map_does_not_reset_pull_backoff() -> None:
    """On a slow link, replies queue behind each other.

    If each stale reply triggered a new request, the queue would never drain, and nodes would use maps that are seconds
    old.
    """
    member = Member(2**32 + 1, "a", "tcp://a:1", "", 1.0, 0)
    known = ShardMap(1, 5, {member.boot: member}, (Shard(5, 5, (member.boot,)),))
    pulled: list[float] = []
    follower = Follower(lambda source: pulled.append(now_ms), 20.0)
    frame = wire.encode(wire.MAP, 1, 7, 0, 4, known.to_wire())
    for now_ms in map(float, range(2000)):
        follower.pull((MANAGER,), now_ms)
        assert follower.read_update(MANAGER, wire.decode_header(frame), frame, known, now_ms) is None
    assert len(pulled) < 12
