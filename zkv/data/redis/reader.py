"""Reads the keys of Redis with their TTLs, and records what it cannot copy. It sends only read commands.

A list becomes a deque, and the other collections keep their kind. Strings and small collections are read in batches,
each with one command, and so as they were at one moment. A large collection is read in pages. It is then read again,
because only a comparison shows a read-only user that it has changed.

A stream keeps its ids, and the fields of an entry become a dict. It is read once, and then its groups are read. If it
is large, its state is compared after each page. A collection that has changed between its pages fails the import,
unless the reader is *live*: its caller then learns of the change from Redis, and reads the key again.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any, Final, NamedTuple

from zkv.client.internal.collections import parts_of
from zkv.client.internal.items import Item, packed_element
from zkv.client.internal.keys import TTL_LIMIT_S
from zkv.client.internal.streams import Bounds, id_beside, id_text
from zkv.core.key_names import KeyName
from zkv.core.protocol.collections import DEQUE, HASH, SET, SORTED_SET, STREAM
from zkv.core.protocol.streams import ZERO_ID
from zkv.core.settings import MAX_VALUE_BYTES
from zkv.data.importing.records import Record, in_parts
from zkv.data.loading.batches import BATCH_BYTES
from zkv.data.redis.groups import group_pages, stream_id
from zkv.data.redis.server import Command, RedisServer, connect, without_credentials
from zkv.errors import ZkvError
from zkv.text.render import counted
from zkv.values import TYPED

SCAN_KEYS: Final = 1000
PAGE_ITEMS: Final = 256
"""The number of items of a large collection that are requested at a time."""
WHOLE_ITEMS: Final = 65_536
"""A collection is small if it has at most this many items, and at most `BATCH_BYTES`."""
_ASSUMED_ITEM_BYTES: Final = 16 * 1024
"""The size of an item if the server does not tell the size of its collection."""
_LONGEST_TTL_MS: Final = 1000 * TTL_LIMIT_S
_NAMES_SHOWN: Final = 5

RawItem = tuple[bytes, Any]
"""(field, value), (member, score), or (b"", value) in a list."""


class _Type(NamedTuple):
    """A type of Redis: the kind of its copy, and the methods of redis-py that read it."""

    kind: int
    length: str
    whole: Command
    page: str = ""


_TYPES: Final = {
    b"string": _Type(0, "strlen", ("get",)),
    b"hash": _Type(HASH, "hlen", ("hgetall",), "hscan"),
    b"list": _Type(DEQUE, "llen", ("lrange", 0, -1), "lrange"),
    b"set": _Type(SET, "scard", ("smembers",), "sscan"),
    b"zset": _Type(SORTED_SET, "zcard", ("zrange", 0, -1, False, True), "zscan"),
    b"stream": _Type(STREAM, "xlen", ()),
}
_REMARKS: Final = {
    "field TTLs": "have fields with TTLs of their own, which are copied without them and will not expire",
    "repeated fields": "have entries in which a field repeats, which were stored as lists of pairs instead of dicts",
    "long TTL": "have a TTL of over 100 years, which was shortened to that",
}


class _Key(NamedTuple):
    name: bytes
    type: _Type
    size: int = 0
    """An estimate in bytes."""
    length: int = 0


class RedisReader:
    """The keys at a Redis URL that match a pattern. Raises UsageError for an invalid URL, without quoting it."""

    _server: RedisServer
    _now_ms: Callable[[], int]
    """These exist once `read` has begun."""

    def __init__(self, url: str, *, match: str | None, binary: bool, timeout_s: float, is_live: bool = False) -> None:
        self.name = without_credentials(url)
        self.skipped: Counter[str] = Counter()
        """The number of keys that were not copied, by Redis type or by cause. "vanished" means removed since."""
        self._url = url
        self._match = match
        self._binary = binary
        self._timeout_s = timeout_s
        self._is_live = is_live
        self._not_text = 0
        self._remarks: Counter[str] = Counter()
        self._examples: defaultdict[str, list[str]] = defaultdict(list)

    def records(self, now_ms: Callable[[], int], notes: list[str]) -> Iterator[Record]:
        """Yield the records, possibly with duplicates. `now_ms` returns the date. Raises ZkvError."""
        with connect(self._url, self._timeout_s) as self._server:
            names = self._server.keys(self._match, SCAN_KEYS)
            while page := list(islice(names, SCAN_KEYS)):
                yield from self.read(self._server, page, now_ms)
        notes += self._notes(self._server)

    def read(self, server: RedisServer, names: Sequence[bytes], now_ms: Callable[[], int]) -> Iterator[Record]:
        """Yield the records of those of some keys that exist and can be read."""
        self._server = server
        self._now_ms = now_ms
        small, large = self._sort_by_size(self._typed(names))
        for batch in _batches(key for key in small if key.type.kind != STREAM):
            yield from self._read_whole(batch)
        for batch in _batches(key for key in small if key.type.kind == STREAM):
            yield from self._read_streams(batch, WHOLE_ITEMS)
        for key in large:
            is_stream = key.type.kind == STREAM
            yield from self._read_streams([key], _page_items(key)) if is_stream else self._read_pages(key)

    def skip(self, cause: object) -> None:
        """Record that a key is left out because zkv cannot store it."""
        self.skipped["unstorable"] += 1
        self._add_example("unstorable", str(cause))

    def _skip_unread(self, key: _Key, ttl_ms: int) -> None:
        """Record that a read has found nothing, because the key was removed or has got another type."""
        exists = ttl_ms != -2 and self._server.ask([("pttl", key.name)]) != [-2]
        self.skipped["replaced meanwhile" if exists else "vanished"] += 1

    @property
    def left_out(self) -> int:
        """The number of matching keys that Redis still had, and that were not copied."""
        return self.skipped.total() - self.skipped["vanished"]

    def losses(self) -> list[str]:
        """Describe what the copied keys lack, as far as they have been read."""
        if self._server.has_field_ttls is None:
            return ["the user may not run HPTTL, so fields of hashes may lose TTLs of their own"]
        return [self._describe_remark("field TTLs")] if self._remarks["field TTLs"] else []

    # --- choosing -----------------------------------------------------------------------------------------------------

    def _typed(self, names: Sequence[bytes]) -> list[_Key]:
        keys = []
        for name, type_name in zip(names, self._server.ask([("type", name) for name in names]), strict=True):
            if isinstance(type_name, PermissionError):
                self.skipped["not permitted"] += 1
            elif type_name in _TYPES:
                keys.append(_Key(name, _TYPES[type_name]))
            else:
                self.skipped["vanished" if type_name == b"none" else type_name.decode(errors="replace")] += 1
        return keys

    def _sort_by_size(self, keys: Sequence[_Key]) -> tuple[list[_Key], list[_Key]]:
        """Return the keys that can be read with one command, and the large collections."""
        commands: list[Command] = [(key.type.length, key.name) for key in keys]
        # By default, Redis estimates a size from the first five items.
        commands += [("memory_usage", key.name, WHOLE_ITEMS) for key in keys if key.type.kind]
        replies = self._server.ask(commands)
        sizes = iter(replies[len(keys) :])
        small: list[_Key] = []
        large: list[_Key] = []
        for key, reply in zip(keys, replies, strict=False):
            length = reply if isinstance(reply, int) else 0  # reading it will show what has happened
            size = (next(sizes) or length * _ASSUMED_ITEM_BYTES) if key.type.kind else length
            if not key.type.kind and size > MAX_VALUE_BYTES:
                self.skip(
                    f"the value of {self._describe(key)} has {size:,} bytes, and the limit is {MAX_VALUE_BYTES:,}"
                )
            else:
                is_large = key.type.kind and (length > WHOLE_ITEMS or size > BATCH_BYTES)
                (large if is_large else small).append(key._replace(size=size, length=length))
        return small, large

    # --- reading ------------------------------------------------------------------------------------------------------

    def _read_whole(self, keys: Sequence[_Key]) -> Iterator[Record]:
        asked_ms = self._now_ms()
        commands = [((key.type.whole[0], key.name, *key.type.whole[1:]), ("pttl", key.name)) for key in keys]
        replies = self._server.ask([command for pair in commands for command in pair])
        rows = list(zip(keys, replies[::2], replies[1::2], strict=True))
        self._find_field_ttls([(key, list(content)) for key, content, _ in rows if isinstance(content, dict)])
        for key, content, ttl_ms in rows:
            # Redis gives a missing key the TTL -2, and has no empty collections.
            is_missing = ttl_ms == -2 or content is None
            is_emptied = key.type.kind and not content
            if isinstance(content, PermissionError):
                self.skipped["not permitted"] += 1
            elif is_missing or is_emptied:
                self._skip_unread(key, ttl_ms)
            elif key.type.kind:
                yield from self._parts(self._record(key, asked_ms, ttl_ms), key, [_raw_items(key, content)])
            else:
                yield self._record(key, asked_ms, ttl_ms)._replace(value=self._decode(content))

    def _read_pages(self, key: _Key) -> Iterator[Record]:
        asked_ms = self._now_ms()
        (ttl_ms,) = self._server.ask([("pttl", key.name)])
        copied = 0
        has_field_ttls = False

        def pages() -> Iterator[list[RawItem]]:
            nonlocal copied, has_field_ttls
            for checksum, items in self._pages(key):
                copied += checksum
                if key.type.kind == HASH and not has_field_ttls:
                    has_field_ttls = self._find_field_ttls([(key, [field for field, _ in items])])
                yield items

        parts = self._parts(self._record(key, asked_ms, ttl_ms), key, () if ttl_ms == -2 else pages())
        first = next(parts, None)
        if first is None:
            self._skip_unread(key, ttl_ms)
            return
        yield first
        yield from parts
        if not self._is_live and copied != sum(checksum for checksum, _ in self._pages(key)):
            self._report_change(key)

    def _pages(self, key: _Key) -> Iterator[tuple[int, list[RawItem]]]:
        """Yield the checksum and the items of each page. Stop early if the key gets another type.

        The sum of the checksums does not depend on the pages, and only for a list on the order of the items.
        """
        cursor = 0
        count = _page_items(key)
        is_list = key.type.kind == DEQUE
        (length,) = self._server.ask([(key.type.length, key.name)])
        if not isinstance(length, int):
            return
        yield length, []
        while True:
            arguments = (cursor, cursor + count - 1) if is_list else (cursor, None, count)
            (reply,) = self._server.ask([(key.type.page, key.name, *arguments)])
            if reply is None or isinstance(reply, PermissionError):
                return
            items = _raw_items(key, reply if is_list else reply[1])
            yield sum(map(hash, enumerate(items, cursor) if is_list else items)), items
            if not is_list:
                cursor = reply[0]
            elif len(items) == count and cursor + count < length:
                cursor += count
            else:
                return  # a list that grows as fast as it is read must not keep the import from ending
            if not cursor:
                return

    def _read_streams(self, keys: Sequence[_Key], count: int) -> Iterator[Record]:
        """Read the first `count` entries of the streams together, and then the others in pages of that size."""
        asked_ms = self._now_ms()
        commands = [(*_stream_commands(key, ZERO_ID, count), ("pttl", key.name)) for key in keys]
        replies = self._server.ask([command for group in commands for command in group])
        for key, entries, info, ttl_ms in zip(keys, replies[::3], replies[1::3], replies[2::3], strict=True):
            if isinstance(entries, PermissionError) or isinstance(info, PermissionError):
                self.skipped["not permitted"] += 1
            elif ttl_ms == -2 or entries is None or info is None:
                self._skip_unread(key, ttl_ms)
            else:
                parts = (
                    list(part) for page in self._stream_pages(key, entries, info, count) for part in parts_of(page)
                )
                yield from in_parts(self._record(key, asked_ms, ttl_ms), STREAM, parts)

    def _stream_pages(self, key: _Key, entries: list[Any], info: dict[str, Any], count: int) -> Iterator[list[Item]]:
        """Yield the items of a stream, given its first entries and the reply to the XINFO that followed them."""
        last = stream_id(info["last-generated-id"])
        remarks = set[str]()
        items = self._entries(entries, remarks)
        yield [_with_totals(_first_bounds(items, info), info).item(), *items]
        is_paged = len(items) == count
        if is_paged and not _begins_at_or_before(info, items[0][0]):
            self._report_change(key)
        after = ZERO_ID
        # If one command has read all entries, the loop only gets those that were added before the XINFO.
        while items and (after := items[-1][0]) < last:
            entries, now = self._server.ask(_stream_commands(key, after, count))
            if not (isinstance(entries, list) and isinstance(now, dict)):
                self._report_change(key)
                break
            if not _begins_at_or_before(now, after) or (is_paged and _entries_state(now) != _entries_state(info)):
                self._report_change(key)
            items = self._entries(entries, remarks)
            yield items
        if info["groups"]:
            yield from group_pages(self._server, key.name, info, max(after, last))
        for kind in sorted(remarks):
            self._remark(kind, key)

    def _entries(self, reply: list[Any], remarks: set[str]) -> list[Item]:
        """Return the entries in a reply to XRANGE. It has dicts if a node has joined Redis Cluster meanwhile."""
        items: list[Item] = []
        for entry_id, flat in reply:
            raw = flat.items() if isinstance(flat, dict) else zip(flat[::2], flat[1::2], strict=True)
            pairs = [(self._decode(field), self._decode(value)) for field, value in raw]
            fields = dict(pairs)
            has_repeats = len(fields) < len(pairs)
            if has_repeats:
                remarks.add("repeated fields")
            items.append((stream_id(entry_id), TYPED.encode(list(map(list, pairs)) if has_repeats else fields)))
        return items

    def _find_field_ttls(self, hashes: Sequence[tuple[_Key, Sequence[bytes]]]) -> bool:
        """Record the hashes in which one of the given fields expires, and return whether there is one."""
        hashes = [(key, fields) for key, fields in hashes if fields and self._server.has_field_ttls]
        replies = self._server.ask([("hpttl", key.name, *fields) for key, fields in hashes])
        found = [
            key
            for (key, _), ttls in zip(hashes, replies, strict=True)
            if isinstance(ttls, list) and max(ttls, default=-1) >= 0
        ]
        for key in found:
            self._remark("field TTLs", key)
        return bool(found)

    # --- converting ---------------------------------------------------------------------------------------------------

    def _record(self, key: _Key, asked_ms: int, ttl_ms: int) -> Record:
        if ttl_ms > _LONGEST_TTL_MS:
            self._remark("long TTL", key)
        expires_ms = 0 if ttl_ms < 0 else asked_ms + min(ttl_ms, _LONGEST_TTL_MS)
        return Record(self._decode(key.name), b"", expires_ms=expires_ms)

    def _parts(self, record: Record, key: _Key, pages: Iterable[list[RawItem]]) -> Iterator[Record]:
        kind = key.type.kind

        def converted(name: bytes, value: Any) -> Item:
            packed = b"" if kind == DEQUE else packed_element(self._decode(name), "name")
            if kind == SET:
                return packed, True
            if kind == SORTED_SET:
                return packed, value
            return packed, self._decode(value)

        parts = (list(part) for page in pages for part in parts_of([converted(*item) for item in page]))
        return in_parts(record, kind, parts)

    def _decode(self, data: bytes) -> str | bytes:
        if not self._binary:
            with suppress(UnicodeDecodeError):
                return data.decode()
            self._not_text += 1
        return data

    # --- reporting ----------------------------------------------------------------------------------------------------

    def _describe(self, key: _Key) -> str:
        with suppress(UnicodeDecodeError):
            return KeyName(None, key.name.decode()).describe()
        return KeyName(None, key.name).describe()

    def _remark(self, kind: str, key: _Key) -> None:
        self._remarks[kind] += 1
        self._add_example(kind, self._describe(key))

    def _describe_remark(self, kind: str) -> str:
        count = self._remarks[kind]
        names = ", ".join(self._examples[kind])
        if count > _NAMES_SHOWN:
            names += ", …"
        return f"keys that {_REMARKS[kind]}: {count} ({names})"

    def _report_change(self, key: _Key) -> None:
        if self._is_live:
            return
        raise ZkvError(
            f"{self._describe(key)} changed in Redis while it was read, so its copy could miss or repeat items: stop "
            "the programs that write to it, select other keys with --match, or pass --follow"
        )

    def _add_example(self, kind: str, text: str) -> None:
        if len(self._examples[kind]) < _NAMES_SHOWN:
            self._examples[kind].append(text)

    def _notes(self, server: RedisServer) -> Iterator[str]:
        if self._not_text:
            yield f"keys and values that are not UTF-8 and were kept as bytes: {self._not_text}"
        if self.skipped:
            yield "skipped in Redis: " + ", ".join(f"{n} {kind}" for kind, n in sorted(self.skipped.items()))
        yield from (f"not copied: {cause}" for cause in self._examples["unstorable"])
        yield from map(self._describe_remark, self._remarks)
        if server.has_field_ttls is None:
            yield "the user may not run HPTTL, so fields of hashes may have lost TTLs of their own"
        if server.other_databases is None:
            yield "the user may not run INFO or SELECT, so other databases may have keys that were not copied"
        elif server.other_databases:
            sizes = ", ".join(f"{counted(size, 'key')} in /{db}" for db, size in server.other_databases.items())
            yield f"other databases were not copied: {sizes}; end the URL with a number to copy one"


def _batches(keys: Iterable[_Key]) -> Iterator[list[_Key]]:
    """Yield the keys in groups that are small enough to fetch together."""
    batch: list[_Key] = []
    size = 0
    for key in keys:
        if batch and size + key.size > BATCH_BYTES:
            yield batch
            batch = []
            size = 0
        batch.append(key)
        size += key.size
    yield batch


def _page_items(key: _Key) -> int:
    """Return how many items of a large collection to request at a time."""
    return max(1, min(PAGE_ITEMS, BATCH_BYTES * key.length // max(key.size, 1)))


def _stream_commands(key: _Key, after: bytes, count: int) -> list[Command]:
    """Return the commands that read the entries after an id, and then the state of their stream."""
    return [("xrange", key.name, str(id_text(id_beside(after, 1))), "+", count), ("xinfo_stream", key.name)]


def _begins_at_or_before(info: dict[str, Any], entry_id: bytes) -> bool:
    """Return whether a reply to XINFO STREAM shows that trimming has not passed an entry."""
    return bool(info["first-entry"]) and stream_id(info["first-entry"][0]) <= entry_id


def _entries_state(info: dict[str, Any]) -> list[Any]:
    """Return the part of a reply to XINFO STREAM that changes with the entries, and not with the groups."""
    return [info.get(name) for name in ("length", "last-generated-id", "entries-added", "first-entry", "last-entry")]


def _first_bounds(entries: Sequence[Item], info: dict[str, Any]) -> Bounds:
    """Return the bounds of a stream that begins with these entries.

    Redis does not record how far it has trimmed. Since 7.0, it tells whether it has removed any entry, and the highest
    id that XDEL has removed.
    """
    last = stream_id(info["last-generated-id"])
    added = info.get("entries-added")
    if not entries:
        return Bounds(last, last)
    if added == info["length"]:
        return Bounds(last)
    is_exact = added is not None and stream_id(info["max-deleted-entry-id"]) < entries[0][0]
    return Bounds(last, id_beside(entries[0][0], -1), is_exact)


def _with_totals(bounds: Bounds, info: dict[str, Any]) -> Bounds:
    """Add the totals that Redis has reported since 7.0."""
    added = info.get("entries-added", 0)
    max_deleted = stream_id(info.get("max-deleted-entry-id", b"0-0"))
    return bounds._replace(added=added if added > info["length"] else 0, max_deleted=max_deleted)


def _raw_items(key: _Key, reply: Any) -> list[RawItem]:
    """Return the items in what redis-py has made of a reply."""
    if key.type.kind == HASH:
        return list(reply.items())
    if key.type.kind == DEQUE:
        return [(b"", value) for value in reply]
    return [(item, 0) if isinstance(item, bytes) else (item[0], item[1]) for item in reply]
