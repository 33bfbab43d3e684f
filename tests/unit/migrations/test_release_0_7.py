"""What this release exchanges with processes of 0.7, and how its commands treat older clusters."""

from types import SimpleNamespace

import pytest

from zkv import Unsupported
from zkv.core.cluster_version import UPGRADE_STEP
from zkv.core.protocol import wire
from zkv.core.users import FORMAT, User, UserTable
from zkv.launcher.upgrade import RollingUpgrade
from zkv.migrations import release_0_7


def status_of(*releases, enabled=release_0_7.FEATURES):
    nodes = [{"name": f"n{number}", "state": "up", "version": release} for number, release in enumerate(releases)]
    return {"version": "0.7.0", "nodes": nodes, "features": {"enabled": enabled, "pending": [], "blocked_by": []}}


@pytest.mark.parametrize(("namespace", "digest"), [("a", 883771785158274938), ("{a}", 2634892660322008092)])
def test_table_of_users_has_the_digest_that_0_7_computes(namespace, digest):
    table = UserTable().with_user(User("shop", 77, 1, {namespace: True}, 1))
    number, *fields = wire.unpack(table.packed)
    assert (number, table.digest) == (FORMAT, digest)
    assert UserTable.unpacked(wire.pack([1, *fields])) == table


def test_status_gets_the_cluster_version_and_the_nodes_that_hold_it_back():
    status = release_0_7.completed_status(status_of("0.7.0", "0.8.0", None))
    assert (status["cluster_version"], status["held_back_by"]) == (7, ["n0", "n2"])
    assert release_0_7.completed_status(status_of("0.6.0", enabled=["users"]))["cluster_version"] == 0


def test_rolling_upgrade_refuses_a_node_of_0_6_before_it_asks_the_launcher_for_anything(tmp_path):
    link = SimpleNamespace(status=lambda: status_of("0.7.0", "0.6.0"))
    upgrade = RollingUpgrade(SimpleNamespace(path=tmp_path), link, timeout_s=1.0, announce=print)
    with pytest.raises(Unsupported, match=UPGRADE_STEP):
        upgrade.run(force=True)
