"""The clients through which a gateway reaches its cluster: one for each credential and database.

The gateway has no rights of its own. A connection acts with the credential that it has given, and the nodes decide.
"""

from __future__ import annotations

from typing import cast

from zkv import AsyncClient, SecretText
from zkv.codecs import Codec
from zkv.gateway import limits
from zkv.gateway.database import Database
from zkv.values.opaque import KEEPING_OPAQUE


def namespace_of(base: str, number: int) -> str:
    """Return the namespace of a database."""
    return f"{base}.{number}" if number else base


class Account:
    """What the connections with one credential share."""

    def __init__(self, manager: str | None, namespace: str, secret: SecretText | None) -> None:
        self._manager, self._namespace, self.secret = manager, namespace, secret
        self._databases: dict[int, Database] = {}

    def database(self, number: int = 0) -> Database:
        """Return a database. Number 0 also holds the gateway's own data, under tuple keys, which Redis cannot name."""
        if number not in self._databases:
            namespace = namespace_of(self._namespace, number)
            client = AsyncClient(
                self._manager,
                limits.DEADLINE_S,
                codec=cast("Codec", KEEPING_OPAQUE),
                namespace=namespace,
                secret=self.secret or "",
            )
            self._databases[number] = Database(client)
        return self._databases[number]

    async def close(self) -> None:
        """Close the clients."""
        for database in self._databases.values():
            await database.client.close()
