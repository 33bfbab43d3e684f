"""Keep transactions across shards out of a running dump (SAFETY 49). `zkv.dump.barrier` is the client's part.

A shard's *mark* is an internal entry that a PREPARE writes if a dump may have read the previous mark. A dump that sees
the same mark twice therefore knows that no transaction was prepared in the shard in between.

A dump first blocks new transactions, until it has read the marks of all shards at a moment without prepared ones. Each
of these reads *pins* the shard: its table is copied before the mark changes, and the dump's scan reads the copy. A copy
shares the entries with the table, and a shard that no transaction enters is never copied. The block and the copies
serve only progress, so a node may drop them at any time.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf
from typing import Final, NamedTuple

from zkv.core import operations
from zkv.core.keys import mark_key
from zkv.core.node.requests.replies import PendingReply
from zkv.core.node.requests.request import ClientRequest
from zkv.core.node.state import NodeState
from zkv.core.node.storage.copies import TableCopy
from zkv.core.node.storage.selections import Selection, namespace_of_dump
from zkv.core.protocol import wire
from zkv.core.protocol.addresses import user_of

MAX_BLOCK_MS: Final = 5000.0
"""Maximum duration of a block. If it is renewed beyond that, transactions are admitted for the same time."""
USER_BLOCK_MS: Final = 500.0
USER_PERIOD_MS: Final = 4000.0
"""The dumps of all users together block transactions for at most `USER_BLOCK_MS` in this time (SAFETY 56)."""
MAX_DUMPS: Final = 4
"""Maximum number of dumps for which a node keeps copies. Another one displaces the least recently active, first
among those of the user that has the most.
"""
MAX_WAITING_COPIES: Final = 8
"""A pin is dropped instead of copying its shard if so many copies of the shard have not been begun yet."""
MAX_SELECTED_ENTRIES: Final = 1024
"""A PREPARE copies only the dumped namespace if that has at most so many entries in the shard."""
IDLE_MS: Final = 30_000.0
"""The copies of a dump are dropped when it has sent neither BARRIER nor RELEASE for this long."""

OLD_DUMP: Final = (
    "this release of zkv cannot dump a cluster that has tuple keys or collections, or has run transactions across "
    "shards: use the release that the cluster runs"
)


class Snapshot(NamedTuple):
    """A shard at one position."""

    copy: TableCopy
    epoch: int
    position: int
    mark: int
    """The version of the shard's mark, or 0 if it has none."""
    has_members: bool


class _Dump:
    """What a node keeps for the dump of one client."""

    def __init__(self, user: int | None) -> None:
        self.user, self.is_of_user = user, bool(user)
        self.used_ms = self.blocks_until_ms = -inf
        self.namespace: str | None = None
        """What is dumped, or None for everything. The copies may lack other namespaces."""
        self.pinned: dict[int, Snapshot | None] = {}
        """Shard -> its copy, or None while its mark has not changed."""


class DumpBarrier:
    """The dumps that are running at one node."""

    def __init__(self, state: NodeState) -> None:
        self.state = state
        self._dumps: dict[int, _Dump] = {}
        """Client -> its dump, least recently active first."""
        self._blocked_since_ms = 0.0
        self._user_period_ms = -inf
        """When the last period of `USER_PERIOD_MS` began."""
        self._unread: dict[int, int] = {}
        """Shard -> the epoch in which this node wrote its mark, if no dump has read that mark."""

    # --- dumps --------------------------------------------------------------------------------------------------------

    def execute(self, reply: PendingReply, request: ClientRequest, chosen: Iterable[int]) -> None:
        """Execute the BARRIER or RELEASE operations at the positions `chosen`."""
        store, now_ms, operands = self.state.storage.store, self.state.now_ms, request.operands or ()
        versions, values = reply.columns()
        if not self._has_block(of_users=False):
            self._blocked_since_ms = now_ms
        dump = self._dumps.pop(request.client, None) or _Dump(user_of(reply.route))
        dump.used_ms = now_ms
        if request.op == operations.RELEASE:
            first_needed = min(operands)
            dump.blocks_until_ms = -inf
            dump.pinned = {shard: copy for shard, copy in dump.pinned.items() if shard >= first_needed}
        else:
            if (namespace := namespace_of_dump(request.keys[0])) != dump.namespace:
                dump.namespace, dump.pinned = namespace, {}
            dump.blocks_until_ms = now_ms + min(max(operands), MAX_BLOCK_MS)
            if dump.is_of_user and now_ms >= self._user_period_ms + USER_PERIOD_MS:
                self._user_period_ms = now_ms
            for at in chosen:
                shard = reply.shards[at]
                dump.pinned[shard] = None
                self._unread.pop(shard, None)
                versions[at] = store.locks.marks.get(shard, 0)
                values[at] = [any(store.locks.prepared(shard)), self._needs_format_2(shard)]
        if dump.pinned:
            self._dumps[request.client] = dump
        if len(self._dumps) > MAX_DUMPS:
            users = [dump.user for dump in self._dumps.values() if dump.is_of_user]
            del self._dumps[max(self._dumps, key=lambda client: users.count(self._dumps[client].user))]

    def snapshot(self, client: int, shard: int, prefix: str | bytes) -> Snapshot | None:
        """Return the copy of a shard that is kept for the dump of `client`, if it has what `prefix` names."""
        dump = self._dumps.get(client)
        copy = dump.pinned.get(shard) if dump and dump.namespace in (None, namespace_of_dump(prefix)) else None
        return copy if copy is not None and copy.epoch == self.state.map.shards[shard].epoch else None

    def present(self, shard: int, copy: TableCopy) -> Snapshot:
        """Return a shard as it is now, given a copy of it that has just been begun."""
        store, epoch = self.state.storage.store, self.state.map.shards[shard].epoch
        if not copy.is_complete:
            self.state.timer.request()
        mark = store.locks.marks.get(shard, 0)
        return Snapshot(copy, epoch, store.positions[shard], mark, shard in store.collections.members)

    def drop_copy(self, client: int, shard: int) -> None:
        """Drop a copy that can no longer be read."""
        if client in self._dumps and self._dumps[client].pinned.get(shard) is not None:
            del self._dumps[client].pinned[shard]

    def drop_idle(self) -> None:
        """Drop the dumps that have been silent for `IDLE_MS`."""
        horizon_ms = self.state.now_ms - IDLE_MS
        self._dumps = {client: dump for client, dump in self._dumps.items() if dump.used_ms > horizon_ms}

    def is_unsafe_dump(self, request: ClientRequest) -> bool:
        """Return whether a SCAN is from a dump of an older release, which would mishandle one of its shards."""
        store, mode_bits = self.state.storage.store, wire.FOR_DUMP | (1 << wire.SCAN_MODE_BITS) - 1
        return any(
            not prefix
            and scan_id & mode_bits == wire.SCAN_FROZEN
            and self.state.map.shards[shard].primary == self.state.boot
            and (self._needs_format_2(shard) or shard in store.locks.marks)
            for shard, prefix, scan_id in zip(request.shards, request.keys, request.values or (), strict=True)
        )

    def _needs_format_2(self, shard: int) -> bool:
        store = self.state.storage.store
        return shard in store.index or shard in store.collections.members

    # --- transactions -------------------------------------------------------------------------------------------------

    def blocks_new_transactions(self) -> bool:
        """Return whether a step that would create a record must wait."""
        now_ms = self.state.now_ms
        if self._has_block(of_users=False) and (now_ms - self._blocked_since_ms) % (2 * MAX_BLOCK_MS) < MAX_BLOCK_MS:
            return True
        return now_ms < self._user_period_ms + USER_BLOCK_MS and self._has_block(of_users=True)

    def _has_block(self, *, of_users: bool) -> bool:
        now_ms = self.state.now_ms
        return any(now_ms < dump.blocks_until_ms and dump.is_of_user == of_users for dump in self._dumps.values())

    def before_prepare(self, shard: int) -> list[tuple[bytes, int, int]]:
        """Copy a shard for the dumps that have pinned it, and return the rows that the PREPARE must also write."""
        epoch = self.state.map.shards[shard].epoch
        if self._unread.get(shard) == epoch:
            return []
        self._unread[shard] = epoch
        if waiting := [dump for dump in self._dumps.values() if shard in dump.pinned and dump.pinned[shard] is None]:
            self._copy_for(waiting, shard)
        return [(mark_key(shard), 0, 0)]

    def _copy_for(self, dumps: list[_Dump], shard: int) -> None:
        """Give each of the dumps a copy of the shard, or drop their pins if too many copies are waiting."""
        store, namespaces = self.state.storage.store, {dump.namespace for dump in dumps}
        selection = Selection(store, namespaces.pop() if len(namespaces) == 1 else None)
        copy = selection.copy_entries(shard, MAX_SELECTED_ENTRIES, with_members=True)
        if copy is None and store.copier.count_waiting(shard) >= MAX_WAITING_COPIES:
            for dump in dumps:
                del dump.pinned[shard]
            return
        self.state.counters["shards copied for dumps"] += 1
        snapshot = self.present(shard, copy or store.copier.copy_entries(shard))
        for dump in dumps:
            dump.pinned[shard] = snapshot
