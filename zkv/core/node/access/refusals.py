"""Count the requests that a node has refused for the lack of a right, by user."""

from __future__ import annotations

from collections import Counter
from typing import Final

from zkv.core.users import MAX_USERS

SHARED_NAME: Final = "(shared)"
"""Stands for the client secrets that belong to no user."""
LOGGED_USERS: Final = 5


class Refusals:
    """The refusals of one node."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        """By the name of the user, since the node has started."""
        self._unlogged: Counter[str] = Counter()
        self._last_reasons: dict[str, str] = {}

    def add(self, user: str, reason: str | None) -> None:
        """Count a refusal. One without a reason is not logged."""
        if user not in self.counts and len(self.counts) >= 2 * MAX_USERS:  # most of these have been removed
            self.counts = Counter(dict(self.counts.most_common(MAX_USERS)))
        self.counts[user] += 1
        if reason is not None:
            self._unlogged[user] += 1
            self._last_reasons[user] = reason

    def take_log_lines(self) -> list[str]:
        """Return a few lines about the refusals since the last call."""
        ranked = self._unlogged.most_common()
        lines = []
        for user, count in ranked[:LOGGED_USERS]:
            noun = "requests" if count > 1 else "request"
            lines.append(f"refused {count} {noun} of {user}; the last: {self._last_reasons[user]}")
        others = ranked[LOGGED_USERS:]
        if others:
            lines.append(f"refused {sum(count for _, count in others)} requests of {len(others)} further users")
        self._unlogged.clear()
        self._last_reasons.clear()
        return lines
