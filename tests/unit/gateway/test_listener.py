"""The gateway accepts many connections in each iteration of its event loop."""

import asyncio
import socket
import struct
from contextlib import ExitStack

import pytest
import uvloop

from zkv.gateway.network.listener import Listener


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def test_hundred_clients_are_accepted_in_ten_iterations_although_one_has_reset_its_connection(new_loop):
    class Greeter(asyncio.Protocol):
        def connection_made(self, transport):
            transport.write(b"hello")
            transport.close()

    async def main():
        address = await (listener := Listener(Greeter)).start(host="127.0.0.1", port=0)
        with ExitStack() as stack:
            clients = [stack.enter_context(socket.create_connection(address, 30)) for _ in range(101)]
            with clients.pop(5) as leaving:
                leaving.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            for _ in range(10):
                await asyncio.sleep(0)
            await listener.close()
            assert [client.recv(5) for client in clients] == [b"hello"] * 100

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(main())
