"""Track the members of the cluster, and whether each is up, down or dead.

A member is UP, DOWN (it is presumed to have failed, and may return) or DEAD (it is proven to have exited, and holds no
lease). The roster collects heartbeats, proofs of death and reports of unreachable nodes, and evaluates all members
together once per step (SAFETY 31, 32). `failure_detector` evaluates silence, and `peer_reports` and `client_reports`
evaluate the reports. The roster also says which members are eligible to receive shards.

A member that returns from DOWN is on *probation*: it keeps its copies but receives no new ones. Probation lasts one
second at first and doubles each time, so that a flapping link does not move shards back and forth.

Before the cluster has formed, no data depends on any node. A silent node is then simply not counted, and a node that is
proven dead is removed at once.

A proof of death can be wrong. If the map lists a node as dead while a shard still names it, the node reports that it is
alive. It is readmitted, because it may hold the last copy of that shard.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Any, Final, NamedTuple

from zkv.core.manager.effects import Probe
from zkv.core.manager.event_log import EventLog
from zkv.core.manager.membership.client_reports import ClientReports
from zkv.core.manager.membership.failure_detector import FailureDetector
from zkv.core.manager.membership.flap_damping import FlapDamping
from zkv.core.manager.membership.peer_reports import PeerReports
from zkv.core.manager.membership.unreachable import ADVICE, CLIENTS, PEERS, UnreachableNodes, hidden_by_loopback
from zkv.core.manager.shards.reconfigure import leaves_a_primary, neighbours, referenced
from zkv.core.mapsync.relay_tree import RelayTree
from zkv.core.protocol import wire
from zkv.core.protocol.messages import Join, Load, Relay
from zkv.core.settings import BOOT_ID_HIGH, BOOT_ID_LOW, ClusterSettings, NodeConfig, is_loopback
from zkv.core.shardmap import DEAD, DOWN, UP, Member, ShardMap
from zkv.errors import SettingError

RECONNECT_MS: Final = 1500.0
"""Extra silence allowed while a node connects to a manager that is new to it."""
FORGET_DEAD_MS: Final = 60_000.0
FORGET_DOWN_MS: Final = 600_000.0
"""How long dead and down members that hold no shard stay in the roster."""
DEAD_LIMIT: Final = 16
"""Beyond this number the oldest dead members are removed at once, because each restart of the manager resets their
timers.
"""
PROBATION_MS: Final = 1000.0
"""How long a member that has returned receives no shards. Flapping increases it."""
MEMBER_LIMIT: Final = 8192
RETIRED_LIMIT: Final = 8192
PROBE_MAX_MS: Final = 5000.0
ZONE_LIMIT: Final = 256
FORMERS_LIMIT: Final = 1024


class Refusal(Exception):
    """Raised to reply to a frame with REFUSED."""

    def __init__(self, code: int, text: str) -> None:
        super().__init__(text)
        self.code = code
        self.text = text


class Liveness(NamedTuple):
    """The result of evaluating all members in one step."""

    fresh: set[int]
    """Members that are up and were heard recently. A shard may be left with only these as replicas."""
    pairs: set[tuple[int, int]]
    """Pairs (primary, backup) that cannot reach each other. The backup must leave the shards of that primary."""


class _Index:
    """An index of the members that a JOIN may conflict with. It avoids a linear search when a thousand nodes join at
    once.
    """

    def __init__(self, members: Iterable[Member]) -> None:
        self.tree = RelayTree()
        self.boots: dict[tuple[str, object], list[int]] = {}
        """By (attribute, value), the members that had that value when they joined, in order of joining."""
        for member in members:
            self.add(member)

    def add(self, member: Member) -> None:
        self.tree.add(member.boot)
        traits = ("name", member.name), ("endpoint", member.endpoint), ("loopback", is_loopback(member.endpoint))
        for trait in (*traits, *(("former", boot) for boot in member.former_boots)):
            self.boots.setdefault(trait, []).append(member.boot)


class Roster:
    """The members and their states. The manager copies `members` into the next version of the map."""

    def __init__(
        self, settings: ClusterSettings, map: ShardMap, log: EventLog, now_ms: float, *, connected: bool = False
    ) -> None:
        """Start with the members of `map`. If `connected`, they have already connected to this manager in search of a
        leader.
        """
        self._settings = settings
        self._log = log
        self.members: dict[int, Member] = dict(map.members)
        self.formed = map.version > 0
        self._index: _Index | None = None
        """Built on demand, and discarded when a member is removed."""
        self.dirty = False
        """Whether `members` has changed since the manager last copied it."""
        self.load: dict[int, Load] = {}
        """By boot id, the load in the member's last heartbeat."""
        self.forced: set[int] = set()
        """Draining members that must leave even if no other node can take their copies. This is not stored, so the
        operator must repeat the command after a restart.
        """
        self._pending_probes: list[Probe] = []
        self._detector = FailureDetector(settings, now_ms)
        self._peer_reports = PeerReports(settings)
        self._client_reports = ClientReports(settings)
        self._unreachable = UnreachableNodes()
        self._suspected: set[int] = set()
        self._alarm_ms = float("inf")
        """When silence next makes a member suspected or down, as computed at the last beacon."""
        self._probation_ms: dict[int, float] = {}
        """By member, when its probation ends on the awake clock."""
        self._probations: FlapDamping[int] = FlapDamping(PROBATION_MS)
        self._neighbours: tuple[int, dict[int, set[int]]] = (-1, {})
        """A map version and, for that version, the members that share a shard with each member."""
        self._retired: dict[int, None] = {}
        """Boot ids that must not join again because they were proven dead or drained, oldest first."""
        self._since_ms: dict[int, float] = {}
        """By member, when its state last changed on the awake clock."""
        self._returned_ms: dict[int, float] = {}
        """When each recently returned member came back from DOWN. No shard is left to it alone yet, because other
        members may be about to return too.
        """
        self._probes: dict[int, tuple[float, float]] = {}
        """By silent member, the time of the next probe and the probe interval."""
        self._cached: tuple[Liveness, list[Member]] | None = None
        """The last result of `evaluate` and the members that are down. Set only while nothing but silence or a report
        could change them.
        """
        for boot, member in self.members.items():
            self._since_ms[boot] = 0.0
            if member.state != DEAD:
                self._detector.watch(
                    boot, settings.suspect_ms / 2 + 4 * settings.round_trip_ms if connected else RECONNECT_MS
                )

    @property
    def next_wake_ms(self) -> float:
        """When the next probe is due, or silence next makes a member suspected or down."""
        return min([self._alarm_ms, *(due for due, _ in self._probes.values())])

    def tick(self, now_ms: float) -> None:
        """Advance the clocks at the start of a step."""
        self._detector.tick(now_ms)
        if now_ms >= self._alarm_ms:
            self._alarm_ms = float("inf")

    @property
    def awake_ms(self) -> float:
        """The awake clock, which stops while the manager is paused."""
        return self._detector.awake_ms

    @property
    def excluded(self) -> set[int]:
        """Members that should not be primary if another in-sync replica can be."""
        return set(self._client_reports.excluded)

    @property
    def is_unstable(self) -> bool:
        """Whether a member that is up is suspected or on probation."""
        return bool(self._suspected or self._probation_ms)

    def on_beacon(self, interval_ms: float, now_ms: float, *, idle: bool) -> None:
        """Record that a beacon is sent, and that the next follows in `interval_ms`. If `idle`, heartbeats are sent only
        in reply to beacons.
        """
        self._detector.beacon_interval_ms = interval_ms
        self._detector.beacon_sent_ms = self.awake_ms if idle else None
        up = [boot for boot, member in self.members.items() if member.state == UP]
        self._alarm_ms = now_ms + self._detector.next_timeout_ms(up)

    @property
    def reply_time_ms(self) -> float:
        """How long members take to reply to a beacon."""
        return self._detector.reply_time_ms

    def relay_of(self, boot: int) -> Relay:
        """Return the relay from which a member of a large cluster gets its maps."""
        return self._indexed().tree.relay_of(boot, self.members)

    def _indexed(self) -> _Index:
        self._index = self._index or _Index(self.members.values())
        return self._index

    def _find(self, trait: str, *values: object) -> list[Member]:
        return [self.members[boot] for value in values for boot in self._indexed().boots.get((trait, value), ())]

    def take_probes(self) -> list[Probe]:
        """Return the probes requested since the last call."""
        probes, self._pending_probes = self._pending_probes, []
        return probes

    # --- changes of membership ----------------------------------------------------------------------------------------

    def join(self, boot: int, request: Join) -> None:
        """Handle a node's request to become or remain a member. Raises `Refusal` or `Malformed`."""
        known = self.members.get(boot)
        if known is not None and known.state == DEAD and request.lives:
            # The node has seen the map that lists it as dead. The proof was therefore wrong, and the node may hold the
            # last copy of a shard.
            self._detector.watch(boot)
            self._detector.record_frame(boot, heartbeat=False)
            self._readmit(known, "is alive, although it was reported dead")
            return
        if boot in self._retired or (known is not None and known.state == DEAD):
            raise Refusal(
                wire.WRONG_BOOT, f"boot {boot:016x} was proven dead or has left the cluster; restart the node"
            )
        joining = _member_from(boot, request)
        if known is not None:
            if known.disk != joining.disk:  # its WAL has failed or was rewritten (SAFETY 35)
                self.members[boot] = known._replace(disk=joining.disk)
                self.dirty = True
            return
        self._retire_formers(joining)
        if self.formed and request.member:
            # Its peers would restart their streams to it at 1, and it would discard the new batches as duplicates.
            text = f"boot {boot:016x} is no longer a member of the cluster; restart the node"
            raise Refusal(wire.WRONG_BOOT, text)
        if not request.member:
            self._check_reachable(joining)
        for other in self._find("endpoint", joining.endpoint):
            if other.state == DEAD:
                continue
            if self._detector.is_responsive(other.boot):
                # This JOIN may be older than the member at that endpoint, so it proves nothing until that member is
                # silent.
                self._request_probe(other)
                raise Refusal(wire.BAD_REQUEST, f"{label(other)} is still responding at {other.endpoint}")
            if _has_bound_same_port(joining, other):
                self.mark_dead(other.boot, f"a new process, {boot:016x}, listens on its endpoint")
        for other in self._find("name", joining.name):
            if other.state != UP:
                continue
            if self._detector.is_responsive(other.boot):
                # If that member has just died, the probe proves it and the next attempt to join succeeds.
                self._request_probe(other)
                raise Refusal(
                    wire.BAD_REQUEST,
                    f"the name {joining.name} is taken by the node at {other.endpoint}; choose another name",
                )
            if not self.formed:
                self._remove(other.boot)
        if len(self.members) >= MEMBER_LIMIT:
            raise Refusal(wire.BAD_REQUEST, f"the cluster has reached its limit of {MEMBER_LIMIT} members")
        self._detector.watch(boot, RECONNECT_MS)
        self._detector.record_frame(boot, heartbeat=False)
        self._indexed().add(joining)
        self._set(joining)
        count = "" if self.formed else f" ({len(self.members)} of {self._settings.nodes})"
        self._log_event("join", joining, f"joins from {joining.endpoint}{count}", endpoint=joining.endpoint)

    def is_responsive(self, boot: int) -> bool:
        """Return whether `boot` is a member that has sent a frame recently."""
        return boot in self.members and self._detector.is_responsive(boot)

    def _retire_formers(self, joining: Member) -> None:
        """Mark as dead the earlier processes whose data the joining node holds.

        The node has locked their data directory, so they have exited. A host can be cloned with its disks, however, so
        this raises `Refusal` if one of them still responds, or if another node has rejoined with the same data (SAFETY
        36).
        """
        for other in self._find("former", *joining.former_boots):
            is_rival = other.state == UP and other.boot not in joining.former_boots
            if is_rival and not set(other.former_boots).isdisjoint(joining.former_boots):
                raise Refusal(wire.BAD_REQUEST, f"{label(other)} has already rejoined with the same data")
        for former in [self.members[boot] for boot in joining.former_boots if boot in self.members]:
            if former.state == DEAD:
                continue
            if self._detector.is_responsive(former.boot):
                self._request_probe(former)
                raise Refusal(wire.BAD_REQUEST, f"this node has the data of {label(former)}, which is still responding")
            self.mark_dead(former.boot, f"a new process, {joining.boot:016x}, has opened its data directory")

    def _check_reachable(self, joining: Member) -> None:
        """Raise `Refusal` if loopback addresses would keep the new node and the other members from reaching each
        other.
        """
        if not self._find("loopback", not is_loopback(joining.endpoint)):
            return
        up = [member for member in self.members.values() if member.state == UP]
        hidden = hidden_by_loopback([joining, *up])
        if joining.boot in hidden:
            raise Refusal(wire.BAD_REQUEST, f"this node advertises {joining.endpoint}, {ADVICE}")
        if self.formed and 2 * len(hidden) > len(up):
            first = self.members[min(hidden)]
            others = f"{first.name} advertises {first.endpoint}, {ADVICE}"
            raise Refusal(wire.BAD_REQUEST, f"this node would be unable to reach the other members: {others}")

    def heartbeat(self, boot: int, load: Load) -> None:
        """Record a heartbeat and the load that it reports."""
        if boot in self.members:
            self.load[boot] = load
            self.record_frame(boot, heartbeat=True)

    def record_frame(self, boot: int, heartbeat: bool = False) -> None:
        """Record a frame from `boot`, and readmit the sender if it was down. Frames from non-members are ignored."""
        member = self.members.get(boot)
        if member is None:
            return
        self._detector.record_frame(boot, heartbeat)
        if member.state == DOWN and not self._peer_reports.is_isolated(boot):
            self._readmit(member, "is up again")

    def _readmit(self, member: Member, how: str) -> None:
        boot = member.boot
        self._set(member._replace(state=UP))
        self._returned_ms[boot] = self.awake_ms
        self._probations.record_failure(boot, self.awake_ms)
        self._probation_ms[boot] = self.awake_ms + self._probations.penalty_ms(boot)
        self._log_event("back", member, how)

    def is_silent(self, boot: int) -> bool:
        """Return whether `boot`, which must not be proven dead, has been silent for `dead_ms`."""
        return self._detector.silence_ms(boot) >= self._settings.dead_ms

    def is_replaced(self, boot: int) -> bool:
        """Return whether `boot` is silent and another member that is up has its name and address.

        This is not a proof of death. Most likely its container was restarted, but it may still be running on a
        partitioned host that has lost the address.
        """
        former = self.members[boot]
        return self.is_silent(boot) and any(
            (one.name, one.endpoint, one.state) == (former.name, former.endpoint, UP) and not self.is_silent(one.boot)
            for one in self.members.values()
        )

    def report_unreachable(self, boot: int, unreachable: Collection[int]) -> None:
        """Record that `boot`, a member or a client, cannot reach the members in `unreachable` and can reach all
        others.
        """
        known = [other for other in unreachable if other in self.members]
        if boot in self.members:
            self._peer_reports.report(boot, known, self.awake_ms)
        else:
            self._client_reports.report(boot, known, self.awake_ms)

    def mark_dead(self, boot: int, evidence: str) -> None:
        """Mark `boot` as proven dead, with immediate effect (SAFETY 32)."""
        member = self.members.get(boot)
        if member is None or not self.formed:
            self._retired[boot] = None
            while len(self._retired) > RETIRED_LIMIT:
                del self._retired[next(iter(self._retired))]
        if member is None or member.state == DEAD:
            return
        self._stop_watching(boot)
        self._log_event("death", member, f"is dead: {evidence}", evidence=evidence)
        if self.formed:
            self._set(member._replace(state=DEAD))
        else:
            self._remove(boot)

    def drain(self, boot: int, draining: bool, force: bool = False) -> None:
        """Start or cancel the drain of `boot`. With `force`, it leaves even if no node can take its copies."""
        member = self.members[boot]
        if draining and force:
            self.forced.add(boot)
        elif not draining:
            self.forced.discard(boot)
        if member.draining != draining:
            self.members[boot] = member._replace(draining=draining)
            self.dirty = True
            self._log_event("drain", member, "is being drained" if draining else "is no longer being drained")

    def _mark_down(self, boot: int, kind: str, why: str) -> None:
        """Mark `boot` as DOWN, without a proof of death."""
        member = self.members[boot]
        self._log_event(kind, member, f"is marked down: {why}", evidence=why)
        self._set(member._replace(state=DOWN))

    def _set(self, member: Member) -> None:
        self.members[member.boot] = member
        self._cached = None
        self._since_ms[member.boot] = self.awake_ms
        for table in (self._returned_ms, self._probation_ms):
            table.pop(member.boot, None)
        self.dirty = True

    def _remove(self, boot: int) -> None:
        self._stop_watching(boot)
        del self.members[boot]
        self._cached = self._index = None
        del self._since_ms[boot]
        self.dirty = True

    def _stop_watching(self, boot: int) -> None:
        self._detector.forget(boot)
        self._peer_reports.forget(boot)
        self._client_reports.forget(boot)
        self._unreachable.forget(boot)
        self._probations.forget(boot)
        self._suspected.discard(boot)
        self.forced.discard(boot)
        for table in (self._probes, self._returned_ms, self._probation_ms, self.load):
            table.pop(boot, None)

    # --- evaluation ---------------------------------------------------------------------------------------------------

    def evaluate(self, map: ShardMap, now_ms: float) -> Liveness:
        """Evaluate all silent and reported members together, given the current `map` (SAFETY 31, 32).

        The result is cached while all is well. Every heartbeat can cause a step, so examining all members in each step
        would take quadratic time.
        """
        detector, has_reports = self._detector, bool(self._peer_reports or self._client_reports)
        if self._cached is not None and detector.all_heard and not has_reports:
            liveness, down = self._cached
            self._probe(down, now_ms)
            return liveness
        liveness, self._cached = self._evaluate_all(map, now_ms), None
        if self.formed and not (has_reports or self._suspected or self._returned_ms):
            detector.mark(liveness.fresh)
            self._cached = liveness, [member for member in self.members.values() if member.state == DOWN]
        return liveness

    def _evaluate_all(self, map: ShardMap, now_ms: float) -> Liveness:
        self._probe(self.members.values(), now_ms)
        live = self._trusted()
        if not self.formed:
            return Liveness(live, set())
        awake_ms = self.awake_ms
        pairs = self._apply_peer_reports(map, live)
        was_mass_silence = self._detector.in_mass_silence
        up = [boot for boot, member in self.members.items() if member.state == UP]
        self._log_suspects(up)
        for boot in self._detector.find_down(up, lambda one: self._peer_reports.is_reported(one, live, awake_ms)):
            self._mark_down(boot, "down", f"silent for {self._detector.silence_ms(boot):.0f} ms")
        if self._detector.in_mass_silence and not was_mass_silence:
            self._log.add("doubt", "most nodes stopped responding at once; waiting longer before marking them down")
        if self._client_reports:
            self._apply_client_reports(map)
        return Liveness({boot for boot in live if self.members[boot].state == UP}, pairs)

    def _apply_peer_reports(self, map: ShardMap, live: set[int]) -> set[tuple[int, int]]:
        """Mark as DOWN the members that most peers cannot reach, and return the pairs to separate, in both orders."""
        if not self._peer_reports:
            return set()
        if self._neighbours[0] != map.version:
            self._neighbours = (map.version, neighbours(map))
        responsive = {boot for boot in live if self._detector.is_responsive(boot)}
        decisions = self._peer_reports.evaluate(live, responsive, self._neighbours[1], self.awake_ms)
        for boot in decisions.isolated:
            self._unreachable.record(boot, PEERS, self.awake_ms)
            self._mark_down(boot, "isolated", "most of its peers cannot reach it")
        for boot in decisions.readmitted:
            self._log_event("pardoned", self.members[boot], "is readmitted: no peer reports it as unreachable")
        for reporter, unreachable in decisions.pairs:
            self._unreachable.record(unreachable, self.members[reporter].name, self.awake_ms)
        # The backup leaves, whichever of the two has reported. Each may be the primary of a shard that they share.
        return {pair for one, other in decisions.pairs for pair in ((one, other), (other, one))}

    def _apply_client_reports(self, map: ShardMap) -> None:
        """Exclude the nodes that clients cannot reach from being primary, and readmit those that have recovered."""
        up = {boot for boot, member in self.members.items() if member.state == UP}
        found, over = self._client_reports.evaluate(
            up, lambda shunned: leaves_a_primary(map, up, shunned), self.awake_ms
        )
        for boot in self._client_reports.persistent:
            self._unreachable.record(boot, CLIENTS, self.awake_ms)
        for boot in found:
            self._log_event("shunned", self.members[boot], "is excluded from being primary: clients cannot reach it")
        for boot in over:
            self._log_event("pardoned", self.members[boot], "may be primary again: no client reports it as unreachable")

    def _log_suspects(self, up: Collection[int]) -> None:
        suspects = set(self._detector.suspects(up))
        for boot in sorted(suspects - self._suspected):
            silent_ms = round(self._detector.silence_ms(boot))
            self._log_event(
                "suspect", self.members[boot], f"is suspected: silent for {silent_ms} ms", silence_ms=silent_ms
            )
        self._suspected = suspects

    def _trusted(self) -> set[int]:
        """Return the members with fresh heartbeats, except those that returned so recently that others may be about to
        follow.
        """
        awake_ms = self.awake_ms
        for boot, since_ms in list(self._returned_ms.items()):
            if awake_ms - since_ms >= self._settings.dead_ms:
                del self._returned_ms[boot]
        return {
            boot
            for boot, member in self.members.items()
            if member.state == UP and self._detector.is_fresh(boot) and boot not in self._returned_ms
        }

    def _probe(self, members: Iterable[Member], now_ms: float) -> None:
        """Probe silent members: once per heartbeat interval while they are suspected, and with exponential backoff once
        they are down.
        """
        for member in members:
            boot = member.boot
            if member.state == DEAD or not self._detector.is_quiet(boot):
                self._probes.pop(boot, None)
                continue
            heartbeat_ms = float(self._settings.heartbeat_ms)
            due_ms, interval_ms = self._probes.get(boot, (now_ms, heartbeat_ms))
            if now_ms >= due_ms:
                self._request_probe(member)
                if member.state == DOWN:
                    interval_ms = min(2 * interval_ms, max(PROBE_MAX_MS, heartbeat_ms))
                due_ms = now_ms + interval_ms
            self._probes[boot] = (due_ms, interval_ms)

    def _request_probe(self, member: Member) -> None:
        """Probe the member's port, but only if the member bound it itself: a port forwarder may refuse connections
        while the node behind it is up.
        """
        if member.owns_port and member.stack:
            self._pending_probes.append(Probe(member.boot, member.endpoint, member.stack))

    def prune(self, map: ShardMap, active: Sequence[int]) -> None:
        """Remove the members that no shard refers to, if they are drained or have been dead or down for a long time."""
        awake_ms = self.awake_ms
        self._probations.prune(awake_ms)
        limit_ms = {DEAD: FORGET_DEAD_MS, DOWN: FORGET_DOWN_MS, UP: float("inf")}
        dead = [boot for boot, member in self.members.items() if member.state == DEAD]
        surplus = frozenset(dead[:-DEAD_LIMIT])
        old = [
            boot
            for boot, member in self.members.items()
            if boot in surplus
            or awake_ms - self._since_ms[boot] >= limit_ms[member.state]
            or (member.draining and member.state == UP)
        ]
        if not old:
            return
        held = referenced(map, active)
        for member in [one for one in self.members.values() if one.former_boots and held.isdisjoint(one.former_boots)]:
            self.members[member.boot] = member._replace(former_boots=())
            self.dirty = True
        for boot in old:
            member = self.members[boot]
            # A node that is up may hold the only copy of the data of an earlier process that a shard refers to.
            if boot in held or (member.state == UP and not held.isdisjoint(member.former_boots)):
                continue
            if member.state != DOWN:
                self._retired[boot] = None
            if member.state == UP:
                self._log_event("drained", member, "is drained and leaves the cluster")
            self._remove(boot)

    def candidates(self) -> list[Member]:
        """Return the nodes that can take part in forming the cluster."""
        fresh = [member for member in self.members.values() if self._detector.is_fresh(member.boot)]
        hidden = hidden_by_loopback(fresh)
        return [member for member in fresh if member.boot not in hidden] if hidden else fresh

    def eligible_members(self, on_probation: bool = False) -> list[Member]:
        """Return the members that may receive shards, including those on probation if `on_probation` is true.

        Of two members with the same name only the newer one counts: it replaces the other, whose death has not been
        detected yet.
        """
        for boot, until_ms in list(self._probation_ms.items()):
            if self.awake_ms >= until_ms:
                del self._probation_ms[boot]
        newest = {member.name: member for member in self.members.values() if member.state == UP}
        return [
            member
            for member in newest.values()
            if not member.draining and (on_probation or member.boot not in self._probation_ms)
        ]

    def end_probations(self) -> None:
        """End the probation of all members."""
        self._probation_ms.clear()

    def unreachable(self) -> list[dict[str, Any]]:
        """Return the members that the manager can hear but others cannot reach; see `UnreachableNodes.status`."""
        return self._unreachable.status(self.members.values(), self.is_silent, self.awake_ms)

    def separated_pairs(self) -> set[tuple[int, int]]:
        """Return the pairs of members, lower boot id first, that should currently share no shard."""
        return self._peer_reports.separated_pairs(self.awake_ms)

    def _log_event(self, kind: str, member: Member, text: str, **data: Any) -> None:
        self._log.add(kind, f"{label(member)} {text}", node=member.name, boot=f"{member.boot:016x}", **data)


def _has_bound_same_port(joining: Member, other: Member) -> bool:
    """Return whether `joining` has bound the port that `other` had bound, which proves that `other` is dead (SAFETY
    32).

    Both must have bound it themselves and in the same network stack, because two hosts can have the same address.
    """
    return joining.owns_port and other.owns_port and joining.stack == other.stack != 0


def label(member: Member) -> str:
    """Return a member's name and boot id, for messages."""
    return f"{member.name} ({member.boot:016x})"


def _member_from(boot: int, request: Join) -> Member:
    """Return the member that a JOIN describes. Raises `Refusal` if the description is invalid."""
    name, endpoint, zone, weight, bound, stack = request[:6]
    host = request.host or ""
    if not BOOT_ID_LOW <= boot <= BOOT_ID_HIGH:
        raise Refusal(wire.BAD_REQUEST, f"invalid boot id: {boot}")
    if max(len(zone), len(host)) > ZONE_LIMIT:
        raise Refusal(wire.BAD_REQUEST, f"host or zone name is too long: the limit is {ZONE_LIMIT} characters")
    try:
        NodeConfig(name=name, advertise=endpoint, zone=zone, host=host, weight=weight)
    except SettingError as error:
        raise Refusal(wire.BAD_REQUEST, str(error)) from error
    disk, formers = bool(request.disk), tuple(request.formers or ())
    if len(formers) > FORMERS_LIMIT:
        raise Refusal(wire.BAD_REQUEST, f"JOIN lists too many earlier boot ids: the limit is {FORMERS_LIMIT}")
    return Member(
        boot,
        name,
        endpoint,
        zone,
        float(weight),
        UP,
        owns_port=bound,
        stack=stack,
        disk=disk,
        former_boots=formers,
        host=host,
    )
