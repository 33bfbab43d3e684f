"""Recognise the keys that coordinate programs. No policy evicts them.

A missing cache entry is computed again. A missing lock, job or rendezvous makes programs do the wrong thing.
"""

from __future__ import annotations

import re
from typing import Final

from zkv.core import namespaces
from zkv.core.node.state import NodeState
from zkv.core.node.storage.locks import Key
from zkv.core.protocol.collections import QUEUE, header_of

PROTECTED_PREFIXES: Final = (
    "zkv:lock:",
    "zkv:queue:",  # work queues, and their keys in zkv 0.1
    "zkv:clock",
    "zkv:drill",
    "torchrun:",
    "optuna:",
)
"""In any namespace. These are stored formats of the client's recipes and integrations."""
_BROKER_KEY: Final = re.compile("kombu:(queue|exchange|removed):")
"""The queues and bindings of kombu. They may follow a prefix that the application has chosen."""
MAX_EPHEMERAL_KEYS: Final = 2**16
"""Beyond this number, the keys that were renewed longest ago lose their protection."""


def has_protected_name(key: Key) -> bool:
    """Return whether a stored key is a lock, a claim to compute a cached value, or the like."""
    name = namespaces.split(key)[1]
    if not isinstance(name, str):
        return False
    is_claim = name.startswith("zkv:cached:") and name.endswith(":claim")
    return is_claim or name.startswith(PROTECTED_PREFIXES) or _BROKER_KEY.search(name) is not None


class ProtectedKeys:
    """The protected keys of one node: those with certain names, work queues, and ephemeral keys."""

    def __init__(self, state: NodeState) -> None:
        self._state = state
        self._ephemeral: dict[Key, int] = {}
        """Key -> the expiry that its last RENEW asked for, oldest renewal first. Only that operation tells an ephemeral
        key from a cached value. Its holder sends one before it writes the key.
        """

    def record_renewal(self, key: Key, expires_ms: int) -> None:
        """Protect an ephemeral key until the cluster time `expires_ms`."""
        ephemeral = self._ephemeral
        ephemeral.pop(key, None)
        oldest = next(iter(ephemeral), None)
        if oldest is not None and (len(ephemeral) >= MAX_EPHEMERAL_KEYS or ephemeral[oldest] <= self._state.cluster_ms):
            del ephemeral[oldest]
        ephemeral[key] = expires_ms

    def includes(self, shard: int, key: Key) -> bool:
        """Return whether an existing key must not be evicted."""
        store = self._state.storage.store
        if has_protected_name(key) or (key in self._ephemeral and self._ephemeral[key] > self._state.cluster_ms):
            return True
        if key not in store.collections.anchors.get(shard, ()):
            return False
        header = header_of(store.value(shard, key))
        return header is not None and header.kind == QUEUE
