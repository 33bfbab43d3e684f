"""The exemptions that keys can have from limits on memory and from eviction. The runtime says which keys have them.

The answers depend only on the stored key, so all replicas of a key treat it alike without storing an option.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from zkv.core.limits import KIB

ENVELOPE_BYTES: Final = 2 * KIB
"""By how much an entry of a stream that is trimmed by size may exceed the limit on values, so that it can wrap any."""


class KeyRules(NamedTuple):
    """Tells a node which keys are exempt, besides those of zkv's own recipes."""

    excess_of: Callable[[str | bytes], float]
    """Returns the part of the room for workers in a full budget that the writes of a stored key may use."""
    is_job: Callable[[str | bytes], bool]
    """Returns whether a stored key is a collection that a producer creates, and that a worker then updates."""
    is_never_evicted: Callable[[str], bool]
    """Returns whether the key with this name must stay, in whichever namespace it is."""
    is_short_lived: Callable[[str | bytes], bool]
    """Returns whether a stored key is that of a short-lived collection (`zkv.core.node.collections.short_lived`). It
    must be a tuple key, because the fast paths of other keys do not ask."""
    is_trimmed_by_size: Callable[[str | bytes], bool]
    """Returns whether a stored key is that of a short-lived stream that the node trims. Each such stream has a room of
    the size of its namespace's quota, so this must hold for only a few keys of a namespace."""

    def is_dumped(self, key: str | bytes) -> bool:
        """Return False for a short-lived collection that its writer renews, and would therefore write again."""
        return not self.is_short_lived(key) or self.is_trimmed_by_size(key)


NO_EXEMPTIONS: Final = KeyRules(
    excess_of=lambda _: 0,
    is_job=lambda _: False,
    is_never_evicted=lambda _: False,
    is_short_lived=lambda _: False,
    is_trimmed_by_size=lambda _: False,
)
"""The rules of a node that serves no clients, such as one that only reads a WAL."""
