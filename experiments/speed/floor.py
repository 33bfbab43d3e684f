"""The floor: a minimal store with zkv's topology and none of its guarantees. It shows what the guarantees cost.

Each of N node processes has a ROUTER socket for requests and a DEALER to each of its backups; a client has a DEALER to
each node. There are 1024 shards, with zkv's hash. Shard s is on nodes s % N, (s + 1) % N, and so on, and the first is
its primary. Requests are columns of shards, keys and values in MessagePack. A node has a `dict` for each shard. It
forwards puts to its backups and replies when all have acknowledged them. In each step it drains its sockets and then
sends. Batches, windows and socket options are zkv's. There are no versions, epochs, leases, sessions, types or retries,
and no process may fail.

This module defines the messages and starts the processes. `floor_node` is the node, `floor_client` has the clients, and
`floor_echo` is an echo server that sends a fixed reply.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

import msgpack
import zmq

from tests.support.processes import Children, Closing
from zkv.runtime.transport.links import Socket

SHARDS: Final = 1024
GET: Final = 1
PUT: Final = 2
COPY: Final = 3
"""Kinds of messages to a node.

    GET, PUT   (kind, number, shards, keys, values): one kind for all keys, or bytes with one for each
    COPY       (COPY, sequence number, [(shards, keys, values), …]): what a turn of the primary has put

A request is answered by (number, values), a copy by the highest sequence number that has come in a turn.
"""
WAIT_MS: Final = 30_000
"""How long to wait for an answer. If it takes longer a process of the floor has died."""
_HERE: Final = Path(__file__).resolve().parent


def pack(body: Any) -> bytes:
    """Encode as MessagePack."""
    packed: bytes = msgpack.packb(body)
    return packed


def unpack(frame: bytes) -> Any:
    """Decode what `pack` returned. Arrays become tuples, which are made faster than lists."""
    return msgpack.unpackb(frame, use_list=False)


def backups(number: int, nodes: int, copies: int) -> list[int]:
    """Return the backups of the shards of which node `number` is the primary."""
    return [(number + step) % nodes for step in range(1, copies)]


def wait_connected(dealers: Sequence[Socket]) -> None:
    """Wait until a message can be sent on each. Raises TimeoutError."""
    deadline_s = time.monotonic() + WAIT_MS / 1000
    for socket in dealers:
        if not socket.poll(max(0, int(1000 * (deadline_s - time.monotonic()))), zmq.POLLOUT):
            raise TimeoutError(f"no connection to {len(dealers)} nodes of the floor within {WAIT_MS / 1000:g} s")


class _Processes(Closing):
    """A context manager: processes that end with its block."""

    def __init__(self) -> None:
        self._children = Children()

    def close(self) -> None:
        """Stop the processes."""
        self._children.close()

    def settle(self) -> None:
        """Do nothing: acknowledged writes are already on all replicas."""


class FloorServers(_Processes):
    """A context manager: the node processes run within the block."""

    def __init__(self, nodes: int, copies: int) -> None:
        if not 1 <= copies <= nodes:
            raise ValueError(f"{nodes} nodes cannot hold {copies} copies: name fewer replicas, or more nodes")
        super().__init__()
        try:
            started = [
                self._children.start_ready(f"floor{number}", [sys.executable, str(_HERE / "floor_node.py")], stdin=True)
                for number in range(nodes)
            ]
            self.address = [endpoint for _, endpoint in started]
            """Endpoints of the nodes, by number: what a client takes."""
            self.pids = [process.pid for process, _ in started]
            for number, (process, _) in enumerate(started):
                assert process.stdin is not None
                process.stdin.write(json.dumps([self.address[one] for one in backups(number, nodes, copies)]).encode())
                process.stdin.close()
        except BaseException:
            self.close()
            raise


class EchoServers(_Processes):
    """A context manager that runs an echo server with a fixed reply."""

    def __init__(self, request: bytes, reply: bytes, value: bytes) -> None:
        super().__init__()
        try:
            command = [sys.executable, str(_HERE / "floor_echo.py"), "--reply", reply.hex()]
            _, endpoint = self._children.start_ready("echo", command)
        except BaseException:
            self.close()
            raise
        self.address = endpoint, request, reply, value
        """The argument for `EchoClient`."""
