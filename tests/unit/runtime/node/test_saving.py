"""What a stopping node waits for after it has rewritten its WAL."""

from types import SimpleNamespace

import pytest

from zkv.core.shardmap import DEAD, UP, Member
from zkv.runtime.node import server


@pytest.mark.parametrize(
    ("with_peers", "peer_state", "steps"), [(True, UP, 2), (True, DEAD, 1), (False, UP, 1)], ids=["up", "dead", "alone"]
)
def test_node_stops_with_a_map_that_shows_the_rewritten_disks(monkeypatch, with_peers, peer_state, steps):
    """Each step brings a map that shows one more disk, first the node's own."""
    monkeypatch.setattr(server, "now_ms", lambda: 0.0)
    members = {boot: Member(boot, f"n{boot}", "", "", 1.0, state) for boot, state in ((1, UP), (2, peer_state))}
    link = SimpleNamespace(join_template=SimpleNamespace(disk=True))

    def step(_):
        boot = min(boot for boot, member in members.items() if not member.disk)
        members[boot] = members[boot]._replace(disk=True)

    node = SimpleNamespace(
        core=SimpleNamespace(boot=1, map=SimpleNamespace(members=members), manager_link=link), step=step
    )
    server.NodeServer._await_disk_in_map(node, with_peers=with_peers)
    assert sum(member.disk for member in members.values()) == steps
