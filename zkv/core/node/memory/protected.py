"""Recognise the keys that coordinate programs. No policy evicts them.

A missing cache entry is computed again. A missing lock, job or rendezvous makes programs do the wrong thing.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from zkv.core import namespaces
from zkv.core.gateway_keys import SCRIPTS_SHARE, is_script
from zkv.core.key_rules import KeyRules
from zkv.core.keys import PARTITION_TYPES, member_prefix
from zkv.core.node.collections.short_lived import least_limit_bytes
from zkv.core.node.entries.stored import StoredEntry, pack_entry, unpack_entry
from zkv.core.node.state import NodeState
from zkv.core.node.storage.locks import Key
from zkv.core.protocol.collections import QUEUE, STREAM, header_of
from zkv.core.protocol.groups import SUMMARY, StreamSummary

PROTECTED_PREFIXES: Final = (
    "zkv:lock:",
    "zkv:queue:",  # work queues, and the jobs that are stored as a key each
    "zkv:clock",  # the clock to which the due times of such jobs refer
    "zkv:drill",
    "zkv:restore",  # the mark of an unfinished restore
)
"""In any namespace. These are stored formats of the client's recipes."""
STOP_COUNT_PREFIXES: Final = tuple(PARTITION_TYPES[0] + start for start in (b"zkv:queue:", b"zkv:group:"))
"""Of the tuple keys that count how often jobs were stopped (SAFETY 53)."""
RENEWAL_SLACK_MS: Final = 2000
"""An ephemeral key expires within this time of what its last RENEW asked for, which a PUT may have followed."""
PROTECTED_SCRIPTS_SHARE: Final = 2 * SCRIPTS_SHARE
"""The scripts of a shard lose their protection while they use more than this fraction of the memory limit or of their
quota. Stored or loaded scripts may exceed the limit of the gateways, and could otherwise fill the node.
"""


def has_protected_name(key: Key, rules: KeyRules) -> bool:
    """Return whether a stored key is a lock, a claim to compute a cached value, short-lived, or the like."""
    name = namespaces.split(key)[1]
    if not isinstance(name, str):
        return rules.is_short_lived(key) or name.startswith(STOP_COUNT_PREFIXES)
    is_claim = name.startswith("zkv:cached:") and name.endswith(":claim")
    return is_claim or name.startswith(PROTECTED_PREFIXES) or rules.is_never_evicted(name)


class ProtectedKeys:
    """The protected keys of one node.

    They are the keys with certain names, ephemeral keys, scripts, work queues, and the streams that have consumer
    groups or keep entries for them.
    """

    def __init__(self, state: NodeState) -> None:
        self._state = state
        self._store = state.storage.store
        self._renewals = state.storage.renewals

    def ephemeral_keys(self, shard: int) -> Collection[Key]:
        """Return the keys of a shard that may be ephemeral. Their number is bounded."""
        return self._renewals.keys(shard)

    def ephemeral_entry(self, shard: int, key: Key) -> StoredEntry | None:
        """Return an entry whose value tells whether an ephemeral key still exists, or None if it is not ephemeral.

        A key that has been overwritten with another lifetime is not ephemeral any more.
        """
        renewed_until_ms = self._renewals.expiry_of(shard, key)
        if not renewed_until_ms:
            return None
        _, value, expires_ms = unpack_entry(self._store.entry(shard, key))
        if value is not None and abs(expires_ms - renewed_until_ms) > RENEWAL_SLACK_MS:
            return None
        return pack_entry(0, value is not None, 0)

    def includes(self, shard: int, key: Key) -> bool:
        """Return whether an existing key must not be evicted."""
        store = self._store
        if has_protected_name(key, self._state.key_rules) or self._renewals.expiry_of(shard, key):
            return True
        if shard in store.script_bytes and is_script(key):
            return store.script_bytes[shard] <= PROTECTED_SCRIPTS_SHARE * least_limit_bytes(self._state, key)
        if key not in store.collections.anchors.get(shard, ()):
            return False
        header = header_of(store.value(shard, key))
        if header is None or header.kind != STREAM:
            return header is not None and header.kind == QUEUE
        summary = StreamSummary.unpacked(store.value(shard, member_prefix(shard, header.generation) + SUMMARY))
        return summary.groups > 0 or summary.keeps_unhandled
