"""What the read mode "cached" does on a cluster of release 0.3, whose nodes grant no leases."""

import asyncio
import json

import pytest

from tests.compat import releases
from tests.compat.test_upgrade import launch
from tests.process.support import STEADY, WAIT_S, as_flags
from zkv import AsyncClient, Client

OLD = "9dc49daa"
pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(not releases.is_available(OLD), reason="needs git history and click 8.4"),
]


def test_cached_reads_go_to_the_nodes_of_an_old_cluster(tmp_path):
    async def read_together(manager):
        async with AsyncClient(manager, WAIT_S, read="cached") as kv:
            for _ in range(2):  # without and with a shard map
                assert await asyncio.gather(*(kv.get("a") for _ in range(10)), kv.exists("b")) == [0] * 10 + [False]

    old, run_dir = releases.source_of(OLD), f"--run-dir={tmp_path / 'run'}"
    launch(old, "start", "--nodes=1", "--rep=1", "--shards=4", "--port=0", "--detach", *as_flags(STEADY), run_dir)
    try:
        manager = json.loads(launch(old, "status", "--json", run_dir))["manager"]["endpoint"]
        with Client(manager, WAIT_S, read="cached") as kv:
            assert kv.get("a") is None
            version = kv.put("a", 0).version
            for _ in range(3):
                assert (kv.get("a"), kv.entry("a").version, kv.mget(["a", "b"])) == (0, version, [0, None])
                assert (kv.exists("a"), kv.exists("b")) == (True, False)
            assert kv.stats()["cache hits"] == 0
        asyncio.run(read_together(manager))
    finally:
        launch(old, "stop", "--yes", run_dir)
