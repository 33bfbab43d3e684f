"""Surveys: one answer about many shards, for clients that go through all keys when there are few.

Page by page (`walks`), even a cluster of one key takes a request for each of its shards. A survey names all shards that
this node serves by the client's map. The answer has the keys of those shards that hold few, and lists the others. The
client asks for those again, or walks through them. An empty shard costs both sides only its number.

The answer has all that a shard holds at this moment, or nothing of it. So each key is seen once, whichever nodes answer
for the other shards.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from itertools import chain
from typing import Any, Final

from zkv.core.namespaces import hidden_from
from zkv.core.node.replication.groups import Group
from zkv.core.node.replication.primary import REPLIES_LIMIT, Primary
from zkv.core.node.serving.deferred import Parking
from zkv.core.node.serving.replies import Reply
from zkv.core.node.serving.scan import REPLY_BYTES, Walks, page_of
from zkv.core.node.serving.validation import Request
from zkv.core.node.storage.entries import StoredEntry, is_there, place_of, size_of_all_stored, size_of_stored
from zkv.core.node.storage.expiration import Expiring
from zkv.core.node.storage.sizes import size_of, size_of_all
from zkv.core.protocol import wire
from zkv.core.protocol.messages import Page
from zkv.core.protocol.wire import Malformed

LITTLE: Final = 1024
"""A survey of at most this many keys waits for no other request: it is no more work than a batch of gets."""
MODES: Final = frozenset((wire.SCAN_KEYS, wire.SCAN_ENTRIES, wire.SCAN_COUNT))

Key = str | bytes
Row = tuple[int, Key, StoredEntry]
"""Shard, key and what is stored."""


class Survey(Reply):
    """The reply to one request of surveys. Its `shards` are all that it contains."""

    __slots__ = ("asked",)

    def __init__(
        self, route: Any, request: int, attempt: int, asked: Sequence[Sequence[int]], deadline_ms: float
    ) -> None:
        super().__init__(route, request, attempt, list(chain.from_iterable(asked)), deadline_ms, writes=False)
        self.asked = asked
        """Shards that each survey asks for."""
        self.versions = [0] * len(asked)

    def demote(self, shards: set[int]) -> None:
        """Answer MAYBE for all: the reply is valid as a whole, or not at all."""
        self.shards, self.blocked = (), set()
        self.statuses, self.values = bytearray((wire.MAYBE,)) * len(self.asked), None

    def answered(self) -> list[int]:
        """The shards whose leases are checked before it is sent."""
        return list(self.shards)


def asked_of(modes: Sequence[int], values: Sequence[Any], shards: int) -> list[list[int]]:
    """The shards that each survey of a request asks for. Raises Malformed."""
    if max(map(len, values)) > shards * wire.ONE_U16.size:
        raise Malformed("a survey names each shard once")
    asked = list(map(wire.unpack_u16, values))
    if not MODES.issuperset(modes) or not all(asked) or max(map(max, asked)) >= shards:
        raise Malformed("a survey brings keys, entries or their number, of shards that there are")
    return asked


class Surveys:
    """Answers the surveys of one node."""

    def __init__(self, walks: Walks, primary: Primary, expiring: Expiring, parking: Parking) -> None:
        self.local = walks.local
        self.walks = walks
        self.primary = primary
        self.expiring = expiring
        self.parking = parking

    def waits(self, reply: Survey, header: wire.Header, frame: bytes) -> bool:
        """Let a survey wait for a takeover, or, if it is large and other clients have requests, for its turn. Return
        False if it must be answered now."""
        if not self.primary.covers(reply.shards) and self.parking.park(reply.shards, reply.route, header, frame):
            return True
        if not self.parking.disturbs(header.sender) or self._is_little(reply.shards):
            return False
        return self.parking.pace(reply.shards, reply.route, header, frame)

    def _is_little(self, shards: Sequence[int]) -> bool:
        return sum(map(len, map(self.local.store.tables.__getitem__, shards))) <= LITTLE

    def answer(self, reply: Survey, request: Request) -> None:
        """Answer for the shards that are served here now, and list the others as left out."""
        alone = not self.parking.disturbs(request.client)
        if alone or not self._is_little(reply.shards):
            self.parking.scanned()
            room = self.walks.room(alone=alone)
        else:
            room = LITTLE
        untold = self._unserved(reply.shards, request.routed_by)
        reply.values = []
        for shards, prefix, mode in zip(reply.asked, request.keys, request.operands or (), strict=True):
            served = [shard for shard in shards if shard not in untold] if untold else shards
            result, left, looked = self._tell(served, prefix, mode, room)
            self.walks.looked += looked
            room -= looked
            untold.update(left)
            if untold:
                result = result._replace(next=wire.pack_u16([one for one in shards if one in untold]) or None)
            reply.values.append(result)
        if untold:
            reply.shards = [shard for shard in reply.shards if shard not in untold]
        waits: dict[Group, int] = {}
        self.primary.depend_on_groups(waits, reply.shards)
        self.local.operations += len(reply.asked)
        self.primary.hold(reply, waits)

    def _unserved(self, shards: Sequence[int], routed_by: int) -> set[int]:
        """The shards that must be left out now."""
        local, primary = self.local, self.primary
        lacks_clock = not local.cluster_ms and local.store.expiry.count > 0
        has_overdue = self.expiring.behind and not self.expiring.catch_up()
        if lacks_clock or has_overdue or len(primary.waiting) >= REPLIES_LIMIT:
            return set(shards)  # an expired entry may be neither shown nor hidden before its delete
        if routed_by >= primary.youngest_reign and primary.covers(shards):
            return set()
        return {shard for shard in shards if routed_by < primary.reign.get(shard, 0) or not primary.covers((shard,))}

    def _tell(self, shards: Sequence[int], prefix: Key, mode: int, most: int) -> tuple[Page, list[int], int]:
        """Return the result of one survey, the shards that it leaves out, and how many keys (at most `most`) were
        examined."""
        tables, cluster_ms, kind = self.local.store.tables, self.local.cluster_ms, type(prefix)
        chosen: list[int] = []
        left: list[int] = []
        looked = 0
        for shard in [shard for shard in shards if tables[shard]]:
            fits = looked + len(tables[shard]) <= most
            looked += len(tables[shard]) if fits else 0
            (chosen if fits else left).append(shard)
        selected: Any = prefix
        hidden = hidden_from(prefix)
        rows = [
            (shard, key, entry)
            for shard in chosen
            for key, entry in tables[shard].items()
            if type(key) is kind
            and key.startswith(selected)
            and not key.startswith(hidden)
            and is_there(entry, cluster_ms)
        ]
        if mode == wire.SCAN_COUNT:
            return Page(count=len(rows)), left, looked
        with_values = mode == wire.SCAN_ENTRIES
        too_much = set(_too_much(rows, with_values=with_values))
        if with_values and self.local.store.away_bytes:
            too_much.update(shard for shard, _, entry in rows if place_of(entry) is not None)
        if too_much:
            left += too_much
            rows = [row for row in rows if row[0] not in too_much]
        keys = [key for _, key, _ in rows]
        return page_of(keys, None if mode == wire.SCAN_KEYS else [entry for *_, entry in rows]), left, looked


def _too_much(rows: Sequence[Row], *, with_values: bool) -> list[int]:
    """Shards that must be left out because the reply has no room for them."""
    size = size_of_all([key for _, key, _ in rows])
    if with_values:
        size += size_of_all_stored([entry for *_, entry in rows])
    if size <= REPLY_BYTES:
        return []
    sizes: dict[int, int] = defaultdict(int)
    for shard, key, entry in rows:
        sizes[shard] += size_of(key) + (size_of_stored(entry) if with_values else 0)
    room = REPLY_BYTES
    too_much = []
    for shard, size in sizes.items():
        if size <= room:
            room -= size
        else:
            too_much.append(shard)
    return too_much
