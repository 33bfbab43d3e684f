"""The exemptions that keys can have from limits on memory and from eviction. The runtime says which keys have them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple


class KeyRules(NamedTuple):
    """Tells a node which keys are exempt, besides those of zkv's own recipes."""

    excess_of: Callable[[str | bytes], float]
    """Returns the part of the room beyond a full quota or node that the writes of a stored key may use."""
    is_never_evicted: Callable[[str], bool]
    """Returns whether the key with this name must stay, in whichever namespace it is."""


NO_EXEMPTIONS: Final = KeyRules(excess_of=lambda _: 0, is_never_evicted=lambda _: False)
"""The rules of a node that serves no clients, such as one that only reads a WAL."""
