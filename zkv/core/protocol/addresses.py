"""Addresses, by which a core names the source or destination of a frame. The runtime maps them to sockets."""

from __future__ import annotations

from typing import Final

Address = int | bytes
"""A member's boot id, the route (bytes) of a connection to the runtime's ROUTER socket, `MANAGER` or `PUBLISH`."""
MANAGER: Final = 0
PUBLISH: Final = 1
"""The broadcast channel: nodes send heartbeats to it, and nodes and clients receive map changes from it."""


class ClientRoute(bytes):
    """The route of a connection authenticated with a client's CURVE key, which only gives access to data (`access`).

    A plain `bytes` route belongs to a member, or to any peer if the cluster has no secret.
    """

    __slots__ = ()


class ReaderRoute(ClientRoute):
    """The route of a client connection that is read-only."""

    __slots__ = ()


class DirectPeer(int):
    """A member's boot id, as the destination of a frame that should take the direct connection (`transport.direct`)."""

    __slots__ = ()


class DirectRoute(bytes):
    """The route of an incoming direct connection. It exists only in a cluster without a secret."""

    __slots__ = ()
