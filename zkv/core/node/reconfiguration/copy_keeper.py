"""Decide what becomes of a complete copy when the map no longer counts on it (SAFETY 67).

Invariant: a node discards a complete copy only in these cases.

- The shard has moved away as planned: its very next entry has enough replicas, and all of them are up.
- A backfill has given this node a newer complete copy.
- The shard has done without this node for some time, with all its replicas up. One map does not prove that they are,
  because the manager may not have noticed their deaths yet.
- The shard was reset, which a user has asked for.
- The copy is only in memory, the node needs that memory, and a replica is up.
- The copy is on a disk that is short of space, and a replica with a disk is up (SAFETY 71).

In every other case the node keeps it as a stale copy (`storage.stale_copies`), and reports it in its JOIN. An operator
adopts a copy through a map that makes this node the only replica. The takeover then waits until the copy is loaded.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from math import inf
from typing import Final

from zkv.core.node.cluster.manager_link import ManagerLink
from zkv.core.node.state import NodeState
from zkv.core.node.storage.stale_copies import MemoryCopy, StaleCopy
from zkv.core.node.wal.port import WalPort
from zkv.core.node.wal.rewrite import session_rows
from zkv.core.protocol.messages import CopyReport
from zkv.core.shardmap import UP, Shard, ShardMap

REVIEW_MS: Final = 1000.0
"""Interval at which stale copies are reviewed, and all copies of lost shards are reported again."""
REPLACED_MS: Final = 10_000.0
"""How long a shard must have had all its replicas, in addition to twice `dead_ms`, before its stale copy goes."""
UNWANTED_MS: Final = 600_000.0
"""The same for a shard that stays below the cluster's number of replicas, as a placement file can demand."""


class CopyKeeper:
    """Sets aside, reports and discards the stale copies of one node."""

    def __init__(self, state: NodeState, manager_link: ManagerLink, wal: WalPort) -> None:
        self.state = state
        self.manager_link = manager_link
        self.wal = wal
        self._stale = state.storage.stale
        self._storage = state.storage
        self._store = state.storage.store
        self._review_ms = -inf
        self._settled_ms: dict[int, float] = {}
        """Shard -> since when it has done without this node."""
        self._logged_ms: dict[int, float] = {}
        """Shard -> since when it has had a replica up with a disk, while this node's disk is short of space."""
        self._disk_review_ms = -inf
        self._offered: set[int] = set()
        """The shards in any JOIN of this node. While one of them is lost, the manager needs a current report."""
        self._loader: Iterator[None] | None = None

    # --- changes of the map -------------------------------------------------------------------------------------------

    def on_map(self, old: ShardMap, changed: Sequence[int]) -> set[int]:
        """Set aside the copies that the new map is about to clear, and return the shards whose copies it adopts."""
        state = self.state
        stale = self._stale
        adopted = set()
        leaving: list[CopyReport] = []
        count = len(stale.copies)
        if not old.version:
            changed = ()  # the first map has no earlier entries to compare with
        for shard in changed:
            before = old.shards[shard]
            after = state.map.shards[shard]
            self._settled_ms.pop(shard, None)
            self._logged_ms.pop(shard, None)
            if after.created_epoch > before.epoch:  # the shard was reset
                self._storage.drop_stale(shard)
            elif state.boot in after.replicas:
                stale.sealed.pop(shard, None)
                if shard in stale.copies and shard not in stale.loading:  # the map makes the stale copy a replica
                    adopted.add(shard)
            elif shard in stale.copies:
                stale.loading.discard(shard)  # if it was adopted, the map no longer counts on it
            else:
                report = self._describe(old, shard)
                if report and self.must_keep(shard, before, after):
                    leaving.append(report)
        stale.loading |= adopted
        self._set_aside(leaving)
        if leaving or len(stale.copies) != count:
            self.wal.repeat_header()
        self._review_ms = -inf
        return adopted

    def must_keep(self, shard: int, before: Shard, after: Shard) -> bool:
        """Return whether to set aside the complete copy of a shard whose new entry does not have it as a replica."""
        if shard in self.wal.recovered.shards:
            return not self.wal.recovered.stays_assigned(shard, after, self.state.boot)  # or it stays in the store
        has_enough = len(after.replicas) >= self.state.settings.replicas
        return not (after.epoch == before.epoch + 1 and has_enough and self._does_without_node(after))

    def _does_without_node(self, entry: Shard) -> bool:
        """Return whether all replicas of a shard are up, and the manager does not ask this node for another copy."""
        members = self.state.map.members
        boot = self.state.boot
        are_up = boot in members and all(members[member].state == UP for member in (boot, *entry.replicas))
        return are_up and boot not in entry.replicas and boot not in entry.learners

    def _describe(self, map: ShardMap, shard: int) -> CopyReport | None:
        """Describe the copy that the store has under `map`. Return None unless that copy is complete."""
        state = self.state
        recovered = self.wal.recovered
        entry = map.shards[shard]
        is_recovered = shard in recovered.shards
        is_inherited = shard in recovered.inherited
        boots = recovered.writers_of(shard) if is_recovered else {state.boot}
        own = boots.intersection(entry.replicas)
        if own:
            holder = min(own)
        elif shard in self._stale.sealed:  # a learner that has the last chunk of its backfill
            holder = entry.primary
        else:
            return None
        lost_disk = any(not state.map.members.get(boot, map.members[boot]).disk for boot in own)
        return CopyReport(
            shard,
            self._store.positions[shard],
            entry.epoch,
            min(entry.changed, recovered.inherited_age.version) if is_inherited else entry.changed,
            holder,
            since_ms=0,
            is_restored=is_inherited or (is_recovered and recovered.is_restored),
            is_incomplete=is_recovered and (recovered.is_incomplete or lost_disk),
        )

    def _set_aside(self, reports: Sequence[CopyReport]) -> None:
        if not reports:
            return
        state = self.state
        in_memory = not state.wal.exists
        sessions = session_rows(state) if in_memory else ()
        for report in reports:
            if report.shard in self.wal.recovered.shards:
                copy = StaleCopy(report, self.wal.first_segment)
            elif in_memory:
                copy = StaleCopy(report._replace(since_ms=state.cluster_ms), memory=MemoryCopy(sessions))
            else:
                copy = StaleCopy(report._replace(since_ms=state.cluster_ms), self.wal.first_segment)
            self._storage.set_aside(copy)
        state.counters["copies set aside"] += len(reports)

    # --- periodic work ------------------------------------------------------------------------------------------------

    def reports(self) -> list[CopyReport]:
        """Return the copies that an operator could adopt: stale and inherited ones, and backfills of lost shards."""
        shard_map = self.state.map
        stale = self._stale
        stored = dict.fromkeys((*filter(self._is_lost, stale.sealed), *sorted(self.wal.recovered.inherited)))
        filled = (self._describe(shard_map, shard) for shard in stored)
        reports = [*(copy.report for copy in stale.copies.values()), *filter(None, filled)]
        self._offered.update(self.wal.recovered.shards, (report.shard for report in reports))
        return reports

    def _is_lost(self, shard: int) -> bool:
        return not self.state.map.has_replica_up(self.state.map.shards[shard])

    @property
    def may_have_last_copy(self) -> bool:
        """Whether this node has a stale or inherited copy of a shard that has no replica up."""
        return self._is_any_lost((*self._stale.copies, *self.wal.recovered.inherited))

    def _is_any_lost(self, shards: Iterable[int]) -> bool:
        entries = self.state.map.shards
        return any(map(self._is_lost, {entries[shard].replicas: shard for shard in shards}.values()))

    def tick(self) -> float:
        """Load, discard and report copies. Return the time of the next tick."""
        state = self.state
        stale = self._stale
        if state.now_ms >= self._review_ms:
            self._review_ms = state.now_ms + REVIEW_MS
            self._discard_replaced()
            # The manager does not confirm that it has a claim or a report, and a JOIN may be lost.
            if self.may_have_last_copy or self._is_any_lost(self._offered.union(stale.sealed)):
                self.manager_link.report_copies()
        if not stale.copies:
            return inf
        if self._storage.limit_bytes:
            self._make_room()
        if state.now_ms >= self._disk_review_ms:
            self._make_disk_room()
        self._loader = self._loader or self.wal.load_from_memory()
        if self._loader is None:
            return self._review_ms if self.manager_link.is_idle else inf
        if next(self._loader, True):  # it yields None until it has finished
            self._loader = None
        return state.now_ms

    def _discard_replaced(self) -> None:
        state = self.state
        shards = self.state.map.shards
        is_current = not self.manager_link.is_cut_off(state.now_ms)
        self._settled_ms = {
            shard: self._settled_ms.get(shard, state.now_ms)
            for shard in self._stale.copies
            if is_current and not shards[shard].learners and self._does_without_node(shards[shard])
        }
        count = len(self._stale.copies)
        for shard, since_ms in self._settled_ms.items():
            wait_ms = REPLACED_MS if len(shards[shard].replicas) >= state.settings.replicas else UNWANTED_MS
            if state.now_ms - since_ms >= wait_ms + 2 * state.settings.dead_ms:
                self._storage.drop_stale(shard)
        if len(self._stale.copies) != count:
            self.wal.repeat_header()

    def _make_disk_room(self) -> None:
        """Discard the copies that hold segments on a disk that is short of space, unless one of them is needed."""
        state = self.state
        stale = self._stale
        if not state.wal.disk.is_short or self.manager_link.is_cut_off(state.now_ms):
            self._logged_ms.clear()
            return
        self._disk_review_ms = state.now_ms + state.settings.heartbeat_ms
        on_disk = {shard: copy.segments for shard, copy in stale.copies.items() if copy.segments}
        needed = {segments for shard, segments in on_disk.items() if not self.is_logged_elsewhere(shard)}
        spare = [shard for shard, segments in on_disk.items() if segments not in needed]
        if spare:
            for shard in spare:
                self._storage.drop_stale(shard)
            state.counters["stale copies discarded for disk space"] += len(spare)
            self.wal.repeat_header()

    def is_logged_elsewhere(self, shard: int) -> bool:
        """Return whether a replica with a disk is up. It must have been heard, or have outlasted failure detection."""
        state = self.state
        members = self.state.map.members
        dead_ms = self.state.settings.dead_ms
        logging = [
            boot for boot in state.map.shards[shard].replicas if members[boot].state == UP and members[boot].disk
        ]
        if not logging or state.boot not in members or shard in self._stale.loading:
            self._logged_ms.pop(shard, None)
            return False
        has_lasted = state.now_ms - self._logged_ms.setdefault(shard, state.now_ms) >= 2 * dead_ms
        silence = self.manager_link.peer_silence
        return has_lasted or any(silence.has_heard(boot, state.now_ms - dead_ms) for boot in logging)

    def _make_room(self) -> None:
        """Discard copies in memory while they exceed the room that the store leaves, unless they may be the last."""
        storage = self._storage
        sizes = {shard: copy.memory.bytes for shard, copy in self._stale.copies.items() if copy.memory}
        excess_bytes = storage.used_bytes + sum(sizes.values()) - storage.limit_bytes
        for shard, size in sizes.items():
            if excess_bytes <= 0 or not size:
                continue
            is_needed = self._is_lost(shard) or shard in self._stale.loading
            if not is_needed:
                storage.drop_stale(shard)
                excess_bytes -= size
