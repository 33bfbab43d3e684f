"""Decide what a node may do while its disk is full, hangs or has failed (SAFETY 34, 35, 70).

Two invariants hold while the WAL lacks records:

- The node acknowledges no write to a client, and resumes that only when the map lists it with a disk again.
- Nothing commits with this node's help until the map lists it without a disk. That prevents a later boot from
  presenting the WAL as up to date, and the primaries from counting it as a disk.
"""

from __future__ import annotations

from zkv.core.disk_room import FAILED, HUNG, NOT_DURABLE, PAUSED, WAITING
from zkv.core.node.cluster.manager_link import ManagerLink
from zkv.core.node.environment.events import DiskReport
from zkv.core.node.state import NodeState
from zkv.core.node.storage.wal_buffer import DiskStatus


class DiskHealth:
    """The health of one node's WAL, as reported by the runtime."""

    def __init__(self) -> None:
        self.is_excused = False
        """Whether the manager lets a paused or hung WAL fall behind, because other replicas log all shards."""
        self._was_listed = False
        """Whether a map has listed this node with a disk since its WAL last failed."""

    def report(self, state: NodeState, manager_link: ManagerLink, report: DiskReport) -> None:
        """Update `WalBuffer.disk` and the disk declaration in this node's JOIN from the runtime's report."""
        wal = state.wal
        trouble = report.trouble
        wal.record_synced(report.synced_appends)
        wal.backfill_bytes = report.backfill_bytes
        if trouble == FAILED and wal.disk.trouble != FAILED:
            state.storage.overflow.forget_locations()  # the segments may be lost, so no value in memory may be spilled
        has_gaps = trouble in NOT_DURABLE
        is_unlisted = self._declare(state, manager_link, report)
        member = state.map.members.get(state.boot)
        is_paused = trouble == PAUSED
        awaits_listing = wal.exists and member is not None and not member.disk  # the map lists this node without a disk
        refuses_writes = has_gaps or is_paused or awaits_listing
        is_exempt = has_gaps and is_unlisted
        # Nothing may commit while the WAL lacks records but others would take it for complete (SAFETY 34).
        holds_commits = is_paused or (has_gaps and not is_exempt)
        delays_writes = report.awaits_compaction or trouble == HUNG
        if refuses_writes and not wal.disk.refuses_writes:
            wal.refuses_since_ms = state.now_ms
        is_full = report.is_full or refuses_writes
        status = trouble, is_full, refuses_writes, holds_commits, report.is_short, delays_writes, is_exempt
        if status != wal.disk:
            wal.disk = DiskStatus(*status)
            state.timer.request()

    def _declare(self, state: NodeState, manager_link: ManagerLink, report: DiskReport) -> bool:
        """Keep the manager informed of whether this node has a disk. Return whether the map says for good that not.

        That is so if the map lists no disk and this node declares none, so that no pending JOIN can change the map.
        """
        member = state.map.members.get(state.boot)
        declared = bool(manager_link.join_template.disk)
        if member is None:
            return False
        is_durable = report.trouble not in NOT_DURABLE
        if not is_durable or not declared:
            self._was_listed = False
        elif not self._was_listed:
            self._was_listed = member.disk
        # The manager excuses a WAL by removing the disk from a member that had one (SAFETY 70).
        self.is_excused = report.trouble in WAITING and self._was_listed and not member.disk
        # Change the declaration only after the map has confirmed the previous one. Otherwise a JOIN that is still in
        # flight could undo what the map shows.
        if declared != is_durable and member.disk == declared:
            declared = is_durable
            manager_link.join_template = manager_link.join_template._replace(disk=declared or None)
            state.timer.request()
        if member.disk != declared and not self.is_excused:
            manager_link.report_copies()  # with a HELLO, because the manager may still take this WAL for paused
        return not member.disk and not declared
