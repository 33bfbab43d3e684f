"""The events that a runtime passes to `Node.step`, in addition to frames and the time.

The node applies them in order, before it handles the frames of the step.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from zkv.core.protocol.messages import Load


class DiskReport(NamedTuple):
    """The condition of the WAL. A runtime that keeps a WAL passes one to every step outside its direct loop."""

    trouble: str = ""
    """Empty if the WAL is healthy, otherwise one of the states in `zkv.core.disk_room`."""
    is_full: bool = False
    """Whether the disk is nearly full."""
    synced_appends: int = 0
    """Number of WAL appends that have been synced."""
    is_compaction_behind: bool = False
    """Whether compaction cannot keep up with the writes, so that the node must slow them down."""
    slow_ms: int = 0
    """For how long syncs have been hanging or slow, or 0 if they are not."""
    is_short: bool = False
    backfill_bytes: int | None = None
    """As in `zkv.core.disk_room.Room`."""
    awaits_compaction: bool = False
    """Whether even deletes must wait for the room that compaction is making."""


class Logged(NamedTuple):
    """More appends have been synced, or with the durability "process", written (SAFETY 34)."""

    appends: int
    """Their total number."""


class ValuesRead(NamedTuple):
    """The results of reads that `WalPort.take_reads` has requested."""

    values: Iterable[tuple[bytes, bytes | None]]
    """(entry, content) for each read. The content is None if the read failed."""


class ProcessStats(NamedTuple):
    """New values of the heartbeat fields that only the runtime can measure, such as CPU load and resident memory."""

    load: Load


class ManagerChanged(NamedTuple):
    """The runtime has connected to another manager."""


class StopRequested(NamedTuple):
    """The process has been asked to stop. The runtime continues to step until `Node.planned_stop.may_exit`."""

    awaits_leader: bool = False
    """Whether a standby is expected to take over if the manager is silent."""


class DirectChanged(NamedTuple):
    """The direct connection to a peer has become usable, or has been closed (`zkv.core.transport.direct`)."""

    peer: int
    is_up: bool


Event = DiskReport | Logged | ValuesRead | ProcessStats | ManagerChanged | DirectChanged | StopRequested
