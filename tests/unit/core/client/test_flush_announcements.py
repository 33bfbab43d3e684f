"""The client's core tells the manager of a flush, and keeps the announcement until a manager can take it."""

from tests.unit.core.client.harness import CLUSTER, ClientHarness
from zkv import __version__
from zkv.core import cluster_version
from zkv.core.client.liveness import UNCONFIRMED_FLUSHES
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import MANAGER
from zkv.core.protocol.messages import Admin, AdminReply, encode, read


def welcome(harness):
    settings = {cluster_version.SETTING: cluster_version.CURRENT, cluster_version.MANAGER_RELEASE: __version__}
    harness.step(MANAGER, wire.encode(wire.WELCOME, CLUSTER, 1, 0, 1, [settings, "tcp://m:1", "tcp://m:2", 1, 0]))


def announce(harness, *requests):
    for request in requests:
        harness.core.announce_flush({"request": request})
    harness.step()


def take_sent(harness):
    """Return the number of each announcement that the manager has got, or "hello" for a greeting."""
    frames = [frame for to, frame in harness.sent if to == MANAGER]
    harness.sent = []
    return [
        "hello" if frame[wire.KIND_OFFSET] == wire.HELLO else read(Admin, frame).arguments["request"]
        for frame in frames
    ]


def test_unconfirmed_announcement_is_repeated_for_the_next_manager():
    harness = ClientHarness()
    welcome(harness)
    announce(harness, 1, 2)
    assert take_sent(harness) == [1, 2]
    harness.step(MANAGER, encode(AdminReply(ok=True, result={"request": 1}), CLUSTER, 1, 0, 1))
    welcome(harness)
    assert take_sent(harness) == [2]


def test_client_that_has_started_from_a_node_greets_the_manager_before_it_announces_a_flush():
    harness = ClientHarness()
    harness.core.liveness.on_first_map_from_node()
    harness.wait(1000)
    take_sent(harness)
    announce(harness, 1)
    welcome(harness)
    assert take_sent(harness) == ["hello", 1]


def test_silent_manager_gets_a_bounded_number_of_announcements():
    harness = ClientHarness()
    welcome(harness)
    announce(harness, *range(1000))
    assert take_sent(harness) == [*range(UNCONFIRMED_FLUSHES), "hello"]
