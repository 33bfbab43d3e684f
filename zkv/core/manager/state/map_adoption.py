"""Handle nodes whose map differs from the manager's, and adopt their map if it is newer (SAFETY 1, 30).

The header of each frame shows the sender's cluster and map version. There are four cases:

- The manager's map is the sender's or descends from it. This is the normal case.
- The sender's map is newer, so the manager's stored state is stale. The manager requests that map and adopts it.
- The maps have diverged: each has a version that the other lacks. Maps cannot be merged, so the manager requests the
  sender's and keeps the one that has changed a shard last, unless those changes never took effect (`supersedes`). If it
  keeps its own, it sends it, and ignores the node until that has installed it. A node that would lose data by doing so
  keeps its map (`DivergedNodes`).
- The sender belongs to another cluster. A manager without a cluster may have lost its state, and adopts the sender's
  cluster. Any other manager refuses the sender.

The map of a client is never adopted. After a restore it describes nodes and data that no longer exist.

A node that is a member only in its own, newer map sends a single JOIN. Its heartbeats have no route for a reply, so the
manager also requests the map in reply to its other frames, which a client could have sent too.
"""

from __future__ import annotations

from collections.abc import Callable
from collections.abc import Set as AbstractSet
from dataclasses import replace
from typing import Any

from zkv.core import cluster_version
from zkv.core.manager.cluster_state import ClusterState
from zkv.core.manager.effects import StoredState
from zkv.core.manager.membership.admission import FrameRefused
from zkv.core.manager.membership.foreign_nodes import ForeignNodes
from zkv.core.manager.outbox import Outbox
from zkv.core.protocol import wire
from zkv.core.protocol.access import CLIENT_TO_MANAGER
from zkv.core.protocol.messages import Join, Welcome, read
from zkv.core.protocol.wire import Header, Malformed
from zkv.core.settings import LIVE, ClusterSettings
from zkv.core.shardmap import DEAD, MAX_ADOPTED_VERSION, ShardMap
from zkv.core.text import short_version
from zkv.core.timers import timers_after


class MapAdoption:
    """Compare the maps of nodes with the manager's, and decide when to replace the manager's."""

    def __init__(
        self,
        boot: int,
        foreign: ForeignNodes,
        outbox: Outbox,
        on_adopt: Callable[[StoredState], None],
        *,
        founding: bool,
    ) -> None:
        """`on_adopt` must replace the manager's state. If `founding`, the map of another cluster is never adopted."""
        self._boot = boot
        self._foreign = foreign
        self._outbox = outbox
        self._on_adopt = on_adopt
        self._founding = founding
        self._unused_change = 0
        """The last change of a map that was replaced because it never took effect. Nodes may still show that map."""

    def check_version(self, state: ClusterState, route: bytes, header: Header, frame: bytes) -> bool:
        """Compare the sender's map version with the manager's, and return whether its frame may be handled."""
        boot = header.sender
        version = header.map_version
        if state.map.descends_from(version):
            self._record_known_map(state, header)
            if version == state.map.version:
                state.diverged.forget(boot, state.roster.members)
            return True
        if header.kind not in CLIENT_TO_MANAGER:
            self._foreign.record_node(boot)
        elif boot not in state.roster.members and not self._foreign.is_node(boot):
            return True  # a client, or a node whose JOIN or heartbeat will follow
        if header.kind == wire.MAP:
            self.receive_map(state, boot, wire.decode_body(frame))
            return False  # it must not count as a sign that the sender follows the manager
        return self._check_unknown_map(state, route, header, frame)

    def _record_known_map(self, state: ClusterState, header: Header) -> None:
        if header.target == self._boot:  # any other frame may predate this manager and be stale
            state.recovery.record_known_map(header.sender)
            state.recovery.holders.record_running(header.sender)

    def _check_unknown_map(self, state: ClusterState, route: bytes, header: Header, frame: bytes) -> bool:
        """Do the work of `check_version` for a node whose map is newer than the manager's, or has diverged from it."""
        boot = header.sender
        version = header.map_version
        diverged = state.diverged
        awake_ms = state.roster.awake_ms
        is_harmless = diverged.is_harmless(version)
        if is_harmless and not state.recovery.is_done:
            self._record_known_map(state, header)
            return True
        is_genuine = version <= MAX_ADOPTED_VERSION
        # Nodes may have begun to use a map after the manager gave it up as unused.
        may_have_writes = not is_harmless or 0 < self._unused_change <= version
        if is_genuine and may_have_writes:
            join = read(Join, frame) if header.kind == wire.JOIN else None
            diverged.record(header, state.map, join, awake_ms)
        if is_genuine and not is_harmless:
            state.recovery.record_newer_map(boot, awake_ms)
            if diverged.is_comparison_due(boot, awake_ms):
                self._foreign.request_map(route, header, state.now_ms)
        is_decided = is_harmless or diverged.is_compared(boot)
        if is_decided:
            if version < state.map.version and header.kind in (wire.JOIN, wire.MAP_PULL):
                self._outbox.send_map(route, boot)
        elif version > state.map.version:
            would_add_member = header.kind == wire.JOIN and boot not in state.roster.members
            if not would_add_member:
                return True
        if header.kind == wire.JOIN and (is_decided or not takes_settings(version, state.map)):
            # It may already be a member in its own map. Its next HELLO gets the time.
            self._outbox.reply_deferred(route, boot, Welcome)
        return False

    def receive_foreign(self, state: ClusterState, route: bytes, header: Header, frame: bytes) -> None:
        """Handle a frame from another cluster. Raises `FrameRefused` unless it may be the manager's own, lost one."""
        if header.kind == wire.JOIN and header.map_version:
            request = read(Join, frame)
            may_be_own = not (state.map.version or self._founding)
            if may_be_own and self._foreign.claim(header.cluster, request, state.now_ms):
                self._foreign.request_map(route, header, state.now_ms)
                return
            self._foreign.record_waiting(header, request, state.now_ms)
            if header.sender in state.roster.members:
                # A node that holds data never joins another cluster, so this one has none of this cluster's data left.
                state.roster.mark_dead(header.sender, "it has joined another cluster")
        elif header.kind == wire.MAP and header.cluster in self._foreign.claims and not state.map.version:
            self.receive_map(state, header.sender, wire.decode_body(frame))
            return
        raise FrameRefused(wire.WRONG_CLUSTER, f"this is cluster {state.map.cluster:016x}, not {header.cluster:016x}")

    def receive_map(self, state: ClusterState, boot: int, body: Any) -> None:
        """Adopt the map in `body`, which node `boot` has sent, if it supersedes the manager's."""
        new = ShardMap.from_wire(body)
        old = state.map
        new.check()
        if new.version > MAX_ADOPTED_VERSION:
            raise Malformed(f"map version {new.version} is too high to be genuine")
        is_same_cluster = new.cluster == old.cluster
        settings = state.settings if is_same_cluster else self._foreign.claims.get(new.cluster)
        if settings is None or len(new.shards) != settings.shards:
            return
        is_unused = new.last_change == self._unused_change
        if old.version and (is_unused or not supersedes(new, state)):
            _record_compared_holder(state, boot)
            if has_newer_settings(new, state):
                state.change_settings(with_live_settings(settings, state.diverged.join_of(boot), new))
            is_harmless = is_unused or old.descends_from(new.last_change)
            state.diverged.record_comparison(boot, new.version, state.roster.awake_ms, is_harmless=is_harmless)
            state.recovery.record_map_reply(boot)
            return
        if old.version and never_took_effect(old, new, state.diverged.followers_of(new)):
            self._unused_change = old.last_change
        if is_same_cluster:
            settings = with_live_settings(settings, state.diverged.join_of(boot), new)
        adopted = StoredState(
            new.cluster,
            settings.with_timers(timers_after(old.timers, new.timers)),
            new,
            state.balancing.placement.text,
            state.resets,
            factors=state.balancing.pressure.factors,
            cluster_version=self._foreign.versions.get(new.cluster, cluster_version.UNKNOWN),
            is_doubtful=True,
        )
        if is_same_cluster:
            adopted = replace(
                adopted,
                anchor=state.clock.anchor,
                users=state.users.table,
                backups=state.admin.backups.stored,
                policies=state.policies.table,
                departures=state.departures.stored,
            )
        self._on_adopt(adopted)
        replaced = f"map {short_version(old.version)}" if old.version else "the lost state"
        text = f"adopted map {short_version(new.version)} from a member, replacing {replaced}"
        state.log.add("manager", text, version=new.version)


def _record_compared_holder(state: ClusterState, boot: int) -> None:
    """Record that the manager has seen the map of a node, and keeps its own."""
    state.recovery.holders.record_running(boot)
    join = state.diverged.join_of(boot)
    if join is not None:
        state.recovery.holders.record_successor(join)


def supersedes(new: ShardMap, state: ClusterState) -> bool:
    """Return whether a node's map must replace the manager's.

    Of two diverged maps, the one that has changed a shard last wins. Either the other has changed none since they
    forked, and nothing is lost with it. Or both have, and the decisions of the later manager stand. The
    versions tell which that is only by the managers' clocks, so the manager also gives up changes that were never used.

    A manager that may already change its map gives it up only to regain lost shards, and only if no replica is up that
    serves under an entry which `new` lacks.
    """
    old = state.map
    if new.follows(old):
        return True
    if old.descends_from(new.version):
        return False
    if _is_abandoned(state):
        return True
    if new.last_change <= old.last_change and not never_took_effect(old, new, state.diverged.followers_of(new)):
        return False
    if not state.recovery.is_done:
        return True
    served = [shard for shard in old.shards if old.has_replica_up(shard)]
    return len(served) < len(old.shards) and all(new.descends_from(shard.changed) for shard in served)


def never_took_effect(old: ShardMap, new: ShardMap, followers: AbstractSet[int]) -> bool:
    """Return whether both maps have changed shards since they forked, but no write was acknowledged under `old` alone.

    That holds if each entry which `new` lacks was made by the first map after the fork, and names a replica among the
    `followers` of `new`. A write needs all replicas, and a node does not leave a map under which it has one.
    """
    own = [entry for entry in old.shards if not new.descends_from(entry.changed)]
    if not own or old.descends_from(new.last_change):
        return False
    is_first = all(new.descends_from(old.version_before(version)) for version in {entry.changed for entry in own})
    return is_first and not any(followers.isdisjoint(entry.replicas) for entry in own)


def has_newer_settings(theirs: ShardMap, state: ClusterState) -> bool:
    """Return whether to take the settings of a node whose map the manager does not adopt.

    A restored manager that has started its timeline alone keeps its map if the node's has changed no shard since the
    backup. The versions that the manager lacks may still have changed the settings.
    """
    own = state.map
    is_ahead = not own.descends_from(theirs.version) and theirs.version > state.diverged.highest_version
    is_doubtful = state.losses.disk_rejoin.is_map_unconfirmed or not state.recovery.is_done
    return is_ahead and is_doubtful and own.last_change == theirs.last_change


def takes_settings(version: int, own: ShardMap) -> bool:
    """Return whether a WELCOME would replace the settings of a node with map `version`, which may be the only copy."""
    return version <= own.version


def with_live_settings(settings: ClusterSettings, join: Join | None, map: ShardMap) -> ClusterSettings:
    """Return stale `settings` with the values that `zkv admin set` has given to the node that sent `join` and `map`.

    A node's settings may lag behind its map, so a lower number of replicas counts only if the map agrees (SAFETY 74).
    """
    if join is None or not join.settings:
        return settings
    theirs = ClusterSettings.from_wire(join.settings)
    if theirs.min_in_sync != settings.settled().min_in_sync:
        theirs = cluster_version.chosen_settings(join.settings)
    changes = {name: getattr(theirs, name) for name in (*LIVE, "next_min_in_sync")}
    if theirs.replicas < settings.replicas and any(len(shard.replicas) > theirs.replicas for shard in map.shards):
        del changes["replicas"], changes["min_in_sync"]
    return settings.amended(changes)


def _is_abandoned(state: ClusterState) -> bool:
    """Return whether all replicas in the manager's map are dead and have no data on disk.

    The map is then either stale, or can be replaced without losing anything.
    """
    members = state.roster.members
    replicas = {boot for shard in state.map.shards for boot in shard.replicas}
    return all(members[boot].state == DEAD and not members[boot].disk for boot in replicas)
