"""Keeps a node in contact with its manager: joins, sends heartbeats, notices silence, accuses peers (SAFETY 31, 32).

Reads and writes do not need the manager. While it cannot be reached, only changes of the map wait.

Nodes hold the only copies of the data. So a node to which the map gives a shard never stops because of what a manager
says: that manager may have lost its state, or belong to another cluster. The node notes what is wrong, goes on serving,
and waits for its own manager.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Final

from zkv import __version__
from zkv.core import features
from zkv.core.node.state import NodeState
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import MANAGER, PUBLISH
from zkv.core.protocol.messages import Accuse, Announcement, Awake, Join, Load, Welcome
from zkv.core.shardmap import DEAD, UP

MAX_FORMER_MANAGERS: Final = 64
JOIN_MS: Final = 200.0
"""Interval at which a node sends JOIN until it is a member."""
REFUSED_MS: Final = 3000.0
"""How long a node repeats a refused JOIN if the reason may be temporary."""
BEACON_LOST_MS: Final = 1000.0
"""Silence of the manager after which the node subscribes anew, and sends JOIN to get the map."""
FOREIGN_MANAGER_WAIT_MS: Final = 10_000.0
"""How long a member without data waits for its own manager before it joins another cluster that is there instead."""
IDLE_AFTER_MS: Final = 5000.0
"""A node does not rest for this long after a client's request: clients may pause between requests."""
IDLE_PROBE_FACTOR: Final = 8
"""A resting node asks its peers for leases, and the manager for the time, every `LOOK_PART * dead_ms`."""


class ManagerLink:
    """What one node knows of its manager. The host reads the endpoints and connects accordingly."""

    def __init__(self, join_template: Join) -> None:
        self.join_template = join_template._replace(version=__version__, features=sorted(features.SUPPORTED))
        """The fields that are the same in each JOIN."""
        self.features: frozenset[str] = frozenset()
        """The features that the manager has enabled. The node uses no others."""
        self._announced_trouble = ""
        """The disk trouble in the last announcement."""
        self.rejected: str | None = None
        """Why this node must stop: the manager refuses it for good, and it holds no data."""
        self.trouble: str | None = None
        """Why a node that holds data cannot work with the manager; None: no known reason."""
        self._refused_ms: float | None = None
        """Since when the manager has refused this node."""
        self.released = False
        """Whether this node was drained: it holds nothing any more, and may stop."""
        self._was_member = False
        self._draining = False
        self.map_endpoint = ""
        """Where the manager publishes map changes."""
        self.heartbeat_endpoint = ""
        """Where the manager listens to heartbeats."""
        self.subscription = 0
        """Raised when the host must subscribe anew, because beacons are missing (a SUB loses them silently)."""
        self.manager_boot = 0
        self._former_managers: deque[int] = deque(maxlen=MAX_FORMER_MANAGERS)
        """Boot ids of earlier managers. Their frames are ignored while the present manager is heard. After that, one of
        them may be the manager again: another process, on a copy of its state, had its address for a while."""
        self._rejoin_due = False
        """Whether to send JOIN to a manager that has just started, to show it this node's map."""
        self._joined = False
        self._join_ms = float("-inf")
        self._beacon_ms: float | None = None
        """When the manager was last heard, or the subscription was last renewed."""
        self._heard_ms = float("-inf")
        """When the manager was last heard."""
        self._heartbeat_ms = float("-inf")
        """When the next heartbeat is due. A resting node only sends one in answer to REST."""
        self._load = Load()
        """This node's load when it was last measured."""
        self.last_request_ms = float("-inf")
        """When a client's last request came."""
        self._foreign_seen_ms = float("-inf"), float("-inf")
        """Since when another cluster's manager has been there, and when it was met last."""
        self.is_idle = False
        """Whether this node rests: it lets its leases lapse, and sends heartbeats only in answer to REST."""
        self.idle_until_ms = float("inf")
        """When the rest ends, unless another REST extends it."""
        self._peers: set[int] = set()
        self._primaries: set[int] = set()
        self._since_ms: dict[int, float] = {}
        """peer -> since when it shares shards with this node."""
        self._replied_ms: dict[int, float] = {}
        self._peer_active_ms: dict[int, float] = {}
        """peer -> when it last answered (above), and when it last sent something by itself."""

    def tick(self, state: NodeState) -> float:
        """Join, send heartbeats, and notice a silent manager. Return when this must run next."""
        now_ms = state.now_ms
        if self._beacon_ms is None:
            self._beacon_ms = now_ms
        member = state.map.members.get(state.boot)
        is_dead = member is not None and member.state == DEAD
        if is_dead and not any(state.boot in shard.replicas for shard in state.map.shards):
            self.rejected = "the manager holds proof that this node's process died"
        elif member is None and self._draining:
            self.released = True
        elif member is None and self._was_member:
            # Peers have dropped their streams with this boot id, so it cannot take part again.
            self.rejected = "the manager has forgotten it after a long silence; start it again"
        self._was_member = self._was_member or member is not None
        self._draining = member.draining if member is not None else self._draining
        lost = now_ms - self._beacon_ms > BEACON_LOST_MS
        outside = not self._joined or member is None or is_dead
        if (lost or outside or self._rejoin_due) and now_ms - self._join_ms >= JOIN_MS:
            self._rejoin_due = False
            self._join_ms = now_ms
            state.send(MANAGER, self._make_join(state, lives=is_dead))
            state.clock.record_request(now_ms)
            if lost and self._joined:
                self.subscription += 1
                self._beacon_ms = now_ms - BEACON_LOST_MS / 2
        if self._joined and (self.is_idle or now_ms >= self._heartbeat_ms):
            self._load = state.load()
            if not self.is_idle:
                self._heartbeat_ms = now_ms + state.settings.heartbeat_ms
                self._send_heartbeat(state)
            silent = self.silent_peers(state)
            if silent:
                state.send(MANAGER, Accuse(silent))
        is_due = state.clock.is_due(now_ms - self.idle_delay_ms(state.settings.dead_ms))
        if self._joined and (is_due or state.disk_trouble != self._announced_trouble):
            self._announce(state)
        joins_ms = self._join_ms + JOIN_MS if outside else float("inf")
        return min(joins_ms, self._heartbeat_ms) if self._joined and not self.is_idle else joins_ms

    def _announce(self, state: NodeState) -> None:
        """Send the HELLO that reports this node's release and disk, and asks for the time and the enabled features."""
        self._announced_trouble = state.disk_trouble
        state.send(MANAGER, Announcement(__version__, self.join_template.features or (), state.disk_trouble))
        state.clock.record_request(state.now_ms)

    def request_rejoin(self) -> None:
        """Tell the manager soon what this node has."""
        self._rejoin_due = True

    def on_manager_changed(self, state: NodeState) -> None:
        """The host has turned to another manager: join there at once."""
        self.heartbeat_endpoint = self.map_endpoint = ""
        self._rejoin_due = state.tick_due = True
        self._join_ms = float("-inf")

    def _make_join(self, state: NodeState, *, lives: bool) -> Join:
        """Return the JOIN to send. A node that has a map adds the settings, for a manager that has lost its state.
        `lives`: this node runs, although the map says that it is dead."""
        settings = state.settings.to_wire() if state.map.version else None
        return self.join_template._replace(member=self._was_member, lives=lives, settings=settings)

    def _send_heartbeat(self, state: NodeState) -> None:
        state.send(PUBLISH, self._load._replace(cluster_ms=state.cluster_ms))

    def enter_idle(self, state: NodeState, lasting_ms: float) -> None:
        """Handle a REST of the manager: rest and send a heartbeat, or object if clients have sent requests lately."""
        if state.now_ms < self.last_request_ms + IDLE_AFTER_MS:
            state.send(MANAGER, Awake())
            return
        state.tick_due |= not self.is_idle or state.disk_trouble != self._announced_trouble
        self.is_idle = True
        self.idle_until_ms = state.now_ms + lasting_ms
        self._send_heartbeat(state)

    def leave_idle(self, now_ms: float) -> None:
        """End the rest. From now on members contact each other regularly, so silence counts anew."""
        self.is_idle = False
        self.idle_until_ms = float("inf")
        self._heartbeat_ms = now_ms
        self._since_ms = dict.fromkeys(self._since_ms, now_ms)

    def idle_delay_ms(self, dead_ms: float) -> float:
        """Extra delay of regular questions while this node rests; else 0."""
        return IDLE_PROBE_FACTOR * dead_ms if self.is_idle else 0.0

    def silent_peers(self, state: NodeState) -> list[int]:
        """Return silent members: backups that answer nothing, primaries that ask for nothing (SAFETY 32)."""
        horizon_ms = state.now_ms - state.settings.dead_ms
        silent = []
        for peer, since_ms in self._since_ms.items():
            member = state.map.members.get(peer)
            if since_ms > horizon_ms or member is None or member.state != UP:
                continue
            if self.is_idle:
                no_replies, no_requests = state.leases.waiting_since_ms(peer) < horizon_ms, False
            else:
                no_replies = peer in self._peers and self._replied_ms.get(peer, 0.0) < horizon_ms
                no_requests = peer in self._primaries and self._peer_active_ms.get(peer, 0.0) < horizon_ms
            if no_replies or no_requests:
                silent.append(peer)
        return silent

    def record_peer_reply(self, peer: int, now_ms: float) -> None:
        """Note that `peer` has answered with a grant or an acknowledgement."""
        if peer in self._since_ms:
            self._replied_ms[peer] = now_ms

    def record_peer_activity(self, peer: int, now_ms: float) -> None:
        """Note that `peer` has sent a batch or asked for a lease."""
        if peer in self._since_ms:
            self._peer_active_ms[peer] = now_ms

    def set_peers(self, peers: Iterable[int], primaries: Iterable[int], now_ms: float) -> None:
        """Set the `peers` that back up this node's shards, and the `owners`, primaries of shards backed up here."""
        self._peers, self._primaries = set(peers), set(primaries)
        together = sorted(self._peers | self._primaries)
        self._since_ms = {peer: self._since_ms.get(peer, now_ms) for peer in together}
        for heard_ms in (self._replied_ms, self._peer_active_ms):
            for gone in heard_ms.keys() - self._since_ms.keys():
                del heard_ms[gone]

    def record_foreign_manager(self, now_ms: float) -> bool:
        """Note that another cluster's manager is there. Return whether it has been for `FOREIGN_MANAGER_WAIT_MS`, without our own."""
        if now_ms - self._foreign_seen_ms[1] > BEACON_LOST_MS:
            self._foreign_seen_ms = now_ms, now_ms
        self._foreign_seen_ms = self._foreign_seen_ms[0], now_ms
        return now_ms - self._foreign_seen_ms[0] >= FOREIGN_MANAGER_WAIT_MS

    def leave_cluster(self) -> None:
        """Forget the former cluster, of which this node holds nothing, and join the manager's."""
        self._joined = self._was_member = self._draining = False

    def on_refused(self, code: int, text: str, now_ms: float) -> None:
        """Handle a refused JOIN. A taken name may be free in a moment, when its owner's death is noticed."""
        if self._was_member:
            self.trouble = text  # if this node was removed, the map says so, too
            return
        if self._refused_ms is None:
            self._refused_ms = now_ms
        if code != wire.BAD_REQUEST or now_ms - self._refused_ms >= REFUSED_MS:
            self.rejected = text

    def on_welcome(self, welcome: Welcome, now_ms: float) -> bool:
        """Handle the manager's WELCOME. Return True if the manager has a new boot id."""
        self._joined = True
        self._refused_ms = self.trouble = None
        self.features = features.enabled_in(welcome.settings)
        self.heartbeat_endpoint, self.map_endpoint = welcome.heartbeat_endpoint, welcome.map_endpoint
        new = self.record_manager_frame(welcome.manager_boot, now_ms)
        # This answers the JOIN, or a HELLO. Then a new manager does not know yet what this node has on its disk.
        if new:
            self._rejoin_due = self.join_template.formers is not None
        return new

    def record_manager_frame(self, manager_boot: int, now_ms: float) -> bool:
        """Note a sign of life of the manager. Return True if the manager has a new boot id."""
        new = manager_boot != self.manager_boot
        if new and manager_boot in self._former_managers and now_ms - self._heard_ms <= BEACON_LOST_MS:
            return False  # a late frame of an earlier manager
        self._beacon_ms = self._heard_ms = now_ms
        self._foreign_seen_ms = float("-inf"), float("-inf")
        if new:
            self._former_managers.append(self.manager_boot)
            self._join_ms = float("-inf")
            self._rejoin_due = self._was_member
        self.manager_boot = manager_boot
        return new
