"""Count visits in a stateless web server, with `AsyncClient` and plain asyncio.

`incr` counts each visit once, so any number of these servers can run side by side. The client batches the operations of
concurrent handlers, so many visitors cost few messages. If the cluster does not answer within the deadline, the visitor
gets status 503.

    python examples/web_handler.py
"""

from __future__ import annotations

import asyncio
import json
from typing import Any

from zkv import AsyncClient, LocalCluster, TimedOut, Unavailable


async def answer(kv: AsyncClient, path: str) -> tuple[str, dict[str, Any]]:
    """Return the status and the document for a GET of `path`."""
    try:
        visits = await kv.incr(f"web:visits:{path}", timeout_s=5)
    except (TimedOut, Unavailable) as error:
        return "503 Service Unavailable", {"error": str(error)}
    return "200 OK", {"page": path, "visits": visits}


async def handle(kv: AsyncClient, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Read one request and send the response."""
    try:
        head = await reader.readuntil(b"\r\n\r\n")
        path = head.split()[1].decode()
        status, document = await answer(kv, path)
        body = json.dumps(document).encode()
        lines = f"HTTP/1.1 {status}\r\nContent-Type: application/json\r\nContent-Length: {len(body)}\r\n"
        writer.write(lines.encode() + b"Connection: close\r\n\r\n" + body)
        await writer.drain()
    finally:
        writer.close()


async def visit(port: int, path: str) -> dict[str, Any]:
    """Request `path` as a browser would, and return the decoded response."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
    _, _, body = (await reader.read()).partition(b"\r\n\r\n")
    writer.close()
    await writer.wait_closed()
    document: dict[str, Any] = json.loads(body)
    return document


async def serve(manager: str) -> None:
    async with AsyncClient(manager) as kv:
        server = await asyncio.start_server(lambda reader, writer: handle(kv, reader, writer), "127.0.0.1", 0)
        async with server:
            port = server.sockets[0].getsockname()[1]
            sent = kv.stats()["requests"]
            answers = await asyncio.gather(*(visit(port, "/index.html") for _ in range(100)))
            numbers = sorted(answer["visits"] for answer in answers)
            print("100 visitors were given the numbers 1 to 100:", numbers == list(range(1, 101)))
            print("messages to the cluster for all of them:", kv.stats()["requests"] - sent)
            print(await visit(port, "/about.html"))


def main() -> None:
    with LocalCluster(nodes=3, replicas=2) as cluster:
        asyncio.run(serve(cluster.manager))


if __name__ == "__main__":
    main()
