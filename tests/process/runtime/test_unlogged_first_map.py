"""A node whose WAL lacks even its first map serves the empty shards that this map had given it."""

import pytest

from tests.compat.support import WAIT_S, server
from tests.process.support import eventually
from zkv import Client

pytestmark = pytest.mark.process
ITEMS = {f"key{number}": number for number in range(40)}


def test_only_replica_serves_its_shards_after_a_restart_without_its_first_map(tmp_path):
    settings = "--bind=tcp://127.0.0.1:0", "--nodes=2", "--replicas=1", "--shards=4", "--founding"
    with server("manager", *settings, "--state-dir", tmp_path / "manager") as manager, Client(manager, WAIT_S) as kv:

        def node(name):
            return server("node", "--name", name, "--manager", manager, "--data-dir", tmp_path / name)

        with node("first"):
            before = {file: file.read_bytes() for file in (tmp_path / "first").iterdir()}
            with node("second"):
                assert kv.mget(list(ITEMS)) == [None] * len(ITEMS)
        for file in (tmp_path / "first").iterdir():
            file.write_bytes(before[file]) if file in before else file.unlink()
        with node("first"), node("second"):
            eventually(lambda: kv.mget(list(ITEMS), return_exceptions=True) == [None] * len(ITEMS), "all shards serve")
            kv.mput(ITEMS)
            assert kv.mget(list(ITEMS)) == list(ITEMS.values())
