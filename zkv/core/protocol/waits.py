"""Define POLL, the one long poll through which a client waits for anything at a node (SAFETY 55).

A client has a *subscription* at the node, which consists of *interests*. Each POLL adds and removes some, and replaces
the poll before it. The reply names the interests that have *fired*, which also removes them. The result None means that
the node cannot tell, and that the client must use an ordinary request.

The module also defines the id of a watch, and the name of the pin that keeps its events.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple
from zlib import crc32

from zkv.core.keys import TUPLE_PREFIX, is_internal
from zkv.core.namespaces import Key
from zkv.core.protocol import wire
from zkv.core.protocol.collections import READS, VERBS, read_call
from zkv.core.protocol.groups import GROUP_NAME_BYTES
from zkv.core.protocol.wire import Malformed
from zkv.core.settings import MAX_KEY_BYTES

ITEM: Final = 0
"""`[id, ITEM, key]` fires with True when it is the client's turn to pop from the collection.

`[id, ITEM, key, group, only_new, most]` waits for a consumer group of a stream instead, and has the fields of a
`GroupWait`. It also fires if the group is missing.
"""
KEY: Final = 1
"""`[id, KEY, key, version, call or None]` fires when the key changes, with `[version, packed result of the call]`.

A read of a missing stream also fires if a stream has ended after the id from which it reads.

A call that reads the entries of a stream does not fire for a write that only changes the claims of a consumer group.
"""
PREFIX: Final = 2
"""`[id, PREFIX, prefix, shards, tokens]` fires with `[[shard, token, events or None], …]`, as a WATCH would reply."""
FULL: Final = False
"""The result of an interest for which the node has no room."""

HOLD_MS: Final = 1000.0
"""A client lets a node hold a poll for this long. It notices a lost poll or reply only when the next reply is due."""
WATCH_LIST: Final = 66
"""The extension type of the value of a WATCH that opens or closes watches. Its data is a `messages.WatchesPart`."""
WATCHES_AT_ONCE: Final = 64
"""The most watches that such a value names."""
MAX_CHANGES: Final = 1024
"""Maximum number of interests that one request adds, that it removes, and that one reply names."""
MAX_TOKENS: Final = 2**16
"""Maximum number of tokens in one request."""
MAX_CALL_BYTES: Final = 1024


class GroupWait(NamedTuple):
    """What a worker of a consumer group waits for."""

    group: bytes
    only_new: bool
    """Whether only the entries that the group has not delivered yet count."""
    most: int
    """The number of entries that the worker will ask for."""


class Poll(NamedTuple):
    """The value of a POLL."""

    boot: int
    """The node for which it is meant. A retry can reach another, because requests are routed by shard."""
    epoch: int
    """Identifies the subscription. A client's later subscriptions have greater epochs, and replace the earlier ones."""
    number: int
    """Counts the polls of the subscription from 1."""
    hold_ms: int
    added: Sequence[Sequence[Any]]
    removed: Sequence[int]


class Fired(NamedTuple):
    """The result of a POLL. Its status is GONE instead if the node lacks the subscription or has missed a poll."""

    results: Sequence[tuple[int, Any]]
    """(id, result) of each interest that has fired."""
    marks: Sequence[tuple[int, int]] | None
    """(shard, token), where that has changed. Unless this is None, no PREFIX interest of this or an earlier poll has
    events up to any mark of the subscription, except in the shards that its result lists.
    """


def read_poll(packed: Any, shards: int) -> Poll:
    """Return a client's poll, with calls, shards and tokens unpacked. Raises one of `wire.UNPARSABLE`."""
    fields = wire.unpack_foreign(packed) if type(packed) is bytes else None
    if type(fields) is not list or list(map(type, fields)) != [int, int, int, int, list, list]:
        raise Malformed("invalid poll: expected [boot, epoch, number, hold_ms, added, removed]")
    poll = Poll(*fields)
    if max(len(poll.added), len(poll.removed)) > MAX_CHANGES or not all(type(name) is int for name in poll.removed):
        raise Malformed(f"invalid poll: it may add and remove at most {MAX_CHANGES} interests, whose ids are ints")
    added = [_read_interest(row, shards) for row in poll.added]
    prefix_interests = [details for _name, kind, _key, *details in added if kind == PREFIX]
    if sum(len(tokens) for _shards, tokens in prefix_interests) > MAX_TOKENS:
        raise Malformed(f"invalid poll: it has more than {MAX_TOKENS} tokens")
    return poll._replace(added=added)


def _read_interest(row: Any, shards: int) -> list[Any]:
    fields: list[Any] = row if type(row) is list else []
    name, kind, key, *details = fields
    is_key = type(key) in (str, bytes) and len(key) <= MAX_KEY_BYTES
    if type(name) is not int or not is_key or is_internal(key):
        raise Malformed("invalid interest: expected an id, a kind, and a key that is not internal")
    types = list(map(type, details))
    if kind == ITEM and not types:
        return [name, ITEM, key]
    if kind == KEY and types == [int, type(None)] and details[0] >= 0:
        return [name, KEY, key, *details]
    if kind == ITEM and types == [bytes, bool, int]:
        wait = GroupWait(*details)
        if len(wait.group) <= GROUP_NAME_BYTES and wait.most > 0:
            return [name, ITEM, key, wait]
    elif kind == KEY and types == [int, bytes]:
        version, call = details
        if len(call) <= MAX_CALL_BYTES:
            verb, *_ = read_call(call)
            if VERBS[verb].effect == READS:
                return [name, KEY, key, version, call]
    elif kind == PREFIX and types == [bytes, bytes]:
        packed_shards, packed_tokens = details
        numbers = wire.unpack_u16(packed_shards)
        tokens = wire.unpack_u64(packed_tokens)
        if 0 < len(numbers) == len(tokens) and max(numbers) < shards:
            return [name, PREFIX, key, numbers, tokens]
    raise Malformed(f"invalid interest {name}: its kind is unknown, its call writes, or its fields do not fit")


# --- the ids of watches -----------------------------------------------------------------------------------------------

RANDOM_BITS: Final = 38
_HASHES: Final = 2**24
"""The random bits follow a hash below this number. The bit before the hash says that there is one."""
NAMESPACE_PIN: Final = TUPLE_PREFIX + b"\xff"
"""The beginning of the names of the pins that keep the tuple keys of a namespace. No key has it."""


def _mark_of(namespace: bytes) -> int:
    return _HASHES | crc32(namespace) % _HASHES


def watch_id(namespace: str | None, random_bits: int) -> int:
    """Return the id of a watch in a namespace."""
    return _mark_of((namespace or "").encode()) << RANDOM_BITS | random_bits


def pin_name(prefix: Key, watch: int) -> Key:
    """Return the name of the pin of a watch, which is normally its prefix.

    No prefix selects just the tuple keys of one namespace, so an id may carry a hash of its namespace. A watch of all
    tuple keys then has a pin that keeps only those of the namespaces with that hash.
    """
    mark = watch >> RANDOM_BITS
    has_namespace_hash = mark & _HASHES
    if prefix == TUPLE_PREFIX and has_namespace_hash:
        return NAMESPACE_PIN + mark.to_bytes(4)
    return prefix


def namespace_pin_name(namespace: bytes) -> bytes:
    """Return the name of the pin that keeps the tuple keys of a namespace."""
    return NAMESPACE_PIN + _mark_of(namespace).to_bytes(4)


def is_namespace_pin(name: Key) -> bool:
    """Return whether a pin is named by a namespace, and not by its prefix."""
    return isinstance(name, bytes) and name.startswith(NAMESPACE_PIN)
