"""The messages that a client needs: handshakes, requests, replies, refusals, fragments and reports to the manager."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, Final, NamedTuple

from zkv.core.protocol import wire
from zkv.core.protocol.codegen import (
    FieldCodec,
    Flag,
    Items,
    Keys,
    Number,
    Octets,
    Real,
    RecordCodec,
    Table,
    Text,
    Texts,
    U8s,
    U16s,
    U64s,
    as_map,
    as_single_field,
    nested,
    number_up_to,
    open_ended,
    with_optional_last,
)
from zkv.core.protocol.messages.encoding import Count, Id, Record, ShortText, body_of


@body_of(wire.REFUSED)
class Refused(NamedTuple):
    """Reports that a whole message was refused."""

    request: Number
    """Number of the refused REQUEST, or 0 for other messages."""
    code: Number
    text: Text

    @classmethod
    def of_message(cls, code: int, text: str) -> Refused:
        """Return a refusal that names no REQUEST."""
        return cls(request=0, code=code, text=text)


@body_of(wire.FRAGMENT)
class Fragment(NamedTuple):
    """One fragment of a large frame."""

    number: Number
    index: Number  # type: ignore[assignment]  # (a tuple has methods of these names)
    count: Number  # type: ignore[assignment]
    data: Octets


@body_of(wire.FRAGMENT_ACK)
class FragmentAck(NamedTuple):
    """Acknowledges the first `received` fragments of transfer `number`."""

    number: Number
    received: Number


@body_of(wire.HELLO, as_single_field)
class Hello(NamedTuple):
    """The handshake, also used as a ping. A node replies with its clock, and the manager with WELCOME."""

    sent: Any
    """An opaque value that the reply echoes."""


@body_of(wire.HELLO, as_map)
class ClientHello(NamedTuple):
    """A client's request for the map and the settings. A node replies with INTRODUCTION. It is sent as a map."""

    release: ShortText


def released_watermark(sent: object) -> int | None:
    """Return the watermark in the body of a HELLO that is a release, or else None. Raises `Malformed`."""
    if type(sent) is list and len(sent) == 2 and sent[0] == wire.RELEASE_HELLO:
        return wire.number(sent[1], 2**63 - 1)
    return None


@body_of(wire.HELLO_ACK)
class HelloAck(NamedTuple):
    """A node's reply to HELLO."""

    echo: Any
    node_ms: Real
    name: Text


def _without_nils(record: Record) -> RecordCodec:
    """Return the codec of `DirectPort`, whose last two fields are absent without a secret."""
    fields_of, record_of = open_ended(record, appended=2)
    return RecordCodec(lambda message: [field for field in fields_of(message) if field is not None], record_of)


@body_of(wire.DIRECT_PORT, _without_nils)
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


@body_of(wire.WELCOME, with_optional_last)
class Welcome(NamedTuple):
    """The manager's reply to HELLO and JOIN."""

    settings: Table
    heartbeat_endpoint: Text
    map_endpoint: Text
    manager_boot: Number
    cluster_ms: Count
    """Cluster time, or 0 if the manager does not know it or sends this WELCOME without a request."""
    echo: Annotated[Echo, nested(Echo)] | None = None
    """Present only if the request had a `sent_ms`."""


@body_of(wire.INTRODUCTION)
class Introduction(NamedTuple):
    """A node's reply to a `ClientHello`, and to other requests that are meant for the manager (SAFETY 75)."""

    managers: Texts
    """The endpoints at which the node reaches its managers, beginning with the one that it uses."""
    settings: Table
    """The settings, as in a WELCOME. They are empty if the node has no map to offer."""
    map: Any = None
    """The body of a MAP, if the request was a `ClientHello` from a process with an older map."""


@body_of(wire.REQUEST)
class Request(NamedTuple):
    """One attempt of a batch of operations, sent to one node."""

    request: Id
    attempt: Id
    batch: Id
    watermark: Id
    deadline_ms: Annotated[float, FieldCodec(test="type({0}) in (int, float) and {0} == {0}")]
    """The deadline, on the clock of the receiving node."""
    op: int | bytes
    """The operation code for all keys, or one byte for each key if the operations differ."""
    indices: U16s | None
    shards: U16s
    keys: Keys
    values: Items | None
    ack: Annotated[int, number_up_to(wire.ACK_PRIMARY)]
    """When a write is acknowledged (`wire.ACK_DEFAULT`). For a WATCH, see `fields.is_immediate_watch`."""
    operands: U64s | None
    """A number for each operation. `fields` lists its meanings."""
    ttls: U64s | None


@body_of(wire.REPLY)
class Reply(NamedTuple):
    """The reply to a REQUEST."""

    request: Number
    attempt: Number
    node_ms: Real
    statuses: U8s | None
    """The status of each operation, or None if all are OK."""
    versions: U64s
    """The version for each operation; for the status BUSY, see `fields.retry_delay_ms`."""
    values: Items | None


class Page(NamedTuple):
    """The result of a SCAN, a SURVEY or a RANGE, in `Reply.values`."""

    keys: Sequence[str | bytes] | None = None
    versions: bytes | None = None
    """A packed column, like `expiries`, because some callers only forward it. In a SCAN with a position, the versions
    of the unchanged entries follow those of `keys`."""
    values: Sequence[Any] | None = None
    expiries: bytes | None = None
    next: Any = None
    """The cursor of the next page; in a multi-shard scan, see `omitted_shards`."""
    count: int | None = None  # type: ignore[assignment]
    """The number of keys, in count mode."""

    def omitting(self, shards: Sequence[int]) -> Page:
        """Return this result of a multi-shard scan, with the list of the shards that it does not cover."""
        return self._replace(next=wire.pack_u16(shards) or None)

    @property
    def omitted_shards(self) -> Sequence[int]:
        """The shards that this result of a multi-shard scan does not cover."""
        return () if self.next is None else wire.unpack_u16(self.next)


class WatchEvents(NamedTuple):
    """The result of a WATCH, in `Reply.values`."""

    versions: bytes
    kinds: bytes
    keys: Sequence[str | bytes]
    values: Sequence[Any]
    expiries: bytes


ANNOUNCE_FLUSH: Final = "announce-flush"
"""The verb with which a client tells the manager that a flush begins."""


@body_of(wire.ADMIN)
class Admin(NamedTuple):
    """An operator's command or a client's report. It may be repeated."""

    verb: Text
    arguments: Table


@body_of(wire.ADMIN_REPLY)
class AdminReply(NamedTuple):
    """The result of an ADMIN request, or the reason why it failed.

    *result* is a map, or an error text if *ok* is false. After the result `{planning: true}`, send the command again.
    """

    ok: Flag
    result: Any
