"""The messages of operators' tools.

The manager's STATUS is the object that `zkv status --json` prints, and a node's has its counters and latency
histograms. ADMIN is among the messages of `clients`, because they send it too.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from zkv.core.protocol import wire
from zkv.core.protocol.codegen import Number, Table, as_nil, as_single_field
from zkv.core.protocol.messages.encoding import ShortText, body_of


@body_of(wire.VERSION_PULL, as_nil)
class VersionPull(NamedTuple):
    """Asks a standby manager for its version."""


@body_of(wire.VERSION, as_single_field)
class Version(NamedTuple):
    """The version of zkv that a standby manager runs."""

    version: ShortText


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
