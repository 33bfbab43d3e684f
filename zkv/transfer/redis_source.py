"""Reads the keys of a Redis server or a Redis Cluster, with their TTLs. It sends only read commands.

A hash stays a hash, a list becomes a deque, and a set becomes a sorted set whose scores are 0.
"""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from itertools import islice
from typing import Any, Final
from urllib.parse import urlsplit

from zkv.client.collections.base import packed_element, parts_of
from zkv.client.collections.stored_items import Item
from zkv.core.protocol.collections import DEQUE, HASH, SORTED_SET
from zkv.core.settings import MAX_VALUE_BYTES
from zkv.dump.load_batches import BATCH_BYTES
from zkv.errors import TooLarge, UsageError, ZkvError
from zkv.transfer.records import Record, in_parts
from zkv.values.codes import short

_SCAN_KEYS: Final = 1000
_SCAN_ITEMS: Final = 256
"""The number of items of a collection that are requested at a time."""
_KINDS: Final = {b"hash": HASH, b"list": DEQUE, b"set": SORTED_SET, b"zset": SORTED_SET}


class RedisSource:
    """The keys at a Redis URL that match a pattern. Raises UsageError for an invalid URL, without quoting it."""

    def __init__(self, url: str, *, match: str | None, binary: bool, timeout_s: float) -> None:
        self.name = _without_credentials(url)
        self.skipped: Counter[str] = Counter()
        """The number of keys that were not read, by Redis type; "vanished" ones expired or changed meanwhile."""
        self._url = url
        self._match = match
        self._binary = binary
        self._timeout_s = timeout_s
        self._not_text = 0

    def records(self, now_ms: Callable[[], int], notes: list[str]) -> Iterator[Record]:
        """Yield the records, possibly with duplicates. `now_ms` returns zkv's cluster time. Raises ZkvError."""
        try:
            import redis
        except ImportError:
            raise UsageError("importing from Redis needs redis-py: pip install 'zkv[redis]'") from None
        options = {
            "socket_timeout": self._timeout_s,
            "socket_connect_timeout": self._timeout_s,
            "password": os.environ.get("REDISCLI_AUTH"),  # the URL's password takes precedence
            "protocol": 2,  # supported by all versions of Redis
        }
        try:
            with ExitStack() as stack:
                try:
                    server = stack.enter_context(redis.Redis.from_url(self._url, **options))
                    is_cluster = server.info("cluster").get("cluster_enabled")
                except (TypeError, ValueError):
                    raise UsageError(f"the URL of {self.name} has an invalid option: see redis.from_url") from None
                if server.get_encoder().decode_responses:
                    raise UsageError("decode_responses in the URL would prevent copying binary data: remove it")
                if is_cluster:
                    server = stack.enter_context(redis.RedisCluster.from_url(self._url, **options))
                keys = server.scan_iter(match=self._match, count=_SCAN_KEYS)
                while page := list(islice(keys, _SCAN_KEYS)):
                    types = list(_ask_twice(server, page, "type", "strlen"))
                    for group in self._string_groups([row for row in types if row[1] not in _KINDS]):
                        yield from self._fetch(server, group, now_ms)
                    for key, kind, _ in types:
                        if kind in _KINDS:
                            yield from self._fetch_collection(server, key, kind, now_ms)
        except (redis.RedisError, redis.exceptions.RedisClusterException) as error:
            advice = "check the address, and the password in the URL or in REDISCLI_AUTH"
            raise ZkvError(f"cannot read from {self.name} ({str(error).rstrip('.')}): {advice}") from None
        if self._not_text:
            notes.append(f"keys and values that are not UTF-8 and were kept as bytes: {self._not_text}")
        if self.skipped:
            notes.append("skipped in Redis: " + ", ".join(f"{n} {kind}" for kind, n in sorted(self.skipped.items())))

    def _string_groups(self, types: list[tuple[bytes, Any, Any]]) -> Iterator[list[bytes]]:
        """Yield the string keys in groups whose values are small enough to fetch together, and count other keys."""
        group: list[bytes] = []
        size = 0
        for key, kind, length in types:
            if kind != b"string" or length is None:
                self.skipped["vanished" if kind in (b"none", b"string") else kind.decode()] += 1
                continue
            if length > MAX_VALUE_BYTES:
                raise TooLarge(f"the value of {short(key)} has {length:,} bytes: select other keys with --match")
            if group and size + length > BATCH_BYTES:
                yield group
                group, size = [], 0
            group.append(key)
            size += length
        yield group

    def _fetch(self, server: Any, keys: list[bytes], now_ms: Callable[[], int]) -> Iterator[Record]:
        asked_ms = now_ms()
        for key, value, ttl_ms in _ask_twice(server, keys, "get", "pttl"):
            if value is None or ttl_ms == -2:
                self.skipped["vanished"] += 1
            else:
                yield Record(self._decode(key), self._decode(value), expires_ms=0 if ttl_ms < 0 else asked_ms + ttl_ms)

    def _fetch_collection(self, server: Any, key: bytes, kind: bytes, now_ms: Callable[[], int]) -> Iterator[Record]:
        asked_ms, ttl_ms = now_ms(), server.pttl(key)
        record = Record(self._decode(key), b"", expires_ms=0 if ttl_ms < 0 else asked_ms + ttl_ms)
        pages = (list(part) for page in self._pages(server, key, kind) for part in parts_of(page))
        is_empty = True
        for part in in_parts(record, _KINDS[kind], () if ttl_ms == -2 else pages):
            is_empty = False
            yield part
        if is_empty:
            self.skipped["vanished"] += 1

    def _pages(self, server: Any, key: bytes, kind: bytes) -> Iterator[list[Item]]:
        """Yield the items of a collection, and stop early if its key gets another type."""
        from redis import ResponseError

        cursor = 0
        try:
            while True:
                cursor, items = self._page(server, key, kind, cursor)
                yield items
                if not cursor:
                    return
        except ResponseError as error:
            if "WRONGTYPE" not in str(error):
                raise

    def _page(self, server: Any, key: bytes, kind: bytes, cursor: int) -> tuple[int, list[Item]]:
        """Return the next cursor, which is 0 at the end, and the items at `cursor`."""
        if kind == b"list":
            values = server.lrange(key, cursor, cursor + _SCAN_ITEMS - 1)
            return (cursor + len(values)) * (len(values) == _SCAN_ITEMS), [
                (b"", self._decode(value)) for value in values
            ]
        if kind == b"hash":
            cursor, fields = server.hscan(key, cursor, count=_SCAN_ITEMS)
            pairs: list[Item] = [(field, self._decode(value)) for field, value in fields.items()]
        elif kind == b"set":
            cursor, members = server.sscan(key, cursor, count=_SCAN_ITEMS)
            pairs = [(member, 0) for member in members]
        else:
            cursor, pairs = server.zscan(key, cursor, count=_SCAN_ITEMS)
        return cursor, [(packed_element(self._decode(name), "name"), value) for name, value in pairs]

    def _decode(self, data: bytes) -> str | bytes:
        if not self._binary:
            with suppress(UnicodeDecodeError):
                return data.decode()
            self._not_text += 1
        return data


def _ask_twice(server: Any, keys: list[bytes], *commands: str) -> Iterator[tuple[bytes, Any, Any]]:
    """Send two commands for each key in one pipeline. A reply is None if the key has the wrong type for it."""
    pipeline = server.pipeline(transaction=False)
    for key in keys:
        for command in commands:
            getattr(pipeline, command)(key)
    replies = pipeline.execute(raise_on_error=False)
    for index, reply in enumerate(replies):
        if isinstance(reply, Exception):
            if "WRONGTYPE" not in str(reply):
                raise reply
            replies[index] = None
    return zip(keys, replies[::2], replies[1::2], strict=True)


def _without_credentials(url: str) -> str:
    """Validate a URL, and return it without user, password and options."""
    with suppress(ValueError):
        parts = urlsplit(url)
        is_tcp = parts.scheme in ("redis", "rediss") and parts.hostname and parts.port != 0
        # An @ after the host means that a password contains a character that ends the host part.
        is_valid = re.fullmatch(r"(/[0-9]*)?", parts.path) if is_tcp else parts.scheme == "unix"
        if is_valid and "@" not in parts.path + parts.query + parts.fragment:
            return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path}"
    raise UsageError(
        "the URL is invalid: use redis://[USER:PASSWORD@]HOST[:PORT][/DB], rediss://… or unix://PATH, and "
        "percent-encode special characters in the password"
    )
