"""Check a REQUEST before it is executed, so that a faulty client cannot harm other clients.

`kind_of` applies to every request, and each handler calls those of the other checks that apply to its kind. All raise
`Malformed`. They make a few passes in C over the request's columns and avoid a Python loop over its operations.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import repeat
from typing import Any, Final

from msgpack import ExtType

from zkv.core import operations
from zkv.core.columns import types_in
from zkv.core.keys import PREFIX, any_special, are_plain, is_internal
from zkv.core.namespaces import TAGGED_BYTES, any_tagged
from zkv.core.node.memory.budgets import Budgets
from zkv.core.node.requests.request import ClientRequest
from zkv.core.node.storage.locks import Key
from zkv.core.protocol import wire
from zkv.core.protocol.collections import FORGED_HEADER, is_header
from zkv.core.protocol.messages import SYSTEM
from zkv.core.protocol.wire import Malformed
from zkv.core.settings import MAX_KEY_BYTES, ClusterSettings
from zkv.core.shardmap import shard_of, shards_of

OPS_LIMIT: Final = 16_384
"""Maximum number of operations in a request."""
PAGES_LIMIT: Final = 64
"""Maximum number of SCAN or SURVEY operations in a request."""
ALWAYS_STORABLE: Final = frozenset((bytes, str, int, float, bool))
"""The types of the values in which `check_values` finds no fault."""
_INVALID_SHARD: Final = "invalid shard: it does not exist, or a key does not hash to it"


def kind_of(request: ClientRequest) -> operations.Kind:
    """Return the kind of a request's operations. Only operations on single keys may be mixed."""
    if request.client == SYSTEM:
        raise Malformed(f"invalid client id: {SYSTEM} is reserved")
    op = request.op
    count = len(request.shards)
    lacks_codes = type(op) is bytes and len(op) != count
    if not 0 < count <= OPS_LIMIT or lacks_codes:
        raise Malformed(f"a request must have 1 to {OPS_LIMIT} operations, each with an operation code; got {count}")
    if type(op) is int and op in operations.TABLE:
        return operations.TABLE[op].kind
    if type(op) is bytes and set(op) <= operations.EVALUATIONS.keys():
        return "key"
    raise Malformed(f"operation {op!r} is unknown or cannot be combined with others; an old client needs an upgrade")


def check_routing(settings: ClusterSettings, request: ClientRequest) -> None:
    """Check that the shards exist, and that the keys belong to them."""
    # The first key shows whether the client hashes as nodes do. Checking all keys would cost more than the execution.
    count = settings.shards
    if max(request.distinct_shards) >= count or shard_of(request.keys[0], count) != request.shards[0]:
        raise Malformed(_INVALID_SHARD)


def check_tagged_keys(settings: ClusterSettings, request: ClientRequest) -> None:
    """Check the shards of all keys if any is in a one-shard namespace (SAFETY 59).

    A client that does not know such namespaces can take their keys from a dump or a scan. It hashes them wrongly, but
    all other keys correctly.
    """
    if any_tagged(request.keys) and shards_of(request.keys, settings.shards) != list(request.shards):
        raise Malformed(_INVALID_SHARD)


def check_all_shards(settings: ClusterSettings, request: ClientRequest) -> None:
    """Check that every key belongs to its shard, which `check_routing` assumes of a trusted client."""
    if shards_of(request.keys, settings.shards) != list(request.shards):
        raise Malformed("invalid shard: a key does not hash to it")


def check_shard_read(settings: ClusterSettings, request: ClientRequest, needed_operands: str) -> None:
    """Check a request that reads whole shards, whose keys are prefixes. `needed_operands` is a part of the error."""
    if request.operands is None:
        raise Malformed(f"missing operands: {needed_operands}")
    if max(request.shards) >= settings.shards:
        raise Malformed(_INVALID_SHARD)
    check_user_keys(request)
    check_key_lengths(settings, request)


def check_page_count(request: ClientRequest) -> None:
    """Check that a request asks for at most `PAGES_LIMIT` pages."""
    if len(request.shards) > PAGES_LIMIT:
        raise Malformed(f"a request may ask for at most {PAGES_LIMIT} pages, not {len(request.shards)}")


def check_user_keys(request: ClientRequest) -> None:
    """Check that no key is internal."""
    if any_special(request.keys) and any(map(is_internal, request.keys)):
        raise Malformed("invalid key: internal keys are reserved for the steps of transactions")


def check_key_lengths(settings: ClusterSettings, request: ClientRequest) -> bool:
    """Check that no key exceeds the maximum of any cluster. Return whether all are within this cluster's limit."""
    longest = _longest(request.keys, settings.key_limit_bytes)
    if longest > MAX_KEY_BYTES:
        raise Malformed(f"a key of {longest} bytes exceeds the maximum of {MAX_KEY_BYTES} bytes")
    return longest <= settings.key_limit_bytes


def check_values(op: int | bytes, values: Sequence[Any] | None) -> None:
    """Check that each operation that takes a value has one that may be stored."""
    codes = (op,) if isinstance(op, int) else op
    if operations.TAKES_VALUE.isdisjoint(codes):
        return
    types = types_in(values or ())
    if values is not None and types <= ALWAYS_STORABLE:
        return
    if values is None or list in types or dict in types:
        raise Malformed("invalid values: expected one bytes, str, number, bool or extension value for each key")
    if ExtType in types and any(map(is_header, values)):
        raise Malformed(FORGED_HEADER)
    if type(None) in types:
        rows = zip(repeat(op) if isinstance(op, int) else op, values, strict=False)
        if any(value is None and code in operations.TAKES_VALUE for code, value in rows):
            raise Malformed("an operation that requires a value has none")


def check_keys_and_sizes(settings: ClusterSettings, request: ClientRequest) -> frozenset[int]:
    """Check the keys, and return the positions of the writes that exceed a limit.

    Only those writes are refused; the rest of the request is executed. Values are measured only if the whole request is
    larger than the value limit. A read or delete of an oversized key simply finds nothing.
    """
    # This quick test passes only short keys that are neither internal nor in a namespace in braces.
    keys_fit = are_plain(request.keys, settings.key_limit_bytes, (PREFIX, TAGGED_BYTES))
    if not keys_fit:
        check_user_keys(request)
        check_tagged_keys(settings, request)
        keys_fit = check_key_lengths(settings, request)
    if keys_fit and len(request.arrival.frame) <= settings.value_limit_bytes:
        return frozenset()
    return frozenset(
        at
        for at, (key, value) in enumerate(zip(request.keys, request.values or repeat(None), strict=False))
        if request.op_at(at) in operations.STORING and is_too_large(settings, key, value)
    )


def is_too_large(settings: ClusterSettings, key: str | bytes, value: Any) -> bool:
    """Return whether the key or the value of a write exceeds this cluster's limit."""
    return operations.exceeds(key, settings.key_limit_bytes) or operations.exceeds(value, settings.value_limit_bytes)


def _longest(keys: Sequence[str | bytes], limit_bytes: int) -> int:
    """Return the longest key's size in bytes, or in characters if it fits even at four bytes per character."""
    longest = max(map(len, keys))
    if 4 * longest <= limit_bytes:
        return longest
    return max(len(key.encode() if isinstance(key, str) else key) for key in keys)


def limit_details(status: int, budgets: Budgets, key: Key | None = None) -> Sequence[int | str] | None:
    """Return what a reply includes when `status` reports that a write to `key` exceeds a limit, or else None."""
    if status == wire.NO_ROOM:
        return budgets.details(key)
    if status == wire.TOO_LARGE:
        settings = budgets.state.settings
        return [settings.key_limit_bytes, settings.value_limit_bytes]
    return None
