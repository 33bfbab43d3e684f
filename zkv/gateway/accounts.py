"""The clients through which a gateway reaches its cluster: one for each credential and database.

The gateway has no rights of its own. A connection acts with the credential that it has given, and the nodes decide.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Container, Hashable
from contextlib import suppress
from typing import Final, cast

from zkv import AsyncClient, SecretText
from zkv.client.internal.serving import HoldingClient, has_silent_primary, inherit_map, is_silent
from zkv.codecs import Codec
from zkv.core.client.pending_peers import Denial
from zkv.core.shares import share_of
from zkv.errors import AccessDenied, SettingError, TimedOut, Unavailable, ZkvError
from zkv.gateway import limits
from zkv.gateway.execution.database import Database
from zkv.gateway.failures import is_rejected_secret
from zkv.gateway.monitoring.traffic import Traffic
from zkv.gateway.monitoring.usage import UsageReader
from zkv.gateway.resp.replies import CommandError
from zkv.runtime.client.discovery import find_location
from zkv.runtime.clock import now_s
from zkv.runtime.transport.diagnose import diagnose
from zkv.runtime.transport.secret import CLIENT, MEMBER, read_secrets
from zkv.values.opaque import KEEPING_OPAQUE

WRONG_PASSWORD: Final = "WRONGPASS invalid username-password pair or user is disabled."


def namespace_of(base: str, number: int) -> str:
    """Return the namespace of a database."""
    return f"{base}.{number}" if number else base


def _client_keys(secret: SecretText) -> set[bytes]:
    """Return the public keys with which a credential connects, or none if it is the member secret."""
    return {part.connector_keys(CLIENT).own.public for part in read_secrets(secret) if part.role != MEMBER}


async def _demands_secret(manager: str | None) -> bool:
    """Return whether the greeting of a manager shows that it has a secret. False means that it is not known.

    This attempts no handshake, which the manager would count and log as a rejected connection.
    """
    diagnosis = await asyncio.to_thread(diagnose, find_location(manager).managers, None)
    return isinstance(diagnosis.why, Denial)


async def _reach_any_node(client: AsyncClient) -> None:
    """Read keys of various shards until one read gets an answer, which may be a refusal."""

    async def read(key: str) -> None:
        while True:
            try:
                await client.exists(key)
            except ZkvError as error:
                if isinstance(error, TimedOut | Unavailable):
                    await asyncio.sleep(limits.OUTAGE_LOGIN_S)
                    continue
            return

    reads = [asyncio.create_task(read(str(number))) for number in range(limits.PROBED_KEYS)]
    try:
        await asyncio.wait(reads, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in reads:
            task.cancel()


class Account:
    """What the connections with one credential share."""

    def __init__(self, manager: str | None, namespace: str, secret: SecretText | None, user: Hashable = None) -> None:
        self._manager = manager
        self._namespace = namespace
        self.secret = secret
        self.user = user
        """Identifies the share that it uses (`zkv.core.shares`). None for the member secret, and without a secret."""
        self.keys = _client_keys(secret) if secret else set()
        self._databases: dict[int, Database] = {}
        self.usage = UsageReader([namespace_of(namespace, number) for number in range(limits.DATABASES)])
        self.traffic = Traffic()
        self._unreadable: set[int] = set()
        self._probe: asyncio.Task[None] | None = None
        self.used_s = now_s()

    def describe_share(self, pool: str) -> str:
        """Return a clause which says that this account's user may have no more of a pool."""
        name = self.secret.user if self.secret else None
        who = f"the user {name}" if name else "this secret"
        return f"{who} has used up its share of the gateway's {pool}"

    def database(self, number: int = 0) -> Database:
        """Return a database. Number 0 also holds the gateway's own data, under tuple keys, which Redis cannot name."""
        if number not in self._databases:
            namespace = namespace_of(self._namespace, number)
            client = HoldingClient(
                self._manager,
                limits.DEADLINE_S,
                codec=cast("Codec", KEEPING_OPAQUE),
                namespace=namespace,
                secret=self.secret or "",
            )
            inherit_map(client, [database.client for database in self._databases.values()])
            self._databases[number] = Database(client)
        return self._databases[number]

    async def connect(self) -> None:
        """Fetch the shard map and the cluster version, so that commands need no manager and use that version."""
        with suppress(ZkvError):
            await self.database().client.locate("", timeout_s=limits.DEADLINE_S)

    async def is_rejected(self) -> bool:
        """Return whether a node rejects the secret itself. This needs no manager, and is False if no node answers.

        Nodes count and log each read without a grant, so the read goes to a database that has not refused one.
        """
        latest_first = list(reversed(self._databases)) or [0]
        number = min(latest_first, key=self._unreadable.__contains__)
        client = self.database(number).client
        try:
            timeout_s = limits.OUTAGE_LOGIN_S if is_silent(client) else limits.DEADLINE_S
            await client.exists("", timeout_s=timeout_s)
        except AccessDenied as error:
            if is_rejected_secret(error):
                return True
            self._unreadable.add(number)
        except ZkvError:
            pass
        else:
            self._unreadable.discard(number)
        return False

    def end_of_outage(self) -> asyncio.Task[None] | None:
        """If a primary is silent, return a task that ends as soon as any node answers. All callers share the task."""
        if self._probe is None or self._probe.done():
            clients = (database.client for database in self._databases.values())
            client = next(filter(has_silent_primary, clients), None)
            self._probe = None if client is None else asyncio.create_task(_reach_any_node(client))
        return self._probe

    async def close(self) -> None:
        """Close the clients."""
        if self._probe is not None:
            self._probe.cancel()
        for database in list(self._databases.values()):
            await database.client.close()


class Accounts:
    """The accounts of a gateway. A cluster that has once demanded a secret is never used without one.

    `on_withdrawn` is called with an account that connections must no longer use.
    """

    def __init__(
        self, manager: str | None, namespace: str, on_withdrawn: Callable[[Account], None], *, need_password: bool
    ) -> None:
        self._manager = manager
        self._namespace = namespace
        self._on_withdrawn = on_withdrawn
        self._users: dict[SecretText, Account] = {}
        self._withdrawn: list[Account] = []
        """Accounts that stay open until the last command that uses them has ended."""
        self.other_traffic = Traffic()
        """That of closed accounts, and of connections that have not logged in."""
        self._logins: dict[SecretText, asyncio.Task[Account]] = {}
        """The checks in progress. The connections of a pool log in at the same time, and share one."""
        self._checks = asyncio.Semaphore(limits.PASSWORD_CHECKS)
        self.anonymous = None if need_password else Account(manager, namespace, None)
        """The account of a connection that has not logged in, or None if it needs a password.

        It exists before the gateway has reached its cluster. That is safe, because a cluster with a secret serves
        nothing to a client without one.
        """
        self.has_secret: bool | None = None
        """Whether the cluster has a secret, or None if the gateway has not reached it yet."""

    @property
    def need_password(self) -> bool:
        """Whether a connection must log in."""
        return self.anonymous is None

    async def discover(self) -> None:
        """Set `has_secret`, which never changes once it is True. Raises ZkvError if the cluster cannot be reached."""
        if self.has_secret:
            return
        if await self._is_secret_needed():
            self.has_secret = True
            anonymous = self.anonymous
            if anonymous is not None:
                self.anonymous = None
                self._withdraw(anonymous)
        else:
            if self.anonymous is not None:
                await self.anonymous.connect()
            self.has_secret = bool(self.has_secret)

    async def _is_secret_needed(self) -> bool:
        if self.has_secret is None and await _demands_secret(self._manager):
            return True
        try:
            await self._contact_manager("")
        except AccessDenied:
            return True
        return False

    async def log_in(self, user: bytes, password: bytes) -> Account:
        """Return the account for a credential. Raises CommandError, or ZkvError if the cluster cannot check it."""
        try:
            secret = SecretText(password)
        except SettingError:
            secret = None
        if self.has_secret is None or secret is not None:  # the cluster may have been restarted with a secret
            await self.discover()
        if not self.has_secret:
            raise CommandError("ERR AUTH <password> called without any password configured: the cluster has no secret")
        if secret is None or user not in (b"default", (secret.user or "default").encode()):
            raise CommandError(WRONG_PASSWORD)
        if secret not in self._logins:
            self._logins[secret] = asyncio.create_task(self._log_in(secret))
            # All its clients may leave while they are held, and asyncio would log an error that nobody has retrieved.
            self._logins[secret].add_done_callback(lambda login: login.cancelled() or login.exception())
        login = self._logins[secret]
        await asyncio.wait([login])
        return login.result()

    async def _log_in(self, secret: SecretText) -> Account:
        try:
            if secret in self._users:
                await self._recheck(secret, self._users[secret])
            account = self._users.get(secret) or await self._open(secret)
            account.used_s = now_s()
            return account
        finally:
            del self._logins[secret]

    async def _open(self, secret: SecretText) -> Account:
        """Return a new account."""
        await self._check(secret)
        if len(self._users) >= limits.ACCOUNTS:
            raise CommandError(f"ERR the gateway already serves {limits.ACCOUNTS} different credentials")
        account = Account(self._manager, self._namespace, secret, self._user_of(secret))
        of_user = sum(other.user == account.user for other in self._users.values())
        if account.user and of_user >= share_of(limits.ACCOUNTS):
            raise CommandError(f"ERR {account.describe_share('credentials')}")
        self._users[secret] = account
        await account.connect()
        return account

    def _user_of(self, secret: SecretText) -> Hashable:
        """Return the `user` of a new account. Credentials that have a key in common belong to one user.

        The name in a credential cannot serve for this, because its holder can edit it.
        """
        keys = _client_keys(secret)
        known = (account.user for account in self._users.values() if keys & account.keys)
        return next(known, min(keys, default=None))

    async def withdraw_rejected(self, used: Container[Account | None]) -> None:
        """Withdraw those of the used accounts whose user has been removed, or whose secret has been rotated."""
        checks = [self._recheck(secret, account) for secret, account in self._users.items() if account in used]
        await asyncio.gather(*checks)

    async def _recheck(self, secret: SecretText, account: Account) -> None:
        """Withdraw an account that a node rejects, unless the manager accepts it: the node may not know a new user."""
        if await account.is_rejected():
            try:
                await self._check(secret)
            except (CommandError, ZkvError):
                if self._users.get(secret) is account:
                    self._withdraw(self._users.pop(secret))

    def _withdraw(self, account: Account) -> None:
        self._withdrawn.append(account)
        self._on_withdrawn(account)

    async def _check(self, secret: SecretText) -> None:
        """Let the manager check a credential. Raises CommandError or ZkvError."""
        try:
            async with asyncio.timeout(limits.DEADLINE_S):
                await self._checks.acquire()
        except TimeoutError:
            raise Unavailable("the gateway is checking too many passwords") from None
        try:
            await self._contact_manager(secret)
        except AccessDenied:
            raise CommandError(WRONG_PASSWORD) from None
        finally:
            self._checks.release()

    def open_accounts(self) -> list[Account]:
        """Return the accounts with which the gateway can reach its cluster, the newest last."""
        return list(self._users.values()) if self.anonymous is None else [self.anonymous]

    def total_traffic(self) -> Traffic:
        """Return the sums over all connections since the start."""
        accounts = (self.anonymous, *self._users.values(), *self._withdrawn)
        total = Traffic()
        total.add([self.other_traffic, *(account.traffic for account in accounts if account is not None)])
        return total

    async def _contact_manager(self, secret: SecretText | str) -> None:
        """Fetch the shard map. With `subscribe=False`, the client does not share the map of an account."""
        async with AsyncClient(self._manager, limits.DEADLINE_S, subscribe=False, secret=secret) as client:
            await client.locate("")

    async def close_unused(self, used: Container[Account | None]) -> None:
        """Close the accounts that no connection uses: withdrawn ones at once, and others after a while.

        The others stay while the manager is away, because their users could not log in again.
        """
        for account in list(self._withdrawn):
            if account in used:
                self._on_withdrawn(account)  # a login may have ended just after the first call
            else:
                await account.close()
                self._withdrawn.remove(account)
                self.other_traffic.add([account.traffic])
        for account in self._users.values():
            if account in used:
                account.used_s = now_s()
        unused = self._unused()
        if unused and await self._could_check(unused[0]):
            self._withdrawn += [self._users.pop(secret) for secret in self._unused() if secret in unused]

    def _unused(self) -> list[SecretText]:
        since_s = now_s() - limits.UNUSED_ACCOUNT_S
        return [secret for secret, user in self._users.items() if user.used_s < since_s and secret not in self._logins]

    async def _could_check(self, secret: SecretText) -> bool:
        try:
            with suppress(CommandError):
                await self._check(secret)
        except ZkvError:
            return False
        return True

    async def close(self) -> None:
        """Close all accounts."""
        await asyncio.gather(*self._logins.values(), return_exceptions=True)
        for account in (self.anonymous, *self._users.values(), *self._withdrawn):
            if account is not None:
                await account.close()
