"""Name the keys under which gateways keep their own data in the namespace of database 0. These formats never change.

They are tuple keys, which Redis clients cannot name. Nodes recognise them in any namespace.
"""

from __future__ import annotations

from typing import Final

from zkv.core.keys import is_tuple, pack_tuple
from zkv.core.limits import KIB
from zkv.core.namespaces import split

MESSAGES: Final = "zkv:gateway:messages", 0
"""The stream of published messages. An entry is [whether the channel is a shard channel, channel, message]."""
ENVELOPE_BYTES: Final = 2 * KIB
"""By how much such an entry may exceed the limit on values, so that any value can be published."""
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
_PUBSUB: Final = _PACKED_MESSAGES, _PACKED_SUBSCRIBERS


def _begins_with(key: object, start: bytes | tuple[bytes, ...]) -> bool:
    if type(key) is not bytes or _MARK not in key or not is_tuple(key):
        return False
    name = split(key)[1]
    return isinstance(name, bytes) and name.startswith(start)


def is_messages(key: object) -> bool:
    """Return whether a stored key is that of the published messages."""
    return _begins_with(key, _PACKED_MESSAGES)


def is_message_stream(key: object) -> bool:
    """Like `is_messages`, but not for longer keys that begin alike. Each namespace has only one such key."""
    return isinstance(key, bytes) and is_messages(key) and split(key)[1] == _PACKED_MESSAGES


def is_subscribers(key: object) -> bool:
    """Return whether a stored key is that of a gateway's subscribers."""
    return _begins_with(key, _PACKED_SUBSCRIBERS)


def is_pubsub(key: object) -> bool:
    """Return whether a stored key is that of the published messages or of a gateway's subscribers."""
    return _begins_with(key, _PUBSUB)


def is_script(key: object) -> bool:
    """Return whether a stored key is in the partition of the scripts."""
    return _begins_with(key, _PACKED_SCRIPTS)
