"""The messages in which a node regularly tells the manager about its load and its condition."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Annotated, Any, Final, NamedTuple

from zkv.core.protocol import wire
from zkv.core.protocol.codegen import Counts, FieldCodec, Flag, Number, Real, Texts, U64s, nested, open_ended
from zkv.core.protocol.messages.encoding import MAX_COUNT, Count, ShortText, body_of
from zkv.core.protocol.wire import Malformed

NEARLY_FULL: Final = 0.7
"""A node sends a `MemoryReport` while data that it cannot spill uses this fraction of its memory limit."""
REPORTED_SHARDS: Final = 10
REPORTED_KEY_CHARS: Final = 100


def _read_reported_counts(item: Any) -> list[int]:
    counts = wire.unpack_u64(item)
    if len(counts) > REPORTED_SHARDS:
        raise Malformed(f"a report has more than {REPORTED_SHARDS} rows")
    return [wire.number(count, MAX_COUNT) for count in counts]


_ReportedCounts = Annotated[Sequence[int], FieldCodec(wire.pack_u64, _read_reported_counts, is_column=True)]
"""Packed, because the arrays of a HELLO may be nested only two deep."""


class MemoryReport(NamedTuple):
    """The largest shards and the largest key that a nearly full node has found among its copies."""

    shards: _ReportedCounts = ()
    shard_bytes: _ReportedCounts = ()
    key: Annotated[str, FieldCodec(test=f"type({{0}}) is str and len({{0}}) <= {REPORTED_KEY_CHARS}")] = ""
    """The key as text for display."""
    key_bytes: Count = 0
    """The memory of the key, including the members of its collection, or 0 if no key was found."""


_Outliers = Annotated[Sequence[int], FieldCodec(wire.pack_u64, _read_reported_counts)]


class OutlierReport(NamedTuple):
    """The shards of a node that are much larger or much busier than its others (see `outlier_survey`)."""

    large: _Outliers = ()
    sizes: _Outliers = ()
    """The estimated memory of each shard in `large`, in bytes."""
    busy: _Outliers = ()
    rates: _Outliers = ()
    """The operations per second of each shard in `busy`, of which the node is the primary."""


class SettingsReport(NamedTuple):
    """The settings that a node uses."""

    fingerprint: Count
    """`ClusterSettings.live_fingerprint`."""
    own_limit_bytes: Count | None
    """The memory limit with which the node was started, which replaces the cluster's."""


class TimeBound(NamedTuple):
    """Tells a manager that does not know cluster time how late it can be at most (SAFETY 28)."""

    manager_boot: Number
    manager_ms: Real
    """The time in an `Echo` of that manager."""
    cluster_ms: Count
    """The node's cluster time when that echo arrived."""


REPORTED_STALLS: Final = 8


def _read_causes(item: Any) -> list[str]:
    causes = wire.text(item).split(",", REPORTED_STALLS - 1)
    if not all(cause.isascii() and cause.isidentifier() and len(cause) <= 32 for cause in causes):
        raise Malformed(f"a stall report must have 1 to {REPORTED_STALLS} causes, each of which is one word")
    return causes


class StallReport(NamedTuple):
    """The stalls of a node, with a column for each field of `zkv.core.stalls.Stall`."""

    causes: Annotated[Sequence[str], FieldCodec(",".join, _read_causes, is_column=True)]
    peers: U64s
    shards: _ReportedCounts
    durations_ms: _ReportedCounts


HEARTBEAT_PORT: Final = "heartbeat"
MAP_PORT: Final = "map"
SIDE_PORTS: Final = (HEARTBEAT_PORT, MAP_PORT)
"""The names of the ports that the manager has besides its main one."""


@body_of(wire.HELLO, partial(open_ended, appended=11))
class Announcement(NamedTuple):
    """The body of the HELLO that a member sends to its manager about once a second.

    From the WELCOME that answers it, the node takes the cluster version and the settings that `--amend` can change.
    """

    version: ShortText
    features: Texts
    """This field and `enabled` are unused. They keep the places of the later fields."""
    disk_error: ShortText
    """The problem with the node's disk: "full", "failed" or "rewriting", or "" if there is none."""
    enabled: Texts
    memory: Annotated[MemoryReport, nested(MemoryReport)] | None = None
    settings: Annotated[SettingsReport, nested(SettingsReport)] | None = None
    users: Number | None = None
    """The digest of the node's table of users."""
    sent_ms: Real | None = None
    """The node's boot clock, for the WELCOME to echo."""
    time_bound: Annotated[TimeBound, nested(TimeBound)] | None = None
    stalls: Annotated[StallReport, nested(StallReport)] | None = None
    """None if the node has no stall."""
    policies: Number | None = None
    """The digest of the node's table of policies, or None if the cluster has never had a policy."""
    outliers: Annotated[OutlierReport, nested(OutlierReport)] | None = None
    """None if the node has no outlier."""
    is_dumped: Flag | None = None
    """True if a running dump needs the node to remain the primary of its shards (SAFETY 49)."""
    unconnected: Texts | None = None
    """The `SIDE_PORTS` to which the node has no connection, if there are any (SAFETY 31)."""
    cluster_version: Number | None = None
    """The highest cluster version that a manager has told the node."""


DURABILITIES: Final = ("none", "process", "disk")
"""Names of the durability levels, indexed by `Load.durability`."""


@body_of(wire.HEARTBEAT)
class Load(NamedTuple):
    """A node's load report, sent as its heartbeat. Counters start at zero when the process starts."""

    keys: Count = 0
    """Number of entries, including tombstones, over all shards and roles."""
    bytes: Count = 0
    """Memory used by these entries, including overhead."""
    operations: Count = 0
    """Counter of client operations executed."""
    busy_permille: Count = 0
    """Share of about the last second that the process spent working rather than waiting."""
    rss_bytes: Count = 0
    """Resident memory of the process, or 0 if unknown."""
    free_bytes: Count = 0
    """Available memory of the machine, or 0 if unknown."""
    fill_keys: Count = 0
    """Counter of entries sent to learners."""
    fill_bytes: Count = 0
    """Counter of bytes in the frames that carried them."""
    fill_left_keys: Count = 0
    """Number of entries that remain to be sent to learners."""
    expiring_keys: Count = 0
    """Number of entries that have an expiry."""
    expired: Count = 0
    """Counter of expired entries that were reclaimed."""
    evicted: Count = 0
    """Counter of evicted entries."""
    refused: Count = 0
    """Counter of writes refused for lack of memory."""
    lag_us: Count = 0
    """Delay between the expiry of an entry and its reclamation: p99 over the last seconds, in microseconds."""
    limit_bytes: Count = 0
    """The limit on `bytes`, or 0 for none."""
    cluster_ms: Count = 0
    """The node's cluster time, or 0 if not yet known. A restarted manager takes the largest that it receives."""
    durability: Count = 0
    """What acknowledged writes survive: 0 for nothing, 1 for a crash of all processes, 2 for a power failure."""
    log_bytes: Count = 0
    """Size of the WAL on disk."""
    away_bytes: Count = 0
    """Size of the values that are only on disk."""
    loose_bytes: Count = 0
    """The part of `bytes` that can be spilled, because it is also on disk."""
    fetched: Count = 0
    """Counter of values read from disk."""
    secrets: Count = 0
    """Fingerprint of the secrets in use, or 0 if there are none."""
    rejected: Counts | None = None
    """Counters of rejected frames and connections, by kind."""
