"""Users on real processes: restarts, the rotation of the secret, and the largest table."""

import shutil

import pytest

from tests.process.support import STEADY, WAIT_S, eventually, succeed
from zkv import AccessDenied, LocalCluster
from zkv.core.users import MAX_GRANTS
from zkv.runtime.client.admin_link import AdminRefused
from zkv.runtime.node.users_file import read_users
from zkv.runtime.transport.secret import MEMBER, Keyring

pytestmark = pytest.mark.process


def read_cart(cluster, secret):
    with cluster.client(secret=secret, namespace="shop", timeout_s=WAIT_S) as shop:
        return shop.get("cart")


@pytest.mark.slow
def test_rule_57_removal_survives_the_loss_of_the_state_and_a_stale_file(tmp_path):
    data = tmp_path / "data"
    options = {"shards": 4, "secure": True, "data_dir": data} | STEADY
    with LocalCluster(2, 2, **options) as cluster:
        removed = shutil.copy(cluster.add_user("shop", write="shop"), tmp_path / "removed")
        stale = (data / "server1" / "users").read_bytes()
        cluster.remove_user("shop")
        kept = shutil.copy(cluster.add_user("shop", write="shop"), tmp_path / "kept")
        with cluster.client(secret=kept, namespace="shop", timeout_s=WAIT_S) as shop:
            shop.put("cart", "lamp")
    (data / "server1" / "users").write_bytes(stale)
    shutil.rmtree(data / "manager")
    with LocalCluster(2, 2, **options) as cluster:
        assert read_cart(cluster, kept) == "lamp"
        with pytest.raises(AccessDenied):
            read_cart(cluster, removed)
        assert read_users(data / "server1") == read_users(data / "server2")


@pytest.mark.slow
def test_user_works_through_a_rotation_with_an_exported_file(tmp_path):
    def is_reloaded():
        health = cluster.health()
        fingerprints = {process["secrets"] for process in (health, *health["nodes"])}
        return fingerprints == {Keyring(cluster.secret, MEMBER).fingerprint()}

    with LocalCluster(2, shards=4, secure=True, **STEADY) as cluster:
        exported = cluster.add_user("shop", write="shop")
        old = shutil.copy(exported, tmp_path / "old")
        flags = f"--manager={cluster.manager}", f"--secret={cluster.secret}"
        with cluster.client(secret=exported, namespace="shop", timeout_s=WAIT_S) as shop:
            for number, step in enumerate(("add", "switch", "retire"), 1):
                succeed("admin", "secret", step, cluster.secret)
                eventually(is_reloaded, step)
                if step != "switch":
                    succeed("admin", "user", "export", "shop", "--output", exported, *flags)
                assert shop.incr("cart") == number
                if step == "add":
                    assert read_cart(cluster, old) == 1
        assert read_cart(cluster, exported) == 3
        with pytest.raises(AccessDenied):
            read_cart(cluster, old)


@pytest.mark.slow
def test_largest_table_reaches_the_nodes_and_survives_a_restart_of_the_manager(tmp_path):
    grants = {f"{number:016}": True for number in range(MAX_GRANTS)}
    with LocalCluster(2, shards=4, secure=True, data_dir=tmp_path / "data", **STEADY) as cluster:
        with cluster._users() as users:
            assert [users.add(f"user{number}", grants)[1] for number in range(6)] == [[]] * 6
            with pytest.raises(AdminRefused, match="bytes"):
                users.add("another", grants)
        cluster.kill("manager")
        cluster.wait_healthy(WAIT_S)
        with cluster._users() as users:
            assert users.table() == read_users(tmp_path / "data" / "server1")[1]
            assert len(users.table().users) == 6
