"""Validate a REQUEST before it is executed, so that a faulty client cannot harm other clients.

The checks make a few passes in C over the request's columns and avoid a Python loop over its operations.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from msgpack import ExtType

from zkv.core import operations
from zkv.core.keys import (
    TRANSACTION_ID_BYTES,
    any_special,
    internal_key,
    is_internal,
    is_tuple,
    mark_key,
    split_internal,
)
from zkv.core.node.serving.watch_history import SYSTEM
from zkv.core.node.storage.memory_limit import MemoryLimit
from zkv.core.protocol import wire
from zkv.core.protocol.collections import FORGED_HEADER, is_header
from zkv.core.protocol.wire import Malformed
from zkv.core.settings import MAX_KEY_BYTES, ClusterSettings
from zkv.core.shardmap import shard_of

OPS_LIMIT: Final = 16_384
"""Maximum number of operations in a request."""
PAGES_LIMIT: Final = 64
"""Maximum number of SCAN or SURVEY operations in a request."""
NONE: Final[frozenset[int]] = frozenset()


class Request(NamedTuple):
    """The columns of one request, except those that its `Reply` holds."""

    client: int
    routed_by: int
    """The version of the map from which the client chose this node."""
    batch: int
    watermark: int
    op: int | bytes
    """One operation code for the whole request, or one byte per operation."""
    indices: Sequence[int] | None
    """The index of each operation in its batch. None stands for 0 to n-1."""
    keys: Sequence[Any]
    values: Sequence[Any] | None
    """For `operations.PACKED`, `Admission` replaces each value with its `Step` or its operations."""
    operands: Sequence[int] | None
    """Depending on the operation: expected versions, cursors, watch tokens or scan modes."""
    expiries: list[int] | None = None
    """The expiry of each written entry in cluster time, with 0 for never. None if no entry expires."""
    early_ack: bool = False
    """Whether the reply is sent before the request's own writes are committed (SAFETY 27)."""
    too_large: frozenset[int] = NONE
    """The positions of the operations that exceed the cluster's size limits and are not executed."""

    @property
    def writes(self) -> bool:
        """Whether any operation may modify data."""
        return self.op in operations.WRITES if isinstance(self.op, int) else not operations.WRITES.isdisjoint(self.op)

    def index_at(self, position: int) -> int:
        """Return the index in the client's batch of the operation at `position` in this request."""
        return position if self.indices is None else self.indices[position]

    def op_at(self, position: int) -> int:
        """Return the code of the operation at `position`."""
        return self.op if isinstance(self.op, int) else self.op[position]


def check_request(settings: ClusterSettings, request: Request, shards: Sequence[int]) -> None:
    """Raise `Malformed` if the request is invalid."""
    if request.client == SYSTEM:
        raise Malformed(f"invalid client id: {SYSTEM} is reserved")
    count = len(shards)
    op, keys, values, operands = request.op, request.keys, request.values, request.operands
    if not 0 < count <= OPS_LIMIT or (type(op) is bytes and len(op) != count):
        raise Malformed(f"a request must have 1 to {OPS_LIMIT} operations, each with an operation code; got {count}")
    kinds = {op} if type(op) is int else set(op) if type(op) is bytes else {None}
    if not kinds <= (operations.EVALUATIONS if type(op) is bytes else operations.TABLE).keys():
        raise Malformed(f"operation {op!r} is unknown or cannot be combined with others")
    if op in (operations.SCAN, operations.SURVEY) and count > PAGES_LIMIT:
        raise Malformed(f"a request may ask for at most {PAGES_LIMIT} pages, not {count}")
    if op == operations.AWAIT and count > 1:
        raise Malformed(f"a request may wait for one key, not {count}")
    if op == operations.WATCH and len(set(shards)) != count:
        raise Malformed("invalid watch: a shard is listed more than once")
    if op in operations.SHARD_READS and operands is None:
        raise Malformed(
            "missing operands: a scan needs cursors, a watch needs tokens, and a multi-shard scan needs modes"
        )
    if op == operations.SCAN and not all(type(value) is int and 0 <= value < 2**63 for value in values or (None,)):
        raise Malformed("invalid scan id: expected an integer from 0 to 2**63 - 1")
    # The first key shows whether the client hashes as nodes do. Checking all keys would cost more than the execution.
    wrong_shard = op not in operations.SHARD_READS and shard_of(keys[0], settings.shards) != shards[0]
    if max(shards) >= settings.shards or wrong_shard:
        raise Malformed("invalid shard: it does not exist, or the first key does not hash to it")
    if op in operations.STEPS:
        if not all(
            is_internal(key)
            and key == internal_key(shard, split_internal(key)[1][:TRANSACTION_ID_BYTES])
            and key != mark_key(shard)
            for key, shard in zip(keys, shards, strict=True)
        ):
            raise Malformed(
                f"invalid step: expected an internal key of its shard, with an id of up to {TRANSACTION_ID_BYTES} bytes"
            )
    elif any_special(keys) and any(map(is_internal, keys)):
        raise Malformed("invalid key: internal keys are reserved for the steps of transactions")
    if op == operations.RANGE and not (
        all(map(is_tuple, keys)) and min(operands or (0,)) > 1 and set(map(type, values or (None,))) == {bytes}
    ):
        raise Malformed("invalid range: expected a tuple key, an upper bound and a positive limit")
    if not kinds.isdisjoint(operations.TAKES_VALUE):
        types = set(map(type, values or ()))
        if values is None or list in types or dict in types:
            raise Malformed("invalid values: expected one bytes, str, number, bool or extension value for each key")
        if ExtType in types and any(map(is_header, values)):
            raise Malformed(FORGED_HEADER)
        if type(None) in types and any(
            value is None and request.op_at(position) in operations.TAKES_VALUE for position, value in enumerate(values)
        ):
            raise Malformed("an operation that requires a value has none")


def find_too_large(settings: ClusterSettings, request: Request, frame_bytes: int) -> frozenset[int]:
    """Return the positions of the writes whose key or value exceeds this cluster's limits.

    Only those writes are refused; the rest of the request is executed. Values are measured only if the whole request is
    larger than the value limit. A read or delete of an oversized key simply finds nothing. Raises `Malformed` if a key
    exceeds the maximum that any cluster allows.
    """
    if request.op in operations.PACKED or request.op == operations.RANGE:
        return NONE  # their values are not stored as they are; see `is_too_large` for the writes within a step
    keys, values, key_limit, value_limit = (
        request.keys,
        request.values,
        settings.key_limit_bytes,
        settings.value_limit_bytes,
    )
    longest = _longest(keys, key_limit)
    if longest <= key_limit and (values is None or frame_bytes <= value_limit):
        return NONE
    if longest > MAX_KEY_BYTES:
        raise Malformed(f"a key of {longest} bytes exceeds the maximum of {MAX_KEY_BYTES} bytes")
    return frozenset(
        at
        for at, value in enumerate(values or ())
        if request.op_at(at) in operations.TAKES_VALUE - operations.SHARD_READS
        and is_too_large(settings, keys[at], value)
    )


def is_too_large(settings: ClusterSettings, key: str | bytes, value: Any) -> bool:
    """Return whether the key or the value of a write exceeds this cluster's limit."""
    return _size(key) > settings.key_limit_bytes or _size(value) > settings.value_limit_bytes


def _size(item: Any) -> int:
    """Return the size of a key or value in bytes, as the limits count it."""
    if isinstance(item, str):
        return len(item.encode())
    if isinstance(item, bytes):
        return len(item)
    return len(item.data) if isinstance(item, ExtType) else 0


def _longest(keys: Sequence[str | bytes], limit_bytes: int) -> int:
    """Return the longest key's size in bytes, or in characters if it fits even at four bytes per character."""
    longest = max(map(len, keys))
    return longest if 4 * longest <= limit_bytes else max(map(_size, keys))


def limit_details(status: int, memory: MemoryLimit) -> list[int] | None:
    """Return the numbers that a reply includes when `status` reports an exceeded limit, or None."""
    if status == wire.NO_ROOM:
        return memory.limit_details
    settings = memory.state.settings
    return [settings.key_limit_bytes, settings.value_limit_bytes] if status == wire.TOO_LARGE else None
