"""The effects that the manager asks its runtime to perform, and the state that the runtime stores for it.

Order matters: a `Persist` or an `OperatorEvent` is durable before any later effect leaves the process (SAFETY 1). If
the process crashes between two effects, no peer has learned anything that the next manager does not know. Only a
new anchor and the events in `event_log.OBSERVATIONS` may be stored later, because no message depends on them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from zkv.core.backups import BackupReport
from zkv.core.cluster_version import UNKNOWN
from zkv.core.manager.cluster_clock import Anchor
from zkv.core.quotas import PolicyTable
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import Delta, Member, ShardMap
from zkv.core.timers import Timers
from zkv.core.users import UserTable


class OperatorEvent(NamedTuple):
    """An event for operators. It becomes a line in the text log and a row in the durable event log."""

    kind: str
    """One of `event_log.KINDS`."""
    text: str
    """A one-line description without a timestamp."""
    data: Mapping[str, Any] = {}
    """The same information for programs, as named plain values."""
    number: int = 0
    """Sequence number. It starts at 1, has no gaps and is never reused."""
    time_ms: int = 0
    """Unix time, or 0 if the runtime did not supply it."""


class StoredBackup(NamedTuple):
    """The last report about a schedule of automatic backups."""

    report: BackupReport
    since_ms: int
    """The cluster time of the first report."""


class Departure(NamedTuple):
    """A node that is no longer up; see `membership.departures`."""

    member: Member
    """Its last process, as the map last listed it."""
    since_ms: int
    """The Unix time at which it ceased to be up."""
    is_dismissed: bool = False
    """Whether another node has replaced it, or an operator has removed it."""

    @property
    def is_missing(self) -> bool:
        """Whether the node is expected back."""
        return not (self.member.draining or self.is_dismissed)


class StoredStop(NamedTuple):
    """A member that has announced its stop; see `shards.planned_stops`."""

    boot: int
    places: tuple[tuple[int, int], ...]
    """The shards that it had, each with its index among the replicas and learners. Empty after the wait."""


@dataclass(frozen=True, slots=True)
class StoredState:
    """The manager's durable state."""

    cluster: int
    settings: ClusterSettings
    map: ShardMap
    layout: str = ""
    """The text of the placement file that was last accepted; empty if placement is automatic."""
    resets: int = 0
    """Number of lost shards that were re-created empty since the cluster formed."""
    events: tuple[OperatorEvent, ...] = ()
    """The most recent events, oldest first."""
    backfilled: Mapping[int, frozenset[int]] = field(default_factory=dict)
    """For each shard, the boot ids of the learners whose copy was completed in its current epoch (SAFETY 22)."""
    factors: Mapping[str, float] = field(default_factory=dict)
    """For each node name, the factor by which `shards.memory_pressure` multiplies the weight of that node."""
    cluster_version: int = UNKNOWN
    """See `zkv.core.cluster_version`."""
    is_converted: bool = field(default=False, kw_only=True)
    """Whether the cluster is known to hold no data that `zkv.migrations` has yet to convert."""
    is_doubtful: bool = field(default=False, kw_only=True)
    """Whether the map comes from a node or from a copy of the state, and no manager has changed it since."""
    anchor: Anchor | None = None
    """Relates cluster time to the manager's clocks. None means that cluster time equals the wall clock."""
    users: UserTable = field(default_factory=UserTable)
    backups: tuple[StoredBackup, ...] = ()
    policies: PolicyTable = field(default_factory=PolicyTable)
    departures: tuple[Departure, ...] = ()
    given: Mapping[str, Any] | None = field(default=None, kw_only=True)
    """The settings that managers were last given, or None if that is unknown; see `state.given_settings`."""
    stops: tuple[StoredStop, ...] = ()
    wanted_timers: Timers | None = None
    """The timers that an operator has last asked for. `settings` has those of the map; see `state.timer_change`."""

    @property
    def intended(self) -> ClusterSettings:
        """The settings that the cluster has once its timers have changed, and any new replicas are filled."""
        return self.settings.settled().with_timers(self.wanted_timers)

    def intending(self, settings: ClusterSettings) -> StoredState:
        """Return this state with other `intended` settings."""
        wanted = self.wanted_timers if settings.timers == self.intended.timers else settings.timers
        if self.map.version and not self.layout:
            settings = self.settings.heading_for(settings)
        return replace(self, settings=settings.with_timers(self.settings.timers), wanted_timers=wanted)


class Persist(NamedTuple):
    """Make these changes to the stored state durable before performing any later effect.

    A field that is None leaves its part of the state unchanged.
    """

    delta: Delta | None
    created: StoredState | None = None
    """Replaces the stored state, except for the events. It holds a new or amended cluster, or what a manager whose
    state was lost or stale has learned from the members.
    """
    layout: str | None = None
    backfilled: Mapping[int, frozenset[int]] = {}
    """By shard, additional learners reported as backfilled in the epoch that the shard has after `delta`."""
    factors: Mapping[str, float] | None = None
    cluster_version: int | None = None
    anchor: Anchor | None = None
    settings: ClusterSettings | None = None
    users: UserTable | None = None
    backups: tuple[StoredBackup, ...] | None = None
    policies: PolicyTable | None = None
    departures: tuple[Departure, ...] | None = None
    stops: tuple[StoredStop, ...] | None = None
    is_converted: bool | None = None


def apply_persist(stored: StoredState | None, persist: Persist) -> StoredState:
    """Return the stored state after `persist`. Raises ValueError if `persist` does not apply to `stored`."""
    if persist.created is not None:
        if stored is not None and stored.map.version and not persist.created.map.version:
            raise ValueError("the state already contains a cluster")
        stored = persist.created
    if stored is None:
        raise ValueError("the state contains no cluster yet")
    if persist.layout is not None:
        stored = replace(stored, layout=persist.layout)
    if persist.factors is not None:
        stored = replace(stored, factors=dict(persist.factors))
    if persist.cluster_version is not None:
        stored = replace(stored, cluster_version=persist.cluster_version)
    if persist.is_converted is not None:
        stored = replace(stored, is_converted=persist.is_converted)
    if persist.anchor is not None:
        stored = replace(stored, anchor=persist.anchor)
    if persist.settings is not None:
        stored = replace(stored, settings=persist.settings)
    if persist.users is not None:
        stored = replace(stored, users=persist.users)
    if persist.backups is not None:
        stored = replace(stored, backups=persist.backups)
    if persist.policies is not None:
        stored = replace(stored, policies=persist.policies)
    if persist.stops is not None:
        stored = replace(stored, stops=persist.stops)
    if persist.departures is not None:
        stored = replace(stored, departures=persist.departures)
    if persist.delta is not None:
        before = stored.map
        resets = count_resets(before, persist.delta)
        kept = {number: boots for number, boots in stored.backfilled.items() if number not in persist.delta.shards}
        after = before.with_changes(persist.delta)
        stored = replace(stored, map=after, resets=stored.resets + resets, backfilled=kept, is_doubtful=False)
        if persist.delta.timers is not None:
            stored = replace(stored, settings=stored.settings.with_timers(persist.delta.timers.current))
    if persist.backfilled:
        more = {
            number: boots | stored.backfilled.get(number, frozenset()) for number, boots in persist.backfilled.items()
        }
        stored = replace(stored, backfilled={**stored.backfilled, **more})
    return stored


def count_resets(before: ShardMap, delta: Delta) -> int:
    """Return the number of shards that `delta` re-creates empty."""
    if not before.shards:
        return 0
    return sum(shard.created_epoch != before.shards[number].created_epoch for number, shard in delta.shards.items())


class Send(NamedTuple):
    """Send `frame` to the peer at `route`. Delivery is best effort, because peers retry."""

    route: bytes
    frame: bytes


class Publish(NamedTuple):
    """Publish `frame` to all subscribers. Delivery is best effort: a node that misses it detects the gap and requests
    the map.
    """

    frame: bytes


class Probe(NamedTuple):
    """Check whether the node with boot id `boot` still listens at `endpoint`, by connecting to it (SAFETY 32).

    The runtime reports whether the connection was refused. `stack` identifies the node's machine and network namespace.
    A runtime that runs elsewhere ignores the request, because a refusal there does not prove that the node has exited.
    """

    boot: int
    endpoint: str
    stack: int


Effect = Send | Publish | Persist | Probe | OperatorEvent
