"""Checks a REQUEST before it is executed, so that a faulty client cannot harm others.

The checks cost a few passes in C over the request's columns, not a step for each operation.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from msgpack import ExtType

from zkv.core import operations
from zkv.core.node.serving.watch_history import SYSTEM
from zkv.core.protocol.wire import Malformed
from zkv.core.settings import MAX_KEY_BYTES, ClusterSettings
from zkv.core.shardmap import shard_of

OPS_LIMIT: Final = 16_384
"""Maximum operations in a request."""
PAGES_LIMIT: Final = 64
"""Maximum SCANs or SURVEYs in a request."""
TTL_LIMIT_MS: Final = 2**42
NONE: Final[frozenset[int]] = frozenset()


class Request(NamedTuple):
    """The columns of one request, without those that are in its `Reply`."""

    client: int
    routed_by: int
    """Version of the map that the client chose this node by."""
    batch: int
    watermark: int
    op: int | bytes
    """One code for all, or bytes with one for each operation."""
    indices: Sequence[int] | None
    """Place of each operation in its batch; None: 0…n-1."""
    keys: Sequence[Any]
    values: Sequence[Any] | None
    operands: Sequence[int] | None
    """Versions for conditions, cursors, tokens, or survey modes."""
    expiries: list[int] | None = None
    """When each written entry expires, in cluster time, 0: never; None: none of them does."""
    early_ack: bool = False
    """Whether the reply leaves before the request's own writes are committed (SAFETY 27)."""
    too_large: frozenset[int] = NONE
    """Positions of operations that exceed the cluster's limits and are not executed."""

    @property
    def writes(self) -> bool:
        """Whether some operation may change something."""
        return self.op in operations.WRITES if isinstance(self.op, int) else not operations.WRITES.isdisjoint(self.op)

    def index_at(self, position: int) -> int:
        """Place of an operation in its batch."""
        return position if self.indices is None else self.indices[position]

    def op_at(self, position: int) -> int:
        """The operation at a position."""
        return self.op if isinstance(self.op, int) else self.op[position]


def check_request(settings: ClusterSettings, request: Request, shards: Sequence[int]) -> None:
    """Raise `Malformed` for a request that could harm others."""
    if request.client == SYSTEM:
        raise Malformed("a client has an identity")
    count = len(shards)
    op, keys, values, operands = request.op, request.keys, request.values, request.operands
    if not 0 < count <= OPS_LIMIT or (type(op) is bytes and len(op) != count):
        raise Malformed(f"a request has 1 to {OPS_LIMIT} operations")
    kinds = {op} if type(op) is int else set(op) if type(op) is bytes else {None}
    if not kinds <= (operations.EVALUATIONS if type(op) is bytes else operations.TABLE).keys():
        raise Malformed(f"operation {op!r} is unknown, or does not go with others")
    if op in (operations.SCAN, operations.SURVEY) and count > PAGES_LIMIT:
        raise Malformed(f"at most {PAGES_LIMIT} pages are made for one request")
    if op == operations.WATCH and len(set(shards)) != count:
        raise Malformed("a watch asks for each shard once")
    if op in operations.SHARD_READS and operands is None:
        raise Malformed("a scan has cursors, a watch versions to begin with, and a survey says what it is to bring")
    if op == operations.SCAN and not all(type(value) is int and 0 <= value < 2**63 for value in values or (None,)):
        raise Malformed("a scan names its walk by a number")
    # The first key shows whether the client hashes as nodes do. To check all would cost more than executing them.
    wrong_shard = op not in operations.SHARD_READS and shard_of(keys[0], settings.shards) != shards[0]
    if max(shards) >= settings.shards or wrong_shard:
        raise Malformed("the first key does not belong to the shard named for it")
    if not kinds.isdisjoint(operations.TAKES_VALUE):
        types = set(map(type, values or ()))
        if values is None or list in types or dict in types:
            raise Malformed("values are bytes, str, numbers, bool or extension types, one for each key")
        if type(None) in types and any(
            value is None and request.op_at(position) in operations.TAKES_VALUE for position, value in enumerate(values)
        ):
            raise Malformed("an operation lacks its value")


def find_too_large(settings: ClusterSettings, request: Request, frame_bytes: int) -> frozenset[int]:
    """Return the positions of writes whose key or value exceeds this cluster's limits. Only these are refused, not the
    rest of the request.

    Values are measured only if the whole request is longer than one value may be. A read or delete of a key that is too
    long finds nothing. Raises `Malformed` if a key exceeds the limit of all clusters.
    """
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
        raise Malformed(f"a key is longer than {MAX_KEY_BYTES} bytes")
    return frozenset(
        at
        for at, value in enumerate(values or ())
        if request.op_at(at) in operations.TAKES_VALUE - operations.SHARD_READS
        and (_size(keys[at]) > key_limit or _size(value) > value_limit)
    )


def _size(item: Any) -> int:
    """Bytes of a key or a value, as limits count them."""
    if isinstance(item, str):
        return len(item.encode())
    if isinstance(item, bytes):
        return len(item)
    return len(item.data) if isinstance(item, ExtType) else 0


def _longest(keys: Sequence[str | bytes], limit_bytes: int) -> int:
    """Bytes of the longest key, or its characters if the key certainly fits: each has at most four bytes."""
    longest = max(map(len, keys))
    return longest if 4 * longest <= limit_bytes else max(map(_size, keys))
