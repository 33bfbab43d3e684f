"""Users in a cluster that is upgraded from release 0.2, with that release's nodes, manager and clients."""

import os
import subprocess
import sys
from contextlib import ExitStack, contextmanager

import pytest

from tests.compat.releases import is_available, source_of
from tests.compat.support import cli, copy_of, server
from tests.compat.test_manager_state import ANY_PORT, files_in
from tests.process.support import STEADY, WAIT_S, as_flags, eventually, run, succeed
from zkv import Client

RELEASE = "e55a988b"
pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(not is_available(RELEASE), reason="needs git history and click 8.4"),
]
PROGRAM = """
import sys, zkv
with zkv.Client(sys.argv[1], timeout_s=60, secret=sys.argv[2], namespace="shop") as shop:
    shop.transact(lambda tx: [tx.put(key, tx.get("cart")) for key in "abcd"])
    print(zkv.__version__, shop.get("d"))
try:
    with zkv.Client(sys.argv[1], timeout_s=60, secret=sys.argv[2]) as kv:
        kv.get("cart")
except zkv.AccessDenied:
    print("denied")
"""


@contextmanager
def running(source):
    """Start processes from this source during the block."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(source))
        yield


def test_users_need_upgraded_nodes_and_then_serve_old_clients_but_refuse_old_nodes(tmp_path):
    member, shared, shop = (str(tmp_path / name) for name in ("member", "shared", "shop"))
    succeed("admin", "secret", "new", member)
    succeed("admin", "secret", "client", shared, "--secret", member)
    settings = "--nodes=2", "--replicas=2", "--shards=4", "--founding", *as_flags(STEADY)
    with ExitStack() as stack, ExitStack() as old_node:
        state = "--state-dir", tmp_path / "manager"
        manager = stack.enter_context(server("manager", *state, ANY_PORT, "--secret", member, *settings))
        flags = "--manager", manager, "--secret", member
        add_user = "admin", "user", "add", "shop", "--write=shop", "--output", shop, *flags
        stack.enter_context(server("node", "--name=server1", *flags))
        with running(source_of(RELEASE)):
            old_node.enter_context(server("node", "--name=server2", *flags))
        with Client(manager, WAIT_S, secret=shared, namespace="shop") as kv:
            kv.put("cart", "lamp")
        refused = run(*add_user)
        assert (refused.returncode != 0, "0.3" in refused.stderr, os.path.exists(shop)) == (True, True, False)

        old_node.close()
        stack.enter_context(server("node", "--name=server2", *flags))
        eventually(lambda: run(*add_user).returncode == 0, "the user is added")
        with running(source_of(RELEASE)):
            program = [sys.executable, "-P", "-c", PROGRAM, manager, shop]
            printed = subprocess.check_output(program, text=True, timeout=4 * WAIT_S)
            assert printed.split() == ["0.2.0", "lamp", "denied"]
            joined = cli("node", "--name=server3", *flags, status=None)
        assert (joined.returncode != 0, "users" in joined.stderr) == (True, True)


def test_old_manager_refuses_a_state_with_users_and_keeps_it(tmp_path):
    directory = copy_of("9dc49daa", "users/run/data/manager", tmp_path)
    before = files_in(directory)
    with running(source_of(RELEASE)):
        assert "users" in cli("manager", "--state-dir", directory, ANY_PORT, status=2).stderr
    assert files_in(directory) == before
