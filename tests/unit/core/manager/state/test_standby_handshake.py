"""A manager that cannot reach its state store gives its map only to the clients that a leader would accept."""

import pytest

from tests.unit.core.manager.harness import ManagerHarness
from zkv import __version__
from zkv.core.manager.state.leadership import Leadership
from zkv.core.protocol import wire


@pytest.mark.parametrize(
    ("hello", "expected"),
    [({"release": __version__}, wire.MAP), ({"release": "0.7.0"}, wire.REFUSED), (1234.5, wire.REFUSED)],
    ids=["current", "too old", "no release"],
)
def test_standby_without_a_store_checks_the_release_of_a_client(hello, expected):
    leader = ManagerHarness()
    standby = Leadership(2, "tcp://m2:1", leader.settings, make_manager=None)
    standby._map = leader.manager.map
    standby.election.trouble = "etcd does not answer"
    sent, _ = standby.step([(b"client", wire.encode(wire.HELLO, 0, 99, 0, 0, hello))], 0.0, wall_ms=0.0, reply=None)
    assert [send.frame[wire.KIND_OFFSET] for send in sent] == [wire.LEADER, expected]
