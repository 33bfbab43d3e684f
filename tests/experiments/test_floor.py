"""The floor (`experiments/speed/floor.py`), a minimal store that is the baseline for zkv's speed.

The comparison is fair only if the floor keeps as many replicas as zkv and also waits for all of them on a put.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from experiments.speed import floor
from experiments.speed.floor_client import AsyncFloorClient, EchoClient, FloorClient
from tests.process.support import WAIT_S, environment
from zkv.core.protocol.wire import pack_u16
from zkv.core.shardmap import shard_of

pytestmark = pytest.mark.process

THROUGHPUT = Path(__file__).resolve().parents[2] / "experiments" / "speed" / "throughput.py"
NODES, COPIES = 3, 2
ITEMS = {f"key{number}": b"%d" % number for number in range(5000)}
"""More than a batch for each node."""


@pytest.fixture
def servers() -> Iterator[floor.FloorServers]:
    with floor.FloorServers(NODES, COPIES) as servers:
        yield servers


def test_floor_stores_keys_on_exactly_their_replicas(servers: floor.FloorServers) -> None:
    everything = ITEMS | {"one": b"alone", "mixed": b"in a pipeline", "large": os.urandom(1_000_000)}

    async def awaited() -> list[Any]:
        with AsyncFloorClient(servers.address) as kv:
            await asyncio.gather(*(kv.put(f"awaited {key}", value) for key, value in ITEMS.items()))
            return await asyncio.gather(*(kv.get(f"awaited {key}") for key in (*ITEMS, "no such key")))

    with FloorClient(servers.address) as kv:
        kv.put_batch(ITEMS)
        kv.put("one", b"alone")
        assert kv.get("one") == b"alone"
        assert kv.get("no such key") is None
        kv.put("large", everything["large"])
        assert kv.mixed_batch({"mixed": b"in a pipeline"}, ["one"]) == [b"alone"]
        # Ask each node alone: it has exactly the keys of which it holds a copy.
        for number, endpoint in enumerate(servers.address):
            with FloorClient([endpoint]) as node:
                found = node.get_batch(list(everything))
            for (key, value), held in zip(everything.items(), found, strict=True):
                first = shard_of(key, floor.SHARDS) % NODES
                assert held == (value if (number - first) % NODES < COPIES else None)
        assert kv.get_batch([*everything, "no such key"]) == [*everything.values(), None]
        assert kv.get_batch([]) == []
        later = {f"later {key}": value for key, value in ITEMS.items()}
        assert kv.mixed_batch(later, list(ITEMS)) == list(ITEMS.values())
        assert kv.get_batch(list(later)) == list(later.values())
    assert asyncio.run(awaited()) == [*ITEMS.values(), None]


def test_floor_put_waits_for_all_backups(servers: floor.FloorServers) -> None:
    key = "key"
    shard = shard_of(key, floor.SHARDS)
    primary = shard % NODES
    last = servers.pids[floor.backups(primary, NODES, COPIES)[-1]]
    with FloorClient([servers.address[primary]]) as kv:
        (dealer,) = kv._dealers
        kv.put("another key", b"v")  # the nodes are connected by now
        os.kill(last, signal.SIGSTOP)
        try:
            dealer.send(floor.pack((floor.PUT, 11, pack_u16((shard,)), (key,), (b"v",))))
            dealer.send(floor.pack((floor.GET, 12, pack_u16((shard,)), (key,), None)))
            first = floor.unpack(dealer.recv())
        finally:
            os.kill(last, signal.SIGCONT)
        assert first == (12, (b"v",))
        assert floor.unpack(dealer.recv()) == (11, None)


def test_echo_server_sends_fixed_reply() -> None:
    request, reply, value = b"get key", b"reply with a value", b"a value"
    with floor.EchoServers(request, reply, value) as server, EchoClient(server.address) as client:
        assert [client.get("any key") for _ in range(3)] == [value] * 3


def throughput(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, THROUGHPUT, "--quick", "--no-record", *arguments],
        env=environment(),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=4 * WAIT_S,
        check=False,
    )


def test_throughput_compares_zkv_with_floor_for_each_client() -> None:
    done = throughput(
        "--side", "zkv", "--side", "floor", "--nodes", "2", "--replicas", "2", "--operations", "800", "--processes", "1"
    )
    assert (done.returncode, done.stderr) == (0, "")
    for client in ("one", "pipelined", "batched", "asyncio"):
        assert f"{client}, 2 copies of each key, client processes: 1" in done.stdout


def test_throughput_rejects_more_replicas_than_nodes() -> None:
    done = throughput("--nodes", "3", "--replicas", "4")
    assert done.returncode == 2
    assert done.stderr.splitlines()[-1] == "Error: --replicas 4 exceeds --nodes 3"
