"""The messages with which processes find the manager, join, fetch the shard map, and cause changes of it."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Annotated, NamedTuple

from zkv.core.protocol import wire
from zkv.core.protocol.codegen import (
    FieldCodec,
    Flag,
    Number,
    Numbers,
    Real,
    Table,
    Text,
    Texts,
    U64s,
    array_of,
    as_map,
    as_nil,
    as_single_field,
    with_optional_fields,
)
from zkv.core.protocol.messages.encoding import MAX_COUNT, Count, Epochs, Id, ShortText, body_of


@body_of(wire.BEACON, partial(with_optional_fields, count=2))
class Beacon(NamedTuple):
    """The manager's heartbeat."""

    manager_boot: Number
    users: Number | None = None
    """The digest of the table of users, once that has been changed."""
    slowdown: Count | None = None
    """The factor by which nodes multiply the intervals of their periodic work, if it exceeds 1."""


@body_of(wire.REST)
class Rest(NamedTuple):
    """The manager's heartbeat in idle mode."""

    manager_boot: Number
    duration_ms: Annotated[float, FieldCodec(read=partial(wire.real, maximum=MAX_COUNT))]


@body_of(wire.LEADER_PULL, as_nil)
class LeaderPull(NamedTuple):
    """Asks a manager whether it is the leader."""


@body_of(wire.LEADER)
class Leader(NamedTuple):
    """The reply to LEADER_PULL. A standby also sends it in reply to other requests."""

    leads: Flag
    managers: Texts = ()
    store_error: Text = ""
    """Why the manager cannot reach its state store, or ""."""


@body_of(wire.MAP_PULL, as_single_field)
class MapPull(NamedTuple):
    """Requests the changes since the map version in the header."""

    waits: Flag | None = None
    """Whether a node that has no newer map should defer its reply until it has one."""


@body_of(wire.RELAY)
class Relay(NamedTuple):
    """Tells a node of a large cluster which member to request maps from. `boot` 0 means the manager itself."""

    boot: Id = 0
    endpoint: Text = ""


class CopyReport(NamedTuple):
    """A complete copy of a shard on a node that is not one of its in-sync replicas (SAFETY 67)."""

    shard: Number
    position: Number
    epoch: Number
    changed: Number
    """The epoch and the map version of the shard's last entry under which the copy received writes."""
    holder: Number
    """The replica of that entry whose writes the copy has."""
    since_ms: Count
    """The cluster time at which a running node learned that it was out of sync, or 0."""
    is_restored: Flag
    is_incomplete: Flag
    """Whether the copy comes from a WAL that has gaps or was no longer written (SAFETY 35)."""


@body_of(wire.JOIN, as_map)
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
    stack: Id = 0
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
    version: ShortText | None = None
    """The release of zkv that the node runs. A node that states none is refused."""
    restored: Flag | None = None
    """Whether the recovered data is known to come from a backup."""
    sent_ms: Real | None = None
    """The node's boot clock, for the WELCOME to echo."""
    stale: Annotated[Sequence[CopyReport], array_of(CopyReport)] | None = None
    """The copies that an operator can adopt. A JOIN with `formers` always has this field."""
    disk_version: Number | None = None
    """The version of the last map in the WAL, or in the backup, that the recovered data comes from."""
    disk_nodes: Number | None = None
    """The number of members that were up in that map."""
    machine: ShortText | None = None
    """The id of the kernel's boot, if `host` is only a hostname. Nodes with the same id get the same host."""
    crashed: Flag | None = None
    """Whether the previous process left its WAL without closing it, or None if that is unknown."""


@body_of(wire.REST, as_nil)
class Awake(NamedTuple):
    """A node's reply to REST if clients are using the node."""


@body_of(wire.WORKING, as_nil)
class Working(NamedTuple):
    """Takes the place of a node's heartbeat during a long step (SAFETY 31). It needs cluster version 9."""


@body_of(wire.ACTIVE)
class Active(Epochs):
    """Reports that the sender has activated these shards."""

    __slots__ = ()


@body_of(wire.ACTIVE_ACK)
class ActiveAck(Epochs):
    """The manager's reply to ACTIVE."""

    __slots__ = ()


@body_of(wire.RENEW)
class Renew(NamedTuple):
    """A primary's request for new epochs, because its counter is nearly exhausted."""

    counter: Number


@body_of(wire.STOP, as_nil)
class Stop(NamedTuple):
    """A node's request to be taken out of its shards, because its process is about to exit (SAFETY 72)."""


@body_of(wire.STOP_ACK, as_nil)
class StopAck(NamedTuple):
    """The manager's reply to STOP, once other nodes serve all shards that they can take over."""


@body_of(wire.FILLED)
class Filled(NamedTuple):
    """A primary's report that the backfill of these shards to a learner is complete."""

    learner: Number
    shards: U64s
    epochs: U64s


@body_of(wire.FILLED_ACK)
class FilledAck(Filled):
    """The manager's reply to FILLED."""

    __slots__ = ()


@body_of(wire.ACCUSE)
class Accuse(NamedTuple):
    """A peer report or client report: these members do not reply to the sender.

    A node sends it with each heartbeat while peers have not answered for `dead_ms`, and an empty one when they all
    answer again.
    """

    boots: Numbers


@body_of(wire.DEAD, as_single_field)
class Dead(NamedTuple):
    """Reports that the sender has seen these processes exit. Only the process that reaped them may send it."""

    boots: Numbers


@body_of(wire.DEAD_ACK, as_single_field)
class DeadAck(Dead):
    """Confirms that the manager has stored a DEAD report."""

    __slots__ = ()
