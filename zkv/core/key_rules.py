"""The exemptions that keys can have from limits on memory and from eviction. The runtime says which keys have them."""

from __future__ import annotations

from typing import Protocol


class KeyRules(Protocol):
    """Tells a node which keys are exempt, besides those of zkv's own recipes."""

    def excess_of(self, stored: str | bytes) -> float:
        """Return the part of the room beyond a full quota or node that the writes of a stored key may use."""

    def is_never_evicted(self, name: str) -> bool:
        """Return whether the key with this name must stay, in whichever namespace it is."""


class NoExemptions:
    """The rules of a node that serves no clients, such as one that only reads a WAL."""

    def excess_of(self, stored: str | bytes) -> float:
        return 0

    def is_never_evicted(self, name: str) -> bool:
        return False


NO_EXEMPTIONS: KeyRules = NoExemptions()
