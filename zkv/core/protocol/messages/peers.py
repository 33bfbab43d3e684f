"""The messages between nodes outside their streams: leases, takeovers, offers and the outcomes of transactions."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Annotated, Final, NamedTuple

from zkv.core.keys import TRANSACTION_ID_BYTES
from zkv.core.protocol import wire
from zkv.core.protocol.codegen import (
    FieldCodec,
    Flag,
    Number,
    Numbers,
    Real,
    U64s,
    array_of,
    as_single_field,
    number_up_to,
    with_optional_fields,
    with_optional_last,
)
from zkv.core.protocol.messages.batches import Rows
from zkv.core.protocol.messages.encoding import Count, Epochs, body_of

_TransactionId = Annotated[bytes, FieldCodec(test=f"type({{0}}) is bytes and len({{0}}) <= {TRANSACTION_ID_BYTES}")]


@body_of(wire.LEASE, with_optional_last)
class Lease(NamedTuple):
    """A primary's request for a lease, sent every `lease_ms` / 5. It also carries the commit point."""

    token: Number
    committed: Number
    cluster_ms: Count | None = None
    """The sender's cluster time, or 0 if it has none. It needs `shared-time`."""


@body_of(wire.CACHE_LEASE, with_optional_last)
class CacheLease(Lease):
    """A LEASE from a primary whose keys clients may cache. Its successor must wait for their leases (SAFETY 65)."""

    __slots__ = ()


class _Token(NamedTuple):
    """A token that matches a reply to its request."""

    token: Number


@body_of(wire.GRANT, partial(with_optional_fields, count=3))
class Grant(NamedTuple):
    """A backup's grant of a lease."""

    token: Number
    synced: Number
    """Sequence number of the batch that ended the requester's last backfill to this node, or 0 until it is synced."""
    spare_bytes: Number | None = None
    """The requester's part of this node's room for optional data, if that is limited. It needs `quota-tallies`."""
    backfill_bytes: Number | None = None
    """What the requester may send in backfills until the next grant, if the disk limits that. It needs `disk-room`."""
    cluster_ms: Count | None = None
    """The sender's cluster time, or 0 if it has none. It needs `shared-time`."""


@body_of(wire.TAIL_PULL)
class TailPull(Epochs):
    """A new primary's request for the tails of its shards."""

    __slots__ = ()


class Tail(NamedTuple):
    """A replica's tail of one shard."""

    shard: Number
    epoch: Number
    position: Number
    rows: Rows


@body_of(wire.TAILS, as_single_field)
class Tails(NamedTuple):
    """The reply to TAIL_PULL, for the shards in which both nodes know the same epoch."""

    tails: Annotated[Sequence[Tail], array_of(Tail)]


@body_of(wire.FENCE)
class Fence(Epochs):
    """A new primary's request to confirm that the receiver knows these epochs."""

    __slots__ = ()


@body_of(wire.FENCED)
class Fenced(Epochs):
    """Confirms that the sender knows these epochs and no longer serves under older ones."""

    __slots__ = ()


@body_of(wire.READ_LEASE)
class ReadLease(_Token):
    """A backup's request for a read lease."""

    __slots__ = ()


@body_of(wire.READ_GRANT)
class ReadGrant(NamedTuple):
    """A primary's grant of a read lease for these shards."""

    token: Number
    duration_ms: Real
    shards: U64s
    epochs: U64s


@body_of(wire.READ_RECALL)
class ReadRecall(_Token):
    """A primary's request that a backup give up its read leases."""

    __slots__ = ()


@body_of(wire.READ_RETURN)
class ReadReturn(_Token):
    """Confirms that the backup has given up its read leases."""

    __slots__ = ()


@body_of(wire.DIGEST_PULL)
class DigestPull(NamedTuple):
    """Asks a learner for the digests of the entries that it has kept of these shards."""

    token: Number
    start: Number
    """The number of digests of the first shard that the primary already has."""
    shards: U64s
    epochs: U64s


class DigestPage(NamedTuple):
    """Consecutive digests of one shard.

    A digest is the XXH3-64 of the MessagePack of `[key, entry]`, or 0 for a missing or deleted key. If the value packs
    into 256 bytes, `entry` is bytes: the version (u64), the expiry (u64) and the packed value. Otherwise it is an array
    of the version, the expiry, the length of the packed value, and the lower 32 bits of its XXH3-64.
    """

    shard: Number
    digests: U64s
    is_last: Flag


@body_of(wire.DIGESTS)
class Digests(NamedTuple):
    """The answer to a DIGEST_PULL, for as many of its shards as fit. Only the last page may leave its shard open."""

    token: Number
    pages: Annotated[Sequence[DigestPage], array_of(DigestPage)]


# The verbs of RESOLVE
QUERY: Final = 0
"""To the home: what is the outcome?"""
APPLY: Final = 1
"""To a participant: the transaction is committed."""
DISCARD: Final = 2
"""To a participant: the transaction has no record."""
FINISHED: Final = 3
"""To the home: the participant has no intent."""
KEEP: Final = 4
"""To the home: a step of the transaction waits for room, so its client has not left it."""


@body_of(wire.RESOLVE, with_optional_last)
class Resolve(NamedTuple):
    """A question or a fact about a transaction, between its home and a participant."""

    verb: Annotated[int, number_up_to(KEEP)]
    transaction: _TransactionId
    home: Number
    participant: Number
    others: Numbers | None = None
    """Further participants, for each of which the same message is meant."""

    @property
    def shard(self) -> int:
        """The shard for whose primary the message is meant."""
        return self.participant if self.verb in (APPLY, DISCARD) else self.home
