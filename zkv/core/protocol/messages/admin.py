"""The messages of operators' tools.

ADMIN carries an operator's command, and may be repeated. *arguments* and *result* are maps, but *result* is an
error text if *ok* is false. After the result `{planning: true}`, send the command again. The manager's STATUS is
the object that `zkv status --json` prints, and a node's has its counters and latency histograms.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from zkv.core.protocol import wire
from zkv.core.protocol.codegen import Flag, Number, Table, Text, as_nil, as_single_field
from zkv.core.protocol.messages.encoding import ShortText, body_of


@body_of(wire.VERSION_PULL, as_nil)
class VersionPull(NamedTuple):
    """Asks a standby manager for its version."""


@body_of(wire.VERSION, as_single_field)
class Version(NamedTuple):
    """The version of zkv that a standby manager runs."""

    version: ShortText


@body_of(wire.ADMIN)
class Admin(NamedTuple):
    """An operator's request."""

    verb: Text
    arguments: Table


@body_of(wire.ADMIN_REPLY)
class AdminReply(NamedTuple):
    """The result of an ADMIN request, or the reason why it failed."""

    ok: Flag
    result: Any


REPORTED_KEYS: Final = 30
"""Length of the lists of hot and of large keys in a node's STATUS."""


@body_of(wire.STATUS_PULL, as_single_field)
class StatusPull(NamedTuple):
    """Requests the status of the cluster from the manager, or the detailed statistics of a node."""

    census_age_ms: Number | None = None
    """If set, a node adds the field `top`, and starts a census unless its last is younger."""


@body_of(wire.STATUS, as_single_field)
class Status(NamedTuple):
    """The reply to STATUS_PULL."""

    report: Table
