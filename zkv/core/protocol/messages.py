"""Define every message as a record: its fields, their encoding, and their validation on arrival.

docs/internals/protocol.md specifies the frames, and the messages that clients and operators use. The records here are
the specification of the other messages: `wire` numbers their kinds, the safety rules say when each is sent, and the
module that sends it defines how often it is repeated. Unless its decorator says otherwise, a body is an array of the
record's fields.

`packed` encodes the body of a message, and `read` decodes it from a frame. Decoding checks the range of every number,
but the receiver must check that a shard, member or epoch exists.

The shard map has its own encoding (`ShardMap.to_wire`, `Delta.to_wire`), because its parts are also stored in files.

ADMIN carries an operator's command, and may be repeated. *arguments* and *result* are maps, but *result* is an
error text if *ok* is false. After the result `{planning: true}`, send the command again. The manager's STATUS is
the object that `zkv status --json` prints, and a node's has its counters and latency histograms.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from operator import itemgetter
from typing import Annotated, Any, Final, NamedTuple, TypeVar

from zkv.core.keys import TRANSACTION_ID_BYTES
from zkv.core.protocol import wire
from zkv.core.protocol.codegen import (
    Counts,
    FieldCodec,
    Flag,
    Items,
    Keys,
    Number,
    Numbers,
    Octets,
    Real,
    RecordCodec,
    Table,
    Text,
    Texts,
    U8s,
    U16s,
    U64s,
    array_of,
    as_array,
    as_map,
    as_nil,
    as_single_field,
    nested,
    number_up_to,
    open_ended,
    with_optional_last,
)
from zkv.core.protocol.wire import Malformed

M = TypeVar("M", bound=tuple[Any, ...])
Record = type[tuple[Any, ...]]
KIND_OF: Final[dict[Record, int]] = {}
"""The frame kind of each record."""


class _Codecs(dict[Record, RecordCodec]):
    """Compiles the codec of a record on first use.

    Compiling all of them takes 25 ms, an eighth of the startup time of `zkv-client`, which needs only a few.
    """

    def __init__(self) -> None:
        super().__init__()
        self.factories: dict[Record, Callable[[Any], RecordCodec]] = {}

    def __missing__(self, record: Record) -> RecordCodec:
        form = self[record] = self.factories[record](record)
        return form


CODECS: Final = _Codecs()
"""The codec of each record type."""


def _body(kind: int, make: Callable[[Any], RecordCodec] = as_array) -> Callable[[type[M]], type[M]]:
    """Return a decorator that registers a record as the body of frames of `kind`."""

    def enter(record: type[M]) -> type[M]:
        KIND_OF[record], CODECS.factories[record] = kind, make
        return record

    return enter


def packed(message: tuple[Any, ...]) -> bytes:
    """Return the encoded body of a message."""
    return wire.pack(CODECS[type(message)].encode(message))


def encode(message: tuple[Any, ...], cluster: int, sender: int, target: int, map_version: int) -> bytes:
    """Return a message as a complete frame."""
    return wire.encode_header(KIND_OF[type(message)], cluster, sender, target, map_version) + packed(message)


def read(record: type[M], frame: bytes) -> M:
    """Return the message in a frame, which must be of the record's kind. Raises one of `wire.UNPARSABLE`."""
    message: M = CODECS[record].decode(wire.decode_body(frame))
    return message


MAX_COUNT: Final = 2**50
"""Highest count or measurement, chosen so that the sum over all members fits into 64 bits."""
_Count = Annotated[int, number_up_to(MAX_COUNT)]
_Id = Annotated[int, number_up_to(2**63 - 1)]
"""An identifier. It has 63 bits because some stores hold it as a signed integer."""
_ShortText = Annotated[str, FieldCodec(test="type({0}) is str and len({0}) <= 64")]
"""A short string that the manager keeps for each member."""
_TransactionId = Annotated[bytes, FieldCodec(test=f"type({{0}}) is bytes and len({{0}}) <= {TRANSACTION_ID_BYTES}")]


# --- any link ---------------------------------------------------------------------------------------------------------


@_body(wire.REFUSED)
class Refused(NamedTuple):
    """Reports that a whole message was refused."""

    request: Number
    """Number of the refused REQUEST, or 0 for other messages."""
    code: Number
    text: Text


@_body(wire.FRAGMENT)
class Fragment(NamedTuple):
    """One fragment of a large frame."""

    number: Number
    index: Number  # type: ignore[assignment]  # (a tuple has methods of these names)
    count: Number  # type: ignore[assignment]
    data: Octets


@_body(wire.FRAGMENT_ACK)
class FragmentAck(NamedTuple):
    """Acknowledges the first `received` fragments of transfer `number`."""

    number: Number
    received: Number


# --- the map ----------------------------------------------------------------------------------------------------------


@_body(wire.BEACON, with_optional_last)
class Beacon(NamedTuple):
    """The manager's heartbeat."""

    manager_boot: Number
    users: Number | None = None
    """The digest of the table of users, once that has been changed."""


@_body(wire.REST)
class Rest(NamedTuple):
    """The manager's heartbeat in idle mode."""

    manager_boot: Number
    duration_ms: Annotated[float, FieldCodec(read=partial(wire.real, maximum=MAX_COUNT))]


@_body(wire.LEADER_PULL, as_nil)
class LeaderPull(NamedTuple):
    """Asks a manager whether it is the leader."""


@_body(wire.LEADER)
class Leader(NamedTuple):
    """The reply to LEADER_PULL. A standby also sends it in reply to other requests."""

    leads: Flag
    managers: Texts = ()
    store_error: Text = ""
    """Why the manager cannot reach its state store, or ""."""


@_body(wire.VERSION_PULL, as_nil)
class VersionPull(NamedTuple):
    """Asks a standby manager for its version."""


@_body(wire.VERSION, as_single_field)
class Version(NamedTuple):
    """The version of zkv that a standby manager runs."""

    version: _ShortText


@_body(wire.MAP_PULL, as_single_field)
class MapPull(NamedTuple):
    """Requests the changes since the map version in the header."""

    waits: Flag | None = None
    """Whether a node that has no newer map should defer its reply until it has one."""


@_body(wire.RELAY)
class Relay(NamedTuple):
    """Tells a node of a large cluster which member to request maps from. `boot` 0 means the manager itself."""

    boot: _Id = 0
    endpoint: Text = ""


# --- clients ----------------------------------------------------------------------------------------------------------


@_body(wire.HELLO, as_single_field)
class Hello(NamedTuple):
    """The handshake, also used as a ping. A node replies with its clock, and the manager with WELCOME."""

    sent: Any
    """An opaque value that the reply echoes."""


def released_watermark(sent: object) -> int | None:
    """Return the watermark in the body of a HELLO that is a release, or else None. Raises `Malformed`."""
    if type(sent) is list and len(sent) == 2 and sent[0] == wire.RELEASE_HELLO:
        return wire.number(sent[1], 2**63 - 1)
    return None


@_body(wire.HELLO_ACK)
class HelloAck(NamedTuple):
    """A node's reply to HELLO."""

    echo: Any
    node_ms: Real
    name: Text


def _without_nils(record: Record) -> RecordCodec:
    """Return the codec of `DirectPort`, whose last two fields are absent without a secret."""
    fields_of, record_of = open_ended(record, appended=2)
    return RecordCodec(lambda message: [field for field in fields_of(message) if field is not None], record_of)


@_body(wire.DIRECT_PORT, _without_nils)
class DirectPort(NamedTuple):
    """A node's reply to a HELLO that asks for its direct listener, if it has one."""

    port: Annotated[int, number_up_to(65535)]
    certificate: Octets | None = None
    """The listener's certificate in DER format, if it encrypts."""
    token: Octets | None = None
    """What the peer must send first on the encrypted connection (SAFETY 38)."""


class Echo(NamedTuple):
    """The boot clocks of a node and of the manager in one exchange (SAFETY 28)."""

    sent_ms: Real
    """When the node sent its request."""
    manager_ms: Real
    """When the manager replied."""


@_body(wire.WELCOME, with_optional_last)
class Welcome(NamedTuple):
    """The manager's reply to HELLO and JOIN."""

    settings: Table
    heartbeat_endpoint: Text
    map_endpoint: Text
    manager_boot: Number
    cluster_ms: _Count
    """Cluster time, or 0 if the manager does not know it or sends this WELCOME without a request."""
    echo: Annotated[Echo, nested(Echo)] | None = None
    """Present only if the request had a `sent_ms`."""


@_body(wire.REQUEST)
class Request(NamedTuple):
    """One attempt of a batch of operations, sent to one node."""

    request: _Id
    attempt: _Id
    batch: _Id
    watermark: _Id
    deadline_ms: Annotated[float, FieldCodec(test="type({0}) in (int, float) and {0} == {0}")]
    """The deadline, on the clock of the receiving node."""
    op: int | bytes
    """The operation code for all keys, or one byte for each key if the operations differ."""
    indices: U16s | None
    shards: U16s
    keys: Keys
    values: Items | None
    ack: Annotated[int, number_up_to(wire.WATCH_IDLE_POLL)]
    """When a write is acknowledged, or how long a WATCH waits: see `wire.ACK_DEFAULT` and the values after it."""
    operands: U64s | None
    ttls: U64s | None


@_body(wire.REPLY)
class Reply(NamedTuple):
    """The reply to a REQUEST."""

    request: Number
    attempt: Number
    node_ms: Real
    statuses: U8s | None
    """The status of each operation, or None if all are OK."""
    versions: U64s
    """The version for each operation; for the status BUSY, the retry delay in milliseconds."""
    values: Items | None


# Most batches have one write and take the fast path (`node.fast_path`). The following functions are faster special
# cases of `packed` and `read` for them.


def read_single_write(frame: bytes) -> tuple[int, int, WritesPart] | None:
    """Return (sequence number, commit point, part) if a BATCH consists of one `WritesPart`, or else None.

    Raises one of `wire.UNPARSABLE`.
    """
    seq, committed = wire.STREAM.unpack_from(frame, wire.HEADER.size)
    parts = wire.decode_body(frame, wire.HEADER.size + wire.STREAM.size)
    if len(parts) != 1 or parts[0][0] != _NUMBER_OF[WritesPart]:
        return None
    return seq, committed, CODECS[WritesPart].decode(parts[0][1:])


def pack_plain_ack(received: int) -> bytes:
    """Return the body of an ACK that reports no gap and no refusals."""
    return wire.pack((received, False, ()))


class Page(NamedTuple):
    """The result of a SCAN, a SURVEY or a RANGE, in `Reply.values`."""

    keys: Sequence[str | bytes] | None = None
    versions: bytes | None = None
    """A packed column, like `expiries`, because some callers only forward it."""
    values: Sequence[Any] | None = None
    expiries: bytes | None = None
    next: Any = None
    """The cursor of the next page; in a multi-shard scan, the shards that were skipped."""
    count: int | None = None  # type: ignore[assignment]
    """The number of keys in count mode; for a dump, the mark of the snapshot (SAFETY 49)."""


class WatchEvents(NamedTuple):
    """The result of a WATCH, in `Reply.values`."""

    versions: bytes
    kinds: bytes
    keys: Sequence[str | bytes]
    values: Sequence[Any]
    expiries: bytes


# --- node and manager -------------------------------------------------------------------------------------------------


class CopyReport(NamedTuple):
    """A complete copy of a shard on a node that is not one of its in-sync replicas (SAFETY 67)."""

    shard: Number
    position: Number
    epoch: Number
    changed: Number
    """The epoch and the map version of the shard's last entry under which the copy received writes."""
    holder: Number
    """The replica of that entry whose writes the copy has."""
    since_ms: _Count
    """The cluster time at which a running node learned that it was out of sync, or 0."""
    is_restored: Flag
    is_incomplete: Flag
    """Whether the copy comes from a WAL that has gaps."""


@_body(wire.JOIN, as_map)
class Join(NamedTuple):
    """A node's request to become or remain a member. It is sent as a map, so the field names must not change.

    It is repeated until the node is in the map, and again after the manager has restarted or fallen silent. The manager
    replies with WELCOME and MAP, or with REFUSED. The node takes its settings from the first WELCOME.
    """

    name: Text
    endpoint: Text
    zone: Text = ""
    weight: Real = 1.0
    bound: Flag = False
    """Whether the process itself bound the port of `endpoint`; see `Member.owns_port`."""
    stack: _Id = 0
    """Identity of the node's network stack; see `Member.stack`."""
    member: Flag = False
    """Whether the node has already seen itself listed in a map of this cluster."""
    lives: Flag = False
    """Whether the node is reporting that it is alive, although the map lists it as dead."""
    settings: Table | None = None
    disk: Flag | None = None
    """Whether the node has a data directory."""
    formers: Numbers | None = None
    """Boot ids of earlier members whose data the node recovered from its disk (SAFETY 35)."""
    shards: U64s | None = None
    """The shards that it recovered."""
    positions: U64s | None = None
    """Its position in each of these shards."""
    reading: Real | None = None
    """If set, the node is not joining yet: it is still replaying its WAL, and this is the fraction done."""
    host: Text | None = None
    version: _ShortText | None = None
    """The version of zkv that the node runs; None means 0.1."""
    features: Texts | None = None
    """The features that the node supports (`zkv.core.features`)."""
    restored: Flag | None = None
    """Whether the recovered data is known to come from a backup."""
    sent_ms: Real | None = None
    """The node's boot clock, for the WELCOME to echo."""
    stale: Annotated[Sequence[CopyReport], array_of(CopyReport)] | None = None
    """The copies that an operator can adopt. Since release 0.5, a JOIN with `formers` always has this field."""
    disk_version: Number | None = None
    """The version of the last map in the WAL, or in the backup, that the recovered data comes from."""
    disk_nodes: Number | None = None
    """The number of members that were up in that map."""


NEARLY_FULL: Final = 0.7
"""A node sends a `MemoryReport` while data that it cannot spill uses this fraction of its memory limit."""
REPORTED_SHARDS: Final = 10
REPORTED_KEY_CHARS: Final = 100


def _read_reported_counts(item: Any) -> list[int]:
    if len(counts := wire.unpack_u64(item)) > REPORTED_SHARDS:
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
    key_bytes: _Count = 0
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

    fingerprint: _Count
    """`ClusterSettings.live_fingerprint`."""
    own_limit_bytes: _Count | None
    """The memory limit with which the node was started, which replaces the cluster's."""


class TimeBound(NamedTuple):
    """Tells a manager that does not know cluster time how late it can be at most (SAFETY 28)."""

    manager_boot: Number
    manager_ms: Real
    """The time in an `Echo` of that manager."""
    cluster_ms: _Count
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


@_body(wire.HELLO, partial(open_ended, appended=9, omitted=4))
class Announcement(NamedTuple):
    """The body of the HELLO that a member sends to its manager about once a second. A manager of zkv 0.1 ignores it.

    From the WELCOME that answers it, the node takes the enabled features and the settings that `--amend` can change.
    """

    version: _ShortText
    features: Texts
    disk_error: _ShortText
    """The problem with the node's disk: "full", "failed" or "rewriting", or "" if there is none."""
    enabled: Texts
    """The features that a manager of this cluster has told the node are enabled."""
    memory: Annotated[MemoryReport, nested(MemoryReport)] | None = None
    settings: Annotated[SettingsReport, nested(SettingsReport)] | None = None
    users: Number | None = None
    """The digest of the node's table of users."""
    sent_ms: Real | None = None
    """The node's boot clock, for the WELCOME to echo. Releases before 0.4 send neither this nor `time_bound`."""
    time_bound: Annotated[TimeBound, nested(TimeBound)] | None = None
    stalls: Annotated[StallReport, nested(StallReport)] | None = None
    """None if the node has no stall, or runs a release before 0.4."""
    policies: Number | None = None
    """The digest of the node's table of policies, or None if the cluster has never had a policy."""
    outliers: Annotated[OutlierReport, nested(OutlierReport)] | None = None
    """None if the node has no outlier, or the feature `ONE_SHARD` is not enabled."""
    is_dumped: Flag | None = None
    """True if a running dump needs the node to remain the primary of its shards (SAFETY 49)."""


@_body(wire.USERS, as_single_field)
class Users(NamedTuple):
    """The sender's table of users, which the receiver merges into its own (SAFETY 57)."""

    table: Octets


@_body(wire.POLICIES, as_single_field)
class Policies(NamedTuple):
    """The sender's table of policies, which the receiver merges into its own (SAFETY 60)."""

    table: Octets


def _read_counts(item: Any) -> list[int]:
    if max(counts := list(wire.unpack_u64(item)), default=0) > MAX_COUNT:
        raise Malformed("a count is too high")
    return counts


_CountColumn = Annotated[Sequence[int], FieldCodec(wire.pack_u64, _read_counts, is_column=True)]


@_body(wire.QUOTA_REPORT)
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


@_body(wire.ALLOWANCES)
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


@_body(wire.TALLY_PULL)
class TallyPull(NamedTuple):
    """A primary's question to another about a namespace that has a quota (SAFETY 60)."""

    namespace: Text
    number: Number
    enough_bytes: Number
    """The receiver need not look for more evictable keys than this."""


@_body(wire.TALLY)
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


DURABILITIES: Final = ("none", "process", "disk")
"""Names of the durability levels, indexed by `Load.durability`."""


@_body(wire.HEARTBEAT)
class Load(NamedTuple):
    """A node's load report, sent as its heartbeat. Counters start at zero when the process starts."""

    keys: _Count = 0
    """Number of entries, including tombstones, over all shards and roles."""
    bytes: _Count = 0
    """Memory used by these entries, including overhead."""
    operations: _Count = 0
    """Counter of client operations executed."""
    busy_permille: _Count = 0
    """Share of about the last second that the process spent working rather than waiting."""
    rss_bytes: _Count = 0
    """Resident memory of the process, or 0 if unknown."""
    free_bytes: _Count = 0
    """Available memory of the machine, or 0 if unknown."""
    fill_keys: _Count = 0
    """Counter of entries sent to learners."""
    fill_bytes: _Count = 0
    """Counter of bytes in the frames that carried them."""
    fill_left_keys: _Count = 0
    """Number of entries that remain to be sent to learners."""
    expiring_keys: _Count = 0
    """Number of entries that have an expiry."""
    expired: _Count = 0
    """Counter of expired entries that were reclaimed."""
    evicted: _Count = 0
    """Counter of evicted entries."""
    refused: _Count = 0
    """Counter of writes refused for lack of memory."""
    lag_us: _Count = 0
    """Delay between the expiry of an entry and its reclamation: p99 over the last seconds, in microseconds."""
    limit_bytes: _Count = 0
    """The limit on `bytes`, or 0 for none."""
    cluster_ms: _Count = 0
    """The node's cluster time, or 0 if not yet known. A restarted manager takes the largest that it receives."""
    durability: _Count = 0
    """What acknowledged writes survive: 0 for nothing, 1 for a crash of all processes, 2 for a power failure."""
    log_bytes: _Count = 0
    """Size of the WAL on disk."""
    away_bytes: _Count = 0
    """Size of the values that are only on disk."""
    loose_bytes: _Count = 0
    """The part of `bytes` that can be spilled, because it is also on disk."""
    fetched: _Count = 0
    """Counter of values read from disk."""
    secrets: _Count = 0
    """Fingerprint of the secrets in use, or 0 if there are none."""
    rejected: Counts | None = None
    """Counters of rejected frames and connections, by kind."""


@_body(wire.REST, as_nil)
class Awake(NamedTuple):
    """A node's reply to REST if clients are using the node."""


class _Epochs(NamedTuple):
    """A list of shards with the epoch of each."""

    shards: U64s
    epochs: U64s


@_body(wire.ACTIVE)
class Active(_Epochs):
    """Reports that the sender has activated these shards."""

    __slots__ = ()


@_body(wire.ACTIVE_ACK)
class ActiveAck(_Epochs):
    """The manager's reply to ACTIVE."""

    __slots__ = ()


@_body(wire.RENEW)
class Renew(NamedTuple):
    """A primary's request for new epochs, because its counter is nearly exhausted."""

    counter: Number


@_body(wire.FILLED)
class Filled(NamedTuple):
    """A primary's report that the backfill of these shards to a learner is complete."""

    learner: Number
    shards: U64s
    epochs: U64s


@_body(wire.FILLED_ACK)
class FilledAck(Filled):
    """The manager's reply to FILLED."""

    __slots__ = ()


@_body(wire.ADMIN)
class Admin(NamedTuple):
    """An operator's request."""

    verb: Text
    arguments: Table


@_body(wire.ADMIN_REPLY)
class AdminReply(NamedTuple):
    """The result of an ADMIN request, or the reason why it failed."""

    ok: Flag
    result: Any


@_body(wire.ACCUSE)
class Accuse(NamedTuple):
    """A peer report or client report: these members do not reply to the sender.

    A node sends it with each heartbeat while peers have not answered for `dead_ms`.
    """

    boots: Numbers


@_body(wire.DEAD, as_single_field)
class Dead(NamedTuple):
    """Reports that the sender has seen these processes exit. Only the process that reaped them may send it."""

    boots: Numbers


@_body(wire.DEAD_ACK, as_single_field)
class DeadAck(Dead):
    """Confirms that the manager has stored a DEAD report."""

    __slots__ = ()


REPORTED_KEYS: Final = 30
"""Length of the lists of hot and of large keys in a node's STATUS."""


@_body(wire.STATUS_PULL, as_single_field)
class StatusPull(NamedTuple):
    """Requests the status of the cluster from the manager, or the detailed statistics of a node."""

    census_age_ms: Number | None = None
    """If set, a node adds the field `top`, and starts a census unless its last is younger. zkv 0.2 ignores this."""


@_body(wire.STATUS, as_single_field)
class Status(NamedTuple):
    """The reply to STATUS_PULL."""

    report: Table


# --- node and node ----------------------------------------------------------------------------------------------------


class NoOpResult(NamedTuple):
    """The recorded result of an operation that changed nothing."""

    index: Number  # type: ignore[assignment]
    status: Number
    version: Number
    shard: Number
    result: Any = None


class Row(NamedTuple):
    """One entry of an uncommitted tail, with the identity of the write that made it (SAFETY 16, 24)."""

    version: Number
    key: Annotated[str | bytes, FieldCodec(test="isinstance({0}, str | bytes)")]
    value: Any
    client: Number
    batch: Number
    place: Number
    """Index of the operation in its batch."""
    result: Any = None
    """The result of the write, in addition to its version."""
    expires_ms: Number = 0
    no_op_results: Annotated[Sequence[NoOpResult], array_of(NoOpResult)] = ()
    """In the first row of a batch, the results of its operations on this shard that changed nothing."""


Rows = Annotated[Sequence[Row], array_of(Row)]


class WritesPart(NamedTuple):
    """Outcomes of one client batch for one replica group, as columns of equal length.

    For expiry and eviction, `client` is 0 and `batch` is the kind of the watch event.
    """

    client: Number
    batch: Number
    watermark: Number
    indices: U16s | None
    """Index of each operation in the client's batch; None means 0…n-1."""
    shards: U16s
    versions: U64s
    keys: Keys
    values: Items
    """The new values; an item that is None is a delete."""
    results: Items | None = None
    """The result of each write in addition to its version, or None if no write has one."""
    expiries: U64s | None = None
    """The expiry of each entry in cluster time (0 for none), or None if no entry expires."""

    def pick(self, chosen: Sequence[int]) -> WritesPart:
        """Return the rows at the indices `chosen`, which must not be empty."""
        columns = (None if column is None else _picked(column, chosen) for column in self[4:])
        return WritesPart(*self[:3], chosen if self.indices is None else _picked(self.indices, chosen), *columns)  # type: ignore[arg-type]


class SuffixesPart(NamedTuple):
    """A `WritesPart` in which some values are only the suffix that an append has added (SAFETY 41).

    It needs the feature `append-suffix`.
    """

    client: Number
    batch: Number
    watermark: Number
    indices: U16s | None
    shards: U16s
    versions: U64s
    keys: Keys
    values: Items
    results: Items | None
    expiries: U64s | None
    bases: U64s
    """For each row, the version of the entry that its value extends, or 0 if the value is whole."""

    def pick(self, chosen: Sequence[int]) -> SuffixesPart:
        """Return the rows at the indices `chosen`, which must not be empty."""
        return SuffixesPart(*WritesPart(*self[:-1]).pick(chosen), _picked(self.bases, chosen))


def _picked(column: Sequence[Any], chosen: Sequence[int]) -> Sequence[Any]:
    return itemgetter(*chosen)(column) if len(chosen) > 1 else (column[chosen[0]],)


class MissingRows(NamedTuple):
    """The tail entries of a shard that one of its new in-sync replicas lacks."""

    shard: Number
    epoch: Number
    rows: Rows


class AdoptPart(NamedTuple):
    """The entries that the receiver lacks, sent during a takeover."""

    missing: Annotated[Sequence[MissingRows], array_of(MissingRows)]


class ActivePart(NamedTuple):
    """Activated shards. Everything up to these positions is committed (SAFETY 17)."""

    shards: U64s
    epochs: U64s
    positions: U64s


class DropPart(NamedTuple):
    """Tombstones that the receiver must drop."""

    shards: U16s
    versions: U64s
    keys: Keys


class BackfillPart(NamedTuple):
    """A chunk of a shard's entries, sent to a learner. A chunk without entries says that the shard is complete."""

    shard: Number
    epoch: Number
    keys: Keys
    versions: U64s
    values: Items
    expiries: U64s


class BatchRecord(NamedTuple):
    """The recorded outcome of a client's batch, for deduplicating retries."""

    batch: Number
    indices: U64s
    shards: U64s
    versions: U64s
    results: Any
    """The results of the writes; None if there are none, and False if they were discarded."""
    no_op_results: Annotated[Sequence[NoOpResult], array_of(NoOpResult)]


class Session(NamedTuple):
    """The session of one client."""

    client: Number
    watermark: Number
    records: Annotated[Sequence[BatchRecord], array_of(BatchRecord)]


class SessionsPart(NamedTuple):
    """The sessions of the primary's clients, for shards that are being backfilled."""

    shards: U64s
    epochs: U64s
    clients: Annotated[Sequence[Session], array_of(Session)]


class HistoryPart(NamedTuple):
    """The watch history of shards that are being backfilled, above each shard's floor."""

    shards: U64s
    epochs: U64s
    floors: U64s
    event_shards: U64s
    """The shard of each event."""
    versions: U64s
    kinds: U8s
    keys: Keys
    values: Items
    expiries: U64s


class NoOpResultsPart(NamedTuple):
    """Results of operations that changed nothing and were followed by a write to the same key in the same batch.

    They are replicated so that a retry gets the same results. If executed again, the operations would see the later
    write. A part without rows passes on a client's release (SAFETY 24).
    """

    client: Number
    batch: Number
    watermark: Number
    indices: U16s
    shards: U16s
    statuses: U8s
    versions: U64s
    results: Items

    def pick(self, chosen: Sequence[int]) -> NoOpResultsPart:
        """Return the rows at the indices `chosen`, which must not be empty."""
        return NoOpResultsPart(*self[:3], *(_picked(column, chosen) for column in self[3:]))  # type: ignore[arg-type]


Part = (
    WritesPart
    | SuffixesPart
    | AdoptPart
    | ActivePart
    | DropPart
    | BackfillPart
    | SessionsPart
    | HistoryPart
    | NoOpResultsPart
)
PARTS: Final = (WritesPart, AdoptPart, ActivePart, DropPart, BackfillPart, SessionsPart, HistoryPart, NoOpResultsPart)
"""The part types of the first release, indexed by their number."""
PART_TYPES: Final[dict[int, type[Part]]] = {**dict(enumerate(PARTS)), 15: SuffixesPart}
"""The number that precedes a part on the wire and in the WAL -> its type. Other WAL records use 8 to 14."""
_EVENT_COLUMNS: Final = ("event_shards", "versions", "kinds", "keys", "values", "expiries")
_NUMBER_OF: Final = {part: number for number, part in PART_TYPES.items()}
CODECS.factories.update(dict.fromkeys(PART_TYPES.values(), as_array))
CODECS.factories[HistoryPart] = partial(as_array, own_length=_EVENT_COLUMNS)


def packed_parts(parts: Iterable[Part]) -> bytes:
    """Return the body of a BATCH: an array of parts, each an array of its number and its fields.

    A primary sends it to a backup, after the frame's header and `wire.STREAM`. Sequence numbers start at 1.
    """
    return wire.pack([[_NUMBER_OF[type(part)], *CODECS[type(part)].encode(part)] for part in parts])


def read_parts(frame: bytes) -> list[Part]:
    """Return the parts of a BATCH. Raises one of `wire.UNPARSABLE`."""
    parts = []
    for number, *fields in wire.decode_body(frame, wire.HEADER.size + wire.STREAM.size):
        if type(number) is not int or number not in PART_TYPES:
            raise Malformed(f"unknown batch part {number}")
        parts.append(CODECS[PART_TYPES[number]].decode(fields))
    return parts


class Refusal(NamedTuple):
    """Reports that a backup refuses a shard's entries from `batch` onward, because it knows `epoch`."""

    shard: Number
    batch: Number
    epoch: Annotated[int, number_up_to(wire.MAX_EPOCH)]


@_body(wire.ACK)
class Ack(NamedTuple):
    """A backup's cumulative acknowledgement of batches."""

    received: Number
    gap: Flag
    """Whether a batch has arrived out of order, which means that an earlier one must be resent at once."""
    refusals: Annotated[Sequence[Refusal], array_of(Refusal)]


@_body(wire.LEASE)
class Lease(NamedTuple):
    """A primary's request for a lease, sent every `lease_ms` / 5. It also carries the commit point."""

    token: Number
    committed: Number


@_body(wire.CACHE_LEASE)
class CacheLease(Lease):
    """A LEASE from a primary whose keys clients may cache. Its successor must wait for their leases (SAFETY 65)."""

    __slots__ = ()


class _Token(NamedTuple):
    """A token that matches a reply to its request."""

    token: Number


@_body(wire.GRANT, with_optional_last)
class Grant(NamedTuple):
    """A backup's grant of a lease."""

    token: Number
    synced: Number
    """Sequence number of the batch that ended the requester's last backfill to this node, or 0 until it is synced."""
    spare_bytes: Number | None = None
    """The requester's part of this node's room for optional data, if that is limited. It needs `quota-tallies`."""


@_body(wire.TAIL_PULL)
class TailPull(_Epochs):
    """A new primary's request for the tails of its shards."""

    __slots__ = ()


class Tail(NamedTuple):
    """A replica's tail of one shard."""

    shard: Number
    epoch: Number
    position: Number
    rows: Rows


@_body(wire.TAILS, as_single_field)
class Tails(NamedTuple):
    """The reply to TAIL_PULL, for the shards in which both nodes know the same epoch."""

    tails: Annotated[Sequence[Tail], array_of(Tail)]


@_body(wire.FENCE)
class Fence(_Epochs):
    """A new primary's request to confirm that the receiver knows these epochs."""

    __slots__ = ()


@_body(wire.FENCED)
class Fenced(_Epochs):
    """Confirms that the sender knows these epochs and no longer serves under older ones."""

    __slots__ = ()


@_body(wire.READ_LEASE)
class ReadLease(_Token):
    """A backup's request for a read lease."""

    __slots__ = ()


@_body(wire.READ_GRANT)
class ReadGrant(NamedTuple):
    """A primary's grant of a read lease for these shards."""

    token: Number
    duration_ms: Real
    shards: U64s
    epochs: U64s


@_body(wire.READ_RECALL)
class ReadRecall(_Token):
    """A primary's request that a backup give up its read leases."""

    __slots__ = ()


@_body(wire.READ_RETURN)
class ReadReturn(_Token):
    """Confirms that the backup has given up its read leases."""

    __slots__ = ()


@_body(wire.OFFER)
class Offer(NamedTuple):
    """Digests of the values that a learner kept from before a restart, which the backfill under `epoch` can reuse.

    A digest is the XXH3-64 of a value's MessagePack, with its version as the seed. The primary may send `[digest]` in
    place of the value.
    """

    shard: Number
    epoch: Number
    digests: U64s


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


@_body(wire.RESOLVE)
class Resolve(NamedTuple):
    """A question or a fact about a transaction, between its home and a participant."""

    verb: Annotated[int, number_up_to(KEEP)]
    transaction: _TransactionId
    home: Number
    participant: Number

    @property
    def shard(self) -> int:
        """The shard for whose primary the message is meant."""
        return self.participant if self.verb in (APPLY, DISCARD) else self.home
