"""Iterate over and count the keys with a prefix.

A scan starts with multi-shard requests, one per node, which suffice if few keys match. It reads the remaining shards
page by page, a few shards at a time, so that neither side needs much memory. A tuple prefix names a partition, so only
the shard of that partition is read. Likewise, a scan in a one-shard namespace reads only the namespace's shard.

A key that exists throughout the scan is returned exactly once, even if nodes fail or shards move. A shard is either
returned whole, as of one moment, or in pages whose cursor is a key hash and is therefore valid on every replica. Keys
that are added or deleted during the scan may or may not be returned.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Sequence
from functools import partial
from itertools import chain, repeat, zip_longest
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

from zkv.client import cursors
from zkv.client.arguments import checked_prefix, warn_if_pattern
from zkv.client.collections.elements import checked_count
from zkv.client.current_map import with_map
from zkv.client.namespaces import only_shard, stored_key, strip_namespace, user_key
from zkv.client.plans import ClientIdentity, FetchMap, Many, Step, operation
from zkv.client.results import Entry, Key, StoredKey
from zkv.client.translate import call_error, listed_values
from zkv.core import operations
from zkv.core.client.calls import Call
from zkv.core.durations import Duration
from zkv.core.keys import PARTITION_TYPES, TUPLE_PREFIX, is_tuple
from zkv.core.namespaces import MARKER, MARKER_BYTES, hidden_from, is_one_shard
from zkv.core.protocol import messages, wire
from zkv.core.protocol.stand_ins import with_headers
from zkv.core.shardmap import ShardMap, scan_hash_of, shard_of
from zkv.errors import ProtocolError, Unavailable, UsageError
from zkv.runtime.randomness import SYSTEM_RANDOM
from zkv.values import Encoding

if TYPE_CHECKING:
    from zkv.client import signatures

SHARDS_AT_ONCE: Final = 16
"""The number of shards whose pages are requested together.

A node examines a bounded number of keys per request, so with more shards most pages would be empty.
"""
SCAN_ID_BITS: Final = 40
CURSOR_BITS: Final = 52
"""`keys_page` divides its cursors evenly among the shards that it reads, and those of a shard among the hashes of keys.
A random cursor is therefore a random place in the listing.
"""
LARGE_SHARD_KEYS: Final = 4096
"""`keys_page` reads at least so many keys of a large shard, because a client that pauses has it sorted again."""
SHARD_PLACES: Final = 2**14
"""A page of `keys_page` can end at so many places in a shard. The rest of a cursor is the random id of the scan, which
has 28 bits with 1024 shards. A listing that drew the id of another open listing of its client would read that one's
older copy of the keys.
"""
MAX_EMPTY_REQUESTS: Final = 128
"""While a node sorts a large shard, `keys_page` returns an empty page after so many requests. They take about a second
on a busy node, whereas a Redis client gives up its SCAN after five.
"""
ALL_PREFIXES: Final[tuple[StoredKey, ...]] = ("", b"", MARKER, MARKER_BYTES, TUPLE_PREFIX)
"""The stored prefixes that together select every key exactly once."""

Position = dict[int, int]
"""Shard -> cursor, which is the key hash at which the next page starts."""


class ShardPage(NamedTuple):
    """One page of a scan: part of one shard, or all of several small shards."""

    version: int
    """In a frozen scan, the shard's position when the snapshot was taken.

    If it differs from that of earlier pages, the node has taken a new snapshot and the earlier pages must be discarded.
    """
    keys: list[StoredKey]
    """Tuple keys are packed; see `user_keys`."""
    versions: list[int]
    """Empty if only keys were requested, as are `values` and `expiries`."""
    values: list[Any]
    """The encoded values."""
    expiries: list[int]
    """Expiry times in milliseconds of cluster time; 0 means no expiry."""
    next: int | None
    """The cursor of the next page, or None if this is the last page."""
    total: int
    """The number of keys, if only a count was requested."""
    server: str
    """The name of the node that replied."""

    @property
    def user_keys(self) -> Sequence[Key]:
        """The keys, with tuples unpacked. A page has either only tuple keys or none, unless its scan is frozen."""
        return list(map(user_key, self.keys)) if self.keys and is_tuple(self.keys[0]) else self.keys


class ScanOperations:
    """The client operations that are based on scans."""

    manager: str
    namespace: str | None
    timeout_s: float
    _codec: Encoding
    _may_have_old_nodes: Callable[[], bool]

    @cast("signatures.Keys", operation)
    def keys(self, prefix: Key = "", *, timeout_s: Duration | None = None) -> Generator[Step, Any, list[Key]]:
        """Return a list of all keys that begin with `prefix`, in arbitrary order.

        A prefix selects keys of its own type: str, bytes or tuple. `timeout_s` applies to each request. For many
        millions of keys, use `scan` or iterate over a `zkv.Map`, which hold only one page in memory.

        >>> puts = kv.mput({"fruit:apple": 1, "fruit:pear": 2, "tool:saw": 3, b"fruit:lime": 4})
        >>> sorted(kv.keys("fruit:"))
        ['fruit:apple', 'fruit:pear']
        >>> kv.keys(b"")
        [b'fruit:lime']
        """
        checked = checked_prefix(prefix)

        def steps() -> Generator[Step, Any, list[Key]]:
            found: list[Key] = []
            scan = Scan(wire.SCAN_KEYS, checked, timeout_s)
            while not scan.done:
                for page in (yield from scan.steps(self)):
                    found += page.user_keys
            return found

        return steps()

    @cast("signatures.KeysPage", operation)
    def keys_page(
        self, prefix: str | bytes = "", cursor: int = 0, limit: int = 1000, *, timeout_s: Duration | None = None
    ) -> Generator[Step, Any, tuple[list[Any], int]]:
        """Return one page of the keys that begin with `prefix`, and the cursor of the next page.

        Start with the cursor 0, and repeat the call with each returned cursor until that is 0 again. `limit` is only a
        hint. A page can have a few thousand keys more, because small shards are returned whole, and it can be empty
        although more pages follow. A key that exists throughout the listing is returned at least once.

        A cursor is an int below 2**52, and another client can continue with it. After a change of the number of shards,
        start again with 0, because an earlier cursor may skip keys.

        >>> kv.keys_page("no such prefix")
        ([], 0)
        """
        if not isinstance(prefix, str | bytes) or checked_count(cursor, "cursor") >> CURSOR_BITS:
            raise UsageError("keys_page needs a str or bytes prefix, and 0 or a cursor that it has returned")
        checked = checked_prefix(prefix)
        limit = checked_count(limit, "limit", 1)

        def steps(shard_map: ShardMap) -> Generator[Step, Any, tuple[list[Any], int]]:
            listing = hash((self.manager, self.namespace, checked))
            shards = len(shard_map.shards)
            start = 0 if cursors.is_outdated(listing, cursor, shards) else cursor
            keys, following = yield from _keys_page_steps(self, shard_map, checked, start, limit, timeout_s)
            if start != cursor:
                cursors.forget(listing, cursor)
            if following:
                cursors.remember(listing, following, shards)
            return keys, following

        return with_map(steps, timeout_s)

    @operation
    def count(self, prefix: Key = "", *, timeout_s: Duration | None = None) -> Generator[Step, Any, int]:
        """Return the number of keys that begin with `prefix`.

        A prefix selects keys of its own type: str, bytes or tuple. The nodes count shard by shard, so the
        result is not a snapshot. `timeout_s` applies to each request.

        >>> puts = kv.mput({"fruit:apple": 1, "fruit:pear": 2, "tool:saw": 3, b"fruit:lime": 4})
        >>> kv.count("fruit:"), kv.count(), kv.count(b"")
        (2, 3, 1)
        """
        return self._count_steps(checked_prefix(prefix), timeout_s)

    @operation
    def _count_all(self) -> Generator[Step, Any, int]:
        """Count the keys of all types in all namespaces of the cluster. For administrative tools."""
        total = 0
        for prefix in ALL_PREFIXES:
            total += yield from self._count_steps(prefix, None, stored=True)
        return total

    def _count_steps(
        self, prefix: StoredKey, timeout_s: Duration | None, *, stored: bool = False
    ) -> Generator[Step, Any, int]:
        total = 0
        mode = wire.SCAN_COUNT
        if hidden_from(prefix) and (stored or self.namespace is None):
            yield FetchMap(timeout_s)
            if self._may_have_old_nodes():
                mode = wire.SCAN_KEYS  # old nodes would count namespaced keys; the client can filter pages
        scan = Scan(mode, prefix, timeout_s, stored=stored)
        while not scan.done:
            total += sum(page.total or len(page.keys) for page in (yield from scan.steps(self)))
        return total

    @operation
    def _scan_page(
        self, mode: int, prefix: StoredKey, position: Position, scan_id: int, *, timeout_s: Duration | None = None
    ) -> Many[dict[int, ShardPage]]:
        """Fetch one page of each shard in `position` (at most 64 shards). Cursor 0 is the start of a shard.

        `mode` is one of `wire.SCAN_…`. `scan_id` is a number below 2**40 that identifies the scan, so that all pages of
        a frozen shard come from the same snapshot. If the node ran out of time or space before it reached a shard, that
        shard's page has no keys, version 0 and an unchanged cursor in `next`; request it again.
        """
        return page_plan(self.manager, mode, prefix, position, scan_id, timeout_s)

    @operation
    def _next_pages(self, scan: Scan) -> Generator[Step, Any, list[ShardPage]]:
        """Fetch the next pages of a scan."""
        return scan.steps(self)

    def _entries(self, page: ShardPage) -> list[Entry]:
        values = listed_values(self._codec, page.values)
        rows = zip(page.user_keys, values, page.versions, repeat(page.server, len(values)), strict=True)
        return list(map(wire.new_tuple, repeat(Entry), rows))


class Scan:
    """The progress of one scan over all shards."""

    def __init__(
        self, mode: int, prefix: StoredKey, timeout_s: Duration | None = None, *, stored: bool = False
    ) -> None:
        warn_if_pattern(prefix)
        self.stored = stored
        """True if `prefix` is already in stored form, so that the client must not add its namespace."""
        self.mode = mode
        self._order = 0
        """`wire.ANY_ORDER` if a key may be returned twice, until a node has lost its part of the scan."""
        prefixes: Sequence[StoredKey] = PARTITION_TYPES if prefix == TUPLE_PREFIX and not stored else (prefix,)
        self.prefix, self._later = prefixes[0], list(prefixes[1:])
        """The tuple keys of one namespace have two prefixes, which are scanned one after the other."""
        self.timeout_s = timeout_s
        self.unscanned: Iterable[int] | None = None
        """The shards for the next multi-shard requests, or None for all shards."""
        self.position: Position | None = None
        """The shards that remain to be scanned page by page, in order. None during the multi-shard phase."""
        self.scan_id = SYSTEM_RANDOM.getrandbits(SCAN_ID_BITS)
        self._cluster = 0
        """The id of the cluster being scanned, or 0 before the first reply."""

    @property
    def done(self) -> bool:
        """Whether all shards have been scanned completely."""
        return self.position is not None and not self.position and not self._later

    def steps(self, client: ClientIdentity) -> Generator[Step, Any, list[ShardPage]]:
        """Fetch the next pages. A failure leaves the position unchanged, so the scan can be resumed."""
        return with_map(partial(self._steps_under, client), self.timeout_s)

    def _steps_under(self, client: ClientIdentity, shard_map: ShardMap) -> Generator[Step, Any, list[ShardPage]]:
        manager, namespace = client.manager, client.namespace  # only now, because connecting may set them
        if self._cluster not in (0, shard_map.cluster):
            raise Unavailable("the cluster was replaced by another one during the scan: discard the results and retry")
        if self.position == {} and self._later:
            self.prefix = self._later.pop()
            self.position = None
            self.unscanned = None
            self.scan_id = SYSTEM_RANDOM.getrandbits(SCAN_ID_BITS)
        if self.position is None:
            shard = only_shard(None if self.stored else namespace, self.prefix, len(shard_map.shards))
            if shard is not None:
                self.unscanned = (shard,)
            return (yield from self._multi_shard_steps(manager, shard_map))
        position = dict(list(self.position.items())[:SHARDS_AT_ONCE])
        plan = page_plan(manager, self.mode | self._order, self.prefix, position, self.scan_id, self.timeout_s)
        plan.stored = self.stored
        pages: dict[int, ShardPage] = yield plan
        for shard, page in pages.items():
            if page.next is None:
                del self.position[shard]
            else:
                self.position[shard] = page.next
        if any(page.next == 0 != position[shard] for shard, page in pages.items()):
            # A node has lost the scan. In the order of the hashes, further losses cannot keep it from finishing.
            self._order, self.position = 0, dict.fromkeys(self.position, 0)
        return list(pages.values())

    def _multi_shard_steps(self, manager: str, shard_map: ShardMap) -> Generator[Step, Any, list[ShardPage]]:
        """Request all matching keys of each node's shards, and leave the omitted shards for the next round.

        If a round makes no progress, the remaining shards are too large or are being moved. They are then scanned page
        by page.
        """
        shard_groups = by_primary(shard_map, self.unscanned)
        plan = multi_shard_plan(manager, self.mode, self.prefix, shard_groups, self.timeout_s)
        plan.stored = self.stored
        pages, left = yield plan
        self._cluster = shard_map.cluster
        if not left:
            self.position = {}
        elif len(left) < sum(map(len, shard_groups)):
            self.unscanned = left
        else:
            self.position = dict.fromkeys(_interleave(shard_groups), 0)
        return list(pages)


def _keys_page_steps(
    client: ClientIdentity, shard_map: ShardMap, prefix: StoredKey, cursor: int, limit: int, timeout_s: Duration | None
) -> Generator[Step, Any, tuple[list[StoredKey], int]]:
    """Read ever longer runs of whole shards, until there are enough keys or a node has done enough for one request."""
    shards = len(shard_map.shards)
    only = only_shard(client.namespace, prefix, shards)
    lowest, stop = (0, shards) if only is None else (only, only + 1)
    width = 2**CURSOR_BITS // (stop - lowest)
    first, offset = divmod(cursor + lowest * width, width)
    found: list[StoredKey] = []
    shard = first
    run = 1 + limit // 8
    while not offset and shard < stop and len(found) < limit:
        end = min(shard + run, stop)
        groups = by_primary(shard_map, range(shard, end))
        pages, left = yield multi_shard_plan(client.manager, wire.SCAN_KEYS, prefix, groups, timeout_s)
        listed = set(chain.from_iterable(groups)).difference(left)
        shard = next((number for number in range(shard, end) if number not in listed), end)
        keys = (key for page in pages for key in page.keys)
        found += [key for key in keys if shard == end or shard_of(stored_key(client.namespace, key), shards) < shard]
        if shard < end:
            break
        run *= 4
    if shard == first < stop:
        found, offset = yield from _large_shard_steps(client, prefix, shard, width, offset, limit, timeout_s)
        if offset:
            return found, (shard - lowest) * width + offset
        shard += 1
    return found, (shard - lowest) * width if shard < stop else 0


def _large_shard_steps(
    client: ClientIdentity,
    prefix: StoredKey,
    shard: int,
    width: int,
    offset: int,
    limit: int,
    timeout_s: Duration | None,
) -> Generator[Step, Any, tuple[list[StoredKey], int]]:
    """Read a part of a shard that has `width` cursors, from the one at `offset`. Return keys and the next offset or 0.

    The node must not sort the shard again for each call. All offsets of a listing therefore have the same remainder
    modulo `ids`, which is the id of its scan. An offset stands for the same hash as in earlier releases, so clients of
    different releases can continue each other's listings: the id is a part of the place, except in a one-shard
    namespace.
    """
    ids, hashes = width // SHARD_PLACES, -(-(2**64) // width)  # for each offset
    scan_id = offset % ids if offset else SYSTEM_RANDOM.getrandbits(SCAN_ID_BITS) % ids or 1
    ignored = scan_id if is_one_shard(client.namespace) else 0
    found: list[StoredKey] = []
    place = offset and (offset - ignored) * hashes
    requests = 0
    while place is not None and place < 2**64:
        reached = place // hashes + ignored
        following = reached - (reached - scan_id) % ids
        is_full = len(found) >= max(limit, LARGE_SHARD_KEYS) and following > max(offset, ignored)
        if is_full or (following > 0 and not found and requests >= MAX_EMPTY_REQUESTS):
            while found and scan_hash_of(stored_key(client.namespace, found[-1])) >= (following - ignored) * hashes:
                found.pop()  # the next call returns it
            return found, following
        requests += 1
        page = (yield page_plan(client.manager, wire.SCAN_KEYS, prefix, {shard: place}, scan_id, timeout_s))[shard]
        found += page.keys
        place = page.next
    return found, 0


def by_primary(shard_map: ShardMap, chosen: Iterable[int] | None) -> list[Sequence[int]]:
    """Group the `chosen` shards, or all shards if it is None, by primary."""
    if chosen is None:
        return list(shard_map.by_primary.values())
    among = set(chosen)
    found = ([shard for shard in shards if shard in among] for shards in shard_map.by_primary.values())
    return [shards for shards in found if shards]


def _interleave(shard_groups: Iterable[Iterable[int]]) -> list[int]:
    """Order the shards so that each call is spread over as many nodes as possible."""
    return [number for several in zip_longest(*shard_groups) for number in several if number is not None]


def multi_shard_plan(
    manager: str, mode: int, prefix: StoredKey, shard_groups: Sequence[Sequence[int]], timeout_s: Duration | None
) -> Many[tuple[list[ShardPage], list[int]]]:
    """Return a plan with one multi-shard scan per group of shards. Its result is (pages, omitted shards)."""

    def finish(call: Call, shard_map: ShardMap) -> tuple[list[ShardPage], list[int]]:
        if call.failures:
            raise call_error(call, manager)
        _, values, _, sources = call.columns()
        pages: list[ShardPage] = []
        left: list[int] = []
        for value, source in zip(values, sources, strict=True):
            page = _parse_page(0, value, shard_map.name_of(source), call.keys[0])
            omitted = page.next  # in a multi-shard reply, this field lists the omitted shards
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
    manager: str, mode: int, prefix: StoredKey, position: Position, scan_id: int, timeout_s: Duration | None
) -> Many[dict[int, ShardPage]]:
    """Return a plan that fetches the next page of each shard in `position`."""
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


def _parse_page(version: int, value: Any, server: str, prefix: StoredKey | None) -> ShardPage:
    """Parse a page that was returned for the stored prefix `prefix`, or for all stored keys if it is None.

    Raise ProtocolError if the page is malformed.
    """
    try:
        raw = messages.Page(*value)
        keys, values = list(raw.keys or ()), with_headers(list(raw.values or ()))
        versions, expiries = _unpack_numbers(raw.versions), _unpack_numbers(raw.expiries)
        if prefix is not None:
            keys, versions, values, expiries = strip_namespace(prefix, keys, versions, values, expiries)
        page = ShardPage(version, keys, versions, values, expiries, raw.next, raw.count or 0, server)
    except (TypeError, ValueError, AttributeError, IndexError) as error:
        raise ProtocolError(f"invalid scan page from {server}: {error}") from error
    return page


def _unpack_numbers(packed: Any) -> list[int]:
    return [] if packed is None else wire.unpack_u64(packed)


__all__: Sequence[str] = ["Position", "ScanOperations", "ShardPage", "Scan"]
