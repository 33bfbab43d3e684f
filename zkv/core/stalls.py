"""Define *stalls*: waits that have made no progress for so long that the cluster does not count as healthy.

Heartbeats show only that a process runs. Nodes and the manager therefore list what they are waiting for, each wait with
a *position* that changes whenever it makes progress. A wait whose position stays the same for `limit_ms` is a stall.
Work that is slow but advances is none, and an idle node waits for nothing.

Invariant: the cluster is not reported as healthy while a node that is up has reported a stall. Stalls only inform
operators. No decision of the protocol depends on them.

`zkv.core.node.reports.stall_monitor` finds the stalls of a node, and `zkv.core.manager.admin.stall_reports` collects
them.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from typing import Final, NamedTuple

from zkv.core.settings import ClusterSettings

STALL_MS: Final = 5000.0
"""How long a wait may make no progress. With the default timings, a failover ends every wait well before that."""
STALL_ROUND_TRIPS: Final = 10
"""Added to `STALL_MS` if members are far apart."""
MAX_GAP_MS: Final = 1500.0
"""A longer gap between two observations counts only this much, because the observer itself was probably paused."""

LEASE: Final = "lease"
STREAM: Final = "stream"
TAKEOVER: Final = "takeover"
FENCED: Final = "fenced"
EPOCHS: Final = "epochs"
LOCKS: Final = "locks"
CLOCK: Final = "clock"
USERS: Final = "users"
SYNC: Final = "sync"
READ: Final = "read"
SILENT: Final = "silent"

DESCRIPTIONS: Final = {
    LEASE: "it has had no grant of a lease from {peer} for {duration}",
    STREAM: "its replication stream to {peer} has not advanced for {duration}",
    TAKEOVER: "its takeover has waited for {peer} for {duration}",
    FENCED: "it has waited for a newer shard map for {duration}",
    EPOCHS: "it has used up its versions, and has waited for new epochs for {duration}",
    LOCKS: "keys have been locked for {duration} by a transaction whose outcome {peer} has to decide",
    CLOCK: "it has not learned cluster time for {duration}, so calls that involve a TTL, a queue or a stream fail",
    USERS: "it has waited for the table of users for {duration}, and serves no client",
    SYNC: "syncs of its disk have been hanging or slow for {duration}",
    READ: "no read of a value from its disk has finished for {duration}",
    SILENT: "it has sent no heartbeat for {duration}, but is not marked down yet",
}
"""The causes of stalls. Their names are sent to the manager, and appear in JSON and in metrics."""
REPLICATION_CAUSES: Final = (LEASE, STREAM, TAKEOVER)
"""The causes that are a wait for another replica, the most basic one first."""


class Stall(NamedTuple):
    """One stall of a node or of the manager."""

    cause: str
    peer: int = 0
    """The boot id of the member that it waits for, or 0."""
    shards: int = 0
    """The number of shards that it keeps from serving. It is 0 if only some keys or calls are affected, or none."""
    duration_ms: int = 0


class Wait(NamedTuple):
    """Something that a process is waiting for. The first three fields are those of `Stall`."""

    cause: str
    peer: int = 0
    shards: int = 0
    position: Hashable = None
    """Changes whenever the wait makes progress."""


def limit_ms(settings: ClusterSettings) -> float:
    """Return how long a wait may make no progress before it is a stall."""
    return STALL_MS + STALL_ROUND_TRIPS * settings.round_trip_ms


def describe(name: str, stall: Stall, peer_name: str) -> str:
    """Return one sentence on a stall of the process `name`. A newer node may report a cause that is unknown here."""
    template = DESCRIPTIONS.get(stall.cause, "it reports a stall ({cause}) that has lasted for {duration}")
    text = template.format(cause=stall.cause, peer=peer_name or "it", duration=f"{stall.duration_ms // 1000} s")
    if stall.shards:
        text += f"; this blocks {stall.shards} {'shard' if stall.shards == 1 else 'shards'}"
    return f"{name} is STALLED: {text}"


def describe_end(name: str, cause: str) -> str:
    """Return one sentence on the end of a stall."""
    return f"{name} is no longer stalled ({cause})"


class ProgressTimers:
    """Measures for how long each wait of one process has been at its position."""

    def __init__(self) -> None:
        self._waited_ms: dict[tuple[str, int, Hashable], float] = {}
        """By (cause, peer, position)."""
        self._observed_ms = 0.0

    @property
    def has_waits(self) -> bool:
        """Whether there was any wait at the last observation."""
        return bool(self._waited_ms)

    def observe(self, waits: Iterable[Wait], now_ms: float, most_ms: float) -> list[Stall]:
        """Record all present waits, and return those that have not advanced for `most_ms`."""
        elapsed_ms = min(now_ms - self._observed_ms, MAX_GAP_MS)
        self._observed_ms = now_ms
        before = self._waited_ms
        self._waited_ms = {}
        stalls = []
        for cause, peer, shards, position in waits:
            key = cause, peer, position
            waited_ms = before[key] + elapsed_ms if key in before else 0.0
            self._waited_ms[key] = waited_ms
            if waited_ms >= most_ms:
                stalls.append(Stall(cause, peer, shards, int(waited_ms)))
        return stalls
