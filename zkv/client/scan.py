"""Goes through the keys with a prefix: few keys with one request for each node, many keys page by page, a few shards at
a time, so that neither side needs much memory.

A key that exists during the whole scan is returned exactly once, whatever fails or moves meanwhile: a shard is returned
as it is at one moment, or in pages that end at a hash, which means the same on every replica. Keys that are added or
deleted meanwhile may or may not be returned.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Generator, Iterable, Sequence
from itertools import repeat, zip_longest
from typing import Any, Final, NamedTuple

from zkv.client.arguments import checked_key, warn_if_pattern
from zkv.client.namespaces import strip_namespace
from zkv.client.operations import call_error
from zkv.client.plans import FetchMap, Many, Step, operation
from zkv.client.results import Entry, Key
from zkv.core import operations
from zkv.core.client.calls import Call
from zkv.core.durations import Duration
from zkv.core.namespaces import MARKER, MARKER_BYTES, hidden_from
from zkv.core.protocol import messages, wire
from zkv.core.shardmap import ShardMap
from zkv.errors import ProtocolError, Unavailable
from zkv.values import Encoding

SHARDS_AT_ONCE: Final = 16
"""Shards whose pages are requested together. A node looks at a bounded number of keys for each request: with more
shards most pages would be empty."""
SCAN_ID_BITS: Final = 40
ALL_PREFIXES: Final[tuple[Key, ...]] = ("", b"", MARKER, MARKER_BYTES)
"""The stored prefixes that together select every key once."""

Position = dict[int, int]
"""Shard -> hash to go on from."""


class ShardPage(NamedTuple):
    """A page as it was received: of one shard from a cursor on, or of several small shards."""

    version: int
    """For a frozen scan: the shard's position at the moment of the snapshot. If it differs from that of the pages
    before, these are void: the node has made a new snapshot."""
    keys: list[Key]
    versions: list[int]
    """Empty, like `values` and `expiries`, if only keys were requested."""
    values: list[Any]
    """Encoded; a codec decodes them."""
    expiries: list[int]
    """In cluster time, milliseconds; 0: never."""
    next: int | None
    """The cursor of the next page; None: this was the last."""
    total: int
    """The number of keys, if only that was requested."""
    server: str
    """Name of the node that answered."""


class ScanOperations:
    """Operations that go through the keys."""

    manager: str
    namespace: str | None
    _codec: Encoding
    _may_have_old_nodes: Callable[[], bool]

    @operation
    def keys(self, prefix: Key = "", *, timeout_s: Duration | None = None) -> Generator[Step, Any, list[Key]]:
        """All keys that begin with `prefix`, in no order: str keys for a str prefix, bytes keys for a bytes prefix.

        `timeout_s`: for each single request. For many millions of keys use `scan`, or iterate over a `zkv.Map`: both
        hold only a page at a time.

        >>> puts = kv.mput({"fruit:apple": 1, "fruit:pear": 2, "tool:saw": 3, b"fruit:lime": 4})
        >>> sorted(kv.keys("fruit:"))
        ['fruit:apple', 'fruit:pear']
        >>> kv.keys(b"")
        [b'fruit:lime']
        """
        prefix = checked_key(prefix)

        def steps() -> Generator[Step, Any, list[Key]]:
            found: list[Key] = []
            walk = Scan(wire.SCAN_KEYS, prefix, timeout_s)
            while not walk.done:
                for page in (yield from walk.steps(self.manager)):
                    found += page.keys
            return found

        return steps()

    @operation
    def count(self, prefix: Key = "", *, timeout_s: Duration | None = None) -> Generator[Step, Any, int]:
        """How many keys begin with `prefix`: str keys for a str prefix, bytes keys for a bytes prefix.

        The nodes count them, shard after shard. `timeout_s`: for each single request.

        >>> puts = kv.mput({"fruit:apple": 1, "fruit:pear": 2, "tool:saw": 3, b"fruit:lime": 4})
        >>> kv.count("fruit:"), kv.count(), kv.count(b"")
        (2, 3, 1)
        """
        return self._count_steps(checked_key(prefix), timeout_s)

    @operation
    def flush(
        self, prefix: Key = "", *, progress: Callable[[int], Any] | None = None, timeout_s: Duration | None = None
    ) -> Generator[Step, Any, int]:
        """Delete the keys that begin with `prefix`, some thousand at a time; returns how many were deleted.

        A str prefix deletes str keys, a bytes prefix bytes keys: `flush()` and `flush(b"")` together delete all keys
        of the client's namespace, or all keys without one. Keys that others put meanwhile may stay. `progress` is
        called now and then with the number of keys deleted so far. `timeout_s`: for each single request. After an error
        some keys are deleted and others are not; call `flush` again to go on.

        Locks, queues and cached results are keys that begin with `zkv:`. An empty prefix deletes them too, so a lock
        that is held becomes free.

        >>> puts = kv.mput({"fruit:apple": 1, "fruit:pear": 2, "tool:saw": 3})
        >>> kv.flush("fruit:", progress=print), kv.keys()
        2
        (2, ['tool:saw'])
        """
        return self._flush_steps(checked_key(prefix), progress, timeout_s)

    @operation
    def _count_all(self) -> Generator[Step, Any, int]:
        """Count the str and bytes keys of the whole cluster, with all namespaces. For operators' tools."""
        total = 0
        for prefix in ALL_PREFIXES:
            total += yield from self._count_steps(prefix, None, stored=True)
        return total

    @operation
    def _flush_all(self) -> Generator[Step, Any, int]:
        """Delete the str and bytes keys of the whole cluster, with all namespaces. For operators' tools."""
        deleted = 0
        for prefix in ALL_PREFIXES:
            deleted += yield from self._flush_steps(prefix, None, None, stored=True)
        return deleted

    def _count_steps(
        self, prefix: Key, timeout_s: Duration | None, *, stored: bool = False
    ) -> Generator[Step, Any, int]:
        total = 0
        mode = wire.SCAN_COUNT
        if hidden_from(prefix) and (stored or self.namespace is None):
            yield FetchMap(timeout_s)
            if self._may_have_old_nodes():
                mode = wire.SCAN_KEYS  # they would count the keys of namespaces, which the client removes from pages
        scan = Scan(mode, prefix, timeout_s, stored=stored)
        while not scan.done:
            total += sum(page.total or len(page.keys) for page in (yield from scan.steps(self.manager)))
        return total

    def _flush_steps(
        self, prefix: Key, progress: Callable[[int], Any] | None, timeout_s: Duration | None, *, stored: bool = False
    ) -> Generator[Step, Any, int]:
        deleted = 0
        scan = Scan(wire.SCAN_KEYS, prefix, timeout_s, stored=stored)
        while not scan.done:
            keys = [key for page in (yield from scan.steps(self.manager)) for key in page.keys]
            if keys:
                deleted += yield Many(operations.DELETE, keys, self._count_deleted, timeout_s=timeout_s, stored=stored)
                if progress is not None:
                    progress(deleted)
        return deleted

    @operation
    def _scan_page(
        self, mode: int, prefix: Key, position: Position, scan_id: int, *, timeout_s: Duration | None = None
    ) -> Many[dict[int, ShardPage]]:
        """Fetch a page of each shard in `position` (at most 64), from its cursor on; 0 is the beginning.

        `mode`: one of `wire.SCAN_…`. `walk`: a number below 2**40 that identifies this walk of the caller: all pages of
        a frozen shard show the same snapshot. A shard for which there was no time or no room has no keys, version 0,
        and its own cursor as `next`: ask again.
        """
        return page_plan(self.manager, mode, prefix, position, scan_id, timeout_s)

    @operation
    def _next_pages(self, scan: Scan) -> Generator[Step, Any, list[ShardPage]]:
        """Fetch the next pages of a walk."""
        return scan.steps(self.manager)

    def _entries(self, page: ShardPage) -> list[Entry]:
        values = self._codec.decode_column(page.values, None)
        rows = zip(page.keys, values, page.versions, repeat(page.server, len(values)), strict=True)
        return list(map(wire.new_tuple, repeat(Entry), rows))

    def _count_deleted(self, call: Call, _: ShardMap) -> int:
        if call.failures:
            raise call_error(call, self.manager)
        return sum(status == wire.OK for status in call.columns()[2])


class Scan:
    """A scan of all shards, some at a time."""

    def __init__(self, mode: int, prefix: Key, timeout_s: Duration | None = None, *, stored: bool = False) -> None:
        warn_if_pattern(prefix)
        self.stored = stored
        """Whether the client's namespace does not apply to `prefix`."""
        self.mode = mode
        self.prefix = prefix
        self.timeout_s = timeout_s
        self.unscanned: Iterable[int] | None = None
        """Shards that are still to be surveyed; None: all."""
        self.position: Position | None = None
        """The shards that are left to scan page by page, in their order; None: the surveys are not done."""
        self.scan_id = random.getrandbits(SCAN_ID_BITS)
        self._cluster = 0
        """The cluster that is scanned; 0: not begun."""

    @property
    def done(self) -> bool:
        """Whether all shards were scanned to their end."""
        return self.position is not None and not self.position

    def steps(self, manager: str) -> Generator[Step, Any, list[ShardPage]]:
        """Fetch the next pages. After a failure the walk stays where it is, and can be continued."""
        shard_map: ShardMap = yield FetchMap(self.timeout_s)
        if self._cluster not in (0, shard_map.cluster):
            raise Unavailable("the cluster is gone, and another is in its place: what was seen is not there any more")
        self._cluster = shard_map.cluster
        if self.position is None:
            return (yield from self._multi_shard_steps(manager, shard_map))
        position = dict(list(self.position.items())[:SHARDS_AT_ONCE])
        plan = page_plan(manager, self.mode, self.prefix, position, self.scan_id, self.timeout_s)
        plan.stored = self.stored
        pages: dict[int, ShardPage] = yield plan
        for shard, page in pages.items():
            if page.next is None:
                del self.position[shard]
            else:
                self.position[shard] = page.next
        return list(pages.values())

    def _multi_shard_steps(self, manager: str, shard_map: ShardMap) -> Generator[Step, Any, list[ShardPage]]:
        """Ask each node for the whole content of its shards, and again for those that the answer leaves out. The shards
        that are left in the end are too large for this, or just moving: they are scanned page by page."""
        shard_groups = _by_primary(shard_map, self.unscanned)
        plan = multi_shard_plan(manager, self.mode, self.prefix, shard_groups, self.timeout_s)
        plan.stored = self.stored
        pages, left = yield plan
        if not left:
            self.position = {}
        elif len(left) < sum(map(len, shard_groups)):
            self.unscanned = left
        else:
            self.position = dict.fromkeys(_interleave(shard_groups), 0)
        return list(pages)


def _by_primary(shard_map: ShardMap, chosen: Iterable[int] | None) -> list[Sequence[int]]:
    """Group these shards, or all, by their primaries."""
    if chosen is None:
        return list(shard_map.by_primary.values())
    among = set(chosen)
    found = ([shard for shard in shards if shard in among] for shards in shard_map.by_primary.values())
    return [shards for shards in found if shards]


def _interleave(by_primary: Iterable[Iterable[int]]) -> list[int]:
    """Order the shards so that those of one call belong to as many nodes as possible."""
    return [number for several in zip_longest(*by_primary) for number in several if number is not None]


def multi_shard_plan(
    manager: str, mode: int, prefix: Key, shard_groups: Sequence[Sequence[int]], timeout_s: Duration | None
) -> Many[tuple[list[ShardPage], list[int]]]:
    """The plan of a call with a survey for each list of shards. Its result: (pages, shards that were left out)."""

    def finish(call: Call, shard_map: ShardMap) -> tuple[list[ShardPage], list[int]]:
        if call.failures:
            raise call_error(call, manager)
        _, values, _, sources = call.columns()
        pages: list[ShardPage] = []
        left: list[int] = []
        for value, source in zip(values, sources, strict=True):
            page = _parse_page(0, value, shard_map.name_of(source), call.keys[0])
            omitted = page.next  # the shards that were left out
            left += [] if omitted is None else wire.unpack_u16(omitted)
            pages.append(page._replace(next=None))
        return pages, left

    return Many(
        operations.SURVEY,
        [prefix] * len(shard_groups),
        finish,
        values=list(map(wire.pack_u16, shard_groups)),
        operands=[mode] * len(shard_groups),
        timeout_s=timeout_s,
        shards=[shards[0] for shards in shard_groups],
    )


def page_plan(
    manager: str, mode: int, prefix: Key, position: Position, scan_id: int, timeout_s: Duration | None
) -> Many[dict[int, ShardPage]]:
    """The plan of a call for pages."""
    shards = list(position)

    def finish(call: Call, shard_map: ShardMap) -> dict[int, ShardPage]:
        if call.failures:
            raise call_error(call, manager)
        versions, values, _, sources = call.columns()
        rows = zip(shards, versions, values, sources, strict=True)
        stored = None if mode == wire.SCAN_FROZEN and not call.keys[0] else call.keys[0]
        return {
            shard: _parse_page(version, value, shard_map.name_of(source), stored)
            for shard, version, value, source in rows
        }

    return Many(
        operations.SCAN,
        [prefix] * len(shards),
        finish,
        values=[scan_id << wire.SCAN_MODE_BITS | mode] * len(shards),
        operands=list(position.values()),
        timeout_s=timeout_s,
        shards=shards,
    )


def _parse_page(version: int, value: Any, server: str, prefix: Key | None) -> ShardPage:
    """Read the page that was received for a stored prefix; None stands for all stored keys. Raises ProtocolError."""
    try:
        raw = messages.Page(*value)
        keys, values = list(raw.keys or ()), list(raw.values or ())
        versions, expiries = _unpack_numbers(raw.versions), _unpack_numbers(raw.expiries)
        if prefix is not None:
            keys, versions, values, expiries = strip_namespace(prefix, keys, versions, values, expiries)
        page = ShardPage(version, keys, versions, values, expiries, raw.next, raw.count or 0, server)
    except (TypeError, ValueError, AttributeError, IndexError) as error:
        raise ProtocolError(f"{server} answered with a page that cannot be read: {error}") from error
    return page


def _unpack_numbers(packed: Any) -> list[int]:
    return [] if packed is None else wire.unpack_u64(packed)


__all__: Sequence[str] = ["Position", "ScanOperations", "ShardPage", "Scan"]
