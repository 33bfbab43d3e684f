"""The effects that the host carries out for the manager, and the state that the host keeps for it.

Order matters: a `Persist` or an `Event` is durable before any later effect leaves the process (SAFETY 1). So if the
host dies between two effects, nobody has been told anything that the next manager does not know.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from zkv.core.manager.cluster_clock import Anchor
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import Delta, ShardMap


class Event(NamedTuple):
    """Something that operators want to know: a line for the log and a row of the durable event log."""

    kind: str
    """One of `events.KINDS`."""
    text: str
    """One line, without a time."""
    data: Mapping[str, Any] = {}
    """The same for programs: plain values by name."""
    number: int = 0
    """From 1 on, without gaps; never given out twice."""
    time_ms: int = 0
    """Wall clock, Unix time; 0 where the host did not tell it."""


@dataclass(frozen=True, slots=True)
class StoredState:
    """The manager's durable state."""

    cluster: int
    settings: ClusterSettings
    map: ShardMap
    layout: str = ""
    """The operator's placement that was accepted last; empty if the manager places the shards itself."""
    resets: int = 0
    """Shards that were re-created empty since the formation."""
    events: tuple[Event, ...] = ()
    """The newest events, oldest first, as far as the host keeps them."""
    backfilled: Mapping[int, frozenset[int]] = field(default_factory=dict)
    """By shard, the learners reported filled under its present epoch (SAFETY 22)."""
    factors: Mapping[str, float] = field(default_factory=dict)
    """Node name -> factor of its weight, for nodes short of memory (`pressure`)."""
    features: frozenset[str] = frozenset()
    """The features that the cluster uses (`versions`)."""
    anchor: Anchor | None = None
    """How cluster time relates to the manager's clocks; None: it equals the wall clock."""


class Persist(NamedTuple):
    """Make these changes of the stored state durable before any later effect is carried out."""

    delta: Delta | None
    created: StoredState | None = None
    """Replaces the stored state, except the events: a new cluster, or what a manager with a lost or old state has
    learned from the members."""
    layout: str | None = None
    """None: unchanged."""
    backfilled: Mapping[int, frozenset[int]] = {}
    """By shard, learners to add: they are reported filled under the epoch that it has after `delta`."""
    factors: Mapping[str, float] | None = None
    """None: unchanged."""
    features: frozenset[str] | None = None
    """None: unchanged."""
    anchor: Anchor | None = None
    """None: unchanged."""


def apply_persist(stored: StoredState | None, persist: Persist) -> StoredState:
    """The durable state after `persist`. Raises ValueError if `persist` does not fit `stored`."""
    if persist.created is not None:
        if stored is not None and stored.map.version and not persist.created.map.version:
            raise ValueError("the state holds a cluster already")
        stored = persist.created
    if stored is None:
        raise ValueError("the state holds no cluster yet")
    if persist.layout is not None:
        stored = replace(stored, layout=persist.layout)
    if persist.factors is not None:
        stored = replace(stored, factors=dict(persist.factors))
    if persist.features is not None:
        stored = replace(stored, features=persist.features)
    if persist.anchor is not None:
        stored = replace(stored, anchor=persist.anchor)
    if persist.delta is not None:
        before = stored.map
        resets = count_resets(before, persist.delta)
        kept = {number: boots for number, boots in stored.backfilled.items() if number not in persist.delta.shards}
        after = before.with_changes(persist.delta)
        stored = replace(stored, map=after, resets=stored.resets + resets, backfilled=kept)
    if persist.backfilled:
        more = {
            number: boots | stored.backfilled.get(number, frozenset()) for number, boots in persist.backfilled.items()
        }
        stored = replace(stored, backfilled={**stored.backfilled, **more})
    return stored


def count_resets(before: ShardMap, delta: Delta) -> int:
    """How many shards `delta` re-creates empty."""
    if not before.shards:
        return 0
    return sum(shard.created_epoch != before.shards[number].created_epoch for number, shard in delta.shards.items())


class Send(NamedTuple):
    """Send `frame` to the peer that `route` names. Best effort: peers ask again."""

    route: bytes
    frame: bytes


class Publish(NamedTuple):
    """Publish `frame` to all subscribers. Best effort: a node that misses it notices the gap and pulls the map."""

    frame: bytes


class Probe(NamedTuple):
    """Try a TCP connection to `endpoint`, whose port `boot` has bound, and report whether it was refused (SAFETY 32).

    A host in another network stack than `stack` drops the request, as a refusal proves nothing there.
    """

    boot: int
    endpoint: str
    stack: int


Effect = Send | Publish | Persist | Probe | Event
