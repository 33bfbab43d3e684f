"""What all connections of a gateway may use together: file descriptors and memory.

If the cluster has several users, each may have its share of the connections (`zkv.core.shares`). A connection counts
for the user as which it has last logged in. The users together leave a reserve, in which a new connection replaces the
oldest that has not logged in. Connections that never log in therefore cannot keep anyone else out.
"""

from __future__ import annotations

import logging
import resource
from collections import Counter
from collections.abc import Callable, Hashable, Iterator
from math import ceil
from typing import Final, Generic, Protocol, TypeVar

from zkv.core.shares import Shares, share_of
from zkv.gateway import limits
from zkv.gateway.accounts import Account
from zkv.gateway.network.refusals import RefusalLog
from zkv.gateway.resp.replies import CommandError

_LOG: Final = logging.getLogger("zkv.gateway")
TOO_MANY_CLIENTS: Final = "ERR max number of clients reached"


def most_connections() -> int:
    """Return how many connections this process can have."""
    descriptors = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    if descriptors == resource.RLIM_INFINITY:
        return limits.CONNECTIONS
    return min(limits.CONNECTIONS, descriptors - min(limits.RESERVED_DESCRIPTORS, descriptors // 2))


class Holder(Protocol):
    """What `Connections` needs of a connection."""

    address: str

    def held_bytes(self) -> int: ...
    def abort(self) -> None: ...


C = TypeVar("C", bound=Holder)


class Connections(Generic[C]):
    """The connections from their acceptance until both their socket and their last command have ended."""

    def __init__(self, has_several_users: Callable[[], bool]) -> None:
        self._has_several_users = has_several_users
        self._held: dict[C, int] = {}
        """The memory of each when it was last measured. It may since have shrunk, as replies were read."""
        self._total = 0
        self._anonymous: dict[C, None] = {}
        """Those that are not logged in, oldest first."""
        self._users: dict[C, Hashable] = {}
        """The user of each that counts towards a share."""
        self._shares = Shares()
        self.refusals = RefusalLog()

    def __len__(self) -> int:
        return len(self._held)

    def __iter__(self) -> Iterator[C]:
        return iter(list(self._held))

    def admit(self, connection: C) -> bool:
        """Add a connection if there is room, and return whether there was."""
        has_room = len(self._held) < most_connections() or self._abort_oldest_anonymous()
        if has_room:
            self._held[connection] = 0
            self._anonymous[connection] = None
        else:
            self.refusals.add(connection.address, f"the gateway already has {len(self._held):,} connections")
        return has_room

    def _abort_oldest_anonymous(self) -> bool:
        if not (self._anonymous and self._has_several_users()):
            return False
        oldest = next(iter(self._anonymous))
        self.refusals.add(oldest.address, "it had not logged in when the gateway was full")
        self.discard(oldest)
        oldest.abort()
        return True

    def assign(self, connection: C, account: Account | None) -> None:
        """Count a connection for the account that it will use. Raises CommandError, and changes nothing then."""
        if connection not in self._held:
            return
        if account is not None and account.user:
            is_counted = account.user == self._users.get(connection)
            if not is_counted:
                self._check_share(connection, account)
        self._shares.add(self._users.pop(connection, None), -1)
        if account is None:
            self._anonymous[connection] = None
            return
        self._anonymous.pop(connection, None)
        if account.user:
            self._users[connection] = account.user
            self._shares.add(account.user)

    def _check_share(self, connection: C, account: Account) -> None:
        if not self._has_several_users():
            return
        most = most_connections()
        if self._shares.lacks_room(account.user, most):
            self.refusals.add(connection.address, "its user has used up its share of the connections")
            raise CommandError(f"{TOO_MANY_CLIENTS}: {account.describe_share('connections')} ({share_of(most):,})")
        if connection not in self._users and len(self._users) >= most - ceil(limits.LOGIN_RESERVE * most):
            self.refusals.add(connection.address, "the remaining connections are reserved for operators")
            raise CommandError(TOO_MANY_CLIENTS)

    def discard(self, connection: C) -> None:
        """Remove a connection if it is present."""
        self._total -= self._held.pop(connection, 0)
        self._anonymous.pop(connection, None)
        self._shares.add(self._users.pop(connection, None), -1)

    def measure(self, connection: C) -> None:
        """Note that the memory of a connection may have grown. This may abort any connection."""
        before = self._held.get(connection)
        if before is not None:
            held = connection.held_bytes()
            self._held[connection] = held
            self._total += held - before
            if self._total > limits.CONNECTIONS_BYTES:
                self._make_room()

    def has_spare_memory(self) -> bool:
        """Return whether a client that does not read may take more memory, without getting a connection aborted."""
        return self._total <= limits.CONNECTIONS_BYTES * 3 // 4

    def _make_room(self) -> None:
        """Abort the largest connections until an eighth is free, so that measuring all of them stays rare.

        If a user has more than its share of the memory, its connections are aborted first.
        """
        self._held = {connection: connection.held_bytes() for connection in self._held}
        self._total = sum(self._held.values())
        by_user: Counter[Hashable] = Counter()
        if self._has_several_users():
            for connection, user in self._users.items():
                by_user[user] += self._held[connection]
        greedy = {user for user, held in by_user.items() if held > share_of(limits.CONNECTIONS_BYTES)}
        ranked = sorted(self._held.items(), key=lambda item: (self._users.get(item[0]) not in greedy, -item[1]))
        for connection, held in ranked:
            if self._total <= limits.CONNECTIONS_BYTES * 7 // 8:
                break
            _LOG.warning("connections use too much memory, so %s with %d bytes is closed", connection.address, held)
            self._held[connection] = 0
            self._total -= held
            connection.abort()
