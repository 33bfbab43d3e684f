"""Defines every message as a record: its fields, how they are packed, and how they are checked on arrival.

The records have the order of docs/PROTOCOL.md, which explains them; a test compares the two. `packed` makes the body of
a message, and `read` takes it from a frame. Every number is checked for its range here, but not whether the shard,
member or epoch exists: that is for the receiver.

The shard map packs itself (`ShardMap.to_wire`, `Delta.to_wire`), because its parts are kept in files, too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from operator import itemgetter
from typing import Annotated, Any, Final, NamedTuple, TypeVar

from zkv.core.operations import GET
from zkv.core.protocol import wire
from zkv.core.protocol.codegen import (
    Codec,
    Counts,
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
    number_up_to,
    open_ended,
)
from zkv.core.protocol.wire import Malformed

M = TypeVar("M", bound=tuple[Any, ...])
Record = type[tuple[Any, ...]]
KIND_OF: Final[dict[Record, int]] = {}
"""Record -> the kind of frame in whose body it travels."""


class _Codecs(dict[Record, RecordCodec]):
    """Record -> its functions, made when they are first needed. To make all takes 25 ms, an eighth of the start of
    `zkv-client`, which needs few."""

    def __init__(self) -> None:
        super().__init__()
        self.factories: dict[Record, Callable[[Any], RecordCodec]] = {}

    def __missing__(self, record: Record) -> RecordCodec:
        form = self[record] = self.factories[record](record)
        return form


CODECS: Final = _Codecs()
"""The functions of each record. The key is the record's type."""


def _body(kind: int, make: Callable[[Any], RecordCodec] = as_array) -> Callable[[type[M]], type[M]]:
    """Register a record as the body of frames of this kind."""

    def enter(record: type[M]) -> type[M]:
        KIND_OF[record], CODECS.factories[record] = kind, make
        return record

    return enter


def packed(message: tuple[Any, ...]) -> bytes:
    """The body of a message."""
    return wire.pack(CODECS[type(message)].encode(message))


def encode(message: tuple[Any, ...], cluster: int, sender: int, target: int, map_version: int) -> bytes:
    """A message as a whole frame."""
    return wire.encode_header(KIND_OF[type(message)], cluster, sender, target, map_version) + packed(message)


def read(record: type[M], frame: bytes) -> M:
    """Return the message in a frame, which must be of the record's kind. Raises one of `wire.UNPARSABLE`."""
    message: M = CODECS[record].decode(wire.decode_body(frame))
    return message


MAX_COUNT: Final = 2**50
"""Highest count or measurement. The sum over all members still fits 64 bits."""
_Count = Annotated[int, number_up_to(MAX_COUNT)]
_Id = Annotated[int, number_up_to(2**63 - 1)]
"""An identifier. Some places store it as a signed number."""
_ShortText = Annotated[str, Codec(test="type({0}) is str and len({0}) <= 64")]
"""A short text that the manager keeps for each member."""


# --- any link (section 3) -------------------------------------------------------------------------------------------


@_body(wire.REFUSED)
class Refused(NamedTuple):
    """A whole message was refused."""

    request: Number
    """Number of the REQUEST; 0 for other messages."""
    code: Number
    text: Text


@_body(wire.FRAGMENT)
class Fragment(NamedTuple):
    """A piece of a long frame."""

    number: Number
    index: Number  # type: ignore[assignment]  # (a tuple has methods of these names)
    count: Number  # type: ignore[assignment]
    data: Octets


@_body(wire.FRAGMENT_ACK)
class FragmentAck(NamedTuple):
    """The first `received` pieces have come."""

    number: Number
    received: Number


# --- the map (section 7) --------------------------------------------------------------------------------------------


@_body(wire.BEACON)
class Beacon(NamedTuple):
    """The manager is running."""

    manager_boot: Number


@_body(wire.REST)
class Rest(NamedTuple):
    """The manager is running, and the cluster is idle."""

    manager_boot: Number
    duration_ms: Annotated[float, Codec(read=partial(wire.real, most=MAX_COUNT))]


@_body(wire.LEADER_PULL, as_nil)
class LeaderPull(NamedTuple):
    """Asks a manager whether it leads."""


@_body(wire.LEADER)
class Leader(NamedTuple):
    """The answer, and all that a standby says."""

    leads: Flag
    managers: Texts = ()
    store_error: Text = ""
    """Why its register does not answer."""


@_body(wire.VERSION_PULL, as_nil)
class VersionPull(NamedTuple):
    """Asks a standby manager for its version."""


@_body(wire.VERSION, as_single_field)
class Version(NamedTuple):
    """The version of zkv that a standby manager runs."""

    version: _ShortText


@_body(wire.MAP_PULL, as_single_field)
class MapPull(NamedTuple):
    """Asks for the changes since the map in the header."""

    waits: Flag | None = None
    """Whether a node that has no news yet is to answer once it has."""


@_body(wire.RELAY)
class Relay(NamedTuple):
    """Whom a node of a large cluster asks for maps, instead of the manager. `boot` 0: nobody."""

    boot: _Id = 0
    endpoint: Text = ""


# --- clients (section 8) --------------------------------------------------------------------------------------------


@_body(wire.HELLO, as_single_field)
class Hello(NamedTuple):
    """Asks for the receiver's clock."""

    sent: Any
    """The answer repeats it."""


@_body(wire.HELLO_ACK)
class HelloAck(NamedTuple):
    """A node's answer to HELLO."""

    echo: Any
    node_ms: Real
    name: Text


@_body(wire.WELCOME)
class Welcome(NamedTuple):
    """The manager's answer to HELLO and JOIN."""

    settings: Table
    heartbeat_endpoint: Text
    map_endpoint: Text
    manager_boot: Number
    cluster_ms: _Count


@_body(wire.REQUEST)
class Request(NamedTuple):
    """Operations for one node."""

    request: _Id
    attempt: _Id
    batch: _Id
    watermark: _Id
    deadline_ms: Annotated[float, Codec(test="type({0}) in (int, float) and {0} == {0}")]
    op: int | bytes
    indices: U16s | None
    shards: U16s
    keys: Keys
    values: Items | None
    ack: Annotated[int, number_up_to(wire.WATCH_IDLE_POLL)]
    operands: U64s | None
    ttls: U64s | None


@_body(wire.REPLY)
class Reply(NamedTuple):
    """The answer to a REQUEST."""

    request: Number
    attempt: Number
    node_ms: Real
    statuses: U8s | None
    versions: U64s
    """Of an operation that is BUSY: after how many milliseconds to try again."""
    values: Items | None


# Most requests have one operation, and most of these go alone (`client.alone`, `node.alone`). These functions do for
# them what `packed` and `read` do for all, in a part of the time.


def pack_single_request(
    request: int,
    batch: int,
    watermark: int,
    deadline_ms: int,
    op: int,
    shard: int,
    keys: Sequence[Any],
    values: Sequence[Any] | None,
    ack: int,
    operands: Sequence[int] | None,
    ttls: Sequence[int] | None,
) -> bytes:
    """The body of a REQUEST, the first try of a single operation."""
    if operands is not None:
        operands = wire.ONE_U64.pack(*operands)
    if ttls is not None:
        ttls = wire.ONE_U64.pack(*ttls)
    shards = wire.ONE_U16.pack(shard)
    return wire.pack((request, 1, batch, watermark, deadline_ms, op, None, shards, keys, values, ack, operands, ttls))


def read_single_reply(frame: bytes) -> tuple[int, int, int, int, int, Any] | None:
    """What a REPLY says to a single operation: cluster, sender, map version, request, version, value. None if it is not
    simply done, or `frame` is no such reply."""
    try:
        magic, protocol, kind, cluster, sender, _, map_version = wire.HEADER.unpack_from(frame)
        if kind != wire.REPLY or protocol != wire.PROTOCOL or magic != wire.MAGIC:
            return None
        request, _, _, statuses, versions, values = wire.decode_body(frame)
        if statuses is not None:
            return None
        (version,), (value,) = wire.ONE_U64.unpack(versions), values or (None,)
    except wire.UNPARSABLE:
        return None
    return cluster, sender, map_version, request, version, value


_KEYS: Final = Request._fields.index("keys")


def has_single_key(body: Any) -> bool:
    """Whether the body of a REQUEST has a single operation. Raises one of `wire.UNPARSABLE`."""
    return len(body[_KEYS]) == 1


def read_single_get(body: Any) -> tuple[int, int, float, int, Any] | None:
    """What the body of a REQUEST of a single get says: request, attempt, deadline, shard and key. None for any other.
    Raises one of `wire.UNPARSABLE`."""
    request, attempt, _, _, deadline_ms, op, indices, shards, keys, _, _, _, _ = body
    if op != GET or indices is not None or type(request) is not int or type(attempt) is not int:
        return None
    if type(deadline_ms) not in (int, float) or type(keys) is not list:
        return None
    return request, attempt, deadline_ms, wire.ONE_U16.unpack(shards)[0], keys[0]


def read_request(body: Any) -> Request:
    """The record of a REQUEST's body. Raises one of `wire.UNPARSABLE`."""
    request: Request = CODECS[Request].decode(body)
    return request


def read_single_write(frame: bytes) -> tuple[int, int, WritesPart] | None:
    """What a BATCH of a single write says: its number, the stream's commit point, and the write. None for any other.
    Raises one of `wire.UNPARSABLE`."""
    seq, committed = wire.STREAM.unpack_from(frame, wire.HEADER.size)
    parts = wire.decode_body(frame, wire.HEADER.size + wire.STREAM.size)
    if len(parts) != 1 or parts[0][0] != _NUMBER_OF[WritesPart] or len(parts[0][7]) != 1:
        return None
    return seq, committed, CODECS[WritesPart].decode(parts[0][1:])


def pack_plain_ack(received: int) -> bytes:
    """The body of an ACK without gap and refusals."""
    return wire.pack((received, False, ()))


class Page(NamedTuple):
    """The result of a SCAN or a SURVEY, in `Reply.values`."""

    keys: Sequence[str | bytes] | None = None
    versions: bytes | None = None
    """Packed, as are the expiries: some only pass them on."""
    values: Sequence[Any] | None = None
    expiries: bytes | None = None
    next: Any = None
    """The cursor of the next page; in a survey, the shards left out."""
    count: int | None = None  # type: ignore[assignment]


class WatchEvents(NamedTuple):
    """The result of a WATCH, in `Reply.values`."""

    versions: bytes
    kinds: bytes
    keys: Sequence[str | bytes]
    values: Sequence[Any]
    expiries: bytes


# --- node and manager (section 10) ----------------------------------------------------------------------------------


@_body(wire.JOIN, as_map)
class Join(NamedTuple):
    """A node asks to become a member, or to stay one."""

    name: Text
    endpoint: Text
    zone: Text = ""
    weight: Real = 1.0
    bound: Flag = False
    stack: _Id = 0
    member: Flag = False
    lives: Flag = False
    settings: Table | None = None
    disk: Flag | None = None
    """Whether its data outlives it."""
    formers: Numbers | None = None
    """Earlier starts whose data it has from its disk (SAFETY 35)."""
    shards: U64s | None = None
    """The shards that it has from them,"""
    positions: U64s | None = None
    """and how far."""
    reading: Real | None = None
    """It does not join yet: it is still reading its data, and has read this part of it."""
    host: Text | None = None
    version: _ShortText | None = None
    """The version of zkv that it runs; None: 0.1."""
    features: Texts | None = None
    """The features that it supports (`zkv.core.features`)."""


@_body(wire.HELLO, open_ended)
class Announcement(NamedTuple):
    """The body of the HELLO that a member regularly sends to its manager. A manager of zkv 0.1 ignores it."""

    version: _ShortText
    features: Texts
    disk_error: _ShortText
    """As in `NodeState`."""


@_body(wire.HEARTBEAT)
class Load(NamedTuple):
    """The state of a node. Counts grow from the start of the process."""

    keys: _Count = 0
    """Entries held, tombstones included, over all shards and roles."""
    bytes: _Count = 0
    """Memory of these entries, overhead included."""
    operations: _Count = 0
    """Operations of clients executed, counted."""
    busy_permille: _Count = 0
    """Part of the last second or so in which the process computed instead of waiting."""
    rss_bytes: _Count = 0
    """Memory of the process; 0 where the host does not know it."""
    free_bytes: _Count = 0
    """Memory that its machine has left; 0 where the host does not know it."""
    fill_keys: _Count = 0
    """Entries sent to learners, counted."""
    fill_bytes: _Count = 0
    """Bytes of the frames that carried them, counted."""
    fill_left_keys: _Count = 0
    """Entries still to be sent to learners."""
    expiring_keys: _Count = 0
    """Entries that have an expiry."""
    expired: _Count = 0
    """Entries that expired and were reclaimed, counted."""
    evicted: _Count = 0
    """Entries that were evicted, counted."""
    refused: _Count = 0
    """Writes refused for want of memory, counted."""
    lag_us: _Count = 0
    """How long after its expiry an entry was reclaimed: p99 of the last seconds, in microseconds."""
    limit_bytes: _Count = 0
    """Limit of `bytes`; 0: no limit."""
    cluster_ms: _Count = 0
    """Cluster time as this node has it; 0: not known yet."""
    durability: _Count = 0
    """What its writes survive when they are acknowledged: 0: nothing, 1: the end of all processes, 2: a power cut."""
    log_bytes: _Count = 0
    """Size of its log on the disk."""
    away_bytes: _Count = 0
    """Values that are on the disk only."""
    loose_bytes: _Count = 0
    """Part of `bytes` that may leave memory, as it is on the disk as well."""
    fetched: _Count = 0
    """Values read from the disk, counted."""
    secrets: _Count = 0
    """Fingerprint of the secrets that it uses; 0: none."""
    rejected: Counts | None = None
    """What it did not take, counted by kind."""


@_body(wire.REST, as_nil)
class Awake(NamedTuple):
    """A node's answer to REST if clients use it."""


class _Epochs(NamedTuple):
    """Shards, and the epoch of each."""

    shards: U64s
    epochs: U64s


@_body(wire.ACTIVE)
class Active(_Epochs):
    """The sender serves these shards."""

    __slots__ = ()


@_body(wire.ACTIVE_ACK)
class ActiveAck(_Epochs):
    """The manager's answer to ACTIVE."""

    __slots__ = ()


@_body(wire.RENEW)
class Renew(NamedTuple):
    """A primary needs new epochs: its counter is nearly used up."""

    counter: Number


@_body(wire.FILLED)
class Filled(NamedTuple):
    """A learner has all data of these shards, says their primary."""

    learner: Number
    shards: U64s
    epochs: U64s


@_body(wire.FILLED_ACK)
class FilledAck(Filled):
    """The manager's answer to FILLED."""

    __slots__ = ()


@_body(wire.ADMIN)
class Admin(NamedTuple):
    """An operator's request."""

    verb: Text
    arguments: Table


@_body(wire.ADMIN_REPLY)
class AdminReply(NamedTuple):
    """The result of an ADMIN, or why it failed."""

    ok: Flag
    result: Any


@_body(wire.ACCUSE)
class Accuse(NamedTuple):
    """These members do not answer the sender."""

    boots: Numbers


@_body(wire.DEAD, as_single_field)
class Dead(NamedTuple):
    """The sender has seen these processes end."""

    boots: Numbers


@_body(wire.DEAD_ACK, as_single_field)
class DeadAck(Dead):
    """The manager has stored this."""

    __slots__ = ()


@_body(wire.STATUS_PULL, as_nil)
class StatusPull(NamedTuple):
    """Asks for the status of the cluster."""


@_body(wire.STATUS, as_single_field)
class Status(NamedTuple):
    """The status of the cluster."""

    report: Table


# --- node and node (section 11) -------------------------------------------------------------------------------------


class NoOpResult(NamedTuple):
    """The answer of an operation that changed nothing."""

    index: Number  # type: ignore[assignment]
    status: Number
    version: Number
    shard: Number
    result: Any = None


class Row(NamedTuple):
    """One entry of an uncommitted tail, with the identity of the write that made it (SAFETY 16, 24)."""

    version: Number
    key: Annotated[str | bytes, Codec(test="isinstance({0}, str | bytes)")]
    value: Any
    client: Number
    batch: Number
    place: Number
    """Index of the operation in its batch."""
    result: Any = None
    """What it returned besides the version."""
    expires_ms: Number = 0
    no_op_results: Annotated[Sequence[NoOpResult], array_of(NoOpResult)] = ()
    """In the first row of a batch: the answers of its other operations on this shard that changed nothing."""


Rows = Annotated[Sequence[Row], array_of(Row)]


class WritesPart(NamedTuple):
    """Outcomes of one client batch for one replica group, as columns of equal length."""

    client: Number
    batch: Number
    watermark: Number
    indices: U16s | None
    """Place of each operation in the client's batch; None: 0…n-1."""
    shards: U16s
    versions: U64s
    keys: Keys
    values: Items
    """None: a delete."""
    results: Items | None = None
    """What each returns besides its version; None: nothing."""
    expiries: U64s | None = None
    """When each expires, in cluster time, 0: never; None: none of them does."""

    def pick(self, chosen: Sequence[int]) -> WritesPart:
        """Return the rows at `chosen`, of which there is at least one."""
        columns = (None if column is None else _picked(column, chosen) for column in self[4:])
        return WritesPart(*self[:3], chosen if self.indices is None else _picked(self.indices, chosen), *columns)  # type: ignore[arg-type]


def _picked(column: Sequence[Any], chosen: Sequence[int]) -> Sequence[Any]:
    return itemgetter(*chosen)(column) if len(chosen) > 1 else (column[chosen[0]],)


class MissingRows(NamedTuple):
    """Entries that a member of a shard's new set lacks."""

    shard: Number
    epoch: Number
    rows: Rows


class AdoptPart(NamedTuple):
    """Entries that the receiver lacks, from a takeover."""

    missing: Annotated[Sequence[MissingRows], array_of(MissingRows)]


class ActivePart(NamedTuple):
    """Activated shards. Everything up to these positions is committed (SAFETY 17)."""

    shards: U64s
    epochs: U64s
    positions: U64s


class DropPart(NamedTuple):
    """Tombstones that the receiver drops."""

    shards: U16s
    versions: U64s
    keys: Keys


class BackfillPart(NamedTuple):
    """A chunk of a shard's copy, for a learner."""

    shard: Number
    epoch: Number
    keys: Keys
    versions: U64s
    values: Items
    expiries: U64s


class BatchRecord(NamedTuple):
    """The outcome of a client's batch."""

    batch: Number
    indices: U64s
    shards: U64s
    versions: U64s
    results: Any
    """None: there are none; False: they were dropped."""
    no_op_results: Annotated[Sequence[NoOpResult], array_of(NoOpResult)]


class Session(NamedTuple):
    """The session of one client."""

    client: Number
    watermark: Number
    records: Annotated[Sequence[BatchRecord], array_of(BatchRecord)]


class SessionsPart(NamedTuple):
    """Sessions of the primary's clients, for shards that are being filled."""

    shards: U64s
    epochs: U64s
    clients: Annotated[Sequence[Session], array_of(Session)]


class HistoryPart(NamedTuple):
    """Earlier events of shards that are being filled, above each shard's floor."""

    shards: U64s
    epochs: U64s
    floors: U64s
    of: U64s
    """The shard of each event."""
    versions: U64s
    kinds: U8s
    keys: Keys
    values: Items
    expiries: U64s


class NoOpResultsPart(NamedTuple):
    """Answers of operations that changed nothing, and were followed by a write of the same key in the same batch. A
    retry gets the same answers: executed again, the operations would see the later write."""

    client: Number
    batch: Number
    watermark: Number
    indices: U16s
    shards: U16s
    statuses: U8s
    versions: U64s
    results: Items

    def pick(self, chosen: Sequence[int]) -> NoOpResultsPart:
        """Its rows at `chosen`, of which there is at least one."""
        return NoOpResultsPart(*self[:3], *(_picked(column, chosen) for column in self[3:]))  # type: ignore[arg-type]


Part = WritesPart | AdoptPart | ActivePart | DropPart | BackfillPart | SessionsPart | HistoryPart | NoOpResultsPart
PARTS: Final = (WritesPart, AdoptPart, ActivePart, DropPart, BackfillPart, SessionsPart, HistoryPart, NoOpResultsPart)
"""By number, which comes first in each."""
_EVENT_COLUMNS: Final = ("of", "versions", "kinds", "keys", "values", "expiries")
_NUMBER_OF: Final = {part: number for number, part in enumerate(PARTS)}
CODECS.factories.update(dict.fromkeys(PARTS, as_array))
CODECS.factories[HistoryPart] = partial(as_array, apart=_EVENT_COLUMNS)


def packed_parts(parts: Iterable[Part]) -> bytes:
    """The body of a BATCH, behind the header of its stream."""
    return wire.pack([[_NUMBER_OF[type(part)], *CODECS[type(part)].encode(part)] for part in parts])


def read_parts(frame: bytes) -> list[Part]:
    """Read the parts of a BATCH. Raises one of `wire.UNPARSABLE`."""
    parts = []
    for number, *fields in wire.decode_body(frame, wire.HEADER.size + wire.STREAM.size):
        if type(number) is not int or not 0 <= number < len(PARTS):
            raise Malformed(f"there is no part {number}")
        parts.append(CODECS[PARTS[number]].decode(fields))
    return parts


class Refusal(NamedTuple):
    """A backup refuses a shard's entries from `batch` on, because it knows `epoch`."""

    shard: Number
    batch: Number
    epoch: Annotated[int, number_up_to(wire.MAX_EPOCH)]


@_body(wire.ACK)
class Ack(NamedTuple):
    """A backup's answer to batches."""

    received: Number
    gap: Flag
    refusals: Annotated[Sequence[Refusal], array_of(Refusal)]


@_body(wire.LEASE)
class Lease(NamedTuple):
    """A primary asks for a lease."""

    token: Number
    committed: Number


class _Token(NamedTuple):
    """Identifies a question."""

    token: Number


@_body(wire.GRANT)
class Grant(NamedTuple):
    """A backup grants the lease."""

    token: Number
    synced: Number
    """The last end of a fill in the asker's stream that is on the backup's disk, if it has one."""


@_body(wire.TAIL_PULL)
class TailPull(_Epochs):
    """A new primary asks for the tails of its shards."""

    __slots__ = ()


class Tail(NamedTuple):
    """A member's tail of one shard."""

    shard: Number
    epoch: Number
    position: Number
    rows: Rows


@_body(wire.TAILS, as_single_field)
class Tails(NamedTuple):
    """The answer to TAIL_PULL, where both know the same epoch."""

    tails: Annotated[Sequence[Tail], array_of(Tail)]


@_body(wire.FENCE)
class Fence(_Epochs):
    """A new primary asks whether these epochs are known."""

    __slots__ = ()


@_body(wire.FENCED)
class Fenced(_Epochs):
    """The sender knows these epochs, and serves under no older ones."""

    __slots__ = ()


@_body(wire.READ_LEASE)
class ReadLease(_Token):
    """A backup asks for a read lease."""

    __slots__ = ()


@_body(wire.READ_GRANT)
class ReadGrant(NamedTuple):
    """The primary grants a read lease for these shards."""

    token: Number
    duration_ms: Real
    shards: U64s
    epochs: U64s


@_body(wire.READ_RECALL)
class ReadRecall(_Token):
    """The primary asks for its read leases back."""

    __slots__ = ()


@_body(wire.READ_RETURN)
class ReadReturn(_Token):
    """The backup has given up its read leases."""

    __slots__ = ()


@_body(wire.OFFER)
class Offer(NamedTuple):
    """A learner has these values from an earlier start: its fill under this epoch may name them instead."""

    shard: Number
    epoch: Number
    digests: U64s
