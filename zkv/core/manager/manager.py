"""The manager's state machine: answers nodes, clients and operators, and changes the map. Pure: frames in, effects out.

The manager is the only writer of the map (SAFETY 1, 30). Reads and writes never pass through it. Each step handles all
frames that have arrived, judges the members once, and makes at most one new version of the map. The change is made
durable, then published, and then the answers are sent. So no answer shows a state that a crash could undo.

The `roster` keeps the members and their states. `reconfigure` computes the changes of shards that must follow at once.
`steering` moves shards to where they should be, once per heartbeat. `administration` handles the requests of operators.

Only what a restarted manager must know is durable: the cluster's id and settings, the map with its members, the
learners reported filled (one may have the last copy of a shard), the operator's placement, the factors of `pressure`,
the enabled features, the anchor of cluster time, and the events. Nodes report activations again to a manager with a new
boot id. Until then wait lists are longer than necessary, which is safe.

The durable state may be old, damaged or missing. So the manager changes nothing before it has heard the members
(`recovery`). If one of them knows a newer map, the manager adopts it. Without a map of its own it may even adopt that
of an unknown cluster.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from zkv.core import features
from zkv.core.epochs import COUNTER_RENEW_AT, first_epoch
from zkv.core.manager.admin.commands import VERBS, CommandRefused, PlanPreview
from zkv.core.manager.admin.durations import DurationTracker
from zkv.core.manager.admin.health import GracefulMoves, HealthReport, assess_health, make_repair_check
from zkv.core.manager.admin.status import NodeReports, status
from zkv.core.manager.cluster_clock import ClusterClock
from zkv.core.manager.effects import Effect, Persist, Publish, Send, StoredState, count_resets
from zkv.core.manager.event_log import EventLog, join_names
from zkv.core.manager.idle_mode import IDLE_TICK_MS, PASSIVE_KINDS, IdleMode
from zkv.core.manager.membership.disk_reports import DiskReports
from zkv.core.manager.membership.feature_negotiation import FeatureNegotiation, Release
from zkv.core.manager.membership.foreign_nodes import CLAIM_MS, ForeignNodes
from zkv.core.manager.membership.roster import Liveness, Refusal, Roster
from zkv.core.manager.shards.disk_rejoin import DiskRejoin
from zkv.core.manager.shards.lost_shards import LostShards
from zkv.core.manager.shards.memory_pressure import MemoryPressure
from zkv.core.manager.shards.moves import MoveKind, SpecialMembers
from zkv.core.manager.shards.placement_source import PlacementSource
from zkv.core.manager.shards.reconfigure import (
    initial_entries,
    reconfigure,
    referenced,
    subset_violation,
    with_raised_epochs,
)
from zkv.core.manager.shards.scheduler import ClusterView, Scheduler
from zkv.core.manager.state.map_recovery import MapRecovery
from zkv.core.mapsync.delta_cache import DeltaCache
from zkv.core.mapsync.relay_tree import is_published
from zkv.core.protocol import messages, wire
from zkv.core.protocol.access import (
    CLIENT_TO_MANAGER,
    PROTOCOL_KIND,
    Rejections,
    check_client,
    code_of,
    protocol_refusal,
)
from zkv.core.protocol.addresses import ClientRoute
from zkv.core.protocol.messages import (
    Accuse,
    Active,
    ActiveAck,
    Admin,
    AdminReply,
    Announcement,
    Beacon,
    Dead,
    DeadAck,
    Filled,
    FilledAck,
    Join,
    Load,
    Renew,
    Status,
    Welcome,
    read,
)
from zkv.core.protocol.wire import Header, Malformed
from zkv.core.settings import ClusterSettings
from zkv.core.shardmap import DEAD, MAX_ADOPTED_VERSION, TIMELINE_GAP, Delta, Member, Shard, ShardMap, is_large
from zkv.core.transport.fragments import Fragments
from zkv.core.transport.token_bucket import TokenBuckets

_FIRST_CONTACT: Final = frozenset(
    (wire.JOIN, wire.HELLO, wire.MAP_PULL, wire.STATUS_PULL, wire.DEAD, wire.ADMIN, wire.LEADER_PULL)
)
"""Messages that a sender may send before it knows the cluster's id."""
MAPS_BYTES: Final = 32 * 1024 * 1024
"""Maps sent in one step. Who else has asked is answered in the next ones: a thousand nodes may ask at once."""


class Manager:
    """The manager's state machine. See the module."""

    def __init__(
        self,
        settings: ClusterSettings,
        boot: int,
        heartbeat_endpoint: str,
        map_endpoint: str,
        stored: StoredState | None,
        cluster: int,
        now_ms: float,
        layout_file: str | None = None,
        *,
        founding: bool = False,
        elected: str = "",
        clock_id: str = "",
    ) -> None:
        """`stored`: the state left by the previous manager process. Its settings and cluster id override the arguments.

        `heartbeat_endpoint`, `map_endpoint`: where nodes send heartbeats to, and where they subscribe to the map.
        `layout_file`: name of the operator's placement file, for messages; None if there is none. `founding`: if
        nothing is stored, form a new cluster, even if nodes of another one ask to join. `elected`: its
        endpoint, if it is one of several (`office`). `clock_id`: identifies the clock of `now_ms`; "": unknown.
        """
        self.boot = boot
        self._endpoints = (heartbeat_endpoint, map_endpoint)
        self._layout_file = layout_file
        self._is_new = True
        """Whether no step has been taken yet."""
        self._founding = founding
        self._elected = elected
        self._clock_id = clock_id
        self._beyond = 0
        """Newest version of a map that was replaced by a member's map."""
        self._replies: list[tuple[bytes, int, tuple[Any, ...]]] = []
        """(route, target, message)"""
        self._protocol_refusals: dict[bytes, bytes] = {}
        """Route -> the answer of this step to a peer that speaks another protocol."""
        self._shown: dict[tuple[bytes, Callable[[], tuple[Any, ...]]], int] = {}
        """(route, function that makes a message of our state) -> target. However often somebody asks, there is one
        answer in each step."""
        self._mapped: dict[bytes, tuple[int, int]] = {}
        """Route -> (target, map version that it knows) of those to whom the map is sent."""
        self._fragments = Fragments()
        """A large map comes in pieces."""
        self._repeats = TokenBuckets(burst=3, every_ms=500.0)
        """Whoever asks the same again has mostly not received the answer yet. To answer all questions that have queued
        up would fill a slow link with maps for many seconds."""
        self.rejections = Rejections()
        self.secrets = 0
        """As in `Load`. The host sets it."""
        self.log = EventLog(stored.events if stored else ())
        self.features = FeatureNegotiation(stored.features if stored else frozenset(), self.log)
        self.disks = DiskReports(self.log)
        quiet_ms = 0.0 if founding or (stored and stored.map.version) else CLAIM_MS
        self._strangers = ForeignNodes(boot, self.log, form_after_ms=now_ms + quiet_ms)
        self._create = None if stored else StoredState(cluster, settings, ShardMap.empty(cluster))
        self._begin(stored or StoredState(cluster, settings, ShardMap.empty(cluster)), now_ms, adopted=False)

    def _begin(self, stored: StoredState, now_ms: float, *, adopted: bool) -> None:
        """Start from `stored`. `adopted`: whether it came from members."""
        self.settings = stored.settings
        self.map = stored.map
        self.resets = stored.resets
        is_new = self._create is not None and not adopted
        self.clock = ClusterClock(
            self.settings, is_new=is_new, now_ms=now_ms, anchor=stored.anchor, clock_id=self._clock_id
        )
        self.roster = Roster(self.settings, self.map, self.log, now_ms, connected=bool(self._elected))
        self.recovery = MapRecovery(self.map, adopted=adopted)
        self.idle_mode = IdleMode(self.settings, now_ms)
        self.scheduler = Scheduler(self.settings)
        self.pressure = MemoryPressure(self.settings, self.log, stored.factors, stored.events)
        self.placement = PlacementSource(self._layout_file, stored.layout, self.settings, self.log)
        self.scheduler.layout = self.placement.layout
        self.lost_shards = LostShards(self.settings, self.log)
        self.disk_rejoin = DiskRejoin()
        self.preview = PlanPreview()
        self._doubt: str | None = None
        """Why shards may have gone on from old data."""
        self._progress = DurationTracker(self.log)
        self._active = [0] * len(self.map.shards)
        """By shard, the newest epoch whose primary reported its activation."""
        known = {number: set(boots) for number, boots in stored.backfilled.items()}
        self.backfilled: defaultdict[int, set[int]] = defaultdict(set, known)
        """By shard, the learners reported filled under its present epoch (SAFETY 22). Durable before the report is
        acknowledged, as a reset may depend on it (SAFETY 33)."""
        self._newly_filled: defaultdict[int, set[int]] = defaultdict(set)
        """Additions to `filled` in this step."""
        learners = {number: set(shard.learners) for number, shard in enumerate(self.map.shards) if shard.learners}
        self._unknown_learners = learners if adopted else {}
        """By shard, learners of an adopted map: only a former manager knew whether they are filled."""
        self._worn: set[int] = set()
        """Primaries that have asked for new epochs."""
        self._moved = GracefulMoves(self.settings.dead_ms)
        self._postponed = False
        """Whether a change waits until a suspect is heard or counts as down."""
        self._beacon_ms = self._chores_ms = now_ms
        self._beat = False
        """Whether this step runs the periodic tasks, such as steering."""
        self._now_ms = now_ms
        self._verdict = Liveness(set(), set())
        self._survey: HealthReport | None = None
        """Result of the last survey; None if something has changed since."""
        self._packed_map: tuple[int, bytes] = (-1, b"")
        self._deltas = DeltaCache()
        self._uncertain = False
        """Whether the operator was told that the newest map is not known for certain."""
        self._checked = self.map

    @property
    def next_wake_ms(self) -> float:
        """The latest time at which `step` must be called, if nothing arrives before."""
        return self._now_ms if self._mapped else min(self._beacon_ms, self.roster.next_wake_ms)

    def step(
        self,
        frames: Sequence[tuple[bytes, bytes]],
        now_ms: float,
        probes: Sequence[tuple[int, bool]] = (),
        wall_ms: int = 0,
        layout: str | None = None,
    ) -> list[Effect]:
        """Handle what has arrived, and return the effects for the host.

        `frames`: (route, frame), route b"" for heartbeats. `now_ms` is read after the sockets were drained. `probes`:
        answers to `Probe`, (boot, whether it was refused). `wall_ms`: Unix time, for events and the start of cluster
        time. `layout`: the operator's placement if it has changed.
        """
        roster = self.roster
        self._replies, self._shown, self._protocol_refusals = [], {}, {}
        self._now_ms = now_ms
        self.log.wall_ms = wall_ms
        if self._is_new:
            self._is_new = False
            begins = f"at {self._elected} takes the lead" if self._elected else "starts"
            self.log.add("manager", f"the manager {begins} with map {self.map.version}", boot=f"{self.boot:016x}")
        roster.tick(now_ms)
        for boot, refused in probes:
            if refused:
                roster.mark_dead(boot, "its port refuses connections")
        if layout is not None:
            self.placement.offer(layout)
        for route, frame in frames:
            self._receive(route, frame)
        roster = self.roster  # replaced if a newer map was adopted
        self._keep_time(wall_ms)
        self._verdict = verdict = roster.evaluate(self.map, now_ms)
        self._beat = now_ms >= self._chores_ms
        if self._beat and self.recovery.is_done:
            roster.prune(self.map, self._active)
        text = self.placement.apply_offer(roster.members.values(), self.map.version > 0, wall_ms)
        self.scheduler.layout = self.placement.layout
        if roster.dirty or text is not None:
            self._survey = None
        factors = self._press()

        effects: list[Effect] = []
        if self._create is not None:
            effects.append(Persist(None, self._create))
            self._create = None
        delta = self._next_delta(verdict)
        changed = delta.shards if delta is not None else {}
        filled = {number: frozenset(boots) for number, boots in self._newly_filled.items() if number not in changed}
        self._newly_filled.clear()
        # Only a map that is known to be the newest lists every member.
        knows_members = self.recovery.is_done and (delta is not None or (self._beat and self.map.version))
        enabled = self.features.advance(roster.members) if knows_members else None
        anchor = self.clock.renew_anchor(now_ms, wall_ms)
        persist = Persist(delta, layout=text, backfilled=filled, factors=factors, features=enabled, anchor=anchor)
        if persist != Persist(None):
            effects.append(persist)
        if delta is not None:
            self._adopt(delta)
        if self._beat:
            self._look_after()
        effects += self.log.take()
        effects += roster.take_probes()
        if delta is not None:
            effects += self._announce(delta)
        effects += self._keep_pace(changed=delta is not None or text is not None)
        effects += self._answers()
        return effects

    def _announce(self, delta: Delta) -> list[Effect]:
        """Publish a change, or have a beacon show its version now."""
        packed = wire.pack(delta.to_wire())
        self._deltas.add(delta, packed, self.map)
        if is_published(delta, len(packed), self.map):
            return [Publish(wire.encode_header(wire.MAP_DELTA, self.map.cluster, self.boot, 0, delta.version) + packed)]
        self._beacon_ms = self._now_ms
        return []

    def _keep_pace(self, *, changed: bool) -> list[Effect]:
        """Decide whether the cluster rests, and return the beacon if it is due. `changed`: whether the map or the
        operator's placement has."""
        rest, roster, now_ms = self.idle_mode, self.roster, self._now_ms
        if changed or roster.is_unstable or (self._beat and self._is_busy()):
            rest.record_activity(now_ms)
        turned = rest.update(now_ms)
        if self._beat:
            self._chores_ms = now_ms + (IDLE_TICK_MS if rest.is_idle else rest.beacon_interval_ms)
        elif turned:
            self._chores_ms = now_ms  # run the periodic tasks in the next step
        if turned and not (changed or roster.is_unstable):
            # Not at once: usually a client has come, and the node that it asks is awake already. If all nodes renewed
            # their leases now, the client would have to wait.
            self._beacon_ms = min(self._beacon_ms, now_ms + rest.beacon_interval_ms)
            turned = False
        if now_ms >= self._beacon_ms or turned:
            rest.set_reply_time(roster.reply_time_ms)
            self._beacon_ms = now_ms + rest.beacon_interval_ms
            roster.on_beacon(rest.beacon_interval_ms, now_ms, idle=rest.is_idle)
            if rest.is_idle:
                return [Publish(self._encode(messages.Rest(self.boot, rest.idle_period_ms)))]
            return [Publish(self._encode(Beacon(self.boot)))]
        return []

    def _is_busy(self) -> bool:
        """Whether shards are moving, being repaired, or waiting for activation."""
        if self.scheduler.is_planning:
            return True
        found = self.health()
        return found.health in ("forming", "healing") or found.moving > 0 or found.inactive > found.lost

    def check_invariants(self) -> None:
        """Raise AssertionError if the state contradicts itself, or the map changed in a way it must not."""
        map = self.map
        assert not map.version or len(map.shards) == len(self._active) == self.settings.shards
        settled = map.version and self.recovery.is_done
        assert not settled or dict(map.members) == self.roster.members, "members changed without a version"
        # A wait list may name a member that has left the table: a restarted manager does not know that it was waited
        # for.
        holders = referenced(map, [shard.epoch for shard in map.shards])
        assert holders <= set(map.members), "a shard names a member that is not in the table"
        for number, shard in enumerate(map.shards):
            assert len(set(shard.replicas)) == len(shard.replicas) > 0, f"shard {number}: {shard}"
            assert not set(shard.learners) & set(shard.replicas), f"shard {number} teaches its own members: {shard}"
            assert not set(shard.wait_list) & set(shard.replicas), f"shard {number} waits for its own members: {shard}"
            assert shard.epoch >= 1, f"shard {number}: {shard}"
            assert 1 <= shard.created_epoch <= shard.epoch, f"shard {number}: {shard}"
            assert 1 <= shard.changed <= map.version, f"shard {number}: {shard}"
            assert self._active[number] <= shard.epoch, f"shard {number} is active in an epoch to come"
            assert self.backfilled.get(number, set()) <= set(shard.learners), f"shard {number}: a stranger is filled"
        assert map.version >= self._checked.version, "the map's version went back"
        for number, (old, new) in enumerate(zip(self._checked.shards, map.shards, strict=False)):
            violation = subset_violation(old, new, map.members)
            assert violation is None, f"shard {number}: {violation}"
        self._checked = map
        self.features.check_invariants(self.roster.members)

    def status(self) -> dict[str, Any]:
        """The body of STATUS."""
        members, pressure = self.roster.members.values(), self.pressure
        reports = NodeReports(self.roster.load, self.features.version_of, self.disks.troubles(self.roster.members))
        shown = status(self.map, self.settings, members, pressure.weighted(members), self.health(), reports)
        waits = (
            self.recovery.describe_wait(self.roster.members)
            if self.map.version
            else self._strangers.describe_conflict()
        )
        awaited = self.lost_shards.awaited(self.map, self.roster.members, self.maybe_backfilled)
        rare = {"leader": self._elected, "doubt": self._doubt}
        return {
            **shown,
            **self.features.status(self.roster.members),
            "resets": self.resets,
            "layout": self.placement.status(),
            "recovery": waits,
            "reading": self.disk_rejoin.reading(self.roster.awake_ms),
            "unreachable": self.roster.unreachable(),
            "awaited": [{"name": one.name, "boot": f"{one.boot:016x}", "endpoint": one.endpoint} for one in awaited],
            "secrets": self.secrets,
            "rejected": dict(self.rejections.counts),
            "visitors": self._strangers.waiting_nodes(self._now_ms),
            **{name: text for name, text in rare.items() if text},
        }

    def health(self) -> HealthReport:
        """The cluster's health, with counts of shards."""
        if self._survey is None:
            roster = self.roster
            mend = make_repair_check(roster.eligible_members(on_probation=True), self.placement.layout)
            moved = self._moved.since_ms.keys()
            found = assess_health(self.map, roster.members.values(), self._active, moved, self.scheduler.wanted, mend)
            if found.health == "healthy" and not self.recovery.is_done:
                found = found._replace(health="healing")  # nothing can be repaired yet
            self._survey = found
        return self._survey

    @property
    def maybe_backfilled(self) -> Mapping[int, set[int]]:
        """By shard, learners that may have all of its data: a reset must not overlook them (SAFETY 33)."""
        if not self._unknown_learners:
            return self.backfilled
        unknown = self._unknown_learners
        return {
            **self.backfilled,
            **{number: more | self.backfilled.get(number, set()) for number, more in unknown.items()},
        }

    # --- frames ----------------------------------------------------------------------------------------------------

    def _receive(self, route: bytes, frame: bytes) -> None:
        header = None
        try:
            if isinstance(route, ClientRoute):
                header = wire.decode_header(frame)
                self._serve_client(route, header, frame)
                return
            received = self._fragments.receive(route, frame, self._now_ms)
            if received is None:
                return
            header, frame = received
            first_contact = header.cluster == 0 and header.kind in _FIRST_CONTACT
            if header.cluster != self.map.cluster and not first_contact:
                self._meet_stranger(route, header, frame)
            elif self._meet(route, header):
                self._dispatch(route, header, frame)
        except Refusal as refusal:
            assert header is not None
            self._refuse(route, header, refusal.code, refusal.text)
        except wire.UNPARSABLE as error:
            self.rejections.add(route, frame, self._now_ms)
            if header is not None:
                self._refuse(route, header, code_of(error), str(error))
            elif route and (answer := protocol_refusal(frame)):
                self._refuse_protocol(route, frame, answer)

    def _refuse_protocol(self, route: bytes, frame: bytes, answer: bytes) -> None:
        """Answer a peer that speaks another protocol, and log the first frame of each such protocol."""
        self._protocol_refusals[route] = answer
        protocol = wire.other_protocol(frame)
        if self.rejections.counts[f"{PROTOCOL_KIND}{protocol}"] == 1:
            text = f"refused a peer that speaks protocol {protocol}; this cluster speaks protocol {wire.PROTOCOL}"
            self.log.add("protocol", text, protocol=protocol)

    def _serve_client(self, route: bytes, header: Header, frame: bytes) -> None:
        """Answer who has a client's key, and believe nothing: neither a newer map nor a complaint (SAFETY 38)."""
        check_client(header, CLIENT_TO_MANAGER, self.roster.members)
        if header.cluster not in (0, self.map.cluster):
            self._meet_stranger(route, header, frame)
        elif header.kind != wire.ACCUSE:
            self._dispatch(route, header, frame)

    def _dispatch(self, route: bytes, header: Header, frame: bytes) -> None:
        boot = header.sender
        if header.kind not in PASSIVE_KINDS:
            self.idle_mode.record_activity(self._now_ms)
        self.roster.record_frame(boot)
        match header.kind:
            case wire.HEARTBEAT:
                load = read(Load, frame)
                self.roster.heartbeat(boot, load)
                if boot in self.roster.members and header.target == self.boot:  # else the frame may be old
                    self.clock.observe(boot, load.cluster_ms, self._now_ms)
            case wire.JOIN:
                joining = read(Join, frame)
                if joining.reading is not None:
                    self.disk_rejoin.record_reading(joining, self.roster.awake_ms)
                    return
                release = Release.announced(joining.version, joining.features)
                if boot not in self.roster.members:
                    self.features.check_join(release)
                self.roster.join(boot, joining)
                self.features.record(boot, release)
                self.disk_rejoin.claim(boot, joining, self.roster.awake_ms)
                for former in joining.formers or ():
                    self.recovery.record_known_map(former)  # it works by its map
                self._welcome(route, header)
            case wire.HELLO:
                if boot in self.roster.members:
                    self._hear_announcement(self.roster.members[boot], frame)
                if header.map_version or not self.map.version or self._repeats.take((route, boot), self._now_ms):
                    self._welcome(route, header, header.map_version)
            case wire.LEADER_PULL:
                self._reply(route, boot, messages.Leader(leads=True))
            case wire.MAP_PULL:
                self._send_map(route, boot, header.map_version)
            case wire.MAP:
                recovery = self.recovery  # replaced if the map is taken over
                self._take_over(wire.decode_body(frame))
                recovery.record_map_reply(boot)
            case wire.STATUS_PULL:
                self._show(route, boot, self._reporting)
            case wire.DEAD:
                (reaped,) = read(Dead, frame)
                for dead in reaped:
                    self.roster.mark_dead(dead, "its process was reaped")
                self._reply(route, boot, DeadAck(reaped))
            case wire.ACTIVE:
                active = read(Active, frame)
                self._activate(boot, active)
                if self.recovery.is_done:  # else this map may still be replaced, and the report must be repeated
                    self._reply(route, boot, ActiveAck(*active))
            case wire.FILLED:
                filled = read(Filled, frame)
                self._fill(boot, filled)
                if self.recovery.is_done:
                    self._reply(route, boot, FilledAck(*filled))
            case wire.ACCUSE:
                self.roster.report_unreachable(boot, read(Accuse, frame).boots)
            case wire.RENEW:
                if read(Renew, frame).counter >= COUNTER_RENEW_AT and boot in self.map.members:
                    self._worn.add(boot)
            case wire.REST:
                pass  # the node has clients: the call of `stir` above ends the rest
            case wire.ADMIN:
                self._reply(route, boot, self._administer(read(Admin, frame)))
            case _:
                name = wire.KIND_NAMES.get(header.kind, str(header.kind))
                raise Malformed(f"a manager does not take {name}")

    def _hear_announcement(self, member: Member, frame: bytes) -> None:
        """Record what a member's HELLO says. The body is a number if the member runs zkv 0.1."""
        if type(wire.decode_body(frame)) is not list:
            self.features.record(member.boot, Release.announced(None, None))
            return
        version, supported, disk_trouble = read(Announcement, frame)
        self.features.record(member.boot, Release.announced(version, supported))
        self.disks.record(member, disk_trouble)

    # --- nodes with another map ------------------------------------------------------------------------------------

    def _meet(self, route: bytes, header: Header) -> bool:
        """Compare the sender's map with ours, and return whether its frame may be handled. Ask for a newer map. Send
        ours to a member whose map is not an ancestor of ours. Raises `Refusal` if the member does not adopt it soon:
        then it holds data by its own map, and two maps cannot be merged."""
        version, boot = header.map_version, header.sender
        is_member = boot in self.roster.members
        if self.map.descends_from(version):
            if header.target == self.boot:  # else the frame may be older than this manager, and outdated
                self.recovery.record_known_map(boot)
            return True
        if version > self.map.version or self._is_deserted():
            if self.map.version < version <= MAX_ADOPTED_VERSION:
                self.recovery.record_newer_map(boot, self.roster.awake_ms)
            self._strangers.request_map(route, header, self._now_ms)
            if header.kind == wire.JOIN and not is_member:
                self._show(route, boot, self._welcoming)  # it may be a member in its newer map
                return False
            return True
        if not is_member:
            return True
        if self._strangers.may_still_adopt(boot, self._now_ms):
            self._send_map(route, boot)
            return False
        text = f"this manager went on from map {self.map.fork_version}, and never knew map {version}"
        why = f"is kept apart: {text}; start it again, without its data directory, to give up what it holds"
        self._strangers.log_once(boot, f"{self.map.name_of(boot)} {why}")
        raise Refusal(wire.WRONG_BOOT, text)

    def _meet_stranger(self, route: bytes, header: Header, frame: bytes) -> None:
        """Handle a frame of another cluster. If we have no cluster, it may be our own, whose state was lost."""
        if header.kind == wire.JOIN and header.map_version:
            joining = read(Join, frame)
            may_be_ours = not (self.map.version or self._founding)
            if may_be_ours and self._strangers.claim(header.cluster, joining, self._now_ms):
                self._strangers.request_map(route, header, self._now_ms)
                return
            self._strangers.record_waiting(header, joining, self._now_ms)
            if header.sender in self.roster.members:
                # A node that holds data of ours never joins another cluster: so nothing of ours is left there.
                self.roster.mark_dead(header.sender, "it has joined another cluster")
        elif header.kind == wire.MAP and header.cluster in self._strangers.claims and not self.map.version:
            self._take_over(wire.decode_body(frame))
            return
        raise Refusal(wire.WRONG_CLUSTER, f"this is cluster {self.map.cluster:016x}, not {header.cluster:016x}")

    def _is_deserted(self) -> bool:
        """Whether all holders of shards in our map are dead. Then our map is outdated, or nothing is lost with it."""
        members = self.roster.members
        holders = {boot for shard in self.map.shards for boot in shard.replicas}
        return all(members[boot].state == DEAD and not members[boot].disk for boot in holders)

    def _take_over(self, body: Any) -> None:
        """Replace our map by that of a member, if ours is older or empty."""
        new, old = ShardMap.from_wire(body), self.map
        new.check()
        if new.version > MAX_ADOPTED_VERSION:
            raise Malformed(f"no manager has come to map {new.version}")
        settings = self.settings if new.cluster == old.cluster else self._strangers.claims.get(new.cluster)
        if settings is None or len(new.shards) != settings.shards:
            return
        if old.version and not new.follows(old) and not self._is_deserted():
            return
        text, factors = self.placement.text, self.pressure.factors
        if new.cluster != old.cluster:
            self.features.enabled = frozenset()
        anchor = self.clock.anchor if new.cluster == old.cluster else None
        enabled = self.features.enabled
        state = StoredState(
            new.cluster, settings, new, text, self.resets, factors=factors, features=enabled, anchor=anchor
        )
        self._create, self._beyond = state, max(self._beyond, old.version)
        self._begin(state, self._now_ms, adopted=True)
        if text:
            self.placement.offer(text)
        what = f"map {new.version} is taken over from the members, in the place of"
        whose = f"map {old.version}" if old.version else "a state that was lost"
        self.log.add("manager", f"{what} {whose}", version=new.version)

    def _activate(self, boot: int, active: Active) -> None:
        """Note the epochs under which a primary serves: nobody can hold a lease of an earlier epoch any more
        (SAFETY 15)."""
        shards = self.map.shards
        served = []
        for number, epoch in zip(*active, strict=True):
            if number < len(shards) and shards[number].epoch == epoch and shards[number].primary == boot:
                self._active[number] = epoch
                served.append(number)
        if served:
            self._survey = None
            self._moved.end(served)
            self._progress.record_activation(served, self._now_ms)

    def _fill(self, boot: int, filled: Filled) -> None:
        """Note a learner that is reported filled. This counts only for its epoch, and only from the shard's primary
        (SAFETY 22)."""
        learner, shards = filled.learner, self.map.shards
        for number, epoch in zip(filled.shards, filled.epochs, strict=True):
            if number >= len(shards):
                continue
            shard = shards[number]
            fits = shard.epoch == epoch and shard.primary == boot and learner in shard.learners
            if fits and learner not in self.backfilled[number]:
                self.backfilled[number].add(learner)
                self._newly_filled[number].add(learner)

    def _administer(self, wish: Admin) -> AdminReply:
        verb = VERBS.get(wish.verb)
        if verb is None:
            known = ", ".join(sorted(VERBS))
            return AdminReply(ok=False, result=f"a manager knows no {wish.verb[:40]!r}: it knows {known}")
        try:
            return AdminReply(ok=True, result=verb(self, wish.arguments))
        except CommandRefused as refused:
            return AdminReply(ok=False, result=str(refused))

    def _welcome(self, route: bytes, header: Header, known: int = 0) -> None:
        """Send the settings, the endpoints and the time; also the map, unless the node knows it or has a relay."""
        target, roster = header.sender, self.roster
        self._show(route, target, self._welcoming)
        if target in roster.members and is_large(len(roster.members), self.settings.shards):
            relay = roster.relay_of(target)
            self._reply(route, target, relay)
            if relay.boot and self.map.descends_from(header.map_version):
                return
        if not known or known != self.map.version:
            self._send_map(route, target, known)

    def _welcoming(self) -> Welcome:
        settings = self.settings.to_wire() | features.as_setting(self.features.enabled)
        return Welcome(settings, *self._endpoints, self.boot, self.clock.at(self._now_ms))

    def _keep_time(self, wall_ms: int) -> None:
        if not self.map.version and self._now_ms < self._strangers.form_after_ms:
            return  # members may still bring back a lost cluster, and its time
        if not self.clock.is_known:
            living = {boot for boot, member in self.roster.members.items() if member.state != DEAD}
            source = self.clock.resolve(self._now_ms, wall_ms, living if self.recovery.is_done else None)
            if source is not None:
                self.log.add("manager", f"cluster time is known again, {source}")

    def _reporting(self) -> Status:
        return Status(self.status())

    def _reply(self, route: bytes, target: int, message: tuple[Any, ...]) -> None:
        """Queue an answer for the end of the step."""
        if route:
            self._replies.append((route, target, message))

    def _show(self, route: bytes, target: int, make: Callable[[], tuple[Any, ...]]) -> None:
        """Queue an answer that `make` makes at the end of the step, once per route."""
        if route:
            self._shown[route, make] = target

    def _send_map(self, route: bytes, target: int, known: int = 0) -> None:
        """Queue the map in the same way, once per route; or only what has changed since version `known`."""
        if route:
            self._mapped.setdefault(route, (target, known))

    def _refuse(self, route: bytes, header: Header, code: int, text: str) -> None:
        if header.kind not in (wire.REFUSED, wire.HEARTBEAT):
            self._reply(route, header.sender, messages.Refused(0, code, text[: wire.REASON_CHARS]))

    def _answers(self) -> list[Effect]:
        """The answers of this step. They are made last, so that they show only what is durable when they leave."""
        acks = self._fragments.acknowledgements(self._now_ms)
        answers: list[Effect] = [Send(route, frame) for route, frame in acks if isinstance(route, bytes)]
        answers += self._strangers.take_requests()
        answers += [Send(route, frame) for route, frame in self._protocol_refusals.items()]
        made = {make: make() for make in {make: None for _, make in self._shown}}
        shown = [(route, target, made[make]) for (route, make), target in self._shown.items()]
        answers += [Send(route, self._encode(message, target)) for route, target, message in self._replies + shown]
        sent_bytes = 0
        while self._mapped and sent_bytes < MAPS_BYTES:
            route = next(iter(self._mapped))
            target, known = self._mapped.pop(route)
            if known == self.map.version or self._repeats.take((route, target, known), self._now_ms):
                frames = self._map_frames(target, known)
                answers += [Send(route, frame) for frame in frames]
                sent_bytes += sum(map(len, frames))
        return answers

    def _encode(self, message: tuple[Any, ...], target: int = 0) -> bytes:
        return messages.encode(message, self.map.cluster, self.boot, target, self.map.version)

    def _map_frames(self, target: int, known: int) -> list[bytes]:
        """The changes since map version `known`, or the whole map. That is packed once per version, as all nodes may
        ask for it after a change."""
        kind, bodies = wire.MAP_DELTA, self._deltas.since(known)
        if 0 < known == self.map.version:
            kind, bodies = wire.MAP, [wire.pack(None)]  # the header says all
        elif not bodies:
            if self._packed_map[0] != self.map.version:
                self._packed_map = (self.map.version, wire.pack(self.map.to_wire()))
            kind, bodies = wire.MAP, [self._packed_map[1]]
        header = wire.encode_header(kind, self.map.cluster, self.boot, target, self.map.version)
        return [header + body for body in bodies]

    # --- the map ---------------------------------------------------------------------------------------------------

    def _next_delta(self, verdict: Liveness) -> Delta | None:
        """All changes of this step as one version, or None."""
        roster, old = self.roster, self.map
        version = old.version + 1
        if not old.version:
            shards = self._form()
            if not shards:
                return None
        elif not self.recovery.is_done:
            if not self.recovery.try_finish(roster.members, roster.awake_ms):
                self._tell_of_doubt()
                return None
            version = max(old.version, self._beyond) + TIMELINE_GAP + self.boot % TIMELINE_GAP
            shards = self._survive(verdict, version)
            if self.recovery.adopted or not self.recovery.heard_all:
                shards = with_raised_epochs(old, shards, version, roster.members, self._active)
            return self._delta(version, shards)
        else:
            shards = self._survive(verdict, version)
            if self._beat or self.lost_shards.reset_requested:
                shards.update(self._reset())
            if self._beat and not shards:
                shards = self._steer()
        delta = self._delta(version, shards)
        return delta if delta.shards or delta.members or delta.removed else None

    def _delta(self, version: int, shards: dict[int, Shard]) -> Delta:
        """These entries of shards, with all changes of members."""
        roster, old = self.roster, self.map
        if not roster.dirty:
            return Delta(old.cluster, old.version, version, shards)
        roster.dirty = False
        members = tuple(member for boot, member in roster.members.items() if old.members.get(boot) != member)
        removed = tuple(boot for boot in old.members if boot not in roster.members)
        return Delta(old.cluster, old.version, version, shards, members, removed)

    def _tell_of_doubt(self) -> None:
        """Log once that the recovery needs an operator."""
        story = self.recovery.describe_wait(self.roster.members)
        if story is not None and self.recovery.is_stuck and not self._uncertain:
            self._uncertain = True
            self.log.add("manager", story)

    def _form(self) -> dict[int, Shard]:
        """The first entries, or none until enough nodes have joined."""
        if self._now_ms < self._strangers.form_after_ms:
            return {}
        candidates = self.roster.candidates()
        layout, epoch = self.placement.layout, first_epoch(self.log.wall_ms)
        if layout is not None:
            return self.placement.initial_entries(candidates, epoch)
        return initial_entries(candidates, self.settings, epoch) if len(candidates) >= self.settings.nodes else {}

    def _survive(self, verdict: Liveness, version: int) -> dict[int, Shard]:
        """Entries that failures of members force to change, for map `version`."""
        roster, old = self.roster, self.map
        if roster.dirty or not self.lost_shards.is_current:
            lost = self.lost_shards.refresh(old, roster.members, self.backfilled, roster.awake_ms)
            self._progress.record_loss(lost, self._now_ms)
        if not (roster.dirty or self._postponed or verdict.pairs or self._worn):
            return self._regain(verdict, version)
        reluctant = roster.excluded.union(boot for boot, member in roster.members.items() if member.draining)
        plan = reconfigure(
            old,
            roster.members,
            verdict.fresh,
            verdict.pairs,
            self._active,
            version,
            self.backfilled,
            reluctant,
            self._worn,
        )
        self._worn.clear()
        self._postponed = plan.postponed
        plan.shards.update(self._regain(verdict, version))
        if plan.shards:
            self._moved.end(plan.shards)
            self._progress.start_takeover(plan.shards, self._now_ms)
        return plan.shards

    def _regain(self, verdict: Liveness, version: int) -> dict[int, Shard]:
        """Entries of lost shards for members that came back with their data (SAFETY 35)."""
        if not (self.disk_rejoin and self.lost_shards.since_ms):
            return {}
        lost, roster = sorted(self.lost_shards.since_ms), self.roster
        regained = self.disk_rejoin.restore(
            self.map, lost, roster.members, verdict.fresh, self.backfilled, self._active, version, roster.awake_ms
        )
        if regained:
            self.lost_shards.is_current = False  # look again
            text = f"{len(regained)} shards go on with the data that was on disks"
            if self.recovery.adopted and (
                missed := self.disk_rejoin.missing_replicas(self.map.shards[n] for n in regained)
            ):
                names = join_names(sorted(map(self.map.name_of, missed)))
                self._doubt = (
                    f"DATA MAY BE OLD: the manager's state was lost, and so was the data of {names}, which may have "
                    'gone on alone. If it turns up: see "What survives what" in docs/OPERATIONS.md'
                )
                text += f"; {self._doubt}"
            elif self.disk_rejoin.incomplete:
                self._doubt = (
                    f"DATA MAY BE OLD: {len(self.disk_rejoin.incomplete)} shards had no complete copy, and go on with a "
                    "WAL that has gaps or was not written to the end: see docs/BACKUP.md"
                )
                text += f"; {self._doubt}"
            self.log.add("regained", text, shards=len(regained), first=min(regained))
        return regained

    def _reset(self) -> dict[int, Shard]:
        """Entries that create lost shards anew, empty (SAFETY 33)."""
        members = self.roster.members
        due = self.lost_shards.due_for_reset(self.map, members, self.maybe_backfilled, self.roster.awake_ms)
        if not due:
            return {}
        self.scheduler.update_target(self.cluster_view(), at_once=True)
        return self.lost_shards.reset(self.map, members, due, self.scheduler.target)

    def _steer(self) -> dict[int, Shard]:
        """Entries that move shards towards their targets."""
        world = self.cluster_view()
        self.scheduler.update_target(world)
        changes = self.scheduler.next_changes(world)
        self._progress.record_promotions(self.map, changes.promoted, self._now_ms)
        kinds = changes.kinds
        if kinds[MoveKind.MOVE]:
            self.log.add("move", f"copies of {kinds[MoveKind.MOVE]} shards begin to move", shards=kinds[MoveKind.MOVE])
        if kinds[MoveKind.HANDOVER]:
            text = f"{kinds[MoveKind.HANDOVER]} shards are handed to another primary"
            self.log.add("handover", text, shards=kinds[MoveKind.HANDOVER])
        self._moved.begin(changes.graceful, self._now_ms)
        return changes.shards

    def cluster_view(self) -> ClusterView:
        """The present state, as input for `steering`."""
        roster = self.roster
        holders = self.pressure.weighted(roster.eligible_members())
        can = {member.boot for member in holders}
        back = {member.boot for member in roster.eligible_members(on_probation=True)}
        draining = {boot for boot, member in roster.members.items() if member.draining}
        guests = SpecialMembers(on_probation=back - can, draining=draining, forced=roster.forced)
        return ClusterView(
            self.map,
            roster.members,
            self._verdict.fresh,
            self._active,
            self.backfilled,
            holders,
            guests,
            roster.excluded,
            roster.separated_pairs(),
        )

    def _press(self) -> dict[str, float] | None:
        """Once per heartbeat, look for nodes short of memory. Returns the factors of the weights if they changed."""
        if not self._beat or not self.recovery.is_done or not self.map.version:
            return None
        busy = self.placement.layout is not None or self.scheduler.is_planning or self.health().moving > 0
        roster = self.roster
        changed = self.pressure.update(self.map, roster.eligible_members(), roster.load, busy, roster.awake_ms)
        return self.pressure.factors if changed else None

    def _adopt(self, delta: Delta) -> None:
        self.resets += count_resets(self.map, delta)
        self.map = self.map.with_changes(delta)
        self._survey = None
        if not delta.base:
            self._active = [0] * len(self.map.shards)
            self.roster.formed = True
            where = f"{len(self.map.members)} nodes, {self.settings.replicas} replicas"
            self.log.add("formed", f"map 1: {len(self.map.shards)} shards on {where}", shards=len(self.map.shards))
        for number in delta.shards:
            self.backfilled.pop(number, None)
            self._unknown_learners.pop(number, None)
        self.scheduler.mark_changed(delta.shards)
        self._progress.record_delta(delta, self._now_ms)

    def _look_after(self) -> None:
        """Once per heartbeat, note changes of the cluster's health."""
        if self.map.version:
            if self._moved.expire(self._now_ms):
                self._survey = None
            self._progress.record_health(self.health().health == "healthy", self._now_ms)
