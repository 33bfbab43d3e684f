"""Tell whose CURVE key a connection has, and keep track of the connections (SAFETY 38, 57).

ZAP gives a connection a *user id*, which ZeroMQ attaches to its frames. It names the key, not the rights, and is looked
up for each frame. A connection therefore loses its identity as soon as its secret is rotated or its user is removed.

A process that does not know the table of users yet, such as a standby manager, admits an unknown key. That connection
has the user `UNIDENTIFIED`, and gets no data, until the table shows whose it is.

If there are several users, each may have only its share of the connections (`zkv.core.shares`). ZAP does not say which
descriptor a handshake has, so a connection counts from its first frame. ZeroMQ does not report the end of a connection
either, so a user's descriptors are inspected when the user seems to have reached its share.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from itertools import islice
from math import inf
from typing import Final, NamedTuple

from zkv.core.limits import CONNECTIONS
from zkv.core.protocol.addresses import UNIDENTIFIED, ClientRoute, ReaderRoute, UserRoute, user_of
from zkv.core.shares import Shares
from zkv.core.users import User, UserTable
from zkv.runtime.clock import now_ms
from zkv.runtime.transport.connection_limits import close_connection
from zkv.runtime.transport.secret import CLIENT, MEMBER, READER, Secret

DERIVED_AT_ONCE: Final = 128
"""The number of users' keys that one step derives, which takes about 10 ms."""
RECOUNT_MS: Final = 100.0
"""The least interval between two searches for connections that have ended. A search takes up to 20 ms."""

RouteFactory = Callable[[bytes], bytes]
_ROLE_ROUTES: Final[dict[str, RouteFactory]] = {MEMBER: bytes, CLIENT: ClientRoute, READER: ReaderRoute}
_UNIDENTIFIED_ROUTE: Final = partial(UserRoute.of, UNIDENTIFIED, "")


class _Connection(NamedTuple):
    """A connection on which a peer has sent a frame."""

    route: bytes
    user_id: object
    factory: RouteFactory
    descriptor: int
    inode: int
    """Identifies the socket. The number of a descriptor is soon reused."""

    def is_open(self) -> bool:
        """Return whether the descriptor still belongs to this connection."""
        return _inode_of(self.descriptor) == self.inode != -1


def _inode_of(descriptor: int) -> int:
    try:
        return os.fstat(descriptor).st_ino
    except OSError:
        return -1


class Identities:
    """The keys that one process accepts, and the peers that are connected to its ROUTER socket."""

    def __init__(self, secret: Secret) -> None:
        self._table = UserTable()
        self._is_complete = False
        """Whether a key that the table lacks is known to be invalid."""
        self._by_descriptor: dict[int, _Connection] = {}
        self._by_route: dict[bytes, _Connection] = {}
        self._rotations = 0
        self.capacity = CONNECTIONS
        """The number of connections that all clients together can have."""
        self._shares = Shares()
        """By user id."""
        self._recounted_ms = -inf
        self.use_secret(secret)

    def use_secret(self, secret: Secret) -> None:
        """Accept only the keys of this secret, and drop all further frames of the connections admitted so far.

        ZeroMQ closes connections in the background. Until then, one of them could still obtain a token for a direct
        connection.
        """
        self._secret = secret
        self._rotations = self._rotations + 1
        self._role_ids = {role: self._user_id(secret.connector_keys(role).own.public) for role in _ROLE_ROUTES}
        self._factories: dict[object, RouteFactory] = {}
        """For each user id that is accepted, what makes its routes."""
        self._ids_of_users: dict[int, str] = {}
        self._apply_table()

    def use_table(self, table: UserTable, *, is_complete: bool) -> bool:
        """Accept the users of a table, and close the connections of all others. Return whether anything has changed."""
        if table is self._table and is_complete == self._is_complete:
            return False
        self._table = table
        self._is_complete = is_complete
        self._apply_table()
        return True

    def _apply_table(self) -> None:
        for role, user_id in self._role_ids.items():
            self._factories.pop(user_id, None)
            if role == MEMBER or self._table.shared_secrets:
                self._factories[user_id] = _ROLE_ROUTES[role]
        living = {user.id: user for user in self._table.users.values()}
        for removed in self._ids_of_users.keys() - living.keys():
            del self._factories[self._ids_of_users.pop(removed)]
        self._underived: list[User] = [user for user in living.values() if user.id not in self._ids_of_users]
        self.derive_keys()

    def derive_keys(self) -> bool:
        """Derive some of the keys that are still missing. Return whether all are known now."""
        for user in islice(self._underived, DERIVED_AT_ONCE):
            user_id = self._ids_of_users[user.id] = self._user_id(self._secret.key_of(user))
            self._factories[user_id] = partial(UserRoute.of, user.id, user.name)
        del self._underived[:DERIVED_AT_ONCE]
        for connection in list(self._by_descriptor.values()):
            if self._factory_of(connection.user_id) is None:
                self._close(connection)
        return not self._underived

    @property
    def lacks_keys(self) -> bool:
        """Whether `derive_keys` has work to do."""
        return bool(self._underived)

    def _user_id(self, key: bytes) -> str:
        return f"{self._rotations} {key.hex()}"

    def _factory_of(self, user_id: object) -> RouteFactory | None:
        factory = self._factories.get(user_id)
        if factory is not None:
            return factory
        may_be_user = not self._is_complete or self._underived
        is_new = str(user_id).startswith(f"{self._rotations} ") and user_id not in self._role_ids.values()
        return _UNIDENTIFIED_ROUTE if may_be_user and is_new else None

    def admit(self, key: bytes) -> tuple[str, bool] | None:
        """Return the user id for a CURVE key and whether it is a member's, or None if the key is not accepted."""
        user_id = self._user_id(key)
        if self._factory_of(user_id) is None:
            return None
        is_member = user_id == self._role_ids[MEMBER]
        return user_id, is_member

    # --- connections --------------------------------------------------------------------------------------------------

    def route_of(self, name: bytes, user_id: object, descriptor: int) -> bytes | None:
        """Return the route of a received frame, with the identity of its sender, or None if it must be dropped."""
        factory = self._factories.get(user_id) or self._factory_of(user_id)
        if factory is None:
            if str(user_id).startswith(f"{self._rotations} "):  # it has been silent since before its user was removed
                close_connection(descriptor)
            return None
        known = self._by_descriptor.get(descriptor)
        if known is not None and known.route == name:
            has_same_identity = known.factory is factory and known.user_id == user_id
            if has_same_identity:
                return known.route
        for replaced in (known, self._by_route.get(name)):
            if replaced is not None:
                self._forget(replaced)
        is_new = known is None or known.route != name
        if is_new and self.lacks_share(user_id):
            close_connection(descriptor)  # its handshake overlapped with others. The next one is refused
            return None
        route = factory(name)
        connection = _Connection(route, user_id, factory, descriptor, _inode_of(descriptor))
        self._by_descriptor[descriptor] = self._by_route[name] = connection
        self._shares.add(user_id)
        return route

    def has_share(self, user_id: object) -> bool:
        """Return whether the connections with this user id are limited to a share."""
        return self._table.has_several and user_id not in self._role_ids.values()

    def lacks_share(self, user_id: object) -> bool:
        """Return whether a user may open no further connection."""
        if not (self._shares.lacks_room(user_id, self.capacity) and self.has_share(user_id)):
            return False
        if now_ms() >= self._recounted_ms + RECOUNT_MS:
            for connection in list(self._by_descriptor.values()):
                if not connection.is_open():
                    self._forget(connection)
            self._recounted_ms = now_ms()
        return self._shares.lacks_room(user_id, self.capacity)

    def evades_shares(self, descriptor: int) -> bool:
        """Return whether a connection should count towards a share, but cannot, because it has sent no frame."""
        connection = self._by_descriptor.get(descriptor)
        if not self._table.has_several:
            return False
        return connection is None or not connection.is_open()

    def may_reply(self, route: bytes) -> bool:
        """Return whether a route still leads to the connection that has sent the request.

        A peer may choose the name of its route, and could take that of a member or of another user that has just left.
        """
        if not self._table.version:  # the cluster has never had users
            return True
        connection = self._by_route.get(route)
        if connection is None or user_of(connection.route) != user_of(route):
            return False
        if _inode_of(connection.descriptor) == connection.inode:
            return True
        self._forget(connection)
        return False

    def _close(self, connection: _Connection) -> None:
        if connection.is_open():
            close_connection(connection.descriptor)
        self._forget(connection)

    def _forget(self, connection: _Connection) -> None:
        if self._by_descriptor.pop(connection.descriptor, None) is not None:
            self._shares.add(connection.user_id, -1)
        self._by_route.pop(connection.route, None)
