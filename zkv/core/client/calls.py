"""Calls of the client API: operations that are submitted together, with their results and failures.

A large call gets batches of its own. Operations of small calls share batches with those of other calls (`batches`).
Each operation finishes independently, with a result or a failure.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from operator import attrgetter, itemgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from zkv.core.protocol import wire

if TYPE_CHECKING:
    from zkv.core.client.batches import Batch


class Failure(NamedTuple):
    """The reason why an operation has no result."""

    kind: str
    """One of the constants below."""
    text: str
    unknown: bool
    """Whether the operation may nevertheless have been executed (SAFETY 25)."""
    shard: int | None = None
    endpoint: str = ""
    """Endpoint of the shard's primary."""
    tries: int = 0


UNREACHABLE: Final = "manager unreachable"
ABSENT: Final = "manager absent"
"""It is certain that no manager is available at the endpoint."""
NOT_FORMED: Final = "not formed"
UNAVAILABLE: Final = "shard unavailable"
TIMED_OUT: Final = "timed out"
REFUSED: Final = "refused"
DENIED: Final = "denied"
"""The secret is missing or wrong, or does not permit the operation."""
UNSUPPORTED: Final = "unsupported"
"""The cluster lacks a feature, or does not speak this client's protocol."""
OUT_OF_DESCRIPTORS: Final = "helpless"
"""This process cannot open any more connections."""
GONE: Final = "gone"
"""The whole cluster is gone; another cluster may have replaced it."""


class OpResult(NamedTuple):
    """The result of one operation."""

    status: int
    """`wire.OK` or one of `wire.FAILED`."""
    version: int
    value: Any
    """What the operation returns in addition to the version (the value read, a sum, the previous value), or None."""
    source: int
    """Boot id of the node that replied."""


class Call:
    """Operations on `keys`: either the same operation for all keys, or one for each key.

    In the second case, operations on the same key take effect in order. The call is `done` when every operation has a
    result or a failure.
    """

    __slots__ = (
        "ack",
        "batches",
        "count",
        "deadline_ms",
        "failures",
        "keys",
        "op",
        "operands",
        "pending",
        "results",
        "shards",
        "started_ms",
        "ttls",
        "user",
        "values",
        "waiter",
    )

    def __init__(
        self,
        op: int | bytes,
        keys: Sequence[Any],
        values: Sequence[Any] | None,
        started_ms: float,
        deadline_ms: float,
        ack: int = wire.ACK_DEFAULT,
        operands: Sequence[int] | None = None,
        ttls: Sequence[int] | None = None,
        shards: Sequence[int] | None = None,
    ) -> None:
        self.op = op
        """One operation for all keys, or one for each."""
        self.keys = keys
        self.values = values
        """The values as encoded for the wire, or None if the operations take none."""
        self.operands = operands
        """Expected versions or cursors, or None if there are none."""
        self.ttls = ttls
        """Times to live in milliseconds (0 for no expiry), or None if no operation has one."""
        self.shards = shards
        """The shards of operations that read whole shards, or None if the keys determine the shards."""
        self.started_ms = started_ms
        self.deadline_ms = deadline_ms
        self.ack = ack
        """When writes are acknowledged: one of `wire.ACK_…`."""
        self.count = len(keys)
        self.pending = 1
        """Number of unfinished parts: the call itself until it is routed, then its own batches and its operations in
        shared batches.
        """
        self.batches: list[Batch] = []
        """The batches that contain operations of this call."""
        self.results: dict[int, OpResult] = {}
        """Results by position, for operations in shared batches."""
        self.failures: dict[int, Failure] = {}
        """Failures by position."""
        self.waiter: Any = None
        """For the runtime: the object that waits for this call."""
        self.user: Any = None
        """For the runtime: the client that made the call, if several clients share a core."""

    @property
    def done(self) -> bool:
        """Whether every operation has finished."""
        return not self.pending

    @property
    def failure(self) -> Failure | None:
        """The failure of the first failed operation, or None.

        Its outcome is `unknown` if that of any failure is, or if other operations of the call wrote something.
        """
        if not self.failures:
            return None
        unknown = any(failure.unknown for failure in self.failures.values())
        if len(self.failures) < self.count:
            unknown |= any(batch.number for batch in self.batches)
        return self.failures[min(self.failures)]._replace(unknown=unknown)

    @property
    def can_resubmit(self) -> bool:
        """Whether the cluster is gone and no operation can have been executed, so the call can go to another
        cluster.
        """
        return len(self.failures) >= self.count and all(
            failure.kind == GONE and not failure.unknown for failure in self.failures.values()
        )

    def columns(self) -> tuple[Sequence[int], Sequence[Any], Sequence[int], Sequence[int]]:
        """Return the versions, values, statuses and replying nodes, in the order of the operations.

        Failed operations have zeros and None.
        """
        if len(self.batches) == 1 and not self.results:
            batch = self.batches[0]
            if batch.call is self and len(batch.positions) == self.count:
                return batch.versions, batch.values, batch.statuses, batch.sources
        own = [batch for batch in self.batches if batch.call is self]
        if own and sum(len(batch.positions) for batch in own) == self.count:
            return _in_order(own)
        versions, statuses, sources = [0] * self.count, [0] * self.count, [0] * self.count
        values: list[Any] = [None] * self.count
        for batch in own:
            columns = (batch.positions, batch.versions, batch.values, batch.statuses, batch.sources)
            for position, *result in zip(*columns, strict=True):
                versions[position], values[position], statuses[position], sources[position] = result
        for position, (status, version, value, source) in self.results.items():
            versions[position], values[position], statuses[position], sources[position] = version, value, status, source
        return versions, values, statuses, sources

    def single_result(self) -> OpResult:
        """Return the result of a call that has one operation and did not fail."""
        if self.results:
            return self.results[0]
        versions, values, statuses, sources = self.columns()
        return OpResult(statuses[0], versions[0], values[0], sources[0])


def _in_order(batches: Sequence[Batch]) -> tuple[Sequence[Any], Sequence[Any], Sequence[Any], Sequence[Any]]:
    """Return the result columns, in call order, of batches that together hold all operations of a call.

    The loops run in C, because every operation of a large call passes through here.
    """
    positions = list(chain.from_iterable(batch.positions for batch in batches))
    in_order = itemgetter(*sorted(range(len(positions)), key=positions.__getitem__))  # fast: each batch is sorted

    def column(name: str) -> Any:
        return in_order(list(chain.from_iterable(map(attrgetter(name), batches))))

    return column("versions"), column("values"), column("statuses"), column("sources")
