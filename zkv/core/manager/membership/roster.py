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

Most durations are measured on the *awake clock* (`Roster.awake_ms`), which stops while the manager is paused, so that a
pause of the manager is not mistaken for silence of the members.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Any, Final, Literal, NamedTuple

from zkv.core.manager.event_log import EventLog
from zkv.core.manager.membership.absences import RESTARTING, STOPPED, Absences
from zkv.core.manager.membership.client_reports import ClientReports
from zkv.core.manager.membership.failure_detector import FailureDetector
from zkv.core.manager.membership.flap_damping import FlapDamping
from zkv.core.manager.membership.peer_reports import PeerReports
from zkv.core.manager.membership.probes import Probes
from zkv.core.manager.membership.unreachable import CLIENTS, PEERS, UnreachableNodes, hidden_by_loopback
from zkv.core.manager.shards.reconfigure import leaves_a_primary, neighbours, referenced
from zkv.core.mapsync.relay_tree import RelayTree
from zkv.core.protocol.messages import Load, Relay
from zkv.core.settings import ClusterSettings, is_loopback
from zkv.core.shardmap import DEAD, DOWN, UP, Member, ShardMap

RECONNECT_MS: Final = 1500.0
"""Extra silence allowed while a node connects to a manager that is new to it."""
FORGET_DEAD_MS: Final = 60_000.0
FORGET_DOWN_MS: Final = 600_000.0
"""How long dead and down members that hold no shard stay in the roster."""
DEAD_LIMIT: Final = 16
"""Number of dead members that wait for `FORGET_DEAD_MS`; older ones are removed as soon as no shard refers to them.
Without this limit they could accumulate, because each restart of the manager resets their timers.
"""
PROBATION_MS: Final = 1000.0
"""How long a member that has returned receives no shards. Flapping increases it."""
DRAIN_NOTICE_MS: Final = 10_000.0
"""How long a drained member stays at most until it has seen its drain in a map. A node that leaves the map without
having seen that assumes that it was removed for its silence, and exits with an error.
"""
RETIRED_LIMIT: Final = 8192
"""Number of boot ids to which `mark_dead` trims the list of those that must not join again."""


class _UnseenDrain(NamedTuple):
    """A drain of which the member may not know yet."""

    after_version: int
    """All later maps show the drain."""
    until_ms: float


class LivenessVerdict(NamedTuple):
    """The result of evaluating all members in one step."""

    fresh: set[int]
    """Members that are up and were heard recently. It is safe to reduce a shard's replicas to these."""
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
        traits: list[tuple[str, object]] = [
            ("name", member.name),
            ("endpoint", member.endpoint),
            ("loopback", is_loopback(member.endpoint)),
        ]
        traits += [("former", boot) for boot in member.former_boots]
        for trait in traits:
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
        self.map_version = map.version
        """The version of the current map. The events of a departure carry it, which dates the stale copies."""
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
        self.stopping: Collection[int] = ()
        """Members that are stopping, or are awaited after a planned stop. They stay members, and receive no shards."""
        self.suspended: set[int] = set()
        """Members that leave their shards and receive none, because they cannot log (SAFETY 70). This is not stored."""
        self.refused_ms: dict[int, float] = {}
        """By boot id, when `admission` last refused a node because of a member."""
        self.absences = Absences(self.members, log)
        self.probes = Probes(settings.heartbeat_ms)
        self._detector = FailureDetector(settings, now_ms, lambda boot: self.members[boot].host)
        self._peer_reports = PeerReports(settings, self._detector.margin_ms)
        self._client_reports = ClientReports(settings, self._detector.margin_ms)
        self._unreachable = UnreachableNodes()
        self._suspected: set[int] = set()
        self._alarm_ms = float("inf")
        """When silence next makes a member suspected or down, as computed at the last beacon."""
        self.collect_ms: float | None = None
        """In idle mode, when the replies to the last beacon are read together. None once that time has come."""
        self._probation_ms: dict[int, float] = {}
        """By member, when its probation ends on the awake clock."""
        self._probations: FlapDamping[int] = FlapDamping(PROBATION_MS)
        self._neighbours: dict[int, set[int]] = {}
        """By member, the members that share a shard with it in the map with `_neighbours_version`."""
        self._neighbours_version = -1
        self._declared_ms: dict[int, float] = {}
        """By member, its clock in the newest JOIN that has arrived."""
        self._unseen_drains: dict[int, _UnseenDrain] = {}
        self._retired: dict[int, None] = {}
        """Boot ids that must not join again because they were proven dead or drained, oldest first."""
        self._since_ms: dict[int, float] = {}
        """By member, when its state last changed on the awake clock."""
        self._returned_ms: dict[int, float] = {}
        """When each recently returned member came back from DOWN. For `dead_ms` it is not counted in
        `LivenessVerdict.fresh`, because other members may be about to return too.
        """
        self._cached: tuple[LivenessVerdict, list[Member]] | None = None
        """The last result of `evaluate` and the members that are down. Set only while nothing but silence or a report
        could change them.
        """
        allowance_ms = RECONNECT_MS
        if connected:
            allowance_ms = settings.suspect_ms / 2 + 4 * settings.round_trip_ms
        for boot, member in self.members.items():
            self._since_ms[boot] = 0.0
            if member.state != DEAD:
                self._detector.watch(boot, allowance_ms)

    @property
    def next_wake_ms(self) -> float:
        """When the next probe is due, replies must be read, or silence next makes a member suspected or down."""
        if self.all_replied:
            return self.probes.next_wake_ms
        return min(self._alarm_ms, self.collect_ms or float("inf"), self.probes.next_wake_ms)

    def set_timers(self, settings: ClusterSettings) -> None:
        """Judge the members by other timers. A silence that the former ones have allowed does not count."""
        if settings.timers == self._settings.timers:
            return
        for boot, member in self.members.items():
            if member.state == UP and self._detector.is_fresh(boot):
                self._detector.watch(boot, RECONNECT_MS)
        self._settings = settings
        self._cached = None
        self.probes.heartbeat_ms = settings.heartbeat_ms
        for judge in (self._detector, self._peer_reports, self._client_reports):
            judge.set_timers(settings)

    def tick(self, now_ms: float) -> None:
        """Advance the clocks at the start of a step."""
        self._detector.tick(now_ms)
        if now_ms >= self._alarm_ms:
            self._alarm_ms = float("inf")
        if self.collect_ms is not None and now_ms >= self.collect_ms:
            self.collect_ms = None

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

    def on_beacon(self, interval_ms: float, now_ms: float, *, idle: bool, slowdown: int) -> None:
        """Record that a beacon is sent, and that the next follows in `slowdown * interval_ms`. If `idle`, heartbeats
        are sent only in reply to beacons.
        """
        up = [boot for boot, member in self.members.items() if member.state == UP]
        self._detector.on_beacon(interval_ms, up, idle=idle)
        self._detector.slowdown = slowdown
        # The wait counts as reply time, and `IdleMode` allows a heartbeat interval for that in any case.
        self.collect_ms = now_ms + self._settings.heartbeat_ms / 2 if idle else None
        self._alarm_ms = now_ms + slowdown * self._detector.next_timeout_ms(up)

    @property
    def all_replied(self) -> bool:
        """Whether the last beacon proposed idle mode, and every member that was up has replied to it."""
        return self._detector.all_replied

    @property
    def reply_time_ms(self) -> float:
        """How long members take to reply to a beacon."""
        return self._detector.reply_time_ms

    def relay_of(self, boot: int) -> Relay:
        """Return the relay from which a member of a large cluster gets its maps."""
        return self._indexed().tree.relay_of(boot, self.members)

    def _indexed(self) -> _Index:
        if self._index is None:
            self._index = _Index(self.members.values())
        return self._index

    def find(self, trait: Literal["name", "endpoint", "loopback", "former"], *values: object) -> list[Member]:
        """Return the members whose `trait` had one of `values` when they joined. "former" is an earlier boot id."""
        return [self.members[boot] for value in values for boot in self._indexed().boots.get((trait, value), ())]

    def is_responsive(self, boot: int) -> bool:
        """Return whether `boot` is a member that has sent a frame recently."""
        return boot in self.members and self._detector.is_responsive(boot)

    def was_heard_after(self, boot: int, awake_ms: float) -> bool:
        """Return whether a frame from `boot` has arrived after a time on the awake clock."""
        return self._detector.was_heard_after(boot, awake_ms)

    def is_retired(self, boot: int) -> bool:
        """Return whether `boot` was proven dead or drained."""
        if boot in self._retired:
            return True
        return boot in self.members and self.members[boot].state == DEAD

    # --- changes of membership ----------------------------------------------------------------------------------------

    def add(self, member: Member) -> None:
        """Add a node that `admission` has accepted."""
        self._detector.watch(member.boot, RECONNECT_MS)
        self._detector.record_frame(member.boot, heartbeat=False)
        self._indexed().add(member)
        self._set(member)
        count = "" if self.formed else f" ({len(self.members)} of {self._settings.nodes})"
        self._log_event("join", member, f"joins from {member.endpoint}{count}", endpoint=member.endpoint)

    def revive(self, boot: int) -> None:
        """Readmit a member whose proof of death has turned out to be wrong."""
        self._detector.watch(boot)
        self._detector.record_frame(boot, heartbeat=False)
        self._readmit(self.members[boot], "is alive, although it was reported dead")

    def declare_disk(self, boot: int, disk: bool, sent_ms: float) -> None:
        """Apply what a member's JOIN says about its WAL, unless a later JOIN has overtaken it (SAFETY 70)."""
        if sent_ms < self._declared_ms.get(boot, sent_ms):
            return
        self._declared_ms[boot] = sent_ms
        if self.members[boot].disk != disk:
            self.members[boot] = self.members[boot]._replace(disk=disk)
            self.dirty = True

    def end_suspension(self, boot: int) -> None:
        """Let a suspended member receive shards again, after a probation."""
        self.suspended.remove(boot)
        if boot in self.members:
            self._begin_probation(boot)

    def set_host(self, boot: int, host: str) -> None:
        """Record the host of a member."""
        if self.members[boot].host != host:
            self.members[boot] = self.members[boot]._replace(host=host)
            self.dirty = True

    def heartbeat(self, boot: int, load: Load) -> None:
        """Record a heartbeat and the load that it reports."""
        if boot in self.members:
            self.load[boot] = load
            self.record_frame(boot, heartbeat=True)

    def record_working(self, boot: int) -> None:
        """Record a WORKING. The time since the sender's last frame does not count towards the reports about it."""
        if boot in self.members and self.members[boot].state == UP:
            busy_ms = max(0.0, self._detector.silence_ms(boot))
            for reports in (self._peer_reports, self._client_reports):
                reports.postpone(boot, busy_ms)

    def margin_ms(self, boot: int) -> float:
        """Return how much longer the timeouts of a member are, because its machine has recently been slow."""
        return self._detector.margin_ms(boot)

    def record_frame(self, boot: int, heartbeat: bool = False) -> None:
        """Record a frame from `boot`, and readmit the sender if it was down. Frames from non-members are ignored."""
        member = self.members.get(boot)
        if member is None:
            return
        self.absences.record_frame(boot)
        self._detector.record_frame(boot, heartbeat)
        if member.state == DOWN and not self._peer_reports.is_isolated(boot):
            self._readmit(member, "is up again")

    def _readmit(self, member: Member, how: str) -> None:
        boot = member.boot
        self._set(member._replace(state=UP))
        self._returned_ms[boot] = self.awake_ms
        self._begin_probation(boot)
        self._log_event("back", member, how)

    def _begin_probation(self, boot: int) -> None:
        self._probations.record_failure(boot, self.awake_ms)
        self._probation_ms[boot] = self.awake_ms + self._probations.penalty_ms(boot)

    def is_silent(self, boot: int) -> bool:
        """Return whether `boot`, which must not be proven dead, has been silent for `dead_ms` and its margin."""
        return self._detector.counted_silence_ms(boot) >= self._settings.dead_ms

    def silent_for(self, least_ms: float) -> dict[int, float]:
        """Return, by boot id, the silence of the members that count as up although it has lasted for `least_ms`.

        Members from which this manager has had no heartbeat yet are left out, because they may be restarting.
        """
        if self._detector.longest_silence_ms < least_ms:
            return {}
        up = (boot for boot, member in self.members.items() if member.state == UP and boot in self.load)
        silences_ms = {boot: self._detector.silence_ms(boot) for boot in up}
        return {boot: silence_ms for boot, silence_ms in silences_ms.items() if silence_ms >= least_ms}

    def is_replaced(self, boot: int) -> bool:
        """Return whether `boot` is silent and another member that is up has its name and address.

        This is not a proof of death. Most likely its container was restarted, but it may still be running on a
        partitioned host that has lost the address.
        """
        former = self.members[boot]
        return self.is_silent(boot) and any(
            (member.name, member.endpoint, member.state) == (former.name, former.endpoint, UP)
            and not self.is_silent(member.boot)
            for member in self.members.values()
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
        if member is None or not self.formed:  # it will not be listed as DEAD, which would keep it from joining
            self._retired[boot] = None
            while len(self._retired) > RETIRED_LIMIT:
                del self._retired[next(iter(self._retired))]
        if member is None or member.state == DEAD:
            return
        self._stop_watching(boot)
        self._log_departure("death", member, f"is dead: {evidence}", evidence)
        if self.formed:
            self._set(member._replace(state=DEAD))
        else:
            self.remove(boot)

    def drain(self, boot: int, draining: bool, force: bool = False) -> None:
        """Start or cancel the drain of `boot`. With `force`, it leaves even if no node can take its copies."""
        member = self.members[boot]
        if draining and force:
            self.forced.add(boot)
        elif not draining:
            self.forced.discard(boot)
        if member.draining != draining:
            self.members[boot] = member._replace(draining=draining)
            if draining:
                self._unseen_drains[boot] = _UnseenDrain(self.map_version, self.awake_ms + DRAIN_NOTICE_MS)
            self.dirty = True
            text = "is being drained" if draining else "is no longer being drained"
            self._log_event("drain", member, text)

    def record_installed(self, boot: int, map_version: int) -> None:
        """Record the version of the map under which `boot` has sent a heartbeat."""
        if boot in self._unseen_drains and map_version > self._unseen_drains[boot].after_version:
            del self._unseen_drains[boot]

    def _mark_down(self, boot: int, kind: str, why: str) -> None:
        """Mark `boot` as DOWN, without a proof of death."""
        member = self.members[boot]
        self._log_departure(kind, member, f"is marked down: {why}", why)
        self._set(member._replace(state=DOWN))

    def _set(self, member: Member) -> None:
        self.members[member.boot] = member
        self._cached = None
        self._since_ms[member.boot] = self.awake_ms
        for table in (self._returned_ms, self._probation_ms):
            table.pop(member.boot, None)
        self.dirty = True

    def remove(self, boot: int) -> None:
        """Remove a member that no shard refers to."""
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
        self.probes.forget(boot)
        for table in (self._returned_ms, self._probation_ms, self._declared_ms, self.load):
            table.pop(boot, None)

    # --- evaluation ---------------------------------------------------------------------------------------------------

    def evaluate(self, map: ShardMap, now_ms: float) -> LivenessVerdict:
        """Evaluate all silent and reported members together, given the current `map` (SAFETY 31, 32).

        The result is cached while all is well. Every heartbeat can cause a step, so examining all members in each step
        would take quadratic time.
        """
        detector = self._detector
        has_reports = bool(self._peer_reports or self._client_reports)
        if self._cached is not None and detector.all_heard and not has_reports:
            liveness, down = self._cached
            self.probes.update(down, detector.is_quiet, now_ms)
            return liveness
        liveness = self._evaluate_all(map, now_ms)
        self._cached = None
        is_calm = not (has_reports or self._suspected or self._returned_ms)
        if self.formed and is_calm:
            detector.mark(liveness.fresh)
            down = [member for member in self.members.values() if member.state == DOWN]
            self._cached = liveness, down
        return liveness

    def _evaluate_all(self, map: ShardMap, now_ms: float) -> LivenessVerdict:
        self.probes.update(self.members.values(), self._detector.is_quiet, now_ms)
        live = self._trusted()
        if not self.formed:
            return LivenessVerdict(live, set())
        awake_ms = self.awake_ms
        pairs = self._apply_peer_reports(map, live)
        was_mass_silence = self._detector.in_mass_silence
        up = [boot for boot, member in self.members.items() if member.state == UP]
        self._log_suspects(up)
        down = self._detector.find_down(up, lambda candidate: self._peer_reports.is_reported(candidate, live, awake_ms))
        for boot in down:
            self._mark_down(boot, "down", f"silent for {self._detector.silence_ms(boot):.0f} ms")
        has_mass_silence_begun = self._detector.in_mass_silence and not was_mass_silence
        if has_mass_silence_begun and self._suspected_unexpectedly():
            self._log.add("doubt", "most nodes stopped responding at once; waiting longer before marking them down")
        if self._client_reports:
            self._apply_client_reports(map)
        return LivenessVerdict({boot for boot in live if self.members[boot].state == UP}, pairs)

    def _apply_peer_reports(self, map: ShardMap, live: set[int]) -> set[tuple[int, int]]:
        """Mark as DOWN the members that most peers cannot reach, and return the pairs to separate, in both orders."""
        if not self._peer_reports:
            return set()
        if self._neighbours_version != map.version:
            self._neighbours = neighbours(map)
            self._neighbours_version = map.version
        responsive = {boot for boot in live if self._detector.is_responsive(boot)}
        separated = self.separated_pairs()
        decisions = self._peer_reports.evaluate(live, responsive, self._neighbours, self.awake_ms)
        for boot in decisions.isolated:
            self._unreachable.record(boot, PEERS, self.awake_ms)
            self._mark_down(boot, "isolated", "most of its peers cannot reach it")
        for boot in decisions.readmitted:
            self._log_event("pardoned", self.members[boot], "is readmitted: no peer reports it as unreachable")
        for reporter, unreachable in decisions.pairs:
            self._unreachable.record(unreachable, self.members[reporter].name, self.awake_ms)
            if (min(reporter, unreachable), max(reporter, unreachable)) not in separated:
                text = f"does not answer {self.members[reporter].name}, so the two stop sharing shards"
                self._log_event("separated", self.members[unreachable], text)
        # The backup leaves, whichever of the two has reported. Each may be the primary of a shard that they share.
        return {pair for first, other in decisions.pairs for pair in ((first, other), (other, first))}

    def _apply_client_reports(self, map: ShardMap) -> None:
        """Exclude the nodes that clients cannot reach from being primary, and readmit those that have recovered."""
        up = {boot for boot, member in self.members.items() if member.state == UP}
        excluded, readmitted = self._client_reports.evaluate(
            up, lambda boots: leaves_a_primary(map, up, boots), self.awake_ms
        )
        for boot in self._client_reports.persistent:
            self._unreachable.record(boot, CLIENTS, self.awake_ms)
        for boot in excluded:
            self._log_event("shunned", self.members[boot], "is excluded from being primary: clients cannot reach it")
        for boot in readmitted:
            self._log_event("pardoned", self.members[boot], "may be primary again: no client reports it as unreachable")

    def _log_suspects(self, up: Collection[int]) -> None:
        suspects = set(self._detector.suspects(up))
        for boot in sorted(suspects - self._suspected):
            if self.absences.of(boot):
                continue
            silent_ms = round(self._detector.silence_ms(boot))
            self._log_event(
                "suspect", self.members[boot], f"is suspected: silent for {silent_ms} ms", silence_ms=silent_ms
            )
        self._suspected = suspects

    def _suspected_unexpectedly(self) -> bool:
        """Return whether a suspected member is neither stopped nor restarting."""
        return not all(map(self.absences.of, self._suspected))

    def _trusted(self) -> set[int]:
        """Return the members with fresh heartbeats, except those that returned so recently that others may be about to
        follow.
        """
        self._forget_old_returns()
        return {
            boot
            for boot, member in self.members.items()
            if member.state == UP and self._detector.is_fresh(boot) and boot not in self._returned_ms
        }

    def _forget_old_returns(self) -> None:
        """Trust the members again that returned from DOWN at least `dead_ms` ago."""
        awake_ms = self.awake_ms
        for boot, since_ms in list(self._returned_ms.items()):
            if awake_ms - since_ms >= self._settings.dead_ms:
                del self._returned_ms[boot]

    def prune(self, map: ShardMap, active: Sequence[int], needed: Collection[int] = ()) -> None:
        """Remove the members that no shard refers to, if they are drained or have been dead or down for a long time.

        The `needed` members stay in any case.
        """
        awake_ms = self.awake_ms
        self._probations.prune(awake_ms)
        self._unseen_drains = {boot: drain for boot, drain in self._unseen_drains.items() if awake_ms < drain.until_ms}
        old = self._due_for_removal()
        if not old:
            return
        held = referenced(map, active)
        for member in list(self.members.values()):
            if member.former_boots and held.isdisjoint(member.former_boots):
                self.members[member.boot] = member._replace(former_boots=())
                self.dirty = True
        for boot in old:
            member = self.members[boot]
            if boot in held or boot in needed:
                continue
            # A node that is up may hold the only copy of the data of an earlier process that a shard refers to.
            if member.state == UP and not held.isdisjoint(member.former_boots):
                continue
            if member.state != DOWN:
                self._retired[boot] = None
            if member.state == UP:
                self._log_event("drained", member, "is drained and leaves the cluster")
            self.remove(boot)

    def _due_for_removal(self) -> list[int]:
        """Return the members that should leave the roster as soon as no shard needs them."""
        awake_ms = self.awake_ms
        limit_ms = {DEAD: FORGET_DEAD_MS, DOWN: FORGET_DOWN_MS, UP: float("inf")}
        dead = [boot for boot, member in self.members.items() if member.state == DEAD]
        surplus = frozenset(dead[:-DEAD_LIMIT])
        due = []
        for boot, member in self.members.items():
            is_long_gone = awake_ms - self._since_ms[boot] >= limit_ms[member.state]
            knows_of_drain = member.draining and member.state == UP and boot not in self._unseen_drains
            if boot in surplus or is_long_gone or knows_of_drain:
                due.append(boot)
        return due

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
        eligible = []
        for member in newest.values():
            if member.draining or member.boot in self.stopping or member.boot in self.suspended:
                continue
            if on_probation or member.boot not in self._probation_ms:
                eligible.append(member)
        return eligible

    def end_probations(self) -> None:
        """End the probation of all members."""
        self._probation_ms.clear()

    def unreachable(self) -> list[dict[str, Any]]:
        """Return the members that the manager can hear but others cannot reach; see `UnreachableNodes.status`."""
        return self._unreachable.status(self.members.values(), self.is_silent, self.awake_ms)

    def separated_pairs(self) -> set[tuple[int, int]]:
        """Return the pairs of members, lower boot id first, that should currently share no shard."""
        return self._peer_reports.separated_pairs(self.awake_ms)

    def _log_departure(self, kind: str, member: Member, failure: str, evidence: str) -> None:
        """Log that a member is no longer up. `failure` is the text unless its absence is expected."""
        data: dict[str, Any] = {"evidence": evidence, "map_version": self.map_version}
        absence = self.absences.of(member.boot)
        if absence:
            data["absence"] = absence
        if absence == STOPPED:
            text = "has stopped as planned"
        elif absence == RESTARTING and kind == "death":
            text = "has exited while no manager was running"
        elif absence == RESTARTING:
            text = "has not responded since the manager started"
        else:
            text = failure
        self._log_event(kind, member, text, **data)

    def _log_event(self, kind: str, member: Member, text: str, **data: Any) -> None:
        self._log.add(kind, f"{label(member)} {text}", node=member.name, boot=f"{member.boot:016x}", **data)


def label(member: Member) -> str:
    """Return a member's name and boot id, for messages."""
    return f"{member.name} ({member.boot:016x})"
