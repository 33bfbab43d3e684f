"""Addresses: how a core names where a frame goes, or came from. The host maps them to sockets."""

from __future__ import annotations

from typing import Final

Address = int | bytes
"""A member's boot id, the route of a connection at the host's ROUTER (bytes), `MANAGER` or `PUBLISH`."""
MANAGER: Final = 0
PUBLISH: Final = 1
"""The broadcasts: heartbeats of nodes; for nodes and clients, changes of the map."""


class ClientRoute(bytes):
    """The route of a connection that was made with a client's key: it opens nothing but data (`access`). Plain routes
    are those of members, or of anybody where a cluster has no secret."""

    __slots__ = ()


class ReaderRoute(ClientRoute):
    """The same with a key that cannot write."""

    __slots__ = ()
