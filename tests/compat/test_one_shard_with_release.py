"""Namespaces in braces beside the clients and the nodes of release 0.3, which computes other shards for their keys."""

import json
from contextlib import ExitStack

import pytest

from tests.compat.releases import is_available, source_of
from tests.compat.support import cli, server
from tests.compat.test_manager_state import ANY_PORT
from tests.compat.test_users_with_release import running
from tests.process.support import STEADY, WAIT_S, as_flags, run, succeed
from zkv import Client, LocalCluster, Unsupported
from zkv.core.shardmap import shard_of
from zkv.dump.format import Entries, Reader

RELEASE = "9dc49daa"
pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(not is_available(RELEASE), reason="needs git history and click 8.4"),
]
ITEMS = {f"key{number}": number for number in range(50)}


def old_cli(*arguments, status=0):
    with running(source_of(RELEASE)):
        return cli(*arguments, status=status)


def keys_by_shard(file):
    with open(file, "rb") as source:
        return {(b.shard, key) for _, b in Reader(source) if isinstance(b, Entries) for key in b.keys}


def test_old_commands_dump_everything_but_load_no_key_into_a_wrong_shard(tmp_path):
    plain, new, old, after = (str(tmp_path / name) for name in ("plain", "new", "old", "after"))
    with LocalCluster(nodes=1, shards=8, **STEADY) as cluster, cluster.client(timeout_s=WAIT_S) as kv:
        flags = "--json", f"--manager={cluster.manager}", f"--timeout={WAIT_S}"
        kv.mput(ITEMS)
        succeed("admin", "dump", plain, *flags)
        with cluster.client(namespace="{shop}", timeout_s=WAIT_S) as shop:
            shop.mput(ITEMS)
            shop.hash("user").update({"name": "Ada"})
            succeed("admin", "dump", new, *flags)
            old_cli("admin", "dump", old, *flags)
            assert keys_by_shard(old) == keys_by_shard(new)
            assert json.loads(old_cli("client", "count", *flags).stdout)["count"] == len(ITEMS)

            kv._flush_all()
            old_cli("admin", "load", plain, *flags)
            for file, advice in ((new, "newer zkv"), (old, "zkv 0.4")):
                refused = old_cli("admin", "load", file, *flags, status=None)
                assert refused.returncode != 0
                assert advice in refused.stdout + refused.stderr
            succeed("admin", "dump", after, *flags)
            assert all(shard == shard_of(key, 8) for shard, key in keys_by_shard(after))
            assert (kv.count(), shop.count()) == (len(ITEMS), 0)

            succeed("admin", "load", old, *flags)
            assert (shop.count(), shop.hash("user").get("name")) == (len(ITEMS) + 1, "Ada")


def test_cluster_with_an_old_node_refuses_every_use_of_braces(tmp_path):
    member = str(tmp_path / "member")
    succeed("admin", "secret", "new", member)
    settings = "--nodes=2", "--replicas=2", "--shards=4", "--founding", *as_flags(STEADY)
    with ExitStack() as stack:
        state = "--state-dir", tmp_path / "manager"
        manager = stack.enter_context(server("manager", *state, ANY_PORT, "--secret", member, *settings))
        flags = "--manager", manager, "--secret", member
        stack.enter_context(server("node", "--name=server1", *flags))
        with running(source_of(RELEASE)):
            stack.enter_context(server("node", "--name=server2", *flags))
        kv = stack.enter_context(Client(manager, WAIT_S, secret=member))
        kv.put("plain", 1)
        shop = stack.enter_context(Client(manager, WAIT_S, secret=member, namespace="{shop}"))
        for use in (
            lambda: shop.put("a", 1),
            lambda: shop.mput(ITEMS),
            lambda: shop.put(("a", 1), 1),
            lambda: shop.transact(lambda tx: tx.put("a", 1)),
            lambda: shop.queue("mail").put(1),
            lambda: shop.deque("list").popleft(timeout_s=WAIT_S),
            shop.count,
        ):
            with pytest.raises(Unsupported, match="in braces"):
                use()
        assert kv._count_all() == 1
        refused = run("admin", "user", "add", "shop", "--write={shop}", "--output", str(tmp_path / "shop"), *flags)
        assert (refused.returncode != 0, "0.4" in refused.stderr) == (True, True)
