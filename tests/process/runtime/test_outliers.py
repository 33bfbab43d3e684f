"""Two busy namespaces in braces whose shards have the same primary get different primaries."""

from __future__ import annotations

import sys
import time
from itertools import count

from tests.support.processes import Children
from zkv import Client
from zkv.core.shardmap import shard_of_namespace
from zkv.launcher.ports import HOST
from zkv.launcher.processes import python_command
from zkv.runtime.client.admin_link import AdminLink

SHARDS = 16
HASTY_MANAGER = """
import runpy
from zkv.core.manager.shards import outliers
outliers.HOLD_MS = 0
runpy.run_module("zkv.cli.manager", run_name="__main__")
"""


def test_busy_namespaces_with_one_primary_are_separated():
    settings = ["--nodes", "2", "--replicas", "2", "--shards", str(SHARDS), "--dead-ms", "30000"]
    options = ["--bind", f"tcp://{HOST}:0", "--in-memory", "--founding", *settings]
    with Children() as children:
        _, manager = children.start_ready("manager", [sys.executable, "-c", HASTY_MANAGER, *options])
        for name in ("server1", "server2"):
            node = python_command("zkv.cli.node", "--name", name, "--manager", manager, "--bind", f"tcp://{HOST}:0")
            children.start(name, node)
        with AdminLink(manager, timeout_s=30) as link, Client(manager, timeout_s=60) as kv:
            kv.put("formed", True)
            shards, by_shard = link.map().shards, {}
            for name in (f"{{app{number}}}" for number in count()):
                if shards[shard := shard_of_namespace(name, SHARDS)].primary == shards[0].primary:
                    by_shard[shard] = name
                if len(by_shard) == 2:
                    break
            first, second = (Client(manager, timeout_s=60, namespace=name) for name in by_shard.values())
            with first, second:
                deadline_s, items = time.monotonic() + 90, {}
                while len({link.map().shards[shard].primary for shard in by_shard}) == 1:
                    assert time.monotonic() < deadline_s
                    items = {f"key{number}": time.monotonic() for number in range(200)}
                    first.mput(items)
                    second.mput(items)
                    time.sleep(0.02)
                assert first.mget(list(items)) == second.mget(list(items)) == list(items.values())
            moves = [event for event in link.events()[0] if event["kind"] == "move"]
    assert len(moves) == 1
    assert "busy shard" in moves[0]["text"]
