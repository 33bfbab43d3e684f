"""Addresses, by which a core names the source or destination of a frame. The runtime maps them to sockets."""

from __future__ import annotations

from typing import Final, Self

Address = int | bytes
"""A member's boot id, the route (bytes) of a connection to the runtime's ROUTER socket, `MANAGER` or `PUBLISH`."""
MANAGER: Final = 0
PUBLISH: Final = 1
"""The broadcast channel: nodes send heartbeats to it, and nodes and clients receive map changes from it."""
SHARED: Final = 0
"""The `user` of a connection that has one of the client secrets that belong to no user."""
UNIDENTIFIED: Final = 1
"""The `user` of a connection whose key the process does not know yet. No user has this id."""


class ClientRoute(bytes):
    """The route of a connection authenticated with a client's CURVE key, which only gives access to data (`access`).

    Any other route belongs to a member, or to any peer if the cluster has no secret. Test for a role with `isinstance`,
    because the routes of direct connections are subclasses.
    """

    __slots__ = ()
    user: int = SHARED
    """The id of the user."""
    name: str = ""


class UserRoute(ClientRoute):
    """The route of a connection authenticated with a user's CURVE key."""

    @classmethod
    def of(cls, user: int, name: str, route: bytes) -> Self:
        """Return `route` with the identity of a user."""
        own = cls(route)
        own.user = user
        own.name = name
        return own


class ReaderRoute(ClientRoute):
    """The route of a client connection that is read-only."""

    __slots__ = ()


class DirectPeer(int):
    """A member's boot id, as the destination of a frame that should take the direct connection (`transport.direct`)."""

    __slots__ = ()


class DirectRoute(bytes):
    """The route of an incoming direct connection."""

    __slots__ = ()


class DirectClientRoute(DirectRoute, ClientRoute):
    """The route of a client's direct connection, in a cluster with a secret."""

    __slots__ = ()


class DirectReaderRoute(DirectRoute, ReaderRoute):
    """The route of a read-only client's direct connection."""

    __slots__ = ()


class DirectUserRoute(DirectRoute, UserRoute):
    """The route of a user's direct connection."""


_DIRECT_ROUTES: Final[dict[type[bytes], type[DirectRoute]]] = {
    bytes: DirectRoute,
    ClientRoute: DirectClientRoute,
    ReaderRoute: DirectReaderRoute,
}


def user_of(address: Address) -> int | None:
    """Return the `user` of a client's route, or None for any other address."""
    return address.user if isinstance(address, ClientRoute) else None


def direct_route(name: bytes, origin: bytes) -> DirectRoute:
    """Return the route `name` of a direct connection that has the identity of the ROUTER route `origin` (SAFETY 38)."""
    if isinstance(origin, UserRoute):
        return DirectUserRoute.of(origin.user, origin.name, name)
    return _DIRECT_ROUTES[type(origin)](name)
