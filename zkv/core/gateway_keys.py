"""Name the keys under which gateways keep their own data in the namespace of database 0. These formats never change.

They are tuple keys, which Redis clients cannot name. They are recognised in any namespace. The messages and the counts
of subscribers are short-lived collections (`zkv.core.key_rules`).
"""

from __future__ import annotations

from typing import Final

from zkv.core.keys import is_tuple, pack_tuple
from zkv.core.namespaces import split

MESSAGES: Final = "zkv:gateway:messages", 0
"""The stream of published messages. An entry is [whether the channel is a shard channel, channel, message]."""
SUBSCRIBERS: Final = "zkv:gateway:subscribers"
"""The partition in which each gateway keeps a hash that counts its subscribers."""
SCRIPTS: Final = "zkv:gateway:scripts"
"""The partition of the scripts, each of which is stored under its SHA-1 hash."""
SCRIPTS_SHARE: Final = 0.05
"""The fraction of a node's memory limit up to which gateways store scripts."""

_MARK: Final = b"zkv:gateway:"
_PACKED_MESSAGES: Final = pack_tuple(MESSAGES)
_PACKED_SUBSCRIBERS: Final = pack_tuple((SUBSCRIBERS,))
_PACKED_SCRIPTS: Final = pack_tuple((SCRIPTS,))


def _own_name(key: object) -> bytes:
    """Return a stored tuple key without its namespace if it may be one of these keys, and otherwise b""."""
    if type(key) is not bytes or _MARK not in key or not is_tuple(key):
        return b""
    name = split(key)[1]
    return name if isinstance(name, bytes) else b""


def is_messages(key: object) -> bool:
    """Return whether a stored key is that of the published messages. Each namespace has only one such key."""
    return _own_name(key) == _PACKED_MESSAGES


def is_pubsub(key: object) -> bool:
    """Return whether a stored key is that of the published messages or of a gateway's subscribers."""
    name = _own_name(key)
    return name != b"" and (name == _PACKED_MESSAGES or name.startswith(_PACKED_SUBSCRIBERS))


def is_script(key: object) -> bool:
    """Return whether a stored key is in the partition of the scripts."""
    return _own_name(key).startswith(_PACKED_SCRIPTS)
