"""Calls of the API, as the core keeps them: operations that are submitted together, and their answers.

A large call gets batches of its own. Operations of small calls share batches with those of others (`batches`). Each
operation ends by itself, with an answer or with a failure.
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
    """Why an operation has no answer."""

    kind: str
    """One of the constants below."""
    text: str
    unknown: bool
    """Whether it may have been done all the same (SAFETY 25)."""
    shard: int | None = None
    endpoint: str = ""
    """Endpoint of the shard's primary."""
    tries: int = 0


UNREACHABLE: Final = "manager unreachable"
ABSENT: Final = "manager absent"
"""It is certain that no manager is available there."""
NOT_FORMED: Final = "not formed"
UNAVAILABLE: Final = "shard unavailable"
TIMED_OUT: Final = "timed out"
REFUSED: Final = "refused"
DENIED: Final = "denied"
"""The secret is missing, wrong, or does not allow this."""
UNSUPPORTED: Final = "unsupported"
"""The cluster lacks a feature, or does not speak this client's protocol."""
OUT_OF_DESCRIPTORS: Final = "helpless"
"""This process can open no more connections."""
GONE: Final = "gone"
"""The whole cluster is gone; there may be another in its place."""


class OpResult(NamedTuple):
    """The answer to one operation."""

    status: int
    """`wire.OK` or one of `wire.FAILED`."""
    version: int
    value: Any
    """What it returns besides the version: the value read, a counter, a former value; None if there is nothing."""
    source: int
    """Boot id of the node that answered."""


class Call:
    """Operations on `keys`: the same for all, or one for each. In the second case those on one key take effect in their
    order.

    The call is `done` when every operation has its answer or its failure.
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
        """As they are sent; None if the operations take none."""
        self.operands = operands
        """Versions that conditions compare with, cursors; None if there are none."""
        self.ttls = ttls
        """Milliseconds to live, 0: for ever; None if no operation has any."""
        self.shards = shards
        """Those of operations on whole shards; None: the keys decide."""
        self.started_ms = started_ms
        self.deadline_ms = deadline_ms
        self.ack = ack
        """When writes are acknowledged: one of `wire.ACK_…`."""
        self.count = len(keys)
        self.pending = 1
        """Number of missing parts: the call itself until it is routed, then its own batches, and its operations in
        shared batches."""
        self.batches: list[Batch] = []
        """Batches that have operations of this call."""
        self.results: dict[int, OpResult] = {}
        """Place -> answer, for operations in shared batches."""
        self.failures: dict[int, Failure] = {}
        """Place -> failure."""
        self.waiter: Any = None
        """For the host: what waits for this call."""
        self.user: Any = None
        """For the host: whose call it is, where clients share a core."""

    @property
    def done(self) -> bool:
        """Whether every operation has ended."""
        return not self.pending

    @property
    def failure(self) -> Failure | None:
        """The first operation's failure; None if none failed. It is `unknown` if any of them is, or if other operations
        of the call wrote something."""
        if not self.failures:
            return None
        unknown = any(failure.unknown for failure in self.failures.values())
        if len(self.failures) < self.count:
            unknown |= any(batch.number for batch in self.batches)
        return self.failures[min(self.failures)]._replace(unknown=unknown)

    @property
    def can_resubmit(self) -> bool:
        """Whether the cluster is gone and nothing of the call can have been done, so that another cluster may be
        asked."""
        return len(self.failures) >= self.count and all(
            failure.kind == GONE and not failure.unknown for failure in self.failures.values()
        )

    def columns(self) -> tuple[Sequence[int], Sequence[Any], Sequence[int], Sequence[int]]:
        """(versions, values, statuses, boot ids of the nodes that answered) in the order of the operations; zeros and
        None where one failed."""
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
        """The answer of a call of one operation that did not fail."""
        if self.results:
            return self.results[0]
        versions, values, statuses, sources = self.columns()
        return OpResult(statuses[0], versions[0], values[0], sources[0])


def _in_order(batches: Sequence[Batch]) -> tuple[Sequence[Any], Sequence[Any], Sequence[Any], Sequence[Any]]:
    """The columns of batches that hold all operations of a call, in the order of the call. The loops run in C, since
    all operations of large calls pass here."""
    positions = list(chain.from_iterable(batch.positions for batch in batches))
    in_order = itemgetter(*sorted(range(len(positions)), key=positions.__getitem__))  # quick: they ascend in each batch

    def column(name: str) -> Any:
        return in_order(list(chain.from_iterable(map(attrgetter(name), batches))))

    return column("versions"), column("values"), column("statuses"), column("sources")
