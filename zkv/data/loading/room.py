"""Finds out whether a load fits before it writes, and afterwards what the cluster has evicted.

The sizes are estimates that err on the low side, so that no load is refused that would have fitted. A node may
therefore still refuse a key later, as it may if programs take the room meanwhile. That key then stays as it was.

A large collection is built beside the value that it replaces. If a node lacks the room for both, the load is refused
(SAFETY 51).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, compress, islice
from math import inf
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from zkv.client.internal.keys import stored_key
from zkv.client.internal.plans import Many, fetch_map, run_plan
from zkv.client.internal.stored_keys import read_values
from zkv.core import operations
from zkv.core.client.calls import Call
from zkv.core.gateway_keys import is_pubsub
from zkv.core.key_names import name_of
from zkv.core.namespaces import Key, split
from zkv.core.node.execution.validation import PAGES_LIMIT
from zkv.core.protocol.collections import QUEUE
from zkv.core.protocol.usage import Room
from zkv.core.shardmap import ShardMap, shard_of
from zkv.data.loading.batches import BATCH_KEYS
from zkv.data.loading.rebuilding import Copy
from zkv.data.loading.replacing import instalments_of
from zkv.data.loading.sizes import least_size, least_size_of
from zkv.data.loading.source import Source, writes_of
from zkv.errors import OutOfMemory, ZkvError
from zkv.migrations.old_job_format import is_replaced_by_load

if TYPE_CHECKING:
    from zkv.client import Client

REMEMBERED_KEYS: Final = 65_536
"""A source with fewer keys is read only once for the check."""


class Evictions(NamedTuple):
    """What the cluster has evicted during a load."""

    evicted: int | None = 0
    """The number of keys, whether they were loaded or not. None if the cluster does not tell."""
    missing: int | None = 0
    """The number of the source's keys that do not exist after these evictions. None if the cluster has not answered."""


class Existing(NamedTuple):
    """The numbers of a source's keys that exist before a load."""

    overwritten: int = 0
    spared: int = 0
    """Locks and the like, which a load never replaces."""


class _Write(NamedTuple):
    key: Key
    size: int
    """A low estimate."""
    kind: int = operations.PLAIN_VALUE
    is_built_aside: bool = False
    if_absent: bool = False


class RoomCheck:
    """The room for one load, which writes to `namespaces`. Raises ZkvError."""

    def __init__(self, kv: Client, source: Source, namespaces: Iterable[str]) -> None:
        self._kv = kv
        self._source = source
        self._namespaces = sorted(namespaces)
        self._map, self._rooms = self._ask_primaries()

    def _ask_primaries(self) -> tuple[ShardMap, dict[tuple[str, int], Room]]:
        """Return the map, and the room by namespace and node. Silent nodes are omitted."""
        shard_map = fetch_map(self._kv)
        shards = {shard.primary: at for at, shard in enumerate(shard_map.shards) if shard.replicas}
        rooms: dict[tuple[str, int], Room] = {}

        def finish(call: Call, _: ShardMap) -> dict[int, Room]:
            _versions, values, _statuses, nodes = call.columns()
            return {nodes[at]: Room(*values[at]) for at in range(call.count) if at not in call.failures}

        for name in self._namespaces:
            keys = [stored_key(name or None, "")] * len(shards)
            zeros = [0] * len(shards)
            plan = Many(operations.ROOM, keys, finish, operands=zeros, shards=list(shards.values()), stored=True)
            found = run_plan(self._kv, plan)
            rooms |= {(name, node): room for node, room in found.items()}
            shards = {node: shard for node, shard in shards.items() if node in found}
            if not shards:
                break
        return shard_map, rooms

    def _parts(self) -> Iterator[_Write | Copy]:
        """Yield the values and the collections that have not expired."""
        for part in writes_of(self._source):
            now_ms = self._source.now_ms()
            if not isinstance(part, Copy):
                for key, value, expires_ms in zip(part.keys, part.values, part.expiries, strict=True):
                    if not 0 < expires_ms <= now_ms:
                        yield _Write(key, least_size(key, value), if_absent=part.if_absent)
            elif not (part.has_expired(now_ms) or is_pubsub(part.key)):
                yield part

    def _writes(self) -> Iterator[_Write]:
        return (_write_of(part) if isinstance(part, Copy) else part for part in self._parts())

    def _unsized_writes(self) -> Iterator[_Write]:
        """Yield what `_writes` does, but with 0 as the size of a collection, whose items then need not be read."""
        return (_Write(part.key, 0, part.kind) if isinstance(part, Copy) else part for part in self._parts())

    def _read(self, op: int, writes: Sequence[_Write]) -> list[Any]:
        keys = [write.key for write in writes]
        if op != operations.SIZE:
            return read_values(self._kv, op, keys)
        shards = [shard_of(key, len(self._map.shards)) for key in keys]
        return read_values(self._kv, op, keys, operands=[0] * len(keys), shards=shards)

    # --- before the load ----------------------------------------------------------------------------------------------

    def require(self, *, if_absent: bool, deleted: Iterable[Key] = ()) -> None:
        """Raise OutOfMemory if a quota or a node lacks the room for the load, after `deleted` have been deleted."""
        if not any(room.quota_bytes or room.max_bytes for room in self._rooms.values()):
            return
        writes = self._writes()
        first = list(islice(writes, REMEMBERED_KEYS))
        # Most loads fit even if they free nothing, and then the sizes of the existing keys are not needed. A node that
        # evicts is different: it lacks room only if a collection does not fit beside the one that it replaces.
        evicts = any(room.node_evicts for room in self._rooms.values())
        if not evicts and not _shortage(self._map, self._rooms, ((write, 0) for write in chain(first, writes))):
            return
        again = iter(first) if len(first) < REMEMBERED_KEYS else self._writes()
        again = chain((_Write(key, 0) for key in deleted), again)
        shortage = _shortage(self._map, self._rooms, self._with_present_sizes(again, if_absent))
        if shortage:
            raise OutOfMemory(shortage)

    def count_existing(self) -> Existing:
        """Count the keys of the source that the cluster has."""
        writes = self._unsized_writes()
        overwritten = 0
        spared = 0
        while page := list(islice(writes, BATCH_KEYS)):
            existing = list(compress(page, self._read(operations.EXISTS, page)))
            spared += sum(write.if_absent for write in existing)
            overwritten += sum(not write.if_absent for write in existing)
        return Existing(overwritten, spared)

    def _with_present_sizes(self, writes: Iterator[_Write], if_absent: bool) -> Iterator[tuple[_Write, int]]:
        while page := list(islice(writes, PAGES_LIMIT)):
            rows = zip(page, self._read(operations.SIZE, page), strict=True)
            yield from ((write, size or 0) for write, size in rows if not (size and (if_absent or write.if_absent)))

    # --- after the load -----------------------------------------------------------------------------------------------

    def evictions(self) -> Evictions:
        """Return what has been evicted since this object was created."""
        if self._rooms and not any(room.namespace_evicts or room.node_evicts for room in self._rooms.values()):
            return Evictions()
        try:
            evicted = self._count_evicted()
            return Evictions(evicted, 0 if evicted == 0 else self._count_missing())
        except ZkvError:  # the load itself has succeeded
            return Evictions(None, None)

    def _count_evicted(self) -> int | None:
        rooms = self._ask_primaries()[1] if self._rooms else {}
        if not rooms or rooms.keys() != self._rooms.keys():
            return None
        counts: dict[tuple[str | None, int], int] = {}
        for (name, node), room in rooms.items():
            before = self._rooms[name, node]
            if room.node_evicts and room.node_evicted is not None:
                counts[None, node] = room.node_evicted - (before.node_evicted or 0)
            elif room.node_evicts:
                return None
            else:
                counts[name, node] = max(0, room.namespace_evicted - before.namespace_evicted)
        return sum(counts.values())

    def _count_missing(self) -> int:
        """Count the keys that do not exist. A queue is never evicted, and its workers may have emptied it."""
        loaded = self._unsized_writes()
        writes = (write for write in loaded if write.kind != QUEUE and not is_replaced_by_load(write.key))
        missing = 0
        while page := list(islice(writes, BATCH_KEYS)):
            missing += self._read(operations.EXISTS, page).count(False)
        return missing


def _write_of(copy: Copy) -> _Write:
    is_built_aside = not next(instalments_of(copy))[0].is_last
    return _Write(copy.key, least_size_of(copy), copy.kind, is_built_aside)


def _shortage(shard_map: ShardMap, rooms: dict[tuple[str, int], Room], writes: Iterable[tuple[_Write, int]]) -> str:
    """Describe the limit that the writes would exceed most, or return "". Each comes with the size that it frees."""
    in_namespace: Counter[str] = Counter()
    for (name, _), each in rooms.items():
        in_namespace[name] += each.namespace_bytes
    at_node = Counter({node: each.used_bytes for (_, node), each in rooms.items()})
    worst: tuple[float, str] = 0, ""
    for write, freed in writes:
        name = split(write.key)[0] or ""
        shard = shard_map.shards[shard_of(write.key, len(shard_map.shards))]
        if not shard.replicas:
            continue
        room = rooms.get((name, shard.primary))
        if room is None:
            continue
        size = write.size
        max_bytes = room.max_bytes or inf
        in_namespace[name] += size - freed
        for replica in shard.replicas:
            at_node[replica] += size - freed
        needed = size if room.namespace_evicts else in_namespace[name]
        lacking = needed - (room.quota_bytes or inf)
        if size > freed and lacking > worst[0]:
            worst = lacking, _describe_quota(name, needed, room)
        needed = size if room.node_evicts else at_node[shard.primary]
        is_aside = freed > 0 and write.is_built_aside
        if is_aside:
            needed += freed  # the old value remains until its replacement is complete
        lacking = needed - max_bytes
        if (size > freed or is_aside) and lacking > worst[0]:
            node = shard_map.name_of(shard.primary)
            worst = lacking, _describe_node(node, needed, room, write.key if is_aside else None)
    return worst[1]


def _describe_quota(namespace: str, needed: int, room: Room) -> str:
    return (
        f"the namespace {namespace!r} would need at least {needed:,} bytes, and its quota is {room.quota_bytes:,}: "
        "raise the quota, delete keys, or select fewer keys"
    )


def _describe_node(node: str, needed: int, room: Room, replaced: Key | None) -> str:
    both = "" if replaced is None else f" while it holds both the old and the new {name_of(replaced).describe()}"
    return (
        f"{node} would need at least {needed:,} bytes{both}, and its memory limit allows {room.max_bytes:,}: "
        "raise --memory-limit, delete keys, or select fewer keys"
    )
