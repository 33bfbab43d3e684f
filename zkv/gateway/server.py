"""Listen for Redis clients."""

from __future__ import annotations

import asyncio
import importlib
import socket
from itertools import count
from typing import Any, Self

from zkv.gateway.accounts import Account
from zkv.gateway.commands import MODULES
from zkv.gateway.connection import Connection
from zkv.gateway.lua.pool import Pool
from zkv.gateway.lua.store import ScriptStore

for _module in MODULES:
    importlib.import_module(f"zkv.gateway.commands.{_module}")


class Gateway:
    """A gateway in the running event loop. It listens within its `async with` block."""

    def __init__(
        self,
        manager: str | None = None,
        host: str = "127.0.0.1",
        port: int = 6379,
        namespace: str = "redis",
        *,
        listener: socket.socket | None = None,
        orders_by_key: bool = False,
    ) -> None:
        """`orders_by_key` keeps the order of a pipeline only for each key. Port 0 is replaced by a free one."""
        self.host, self.port, self.orders_by_key = host, port, orders_by_key
        self.anonymous: Account | None = Account(manager, namespace, None)
        self.connections: set[Connection] = set()
        self.scripts, self.interpreters = ScriptStore(), Pool()
        self._numbers = count(1)
        self._listener = listener
        """A socket that is already bound to `host` and `port`."""

    async def __aenter__(self) -> Self:
        address: dict[str, Any] = {"sock": self._listener} if self._listener else {"host": self.host, "port": self.port}
        self._server = await asyncio.get_running_loop().create_server(
            lambda: Connection(self, self.connections, next(self._numbers)), **address, backlog=511
        )
        self.port = self._server.sockets[0].getsockname()[1]
        return self

    async def __aexit__(self, *error: object) -> None:
        """Finish the commands that have begun, and close all connections."""
        self._server.close()
        connections = list(self.connections)
        for connection in connections:
            connection.close()
        await asyncio.gather(*(connection.task for connection in connections))
        self.interpreters.close()
        if self.anonymous is not None:
            await self.anonymous.close()
