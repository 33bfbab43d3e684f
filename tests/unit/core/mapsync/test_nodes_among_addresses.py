"""The search for the leader when some addresses are those of nodes (SAFETY 75)."""

import pytest

from zkv import __version__
from zkv.core.endpoints import LOCAL_NODES
from zkv.core.mapsync.leader_discovery import POLL_MS, PREFERENCE_MS, LeaderDiscovery, managers_of
from zkv.core.protocol import wire
from zkv.core.protocol.messages import ClientHello, Introduction, Leader, Welcome, encode

MANAGER, NODE, OTHER = "tcp://manager:1", "tcp://node:2", "tcp://other:3"
OURS, FOREIGN = 7, 8
HELLO = encode(ClientHello(__version__), 0, 99, 0, 0)


def introduction(cluster=OURS, managers=(MANAGER,)):
    return encode(Introduction(list(managers), {"shards": 1}, []), cluster, 5, 0, 1)


def searching(*addresses):
    leaders = LeaderDiscovery(addresses, is_member=False)
    leaders.requests(0.0, HELLO)
    return leaders


def test_rule_75_map_of_a_node_is_used_only_after_the_manager_has_had_its_time():
    leaders = searching(NODE)
    assert not leaders.receive(NODE, introduction(), 1.0)
    assert (leaders.current, leaders.managers, leaders.map_sources) == (MANAGER, [MANAGER], [MANAGER, NODE])
    assert NODE not in dict(leaders.requests(POLL_MS, HELLO))
    assert NODE in dict(leaders.requests(POLL_MS + PREFERENCE_MS, HELLO))
    assert leaders.receive(NODE, introduction(), POLL_MS + PREFERENCE_MS)


def test_map_of_a_node_is_not_used_once_a_manager_has_replied():
    leaders = searching(MANAGER, NODE)
    assert leaders.receive(MANAGER, encode(Welcome({}, "", "", 1, 0), OURS, 1, 99, 1), 1.0)
    assert not leaders.receive(NODE, introduction(FOREIGN), PREFERENCE_MS)


def test_order_of_the_list_decides_between_the_nodes_of_two_clusters():
    leaders = searching(MANAGER, NODE, OTHER)
    leaders.receive(NODE, introduction(), 1.0)
    assert not leaders.receive(OTHER, introduction(FOREIGN), PREFERENCE_MS)
    assert leaders.receive(NODE, introduction(), PREFERENCE_MS)


def test_client_with_a_map_ignores_a_node_of_another_cluster_and_its_managers():
    leaders = searching(MANAGER, NODE)
    leaders.requests(PREFERENCE_MS, encode(ClientHello(__version__), OURS, 99, 0, 3))
    assert not leaders.receive(NODE, introduction(FOREIGN, [OTHER]), PREFERENCE_MS)
    assert OTHER not in leaders.known


def test_node_without_a_map_gets_only_hellos_and_is_passed_over():
    leaders = searching(NODE, OTHER, MANAGER)
    for node in (NODE, OTHER):
        assert not leaders.receive(node, encode(Introduction([], {}), OURS, 5, 0, 1), 1.0)
    assert (leaders.current, leaders.map_sources) == (MANAGER, [MANAGER])
    leaders.receive(MANAGER, encode(Leader(False, [MANAGER]), OURS, 1, 99, 0), 2.0)
    kinds = {endpoint: frame[wire.KIND_OFFSET] for endpoint, frame in leaders.requests(PREFERENCE_MS, HELLO)}
    assert kinds == {MANAGER: wire.LEADER_PULL, NODE: wire.HELLO, OTHER: wire.HELLO}


@pytest.mark.parametrize(
    ("named", "settings", "reached"),
    [
        ("tcp://db:5550", {}, "tcp://db:5550"),
        ("tcp://127.0.0.1:5550", {}, "tcp://node:5550"),
        ("tcp://10.88.0.2:5550", {LOCAL_NODES: True}, "tcp://node:5550"),
    ],
)
def test_manager_beside_a_node_is_reached_at_the_host_of_that_node(named, settings, reached):
    assert managers_of(Introduction([named], settings), NODE) == [reached]
