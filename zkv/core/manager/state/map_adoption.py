"""Handle nodes whose map differs from the manager's, and adopt their map if it is newer (SAFETY 1, 30).

The header of each frame shows the sender's cluster and map version. There are four cases:

- The manager's map is the sender's or descends from it. This is the normal case.
- The sender's map is newer, so the manager's stored state is stale. The manager requests that map and adopts it.
- The maps have diverged: the sender knows a change that the manager has lost. The manager sends its own map, and
  refuses a member that does not adopt it in time. That member holds data under its own map, and maps cannot be merged.
- The sender belongs to another cluster. A manager without a cluster may have lost its state, and adopts the sender's
  cluster. Any other manager refuses the sender.

The map of a client is never adopted. After a restore it describes nodes and data that no longer exist.

A node that is a member only in its own, newer map sends a single JOIN. Its heartbeats have no route for a reply, so the
manager also requests the map in reply to its other frames, which a client could have sent too.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from zkv.core.manager.cluster_state import ClusterState
from zkv.core.manager.effects import StoredState
from zkv.core.manager.membership.admission import FrameRefused
from zkv.core.manager.membership.feature_negotiation import FeatureNegotiation
from zkv.core.manager.membership.foreign_nodes import ForeignNodes
from zkv.core.manager.outbox import Outbox
from zkv.core.protocol import wire
from zkv.core.protocol.access import CLIENT_TO_MANAGER
from zkv.core.protocol.messages import Join, Welcome, read
from zkv.core.protocol.wire import Header, Malformed
from zkv.core.shardmap import DEAD, MAX_ADOPTED_VERSION, ShardMap
from zkv.core.users import UserTable


class MapAdoption:
    """Compare the maps of nodes with the manager's, and decide when to replace the manager's."""

    def __init__(
        self,
        boot: int,
        foreign: ForeignNodes,
        features: FeatureNegotiation,
        outbox: Outbox,
        on_adopt: Callable[[StoredState], None],
        *,
        founding: bool,
    ) -> None:
        """`on_adopt` must replace the manager's state. If `founding`, the map of another cluster is never adopted."""
        self._boot = boot
        self._foreign = foreign
        self._features = features
        self._outbox = outbox
        self._on_adopt = on_adopt
        self._founding = founding

    def check_version(self, state: ClusterState, route: bytes, header: Header) -> bool:
        """Compare the sender's map version with the manager's, and return whether its frame may be handled.

        Raises `FrameRefused` if the sender is a member that has kept a diverged map for too long.
        """
        map, version, boot = state.map, header.map_version, header.sender
        if map.descends_from(version):
            if header.target == self._boot:  # any other frame may predate this manager and be stale
                state.recovery.record_known_map(boot)
            return True
        is_member = boot in state.roster.members
        if header.kind not in CLIENT_TO_MANAGER:
            self._foreign.record_node(boot)
        elif not is_member and not self._foreign.is_node(boot):
            return True  # a client, or a node whose JOIN or heartbeat will follow
        if version > map.version or _is_abandoned(state):
            if map.version < version <= MAX_ADOPTED_VERSION:
                state.recovery.record_newer_map(boot, state.roster.awake_ms)
            self._foreign.request_map(route, header, state.now_ms)
            if header.kind == wire.JOIN and not is_member:
                # It may already be a member in its own map. Its next HELLO gets the time.
                self._outbox.reply_deferred(route, boot, Welcome)
                return False
            return True
        if not is_member:
            return True
        if self._foreign.may_still_adopt(boot, state.now_ms):
            self._outbox.send_map(route, boot)
            return False
        reason = f"the manager resumed from map {map.fork_version} and does not know this node's map {version}"
        advice = "to discard its data, restart it without its data directory"
        self._foreign.log_once(boot, f"{map.name_of(boot)} is refused: {reason}; {advice}")
        raise FrameRefused(wire.WRONG_BOOT, reason)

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
            self.receive_map(state, wire.decode_body(frame))
            return
        raise FrameRefused(wire.WRONG_CLUSTER, f"this is cluster {state.map.cluster:016x}, not {header.cluster:016x}")

    def receive_map(self, state: ClusterState, body: Any) -> None:
        """Adopt the map in `body` if the manager's own map is older, empty or abandoned."""
        new, old = ShardMap.from_wire(body), state.map
        new.check()
        if new.version > MAX_ADOPTED_VERSION:
            raise Malformed(f"map version {new.version} is too high to be genuine")
        is_same_cluster = new.cluster == old.cluster
        settings = state.settings if is_same_cluster else self._foreign.claims.get(new.cluster)
        if settings is None or len(new.shards) != settings.shards:
            return
        if old.version and not new.follows(old) and not _is_abandoned(state):
            return
        adopted = StoredState(
            new.cluster,
            settings,
            new,
            state.placement.text,
            state.resets,
            factors=state.pressure.factors,
            features=self._features.enabled if is_same_cluster else frozenset(),
            anchor=state.clock.anchor if is_same_cluster else None,
            users=state.users.table if is_same_cluster else UserTable(),
            backups=state.backups.stored if is_same_cluster else (),
        )
        self._on_adopt(adopted)
        replaced = f"map {old.version}" if old.version else "the lost state"
        state.log.add("manager", f"adopted map {new.version} from a member, replacing {replaced}", version=new.version)


def _is_abandoned(state: ClusterState) -> bool:
    """Return whether all replicas in the manager's map are dead and have no data on disk.

    The map is then either stale, or can be replaced without losing anything.
    """
    members = state.roster.members
    replicas = {boot for shard in state.map.shards for boot in shard.replicas}
    return all(members[boot].state == DEAD and not members[boot].disk for boot in replicas)
