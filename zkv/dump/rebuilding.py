"""Writes copies of collections through their calls, for loads and imports.

A collection replaces its key: the key is deleted, and the items are added in order, one call at a time. Small
collections share their requests. A collection that cannot be finished is deleted again if the cluster still answers, so
that a repetition with `if_absent` does not take it for complete.

A waiting worker creates its stream again as soon as that is deleted. `if_absent` therefore does not keep a stream that
has never had an entry, but writes the copy into it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from zkv.client.collections.calls import call_plan, result_of
from zkv.client.collections.stored_items import JOB_LENGTH, Item, adding_call, replies_of
from zkv.client.namespaces import stored_key
from zkv.client.plans import Many
from zkv.client.streams.copies import has_failed, needs_groups, writing_calls
from zkv.core import operations
from zkv.core.client.calls import Call, OpResult
from zkv.core.durations import Duration
from zkv.core.key_names import name_of
from zkv.core.namespaces import split
from zkv.core.protocol import wire
from zkv.core.protocol.collections import (
    HASH,
    KIND_NAMES,
    MAX_ITEMS,
    NAME_BYTES,
    PAGE_BYTES,
    PREFIX_OF,
    QUEUE,
    SET,
    STREAM,
    verb_of,
)
from zkv.core.protocol.groups import StreamInfo
from zkv.core.protocol.streams import ZERO_ID
from zkv.core.shardmap import ShardMap
from zkv.dump.load_batches import Loaded, stored_size
from zkv.dump.tally import WriteCounts, WriteTally
from zkv.errors import TooLarge, Unsupported, WrongType, ZkvError

if TYPE_CHECKING:
    from zkv.client import Client

CALL_ITEMS: Final = MAX_ITEMS // 4
"""Maximum number of items in one call, which other clients of the node may have to wait for."""
CLEANUP_TIMEOUT_S: Final = 1.0
_SETS: Final = ("set.length",)
_GROUPS: Final = ("stream.info",)
_CAUSES: Final = "queue.dead_with_causes", 0, 0
"""Reads that need the same feature as sets and streams, as consumer groups, and as the causes of jobs."""
_UPGRADE: Final = "upgrade all processes of the cluster (`zkv status` shows their versions)"


class Copy(NamedTuple):
    """A collection to write."""

    key: str | bytes
    """In stored form."""
    kind: int
    expires_ms: int
    items: Iterator[Item]


class _Begun(NamedTuple):
    """A collection with the calls that remain to be sent."""

    key: str | bytes
    kind: int
    expires_ms: int
    calls: Iterator[tuple[bytes, int]]


def require_collections(kv: Client, namespace: str | None, kind: int = HASH) -> None:
    """Raise Unsupported if the cluster cannot store this kind of collection yet.

    The test reads a key of `namespace`, or of the client's own, because a user may have no access to any other.
    """
    _probe(kv, namespace, (f"{PREFIX_OF[kind]}.length",))


def _probe(kv: Client, namespace: str | None, call: Sequence[Any]) -> None:
    with suppress(WrongType):
        kv._run(call_plan(stored_key(None if kv.namespace else namespace, ""), call))


def _supports(kv: Client, key: str | bytes, call: Sequence[Any]) -> bool:
    """Return whether the cluster has the feature that a read needs. It is tried in the namespace of `key`."""
    try:
        _probe(kv, split(key)[0], call)
    except Unsupported:
        return False
    return True


def unused_streams(kv: Client, keys: Sequence[str | bytes], timeout_s: Duration | None = None) -> set[str | bytes]:
    """Return those of some stored keys that hold a stream which has never had an entry."""

    def finish(call: Call, shard_map: ShardMap) -> set[str | bytes]:
        replies = zip(keys, replies_of(call, kv.manager), strict=True)
        infos = {key: result_of(reply, key, shard_map) for key, reply in replies if reply.status != wire.WRONG_TYPE}
        return {key for key, info in infos.items() if info and StreamInfo(*info).last == ZERO_ID}

    if not keys or not _supports(kv, keys[0], _GROUPS):
        return set()
    values = [wire.pack([(operations.COLLECTION, wire.pack(_GROUPS), 0)])] * len(keys)
    return set(kv._run(Many(operations.EVALUATE, keys, finish, values=values, stored=True, timeout_s=timeout_s)))


class ItemLimits:
    """Checks before the first write that a cluster can store the kinds of collections and their items.

    Nodes of zkv 0.2 have no sets or streams, and apply the limit for keys to fields and members. Nodes of zkv 0.3 have
    no consumer groups. If that matters, the cluster is asked through `open_client`. Without it, the nodes are assumed
    to be of this release.
    """

    def __init__(self, key_limit_bytes: int, open_client: Callable[[], Client] | None) -> None:
        self._key_limit_bytes = key_limit_bytes
        self._open_client = open_client
        self._supported: dict[Sequence[Any], bool] = {}

    def check(self, key: str | bytes, kind: int, item: Item) -> None:
        """Raise Unsupported or TooLarge if the cluster would refuse an item for its kind or the size of its name."""
        if kind in (SET, STREAM) and not self._supports(key, _SETS):
            what = f"the entry {name_of(key).describe()} is a {KIND_NAMES[kind]}"
            raise Unsupported(f"{what}, which needs zkv 0.3: {_UPGRADE}")
        if kind == STREAM:  # its ids have a fixed size
            if needs_groups(item) and not self._supports(key, _GROUPS):
                what = f"the stream {name_of(key).describe()} uses consumer groups"
                raise Unsupported(f"{what}, which need zkv 0.4: {_UPGRADE}")
            return
        if (name_bytes := len(item[0])) > NAME_BYTES:
            limit, advice = NAME_BYTES, "shorten it"
        elif name_bytes > self._key_limit_bytes and not self._supports(key, _SETS):
            limit, advice = self._key_limit_bytes, _UPGRADE
        else:
            return
        raise TooLarge(
            f"the name of an item of the entry {name_of(key).describe()} has {name_bytes:,} bytes, and the limit is "
            f"{limit:,}: {advice}"
        )

    def _supports(self, key: str | bytes, call: Sequence[Any]) -> bool:
        if self._open_client is not None and call not in self._supported:
            with self._open_client() as kv:
                self._supported[call] = _supports(kv, key, call)
        return self._supported.get(call, True)


def _parts(items: Iterable[Item]) -> Iterator[list[Item]]:
    part: list[Item] = []
    size = 0
    for item in items:
        length = len(item[0]) + stored_size(item[1]) + sum(map(len, item[JOB_LENGTH:]))
        if part and (len(part) == CALL_ITEMS or size + length > PAGE_BYTES):
            yield part
            part, size = [], 0
        part.append(item)
        size += length
    yield part


class Rebuilder:
    """Writes collections. The arguments are those of `zkv.dump.loading.load`."""

    def __init__(
        self, kv: Client, now_ms: Callable[[], int], tally: WriteTally, *, if_absent: bool, timeout_s: Duration | None
    ) -> None:
        self._kv, self._now_ms, self._tally = kv, now_ms, tally
        self._if_absent, self._timeout_s = if_absent, timeout_s
        self._supported_kinds: set[int] = set()
        self._supported: dict[Sequence[Any], bool] = {}

    def write(self, copies: Iterable[Copy]) -> Iterator[Loaded]:
        """Write the collections, and yield the outcome of each group of them. Raises ZkvError."""
        group: list[_Begun] = []
        items = size = 0
        for copy in copies:
            if 0 < copy.expires_ms <= self._now_ms():
                self._tally.end(0, WriteCounts(skipped=1))
                yield Loaded(0, 1, 0, 0)
                continue
            if copy.kind not in self._supported_kinds:
                require_collections(self._kv, split(copy.key)[0], copy.kind)  # before its key is deleted
                self._supported_kinds.add(copy.kind)
            calls, first, is_full = self._calls(copy), [], False
            while not is_full and (call := next(calls, None)):  # so only the last of a group can be large
                first.append(call)
                items, size = items + call[1], size + len(call[0])
                is_full = items >= CALL_ITEMS or size >= PAGE_BYTES
            group.append(_Begun(copy.key, copy.kind, copy.expires_ms, chain(first, calls)))
            if is_full:
                yield self._write_group(group)
                group, items, size = [], 0, 0
        if group:
            yield self._write_group(group)

    def _calls(self, copy: Copy) -> Iterator[tuple[bytes, int]]:
        """Yield each call with its number of items. A cluster of zkv 0.3 gets no totals of streams and no causes."""
        if copy.kind == STREAM:
            calls = writing_calls(copy.items, _parts, partial(self._supports, copy.key, _GROUPS))
            return ((wire.pack(call), count) for call, count in calls)
        items = copy.items
        if copy.kind == QUEUE:
            items = (job if len(job) == JOB_LENGTH or self._supports(copy.key, _CAUSES) else job[:-1] for job in items)
        return ((adding_call(copy.kind, part), len(part)) for part in _parts(items))

    def _supports(self, key: str | bytes, call: Sequence[Any]) -> bool:
        if call not in self._supported:
            self._supported[call] = _supports(self._kv, key, call)
        return self._supported[call]

    def _write_group(self, group: list[_Begun]) -> Loaded:
        kept = len(group)
        if self._if_absent:
            found = self._send(operations.EXISTS, group)
            existing = {collection.key for collection, reply in zip(group, found, strict=True) if reply.value}
            streams = [each.key for each in group if each.kind == STREAM and each.key in existing]
            existing -= unused_streams(self._kv, streams, self._timeout_s)
            group = [collection for collection in group if collection.key not in existing]
        kept -= len(group)
        self._tally.end(0, WriteCounts(skipped=kept))
        self._tally.begin(len(group))
        if not self._if_absent:
            self._send(operations.DELETE, group)
        try:
            self._add_items(group)
        except BaseException:
            with suppress(ZkvError):
                self._send(operations.DELETE, group, timeout_s=CLEANUP_TIMEOUT_S)
            raise
        self._tally.end(len(group), WriteCounts(len(group)))
        return Loaded(len(group), 0, kept, 0)

    def _add_items(self, group: list[_Begun]) -> None:
        self._set_expiries(self._send_next_calls(group))
        unfinished = continued = self._send_next_calls(group)
        while unfinished:
            unfinished = self._send_next_calls(unfinished)
        self._set_expiries(continued)  # if one has expired meanwhile, the later calls have created it again

    def _send_next_calls(self, group: list[_Begun]) -> list[_Begun]:
        """Send the next call of each collection that has one, and return those collections."""
        calls = [(collection, call) for collection in group for call, _ in islice(collection.calls, 1)]
        group = [collection for collection, _ in calls]
        self._send(operations.COLLECTION, group, values=[call for _, call in calls])
        return group

    def _set_expiries(self, group: list[_Begun]) -> None:
        expiring = [collection for collection in group if collection.expires_ms]
        self._send(
            operations.TOUCH, expiring, ttls=[max(1, collection.expires_ms - self._now_ms()) for collection in expiring]
        )

    def _send(self, op: int, group: Sequence[_Begun], **options: Any) -> list[OpResult]:
        keys = [collection.key for collection in group]

        def finish(call: Call, shard_map: ShardMap) -> list[OpResult]:
            replies = replies_of(call, self._kv.manager)
            if op == operations.COLLECTION:
                for collection, value, reply in zip(group, options["values"], replies, strict=True):
                    result = result_of(reply, collection.key, shard_map)
                    if collection.kind == STREAM and has_failed(verb_of(value), result):
                        raise ZkvError(
                            f"another client changed the stream {name_of(collection.key).describe()} while it was "
                            "being copied: stop its writers, and repeat the command"
                        )
            return replies

        options.setdefault("timeout_s", self._timeout_s)
        return self._kv._run(Many(op, keys, finish, stored=True, **options)) if keys else []
