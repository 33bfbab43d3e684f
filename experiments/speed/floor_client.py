"""Clients of the floor (see `floor`): synchronous, asyncio, and one for the echo server.

They send as zkv's clients do: batches of at most `BATCH_OPS` operations, with at most `WINDOW` batches in flight per
node. Operations of coroutines share a message if they start in the same iteration of the event loop, or while an
earlier message is in flight.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import zmq

from experiments.speed.floor import GET, PUT, SHARDS, WAIT_MS, pack, unpack, wait_connected
from tests.support.processes import Closing
from zkv.core.client.batches import are_small, picker, split_batches
from zkv.core.client.routing import BATCH_BYTES, BATCH_OPS
from zkv.core.client.sending import SHARED_WINDOW, WINDOW
from zkv.core.protocol.wire import pack_u16
from zkv.core.shardmap import shard_of, shards_of
from zkv.runtime.transport import sockets
from zkv.runtime.transport.links import Context, Socket

MIXED: Final = bytes((PUT, GET))
"""The kinds of a put and a get, which a pipeline repeats."""


class _Dealers(Closing):
    """A socket to each node. A context manager."""

    def __init__(self, endpoints: Sequence[str]) -> None:
        self._context: Context = zmq.Context()
        self._dealers: list[Socket] = []
        self._number = 0
        self._poller = zmq.Poller()
        try:
            for endpoint in endpoints:
                socket = sockets.dealer(self._context)
                socket.set(zmq.RCVTIMEO, WAIT_MS)
                sockets.connect(socket, endpoint)
                self._dealers.append(socket)
                self._poller.register(socket, zmq.POLLIN)
            wait_connected(self._dealers)
        except BaseException:
            self.close()
            raise
        self._primaries = [shard % len(endpoints) for shard in range(SHARDS)]
        """Number of the primary, by shard."""

    def close(self) -> None:
        """Close every socket."""
        self._context.destroy(linger=0)


class FloorClient(_Dealers):
    """A blocking client, for one thread."""

    def put(self, key: str, value: Any) -> None:
        """Put a value and wait until all replicas have it."""
        self._single(PUT, key, (value,))

    def get(self, key: str) -> Any:
        """Return the value, or None."""
        return self._single(GET, key, None)[0]

    def put_batch(self, items: Mapping[str, Any]) -> None:
        """Put several values and wait until all replicas have them."""
        self._columns(PUT, list(items), list(items.values()))

    def get_batch(self, keys: Sequence[str]) -> list[Any]:
        """Return the values, None where there is none."""
        return self._columns(GET, keys, None)

    def mixed_batch(self, items: Mapping[str, Any], keys: Sequence[str]) -> list[Any]:
        """Do puts and gets in turn. Return what the gets found."""
        both = [key for pair in zip(items, keys, strict=True) for key in pair]
        values = [value for one in items.values() for value in (one, None)]
        return self._columns(MIXED * len(keys), both, values)[1::2]

    def _single(self, kind: int, key: str, values: Sequence[Any] | None) -> Any:
        shard = shard_of(key, SHARDS)
        socket = self._dealers[self._primaries[shard]]
        self._number += 1
        socket.send(pack((kind, self._number, pack_u16((shard,)), (key,), values)), copy=False)
        return unpack(socket.recv())[1]

    def _columns(self, kind: int | bytes, keys: Sequence[str], values: Sequence[Any] | None) -> list[Any]:
        shards = shards_of(keys, SHARDS)
        by_node: list[list[int]] = [[] for _ in self._dealers]
        for position, node in enumerate(map(self._primaries.__getitem__, shards)):
            by_node[node].append(position)
        sized = None if values is None or are_small(values, BATCH_BYTES // BATCH_OPS) else values
        waiting = {
            socket: deque(split_batches(positions, sized, BATCH_OPS, BATCH_BYTES))
            for socket, positions in zip(self._dealers, by_node, strict=True)
            if positions
        }
        in_flight: dict[int, Sequence[int]] = {}

        def send(socket: Socket) -> None:
            positions = waiting[socket].popleft()
            pick: Callable[[Sequence[Any]], Sequence[Any]] = picker(positions)
            self._number += 1
            in_flight[self._number] = positions
            body = (
                kind if isinstance(kind, int) else bytes(pick(kind)),
                self._number,
                pack_u16(pick(shards)),
                pick(keys),
                None if values is None else pick(values),
            )
            socket.send(pack(body), zmq.NOBLOCK, copy=False)

        for socket, batches in waiting.items():
            for _ in range(min(WINDOW, len(batches))):
                send(socket)
        found: list[Any] = [None] * len(keys)
        while in_flight:
            ready = self._poller.poll(WAIT_MS)
            if not ready:
                raise TimeoutError(f"a node of the floor has not answered for {WAIT_MS / 1000:g} s")
            for socket, _ in ready:
                try:
                    while True:
                        number, answers = unpack(socket.recv(zmq.NOBLOCK))
                        positions = in_flight.pop(number)
                        if waiting[socket]:
                            send(socket)
                        if answers is not None:
                            for position, answer in zip(positions, answers, strict=True):
                                found[position] = answer
                except zmq.Again:
                    pass
        return found


class _Pending:
    """Operations of coroutines that wait for the next message of their kind to their node."""

    __slots__ = ("futures", "in_flight", "keys", "shards", "values")

    def __init__(self) -> None:
        self.in_flight = 0
        self.clear()

    def clear(self) -> None:
        """Forget the operations, which have been sent."""
        self.shards: list[int] = []
        self.keys: list[str] = []
        self.values: list[Any] = []
        self.futures: list[asyncio.Future[Any]] = []


class AsyncFloorClient(_Dealers):
    """A client for the coroutines of one event loop, the one that runs when the client is made."""

    def __init__(self, endpoints: Sequence[str]) -> None:
        super().__init__(endpoints)
        self._loop = asyncio.get_running_loop()
        self._pending = {(node, kind): _Pending() for node in range(len(endpoints)) for kind in (GET, PUT)}
        self._in_flight: dict[int, tuple[_Pending, list[asyncio.Future[Any]]]] = {}
        self._scheduled = False
        self._descriptors: list[Any] = [socket.getsockopt(zmq.FD) for socket in self._dealers]
        for descriptor in self._descriptors:
            self._loop.add_reader(descriptor, self._schedule)

    async def put(self, key: str, value: Any) -> None:
        """Put a value and wait until all replicas have it."""
        await self._ask(PUT, key, value)

    async def get(self, key: str) -> Any:
        """Return the value, or None."""
        return await self._ask(GET, key, None)

    def close(self) -> None:
        """Close every socket."""
        for descriptor in self._descriptors:
            self._loop.remove_reader(descriptor)
        super().close()

    def _ask(self, kind: int, key: str, value: Any) -> asyncio.Future[Any]:
        shard = shard_of(key, SHARDS)
        pending = self._pending[self._primaries[shard], kind]
        future = self._loop.create_future()
        pending.shards.append(shard)
        pending.keys.append(key)
        pending.values.append(value)
        pending.futures.append(future)
        self._schedule()
        return future

    def _schedule(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            self._loop.call_soon(self._turns)

    def _turns(self) -> None:
        """Send and receive until all sockets are drained, because ZeroMQ's descriptors are edge-triggered."""
        self._scheduled = False
        self._send()
        while ready := self._poller.poll(0):
            for socket, _ in ready:
                try:
                    while True:
                        self._answered(*unpack(socket.recv(zmq.NOBLOCK)))
                except zmq.Again:
                    pass
            self._send()

    def _send(self) -> None:
        for (node, kind), pending in self._pending.items():
            if not pending.keys or pending.in_flight >= SHARED_WINDOW:
                continue
            self._number += 1
            values = pending.values if kind == PUT else None
            frame = pack((kind, self._number, pack_u16(pending.shards), pending.keys, values))
            self._in_flight[self._number] = pending, pending.futures
            pending.in_flight += 1
            pending.clear()
            self._dealers[node].send(frame, zmq.NOBLOCK)

    def _answered(self, number: int, values: Sequence[Any] | None) -> None:
        pending, futures = self._in_flight.pop(number)
        pending.in_flight -= 1
        for future, value in zip(futures, values or [None] * len(futures), strict=True):
            if not future.done():
                future.set_result(value)


class EchoClient(_Dealers):
    """Sends the same request again and again to the echo process, which always sends the same reply."""

    def __init__(self, address: tuple[str, bytes, bytes, bytes]) -> None:
        """Connect. `address` is (endpoint, request, reply, the value in the reply)."""
        endpoint, self._request, self._reply, self._value = address
        super().__init__([endpoint])
        (self._dealer,) = self._dealers

    def get(self, key: str) -> bytes:
        """Make one round trip."""
        self._dealer.send(self._request)
        assert self._dealer.recv() == self._reply, "the echo server sent an unexpected reply"
        return self._value

    def put_batch(self, items: Mapping[str, Any]) -> None:
        """Do nothing: the echo process stores nothing."""
