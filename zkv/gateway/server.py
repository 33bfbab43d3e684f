"""Listen for Redis clients."""

from __future__ import annotations

import asyncio
import importlib
import logging
import socket
import ssl
from ipaddress import ip_address
from itertools import count
from typing import Any, Final, Self

from zkv.errors import SettingError, Unavailable, ZkvError
from zkv.gateway import limits
from zkv.gateway.accounts import Account, Accounts
from zkv.gateway.commands import MODULES
from zkv.gateway.execution.cursors import Cursors
from zkv.gateway.execution.dollars import Dollars
from zkv.gateway.execution.intake import Intake
from zkv.gateway.lua.pool import Pool
from zkv.gateway.lua.quick_runs import FailedScripts
from zkv.gateway.lua.store import ScriptStore
from zkv.gateway.monitoring.reporter import Reporter
from zkv.gateway.monitoring.statistics import Statistics
from zkv.gateway.network.capacity import Connections
from zkv.gateway.network.certificates import Certificate, tls_context
from zkv.gateway.network.connection import Connection
from zkv.gateway.network.listener import Listener
from zkv.gateway.outages.holder import Holds
from zkv.gateway.outages.holds import HoldMode
from zkv.gateway.pubsub.subscriptions import Subscriptions
from zkv.gateway.session import Session
from zkv.runtime.clock import now_s

for _module in MODULES:
    importlib.import_module(f"zkv.gateway.commands.{_module}")


__all__ = ["Gateway", "tls_context"]

_LOG: Final = logging.getLogger("zkv.gateway")
_DISCOVERY_PAUSE_S: Final = 0.25
_REFUSAL: Final = "{host} is not a loopback address, so the gateway needs {lack}, or --insecure"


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
        tls: Certificate | ssl.SSLContext | None = None,
        insecure: bool = False,
        hold: HoldMode = "always",
    ) -> None:
        """`orders_by_key` keeps the order of a pipeline only for each key. Port 0 is replaced by a free one."""
        self.host = host
        self.port = port
        self.orders_by_key = orders_by_key
        self._tls = tls
        self._listener = listener
        """A socket that is already bound to `host` and `port`."""
        self._needs_secret = not insecure and not self._is_loopback()
        self.accounts = Accounts(manager, namespace, self._log_out, need_password=self._needs_secret)
        self.connections = Connections[Connection](self.has_several_users)
        self.scripts = ScriptStore()
        self.interpreters = Pool()
        self.failed_scripts = FailedScripts()
        self.subscriptions = Subscriptions(self.accounts.open_accounts, self.has_several_users)
        self.cursors = Cursors()
        self.dollars = Dollars()
        self._reporter = Reporter(manager, namespace, self.accounts.open_accounts, lambda: len(self.connections))
        self.intake = Intake()
        self.holds = Holds(hold)
        self.statistics = Statistics()
        self._numbers = count(1)
        self._server = Listener(self._accept)

    async def __aenter__(self) -> Self:
        """Start to listen, whether or not the cluster answers. Raises SettingError if that would be insecure."""
        if self._needs_secret and self._tls is None:
            lack = "a certificate for TLS and a cluster with a secret"
            raise SettingError(_REFUSAL.format(host=self.host, lack=lack))
        self._has_missed_cluster: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.discovery = asyncio.create_task(self._discover())
        """Ends when the cluster is reached. If it fails, the gateway serves no data, and should be stopped."""
        address: dict[str, Any] = {"sock": self._listener} if self._listener else {"host": self.host, "port": self.port}
        try:
            await self._wait_for_first_contact()
            bound_host, self.port = await self._server.start(**address)
        except BaseException:
            await _cancel([self.discovery])
            await self.accounts.close()
            raise
        self._reporter.start(bound_host, self.port)
        self._tasks = [self.discovery, asyncio.create_task(self._sweep()), asyncio.create_task(self._check_accounts())]
        if isinstance(self._tls, Certificate):
            self._tasks.append(asyncio.create_task(self._tls.follow()))
        return self

    def sessions(self) -> list[Session]:
        """Return the sessions of all connections."""
        return [connection.session for connection in self.connections]

    def has_several_users(self) -> bool:
        """Return whether each user is limited to its share of the gateway's pools (`zkv.core.shares`)."""
        return self._reporter.has_several_users

    def _is_loopback(self) -> bool:
        host = self._listener.getsockname()[0] if self._listener else self.host
        try:
            return host == "localhost" or ip_address(host).is_loopback
        except ValueError:
            return False

    def _accept(self) -> Connection:
        context = self._tls.context if isinstance(self._tls, Certificate) else self._tls
        return Connection(self, self.connections, next(self._numbers), context)

    async def _wait_for_first_contact(self) -> None:
        await asyncio.wait(
            [self.discovery, self._has_missed_cluster],
            timeout=limits.FIRST_CONTACT_S,
            return_when=asyncio.FIRST_COMPLETED,
        )
        if self.discovery.done():
            self.discovery.result()

    async def _discover(self) -> None:
        """Find out whether the cluster has a secret. If it must have one, raises SettingError or Unavailable."""
        until_s = now_s() + limits.STARTUP_S
        while self.accounts.has_secret is None:
            try:
                await self.accounts.discover()
            except ZkvError as error:
                if self._needs_secret and now_s() > until_s:
                    raise Unavailable(f"cannot tell whether the cluster has a secret: {error}") from None
                if not self._has_missed_cluster.done():
                    self._has_missed_cluster.set_result(None)
                    _LOG.warning("waiting for the cluster: %s", error)
                await asyncio.sleep(_DISCOVERY_PAUSE_S)
        if self._needs_secret and not self.accounts.has_secret:
            raise SettingError(_REFUSAL.format(host=self.host, lack="a cluster with a secret"))

    def _log_out(self, account: Account) -> None:
        for connection in self.connections:
            if connection.session.account is account:
                connection.log_out()

    async def _sweep(self) -> None:
        """Close the connections that have not logged in in time, and log the refused ones."""
        while True:
            await asyncio.sleep(limits.LOGIN_S / 10)
            for connection in self.connections:
                connection.close_if_late()
            self.connections.refusals.flush()

    async def _check_accounts(self) -> None:
        """Withdraw the accounts that the cluster no longer accepts, and close those that nobody uses."""
        while True:
            await asyncio.sleep(limits.RECHECK_S)
            await self.accounts.withdraw_rejected({session.account for session in self.sessions()})
            await self.accounts.close_unused({session.account for session in self.sessions()})

    async def __aexit__(self, *error: object) -> None:
        """Finish the commands that have begun, and close all connections."""
        await self._server.close()
        self.holds.is_stopping = True
        await _cancel(self._tasks)
        connections = list(self.connections)
        for connection in connections:
            connection.close()
        await asyncio.gather(*(connection.task for connection in connections))
        if connections:
            await asyncio.wait([connection.lost for connection in connections], timeout=limits.CLOSING_S)
        for connection in connections:  # uvloop would wait for ever for a client that does not read its last replies
            connection.abort()
        self.interpreters.close()
        await asyncio.gather(self.subscriptions.counts.close(), self._reporter.close())
        await self.accounts.close()


async def _cancel(tasks: list[asyncio.Task[None]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
