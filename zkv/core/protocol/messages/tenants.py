"""The messages that distribute users and policies, and that divide quotas among the primaries."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, NamedTuple

from zkv.core.protocol import wire
from zkv.core.protocol.codegen import (
    FieldCodec,
    Number,
    Octets,
    Text,
    U8s,
    U16s,
    U64s,
    as_single_field,
    with_optional_last,
)
from zkv.core.protocol.messages.encoding import MAX_COUNT, body_of
from zkv.core.protocol.wire import Malformed


@body_of(wire.USERS, as_single_field)
class Users(NamedTuple):
    """The sender's table of users, which the receiver merges into its own (SAFETY 57)."""

    table: Octets


@body_of(wire.POLICIES, as_single_field)
class Policies(NamedTuple):
    """The sender's table of policies, which the receiver merges into its own (SAFETY 60)."""

    table: Octets


def _read_counts(item: Any) -> list[int]:
    counts = list(wire.unpack_u64(item))
    if max(counts, default=0) > MAX_COUNT:
        raise Malformed("a count is too high")
    return counts


_CountColumn = Annotated[Sequence[int], FieldCodec(wire.pack_u64, _read_counts, is_column=True)]


@body_of(wire.QUOTA_REPORT)
class QuotaReport(NamedTuple):
    """A primary's use of each namespace that has a policy, in the order of their names (SAFETY 60).

    There is a column for each field of `zkv.core.quotas.Usage`.
    """

    digest: Number
    """The digest of the sender's table of policies."""
    number: Number
    """It rises with each report of a node."""
    applied: Number
    """The number of the last ALLOWANCES that the node has received from this manager."""
    counted: U8s
    keys: _CountColumn
    used_bytes: _CountColumn
    allowed_bytes: _CountColumn
    needed_bytes: _CountColumn
    refused: _CountColumn


@body_of(wire.ALLOWANCES)
class Allowances(NamedTuple):
    """The changed allowances of one primary (SAFETY 60)."""

    digest: Number
    """The digest of the manager's table of policies."""
    number: Number
    """It rises with each such message of a manager."""
    report: Number
    """The number of the primary's last QUOTA_REPORT that the manager has seen."""
    places: U16s
    """The row of each namespace in that report."""
    allowed_bytes: _CountColumn
    others_bytes: U64s
    shrinks: U8s
    """Whether the allowance is meant to be less than what the primary holds."""


@body_of(wire.TALLY_PULL, with_optional_last)
class TallyPull(NamedTuple):
    """A primary's question to another about a namespace that has a quota (SAFETY 60)."""

    namespace: Text
    number: Number
    enough_bytes: Number
    """The receiver need not look for more evictable keys than this."""
    spare_bytes: Number | None = None
    """If set, the receiver gives up its unused allowance beyond this."""


@body_of(wire.TALLY, with_optional_last)
class Tally(NamedTuple):
    """The answer to the TALLY_PULL with this number, for the shards whose primary the sender is."""

    namespace: Text
    number: Number
    stored_bytes: Number
    reserved_bytes: Number
    postponed_bytes: Number
    """The growth of the open transactions that have reserved no room."""
    wanted_bytes: Number
    """The growth of a waiting write for which keys may be evicted."""
    evictable_bytes: Number
    held_bytes: Number | None = None
    """The most that the sender may still come to hold. It answers `spare_bytes`."""
