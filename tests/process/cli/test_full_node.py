"""One collection fills its node: the commands say so and keep working, and the other shards move away."""

from __future__ import annotations

import time
from contextlib import suppress

from tests.process.support import STEADY, succeed
from zkv import LocalCluster, OutOfMemory


def test_collection_that_fills_its_node_is_reported_and_left_alone_there() -> None:
    options = {"shards": 12, "memory_limit": "1MiB", "heartbeat_ms": 30, **STEADY}
    with LocalCluster(nodes=3, replicas=1, **options) as cluster, cluster.client() as kv:

        def fill_and_run(*command: str) -> str:
            with suppress(OutOfMemory):
                while True:
                    kv.deque("log\x1b[2J").extend(["x" * 800] * 10)
            return succeed("admin", *command, "--manager", cluster.manager)

        deadline = time.monotonic() + 90
        while True:
            text, status = fill_and_run("status"), cluster.health()
            full = [node for node in status["nodes"] if node["refused"]]
            if full and full[0]["primaries"] == 1 and r"'log\x1b[2J'" in text:
                break
            assert time.monotonic() < deadline, text
            time.sleep(0.1)
        assert "\x1b" not in text
        assert "keep the number of nodes" in fill_and_run("advise")
        assert fill_and_run("ready") == "ready\n"
        assert cluster.wait_healthy()["short_shards"] == 0
