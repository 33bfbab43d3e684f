"""A TCP proxy that adds latency, used to make one node slow.

It listens on a free loopback port and forwards each connection to `--to`. Each line on standard input sets the one-way
delay in milliseconds, which is initially 0. Delays overlap as on a long link: a waiting chunk does not add to the delay
of later chunks. The proxy is a separate process so that it does not block the client or node that is measured.

Start it with `start_forwarder`, or by hand: python experiments/failures/forwarder.py --to 127.0.0.1:5560
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Final

import click

sys.path.insert(0, str(Path(__file__).parents[2]))  # import from this repository, not from an installed zkv
from tests.support.processes import Children

CHUNK_BYTES: Final = 64 * 1024
QUEUE_CHUNKS: Final = 1024
"""Maximum chunks queued in one direction of a connection. When the queue is full, the proxy stops reading."""
SWITCH_S: Final = 0.2
"""Time for a new delay to take effect and for chunks queued under the old one to arrive."""


class Slowness:
    """Controls a forwarder that runs in another process."""

    def __init__(self, process: subprocess.Popen[bytes], endpoint: str) -> None:
        self._process = process
        self.endpoint = endpoint
        """The address that the proxy listens on: tcp://HOST:PORT."""

    def delay(self, delay_ms: float) -> None:
        """Set the one-way delay."""
        assert self._process.stdin is not None
        self._process.stdin.write(f"{delay_ms}\n".encode())
        self._process.stdin.flush()
        time.sleep(SWITCH_S)  # there is no condition that could be waited for


def start_forwarder(children: Children, name: str, host: str, port: int, *, per_connection: bool = False) -> Slowness:
    """Start a proxy to a port, which need not be open yet. `per_connection` is the option of the same name."""
    command = [sys.executable, str(Path(__file__).resolve()), "--to", f"{host}:{port}"]
    command += ["--per-connection"] * per_connection
    process, endpoint = children.start_ready(name, command, stdin=True)
    return Slowness(process, endpoint)


class Forwarder:
    """Forwards connections."""

    def __init__(self, host: str, port: int, *, per_connection: bool = False) -> None:
        self._to = host, port
        self._per_connection = per_connection
        self._delay_s = 0.0
        self._busy: set[asyncio.Task[None]] = set()

    async def serve(self, ready_fd: int | None) -> None:
        """Listen until standard input ends."""
        server = await asyncio.start_server(self._connected, "127.0.0.1", 0)
        host, port = server.sockets[0].getsockname()
        line = f"tcp://{host}:{port}\n"
        if ready_fd is None:
            click.echo(line, nl=False)
        else:
            with os.fdopen(ready_fd, "w") as ready:
                ready.write(line)
        lines = asyncio.StreamReader()
        await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
        while text := await lines.readline():
            self._delay_s = float(text) / 1000

    async def _connected(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            there_reader, there_writer = await asyncio.open_connection(*self._to)
        except OSError:
            writer.transport.abort()  # the target port is closed, so close this connection too
            return
        ways = ((reader, there_writer), (there_reader, writer))
        tasks = [asyncio.create_task(self._carry(*way)) for way in ways]
        self._busy.update(tasks)
        # When one direction has ended the connection is closed: ZeroMQ does not use half-closed ones.
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        for traffic in (writer, there_writer):
            traffic.close()
        for task in tasks:
            task.cancel()
            self._busy.discard(task)

    async def _carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Forward one direction until the sender closes it."""
        clock, first_delay_s = asyncio.get_running_loop().time, self._delay_s
        waiting: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(QUEUE_CHUNKS)

        async def receive() -> None:
            chunk = b"-"
            while chunk:
                try:
                    chunk = await reader.read(CHUNK_BYTES)
                except OSError:
                    chunk = b""
                await waiting.put((clock() + (first_delay_s if self._per_connection else self._delay_s), chunk))

        receiver = asyncio.create_task(receive())
        try:
            while True:
                due_s, chunk = await waiting.get()
                if not chunk:
                    return
                if due_s > clock():
                    await asyncio.sleep(due_s - clock())
                writer.write(chunk)
                await writer.drain()
        except OSError:
            return  # the receiver of this direction has gone
        finally:
            receiver.cancel()


@click.command(help=__doc__)
@click.option("--to", required=True, metavar="HOST:PORT")
@click.option("--per-connection", is_flag=True, help="Each connection keeps the delay with which it was opened.")
@click.option("--ready-fd", type=int, help="Inherited pipe; one line with the endpoint is written to it.")
def main(to: str, per_connection: bool, ready_fd: int | None) -> None:
    host, _, port = to.rpartition(":")
    asyncio.run(Forwarder(host, int(port), per_connection=per_connection).serve(ready_fd))


if __name__ == "__main__":
    main()
