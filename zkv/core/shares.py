"""Keep one user from taking the whole of a bounded pool, such as the connections or the waiting requests of a process.

Invariant: while a cluster has several users, a pool admits nothing that would give one user more than its *share*,
which is half of the pool. What a user already holds is never taken away. A pool counts what each user holds even while
there is only one user, so that the rule applies as soon as a second user is added.
"""

from __future__ import annotations

from collections.abc import Hashable


def share_of(capacity: int) -> int:
    """Return how much of a pool one user may hold. In a pool of one, the users take turns."""
    return max(1, capacity // 2)


class Shares:
    """How much each user holds of one pool. A false `user`, such as None, stands for a peer that has no limit."""

    __slots__ = ("_held",)

    def __init__(self) -> None:
        self._held: dict[Hashable, int] = {}

    def add(self, user: Hashable, amount: int = 1) -> None:
        """Record that a user has taken `amount`, or has given some back if `amount` is negative."""
        if not user:
            return
        held = self._held.pop(user, 0) + amount
        if held:
            self._held[user] = held

    def lacks_room(self, user: Hashable, capacity: int, amount: int = 1) -> bool:
        """Return whether a further `amount` would exceed the user's share of a pool with this capacity."""
        return bool(user) and self._held.get(user, 0) + amount > share_of(capacity)
