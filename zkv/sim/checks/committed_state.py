"""What is committed, and which nodes must have it, as only the simulator can know (SAFETY 5-9, 16, 17, 20-24).

Each outcome is noted when its primary makes it, and again when that primary or a takeover commits it. From then on this
must hold, whether a client was told of it or not:

- every member of the shard's present set has it, and every node that joins the set has all of them;
- a node that begins to serve a shard has all of them, and so have the other members, with the same values, expiries and
  session records;
- no write is committed twice, none that was denied was ever made, and nothing else is ever shown.

A copy that lacks an entry does harm only once its holder is primary, and a client reads just that entry. Most runs end
before.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Set
from typing import TYPE_CHECKING, Any, NamedTuple

from zkv.core.node.replication.tails import ADOPTED
from zkv.core.node.serving.watch_history import SYSTEM
from zkv.core.node.storage.entries import ABSENT, is_tombstone, unpack_entry, version_of
from zkv.core.protocol import wire
from zkv.core.shardmap import Shard, shard_of
from zkv.linearizability import Violation

if TYPE_CHECKING:
    from zkv.core.node.node import Node
    from zkv.core.protocol.messages import WritesPart
    from zkv.sim.processes import NodeProcess


class AppliedWrite(NamedTuple):
    """What one version did."""

    key: str
    value: Any
    """None: a delete."""
    expires_ms: int
    client: int
    batch: int
    place: int
    result: Any


class CommitChecker:
    """The outcomes of one run, by shard."""

    def __init__(self, processes: dict[int, NodeProcess], shards: int) -> None:
        """`processes`: by boot id."""
        self._processes = processes
        self.writes: list[dict[int, AppliedWrite]] = [{} for _ in range(shards)]
        self._uncommitted: list[dict[int, None]] = [{} for _ in range(shards)]
        """Versions that are not committed, in the order in which they were made."""
        self._maybe_committed: list[set[int]] = [set() for _ in range(shards)]
        """Versions in `_waiting` that a primary may have committed just before it lost the shard."""
        self._sole_replicas: set[tuple[int, int]] = set()
        """(primary, shard) where there is no other member."""
        self._discarded: list[set[int]] = [set() for _ in range(shards)]
        """Versions that went with their primary before they were committed."""
        self._epoch_base = [0] * shards
        """A version below all that may be made since the latest activation."""
        self._committed: list[set[int]] = [set() for _ in range(shards)]
        self._newest: list[dict[str, int]] = [{} for _ in range(shards)]
        """Key -> its newest committed version."""
        self.committed_as: list[dict[tuple[int, int, int], int]] = [{} for _ in range(shards)]
        """Identity of a write -> the version that it was committed under."""
        self._reported_failed: set[tuple[int, int, int]] = set()
        """Identities of writes that clients were told have failed."""
        self._written: set[Any] = set()
        """Every value that a node has applied."""
        self.attempts: dict[tuple[int, int], set[int]] = defaultdict(set)
        """(client, batch) -> its tries that have arrived at any node."""
        self.refused: dict[tuple[int, int, int], set[int]] = defaultdict(set)
        """Identity of a write -> the tries of which a node has said that they will never make it (SAFETY 25)."""
        self.made_by: dict[tuple[int, int, int], frozenset[int]] = {}
        """Identity of a write -> the tries that may have made it."""
        self._applied_ms: dict[tuple[int, int, int], float] = {}
        """Identity of a write -> when it was made last."""
        self._tombstones: dict[tuple[int, int], set[str]] = {}
        """(primary, shard with learners) -> keys with tombstones of clients' deletes."""

    # --- what is made, and committed -------------------------------------------------------------------------------

    def record_applied(self, part: WritesPart, now_ms: float) -> None:
        """Note what a node has applied."""
        count = len(part.versions)
        places = range(count) if part.indices is None else part.indices
        columns = (part.results or (None,) * count, part.expiries or (0,) * count)
        for shard, version, key, value, place, result, expires_ms in zip(
            part.shards, part.versions, part.keys, part.values, places, *columns, strict=True
        ):
            writes = self.writes[shard]
            write = AppliedWrite(key, value, expires_ms, part.client, part.batch, place, result)
            known = writes.get(version)
            if known is None:
                writes[version] = write
                if version >= self._epoch_base[shard]:
                    self._uncommitted[shard][version] = None  # else it is void: its primary was replaced long ago
                self._written.add(value)
                name, attempts = (part.client, part.batch, place), self.attempts[part.client, part.batch]
                self.made_by[name] = frozenset(attempts - self.refused.get(name, set()))
                if attempts and not self.made_by[name]:
                    raise Violation(f"all tries of a write were refused, and it is done: {write}")
                self._applied_ms[name] = now_ms
            elif known != write:
                raise Violation(f"version {version:#x} of shard {shard} is {known} at one node and {write} at another")

    def record_commits(self, core: Node, present: tuple[Shard, ...]) -> None:
        """Note what a primary has committed, at the end of its turn or before it loses a shard. `present`: the entries
        that are durable."""
        primary = core.primary
        for shard in primary.active:
            group = primary.group_of[shard]
            assert group is not None
            (self._sole_replicas.discard if group.backups else self._sole_replicas.add)((core.boot, shard))
            waiting = self._uncommitted[shard]
            if not waiting:
                continue
            base = primary.bases[shard]
            upto = base + group.committed
            ready = [version for version in waiting if base < version <= upto]
            for version in ready:
                self._commit(shard, version)
                self._check_replicated(shard, version, present[shard])

    def record_demotion(self, boot: int, shards: Set[int], applied: Iterable[WritesPart]) -> None:
        """Note that a primary has lost shards in this turn, in which it has `applied` this. Where it was the only
        member it may have committed that just before."""
        for part in applied:
            for shard, version in zip(part.shards, part.versions, strict=True):
                if shard in shards and (boot, shard) in self._sole_replicas and version in self._uncommitted[shard]:
                    self._maybe_committed[shard].add(version)

    def _commit(self, shard: int, version: int) -> None:
        self._uncommitted[shard].pop(version, None)
        write = self.writes[shard][version]
        self._committed[shard].add(version)
        self._newest[shard][write.key] = max(version, self._newest[shard].get(write.key, 0))
        if write.client != SYSTEM:
            if write[3:6] in self._reported_failed:
                raise Violation(f"a write is done after its client was told that it has failed: {write}")
            known = self.committed_as[shard].setdefault((write.client, write.batch, write.place), version)
            if known != version:
                raise Violation(f"a write was done twice, as {known:#x} and {version:#x} of shard {shard}: {write}")

    def reset(self, shard: int, base: int) -> None:
        """Note that the shard was created anew, empty: all earlier commits are void (SAFETY 33). `base` is below all
        versions that are made from now on."""
        self._epoch_base[shard] = base
        self._newest[shard].clear()
        self.committed_as[shard].clear()
        self._uncommitted[shard].clear()

    # --- who has to hold it ----------------------------------------------------------------------------------------

    def _check_replicated(self, shard: int, version: int, entry: Shard) -> None:
        """Check that a version that was just committed is at every living member of the present set."""
        if wire.epoch_of(version) < entry.created_epoch:
            return
        for boot in entry.replicas:
            process = self._processes[boot]
            if not process.alive:
                continue
            core, key = process.core, self.writes[shard][version].key
            if core.state.store.positions[shard] < version or self._lacks(core, shard, key, version):
                raise Violation(f"{version:#x} of shard {shard} is committed, and {process.pid}, in sync, lacks it")

    def _lacks(self, core: Node, shard: int, key: str, version: int) -> bool:
        entry = core.state.store.tables[shard].get(key)
        if entry is not None:
            return version_of(entry) < version
        # If the key was deleted, perhaps in the same turn, its tombstone may have been dropped.
        writes = self.writes[shard]
        return writes[version].value is not None and not any(
            one > version and writes[one].key == key and writes[one].value is None for one in writes
        )

    def check_new_replicas(self, shard: int, boots: Iterable[int]) -> None:
        """Check that new members of a shard's set have all that is committed, and its history (SAFETY 22)."""
        for boot in boots:
            process = self._processes[boot]
            if process.alive:
                self._check_has_all(process, shard, "joins the set of")
                self._check_history(process, shard)

    def check_backfill_report(
        self, learner: int, shards: Iterable[int], epochs: Iterable[int], present: tuple[Shard, ...]
    ) -> None:
        """Check that a learner that is reported filled has all that is committed (SAFETY 22)."""
        process = self._processes[learner]
        for shard, epoch in zip(shards, epochs, strict=True):
            if process.alive and present[shard].epoch == epoch:  # else the report is out of date
                self._check_has_all(process, shard, "is said to be filled with")

    def check_backfills(self, core: Node) -> None:
        """Check a primary with learners: it keeps the tombstones of clients' deletes (SAFETY 20), and reports a learner
        that has everything, however many writes are under way (22)."""
        for shard in core.primary.active:
            group = core.primary.group_of[shard]
            name = core.boot, core.map.shards[shard].epoch << 16 | shard
            if group is None or not group.learners:
                continue
            table, writes = core.state.store.tables[shard], self.writes[shard]
            deleted = [
                (key, version)
                for key, version in self._newest[shard].items()
                if writes[version].value is None and writes[version].client != SYSTEM
            ]
            tombstoned = {key for key, version in deleted if version_of(table.get(key, ABSENT)) == version}
            gone = [key for key in self._tombstones.get(name, ()) if key not in table]
            if gone:
                raise Violation(f"{core.name} has dropped the tombstone of {gone[0]!r} while shard {shard} is filled")
            self._tombstones[name] = tombstoned
        for backfill in core.backfills.running.values():
            group, acked = backfill.group, core.state.stream_to(backfill.learner).acked
            mark = group.committed_seqs[group.receivers.index(backfill.learner)]
            if backfill.reported and acked < mark:
                raise Violation(f"{core.name} has reported a learner that has yet to acknowledge what is committed")
            if (
                backfill.joined
                and not backfill.reported
                and acked >= max(backfill.last_seq, mark)
                and core.backfills.is_durable(backfill)
            ):
                raise Violation(f"{core.name} does not report a learner that has everything")

    def _check_history(self, process: NodeProcess, shard: int) -> None:
        """Check that a new primary knows every event after the first token that it accepts from watches."""
        core = process.core
        history = core.state.history
        floor, upto = history.floor(shard), core.state.store.committed[shard]
        known = {event.version for rows, _ in history.export((shard,)) for _, event in rows}
        lacking = [one for one in self._committed[shard] if floor < one <= upto and one not in known]
        if lacking:
            raise Violation(
                f"{process.pid} says that it knows what happened in shard {shard} after {floor:#x}, and "
                f"does not know of {min(lacking):#x}"
            )

    def _check_has_all(self, process: NodeProcess, shard: int, what: str) -> None:
        for key, version in self._newest[shard].items():
            if self._lacks(process.core, shard, key, version):
                raise Violation(
                    f"{process.pid} {what} shard {shard}, and lacks {key!r} {version:#x}, which is committed"
                )

    def check_activation(self, process: NodeProcess, shard: int) -> None:
        """Check after a takeover that the new primary and the other members have all that is committed
        (SAFETY 16, 17)."""
        core = process.core
        entry, store = core.map.shards[shard], core.state.store
        base = entry.epoch << wire.COUNTER_BITS
        if base < self._epoch_base[shard]:
            return  # it was paused, and a successor serves already: it has no lease (SAFETY 15)
        self._epoch_base[shard] = base
        # Versions of former epochs are committed if they have survived. The others are gone.
        for version in [version for version in self._uncommitted[shard] if version < base]:
            if version <= store.committed[shard]:
                self._commit(shard, version)
            else:
                del self._uncommitted[shard][version]
                self._discarded[shard].add(version)
        self._check_has_all(process, shard, "begins to serve")
        self._check_history(process, shard)
        for boot in entry.replicas[1:]:
            other = self._processes[boot]
            if other.alive and other.core.map.shards and other.core.map.shards[shard].epoch == entry.epoch:
                self._check_identical(process, other, shard, base)

    def _check_identical(self, one: NodeProcess, other: NodeProcess, shard: int, base: int) -> None:
        """Check that two members of a set that was just activated have the same entries, and remember the same writes.
        Writes that no client retries any more are left out: each node forgets them by its own clock. `base` is above
        all versions made before."""
        tables = [process.core.state.store.tables[shard] for process in (one, other)]
        if tables[0] != tables[1]:
            for key in {**tables[0], **tables[1]}:
                mine, theirs = one.with_value(tables[0].get(key, ABSENT)), other.with_value(tables[1].get(key, ABSENT))
                if mine == theirs or version_of(mine) > base or (is_tombstone(mine) and is_tombstone(theirs)):
                    continue
                raise Violation(
                    f"{one.pid} begins to serve shard {shard} with {key!r} {unpack_entry(mine)}, and {other.pid}, in sync, "
                    f"has {unpack_entry(theirs)}"
                )
        asked_ms = one.sim.clock.now_ms - 2 * one.core.state.settings.timeout_limit_ms
        sessions = [process.core.state.sessions for process in (one, other)]
        for client in sessions[0].clients():
            mine_of, theirs_of = (some.find(client) for some in sessions)
            assert mine_of is not None
            lowest = max(mine_of.watermark, theirs_of.watermark if theirs_of else 0)
            for batch, record in mine_of.records.items():
                if batch < lowest:
                    continue
                known = theirs_of.records.get(batch) if theirs_of else None
                for place, of, version, result in (row for part in record.parts for row in part.rows()):
                    if of != shard or version > base or self._applied_ms[client, batch, place] < asked_ms:
                        continue
                    found = known.find(place) if known else None
                    forgetful = record.results_dropped or (known is not None and known.results_dropped)
                    if found is None or found[0] != version or (found[1] != result and not forgetful):
                        raise Violation(
                            f"{one.pid} begins to serve shard {shard} and remembers write {batch}.{place} of "
                            f"{client:016x} as {version:#x}, {result!r}; {other.pid}, which is in sync, has {found}"
                        )

    # --- what is said of it ----------------------------------------------------------------------------------------

    def check_result(self, key: str, version: int, present: tuple[Shard, ...], what: object) -> None:
        """Check that a version that a client was shown is committed (SAFETY 8, 14)."""
        shard = shard_of(key, len(self.writes))
        if not version or version in self._committed[shard]:
            return
        if version in self._maybe_committed[shard] and version in self._uncommitted[shard]:
            self._commit(shard, version)
            self._check_replicated(shard, version, present[shard])
        else:
            raise Violation(f"{version:#x} of shard {shard} was shown, and is not committed: {what}")

    def check_committed(self, shard: int, version: int) -> None:
        """Check a version that a node has shown."""
        if version in self._discarded[shard] or (
            version in self._uncommitted[shard] and version not in self._maybe_committed[shard]
        ):
            raise Violation(f"{version:#x} was shown, and is not committed: {self.writes[shard][version]}")

    def check_applied_hidden(self, core: Node, part: WritesPart) -> None:
        """Check that a node would not show what it has just applied before that is committed (SAFETY 6, 14)."""
        for shard, version in zip(part.shards, part.versions, strict=True):
            self._check_hidden(core, shard, version)

    def check_fenced(self, core: Node) -> None:
        """Check that a primary does not take open writes for committed after a member has refused their shard
        (SAFETY 6)."""
        for shard in core.primary.fenced:
            store = core.state.store
            orphaned = {
                version
                for _, parts in core.state.tails._sources.get(ADOPTED, ())
                for part in parts
                for of, version in zip(part.shards, part.versions, strict=True)
                if of == shard
            }
            for version in self._uncommitted[shard].keys() - self._maybe_committed[shard]:
                if store.committed[shard] < version <= store.positions[shard] and version not in orphaned:
                    raise Violation(f"{core.name} forgets {version:#x} of shard {shard} when its batch is committed")
                self._check_hidden(core, shard, version)

    def _check_hidden(self, core: Node, shard: int, version: int) -> None:
        if (
            version in self._uncommitted[shard]
            and version not in self._maybe_committed[shard]
            and core.boot in core.map.shards[shard].replicas
            and version_of(core.state.store.tables[shard].get(self.writes[shard][version].key, ABSENT)) == version
            and core.read_leases.is_committed(shard, version, {})
        ):
            raise Violation(f"{core.name} would show {version:#x} of shard {shard}, which is not committed")

    def record_failed_write(self, shard: int, identity: tuple[int, int, int]) -> None:
        """Note a write that a client was told has failed."""
        self._reported_failed.add(identity)
        if identity in self.committed_as[shard]:
            write = self.writes[shard][self.committed_as[shard][identity]]
            raise Violation(f"a write was done, and is said to have failed: {write}")

    def check_never_written(self, value: Any, what: object) -> None:
        """Check that a value was never written if a client was told so (SAFETY 25). Values are unique."""
        if value in self._written:
            raise Violation(f"a write was reported as not done, and some node has done it: {what}")


__all__ = ["CommitChecker"]
