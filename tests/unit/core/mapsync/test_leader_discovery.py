"""Leader discovery, and when a standby may trust that the state store was not restored from a backup."""

from __future__ import annotations

from itertools import permutations

import pytest

from zkv.core.manager.state.election import HEAD, Election, HeadPage, StoreReply
from zkv.core.mapsync.leader_discovery import LeaderDiscovery
from zkv.core.protocol import wire
from zkv.core.protocol.messages import Hello, Leader, encode

OURS, OTHER = 7, 8


def leader_frame(cluster: int, leads: bool, *managers: str) -> bytes:
    return encode(Leader(leads, managers), cluster, 1, 0, 0)


@pytest.mark.parametrize("order", [*permutations("abc")])
def test_list_order_decides_between_two_clusters(order: tuple[str, ...]) -> None:
    leaders, frames = (
        LeaderDiscovery("abc"),
        {"a": leader_frame(OURS, False), "b": leader_frame(OURS, True), "c": leader_frame(OTHER, True)},
    )
    for now_ms in (0, 200):
        leaders.requests(now_ms, encode(Hello(None), 0, 9, 0, 0))
        for endpoint in order:
            leaders.receive(endpoint, frames[endpoint], now_ms + 1)
            assert leaders.current != "c"
    assert leaders.current == "b"


def test_node_follows_foreign_leader_but_prefers_own_cluster() -> None:
    leaders = LeaderDiscovery("a")
    assert not leaders.requests(0, encode(Hello(None), OURS, 9, 0, 0))
    leaders.receive("a", leader_frame(OTHER, False, "b", "c"), 1)
    assert [*dict(leaders.requests(2))] == ["a", "b", "c"]
    for endpoint, cluster, current in (("b", OTHER, "b"), ("c", OURS, "c"), ("b", OTHER, "c")):
        leaders.receive(endpoint, leader_frame(cluster, True), 3)
        assert leaders.current == current


@pytest.mark.parametrize(
    ("serials", "pause_ms", "is_sure"),
    [
        ((5, 6, 6), 100, True),
        ((6, 6), 100, False),
        ((5, 6, 4), 100, False),
        ((5, 6, 0, 7), 100, False),
        ((5, 6), 2000, False),
    ],
)
def test_standby_trusts_state_store_only_after_continuous_progress(
    serials: tuple[int, ...], pause_ms: int, is_sure: bool
) -> None:
    election = Election(1, "a", 1000)
    for place, serial in enumerate(serials):
        now_ms, head = place * pause_ms, wire.pack([*HeadPage(2, serial, 0, ["a"], True)])
        assert election.request(now_ms) or election.request(now_ms)
        election.on_reply(StoreReply(serial, {HEAD: head}) if serial else StoreReply(trouble="away"), now_ms)
    assert election.is_sure == is_sure
