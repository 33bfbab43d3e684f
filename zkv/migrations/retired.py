"""Name the operations and verbs that only old clients send, and word the refusal that such a client gets.

No other operation or verb may ever take one of these numbers or names.
"""

from __future__ import annotations

from typing import Final

OPERATIONS: Final = dict.fromkeys((52, 53, 54, 55), "flush keys")
"""Number -> what the client was doing.

A flush of zkv 0.6 begins with POSITION (52). One of zkv 0.7 begins with BEGIN_FLUSH (53), deletes with DELETE_IF_OLD
(55), and ends with END_FLUSH (54). It fails if either of the first two is refused.
"""
VERBS: Final = frozenset(("queue.jobs", "queue.page"))
"""These listed jobs without the causes of their failures. An export of zkv 0.2 also takes a set for a queue."""


def refusal(action: str) -> str:
    """Return the text of the refusal. Clients of all releases show it if its code is `wire.BAD_REQUEST`."""
    return f"this client is too old to {action} in this cluster: upgrade the client to zkv 0.8 or later"


MISROUTED_KEYS: Final = "invalid shard for a key of a namespace in braces: upgrade the client to zkv 0.7 or later"
"""The refusal of a client before zkv 0.4, which hashes such keys like all others."""
NEGATIVE_VERSION: Final = refusal("wait for a key")
"""The refusal of a client of zkv 0.4, which names a missing key by the complement of the version of its tombstone."""
