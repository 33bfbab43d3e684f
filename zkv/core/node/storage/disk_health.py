"""Decide which frames a node may send while its WAL cannot be written (SAFETY 34, 35).

Invariant: no frame that depends on an unwritten WAL record leaves the node until the WAL is *disqualified*, which
prevents a later boot from presenting it as up to date. Either of two durable facts disqualifies it: a marker in the
data directory, or a shard map that lists this member as having no disk. Until one of them exists, the node sends frames
only to the manager.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from zkv.core.node.manager_link import ManagerLink
from zkv.core.node.state import NodeState
from zkv.core.node.storage.entries import columns_of
from zkv.core.node.storage.wal_records import AT_ONCE, AT_ONCE_BYTES, Entries
from zkv.core.protocol.addresses import MANAGER, PUBLISH, Address

FULL: Final = "full"
FAILED: Final = "failed"
REWRITING: Final = "rewriting"
"""The values of `NodeState.disk_trouble` other than ""."""


class DiskHealth:
    """The health of one node's WAL, as reported by the runtime."""

    def __init__(self) -> None:
        self.is_behind = False
        """Whether WAL records have been dropped and no rewrite has replaced them yet."""
        self._is_disqualified = False
        self._has_unsafe_acks = False
        """Whether this step may have acknowledged writes before the failure was known."""

    def report(
        self, state: NodeState, manager_link: ManagerLink, trouble: str, *, is_marked: bool, is_strict: bool
    ) -> None:
        """Process the runtime's report. `is_strict` means that an acknowledgement promises that the write is on
        disk.
        """
        is_durable = trouble not in (FAILED, REWRITING)
        self._has_unsafe_acks = is_strict and not is_durable and not state.refuses_writes
        if trouble == FAILED != state.disk_trouble:
            state.overflow.forget_locations()
        state.disk_trouble, state.refuses_writes = trouble, is_strict and not is_durable
        self.is_behind &= not is_durable
        member, declared = state.map.members.get(state.boot), bool(manager_link.join_template.disk)
        # Change the declaration only after the map has confirmed the previous one. Otherwise a JOIN that is still in
        # flight could undo what the map shows.
        if member is not None and member.disk == declared != is_durable:
            declared = is_durable
            manager_link.join_template = manager_link.join_template._replace(disk=declared or None)
            state.tick_due = True
        if member is not None and member.disk != declared:
            manager_link.request_rejoin()
        self._is_disqualified = is_marked or (member is not None and not member.disk and not declared)

    def sendable(self, out: list[tuple[Address, bytes]]) -> list[tuple[Address, bytes]]:
        """Return the frames of a step that may be sent. The protocol treats the others as lost in the network."""
        if self.is_behind and (self._has_unsafe_acks or not self._is_disqualified):
            return [frame for frame in out if frame[0] in (MANAGER, PUBLISH)]
        return out


def rewrite(state: NodeState) -> Iterator[None]:
    """Queue WAL records for the current value of every entry, yielding after each bounded portion.

    After each yield, the caller must append the records before the node's next step.
    """
    for shard in range(len(state.store.tables)):
        keys, done = list(state.store.tables[shard]), 0
        while done < len(keys):
            table, chosen, size, end = state.store.tables[shard], {}, 0, done
            while end < min(len(keys), done + AT_ONCE) and size < AT_ONCE_BYTES:
                if (entry := table.get(keys[end])) is not None:
                    chosen[keys[end]] = entry
                    size += state.overflow.size_of_all([entry])
                end += 1
            entries = state.overflow.load_values(list(chosen.values()))
            if entries is not None:  # otherwise some values are still being read from the old segments
                done = end
            if entries:
                assert state.wal_records is not None
                versions, values, expiries = columns_of(entries)
                until = expiries if any(expiries) else None
                state.wal_records.append(Entries([shard] * len(chosen), versions, list(chosen), values, until))
            yield
