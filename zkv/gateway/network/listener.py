"""Accept connections in batches, on any event loop.

uvloop accepts one connection in each iteration of its loop. The iterations of a busy gateway are long, so a client
that connects together with hundreds of others would wait for seconds, time out, and connect again.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

BACKLOG: Final = 4096
"""The connections that wait to be accepted. After a restart, all clients connect at once."""
BATCH: Final = 32
"""The further connections that are accepted with each one that uvloop accepts."""


class Listener:
    """A listening address, which gives each connection a new protocol."""

    def __init__(self, new_protocol: Callable[[], asyncio.Protocol]) -> None:
        self._new_protocol = new_protocol
        self._server: asyncio.Server | None = None
        self._opening: set[asyncio.Task[None]] = set()

    async def start(self, **address: Any) -> tuple[str, int]:
        """Listen on an address in the form of `create_server`, and return its host and port."""
        loop = asyncio.get_running_loop()
        factory = self._accept_batch if type(loop).__module__.startswith("uvloop") else self._new_protocol
        self._server = await loop.create_server(factory, **address, backlog=BACKLOG)
        host, port = self._server.sockets[0].getsockname()[:2]
        return host, port

    async def close(self) -> None:
        """Stop listening, and wait until the connections of the last batch have their protocols."""
        if self._server is not None:
            self._server.close()
        await asyncio.gather(*self._opening)

    def _accept_batch(self) -> asyncio.Protocol:
        sockets = self._server.sockets if self._server else ()
        for listening in sockets:
            # The usual error is that no connection is left. uvloop deals with the others when it next accepts.
            with suppress(OSError), socket.socket(fileno=os.dup(listening.fileno())) as copy:
                copy.setblocking(False)
                for _ in range(BATCH):
                    accepted, _address = copy.accept()
                    task = asyncio.create_task(self._open(accepted))
                    self._opening.add(task)
                    task.add_done_callback(self._opening.discard)
        return self._new_protocol()

    async def _open(self, accepted: socket.socket) -> None:
        try:
            await asyncio.get_running_loop().connect_accepted_socket(self._new_protocol, accepted)
        except OSError:  # the client has already left
            accepted.close()
