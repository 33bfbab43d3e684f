"""The commands that visit all keys of a database, or all elements of a collection. Those on keys are not atomic.

Redis clients see the str keys, and the bytes keys that are not UTF-8. They cannot name any other.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from zkv import AsyncClient, AsyncTransaction
from zkv.client.internal.plans import run_plan
from zkv.client.internal.scans import Announcement, Flush, Scan, keys_from, next_pages
from zkv.core.protocol.wire import SCAN_COUNT, SCAN_KEYS
from zkv.errors import AccessDenied, ZkvError
from zkv.gateway import limits
from zkv.gateway.commands.keys import TYPE_NAMES
from zkv.gateway.execution.budget import limited_reads
from zkv.gateway.execution.cursors import CURSORS, PageReader, Position, Rows, digest
from zkv.gateway.execution.plans import Action, Plan, TransactionCommand, repeatable
from zkv.gateway.failures import SYNTAX
from zkv.gateway.formats.data import Name, bulk, integer, stored
from zkv.gateway.formats.patterns import Pattern
from zkv.gateway.resp.replies import OK, CommandError, Reply
from zkv.gateway.session import Session
from zkv.gateway.table import NO_KEYS, command
from zkv.runtime.randomness import SYSTEM_RANDOM

_BYTES_KEYS: Final = 2**52
"""The cursor at which the bytes keys begin. Those of `keys_page` are lower, so the sum is exact in JavaScript."""
_KEYS_AT_ONCE: Final = 8192
_BRIEF_FLUSH_KEYS: Final = 100
"""A flush that deletes more keys of a database makes a second pass."""
_SAMPLED_KEYS: Final = 256
"""RANDOMKEY chooses among at least so many keys."""
_SCORED_AT_ONCE: Final = 1000
_CURSOR: Final = re.compile(rb"(?:[+-]?[0-9]{1,20})?")
_PLAIN_PREFIX: Final = re.compile(rb"[^\0*]{0,32}")
"""A prefix that no cluster refuses as too long or as reserved, and that the client does not take for a pattern."""


class _Options(NamedTuple):
    pattern: Pattern
    limit: int
    type_name: bytes | None


def _cursor(text: bytes) -> int:
    if not _CURSOR.fullmatch(text):
        raise CommandError("ERR invalid cursor")
    number = int(text or b"0")
    if abs(number) >= 2**64:
        raise CommandError("ERR invalid cursor")
    return number % 2**64


def _options(words: Sequence[bytes], *, has_type: bool) -> _Options:
    pattern = b"*"
    count = 10
    type_name = None
    for at in range(0, len(words), 2):
        match [words[at].lower(), *words[at + 1 : at + 2]]:
            case [b"match", text]:
                pattern = text
            case [b"count", text] if integer(text) > 0:
                count = min(integer(text), _KEYS_AT_ONCE)
            case [b"type", text] if has_type:
                type_name = text.lower()
            case _:
                raise CommandError(SYNTAX)
    return _Options(Pattern(pattern), count, type_name)


# --- keys -------------------------------------------------------------------------------------------------------------


def _prefixes(prefix: bytes = b"") -> tuple[str, bytes]:
    """Return the prefixes that select at least the str keys and the bytes keys that begin with `prefix`."""
    prefix = _PLAIN_PREFIX.findall(prefix)[0]
    return prefix.decode(errors="replace").partition("\ufffd")[0], prefix


def _is_visible(key: Name) -> bool:
    return isinstance(key, str) or type(stored(key)) is bytes


def _visible(keys: Iterable[Any]) -> list[bytes]:
    """Return the names of those keys that Redis clients can name."""
    visible = (key for key in keys if type(key) is str or _is_visible(key))
    return [key.encode() if type(key) is str else key for key in visible]


async def _page(kv: AsyncClient, cursor: int, limit: int, prefix: bytes = b"") -> tuple[list[bytes], int]:
    """Return some visible keys, among which are all that begin with `prefix`, and the next cursor or 0."""
    text, prefix = _prefixes(prefix)
    names: list[bytes] = []
    if cursor < _BYTES_KEYS:
        texts, cursor = await kv.keys_page(text, cursor, limit)
        names = _visible(texts)
        if cursor:
            return names, cursor
    keys, cursor = await kv.keys_page(prefix, cursor % _BYTES_KEYS, limit)
    following = _BYTES_KEYS + cursor if cursor else 0
    return names + _visible(keys), following


async def _all_pages(kv: AsyncClient, *prefixes: Name) -> AsyncIterator[list[bytes]]:
    """Yield the visible keys with these prefixes. Unlike calls of `_page`, one scan sorts a large shard only once."""
    for prefix in prefixes:
        progress = Scan(SCAN_KEYS, prefix)
        while not progress.done:
            for page in await next_pages(kv, progress):
                names = _visible(page.keys)
                if names:
                    yield names


async def _size(kv: AsyncClient) -> int:
    return await kv.count("") + await _count_binary_keys(kv)


async def _count_binary_keys(kv: AsyncClient) -> int:
    """Return the number of bytes keys that are not UTF-8."""
    progress = Scan(SCAN_COUNT, b"")
    total = 0
    while not progress.done:
        for page in await next_pages(kv, progress):
            total += sum(page.values)
    return total


async def _flush(name: str, databases: Sequence[AsyncClient]) -> Reply:
    """Delete the visible keys of the databases, and go over a large database a second time.

    The GET and the SET with which a program renews a session both wait behind large batches of deletes, so the delete
    of the session often falls between them. The second pass finds few keys, and so is nearly as brief as in Redis.
    """
    flushes: list[Flush] = []

    async def delete_keys(kv: AsyncClient, announcement: Announcement) -> int:
        deleted = 0
        for prefix, selects in ("", None), (b"", _is_visible):
            flush = Flush(prefix, selects=selects, announcement=announcement)
            flushes.append(flush)
            deleted += await run_plan(kv, flush.run(kv))
        return deleted

    try:
        for kv in databases:
            announcement = Announcement(f"{name} through a gateway")
            deleted = await delete_keys(kv, announcement)
            if deleted > _BRIEF_FLUSH_KEYS:
                await delete_keys(kv, announcement)
    except ZkvError as error:
        if not any(flush.has_sent_deletes for flush in flushes):
            raise  # nothing has changed, so a held flush can be run again
        error.outcome_unknown = True
        code = "NOPERM" if isinstance(error, AccessDenied) else "UNKNOWN"
        raise CommandError(f"{code} the flush was not completed, but may have deleted some keys: {error}") from error
    return OK


def _check_flush_mode(words: Sequence[bytes]) -> None:
    if [word.lower() for word in words] not in ([], [b"sync"], [b"async"]):
        raise CommandError(SYNTAX)


@command("scan", "all_keys", keys=NO_KEYS)
def scan(session: Session, cursor: bytes, *words: bytes) -> Plan:
    start = _cursor(cursor)
    pattern, limit, type_name = _options(words, has_type=True)

    async def run() -> Reply:
        kv = session.database.client
        names, following = await _page(kv, start, limit, pattern.prefix)
        names = await pattern.select(names)
        if type_name is not None:
            pipeline = kv.pipeline()
            for name in names:
                pipeline.kind(stored(name))
            kinds = zip(names, await pipeline.execute(), strict=True)
            names = [name for name, kind in kinds if kind and TYPE_NAMES.get(kind, kind).encode() == type_name]
        return [b"%d" % following, names]

    return repeatable(run)


@command("keys", "all_keys", keys=NO_KEYS)
def keys(session: Session, text: bytes) -> Plan:
    pattern = Pattern(text)

    async def run() -> Reply:
        found: dict[bytes, None] = {}
        size = 0
        async for page in _all_pages(session.database.client, *_prefixes(pattern.prefix)):
            names = await pattern.select(page)
            found |= dict.fromkeys(names)
            size += sum(map(len, names)) + limits.ARGUMENT_OVERHEAD_BYTES * len(names)
            if size > limits.LISTED_BYTES:
                raise CommandError("ERR too many keys match the pattern: use SCAN")
        return list(found)

    return repeatable(run)


@command("dbsize", "all_keys", keys=NO_KEYS)
def dbsize(session: Session) -> Plan:
    return repeatable(lambda: _size(session.database.client))


async def _sample(kv: AsyncClient, prefix: Name) -> tuple[list[bytes], float]:
    """Return the visible keys that follow a random cursor, or all if they are few, and an estimate of their total."""
    cursor = SYSTEM_RANDOM.randrange(_BYTES_KEYS)
    passed = 0
    names: dict[bytes, None] = {}
    while passed < _BYTES_KEYS and len(names) < _SAMPLED_KEYS:
        keys, following = await keys_from(kv, prefix, cursor, _SAMPLED_KEYS)
        names |= dict.fromkeys(_visible(keys))
        passed += (following or _BYTES_KEYS) - cursor
        cursor = following
    return list(names), len(names) * max(1, _BYTES_KEYS / max(passed, 1))


@command("randomkey", "all_keys", keys=NO_KEYS)
def randomkey(session: Session) -> Plan:
    async def run() -> Reply:
        samples = [await _sample(session.database.client, prefix) for prefix in _prefixes()]
        totals = [total for _, total in samples]
        if not any(totals):
            return None
        ((names, _),) = SYSTEM_RANDOM.choices(samples, totals)
        return SYSTEM_RANDOM.choice(names)

    return repeatable(run)


@command("flushdb", "write", "noscript", "all_keys", keys=NO_KEYS)
def flushdb(session: Session, *words: bytes) -> Plan:
    _check_flush_mode(words)
    return Action(lambda: _flush("FLUSHDB", [session.database.client]))


@command("flushall", "write", "noscript", "all_keys", keys=NO_KEYS)
def flushall(session: Session, *words: bytes) -> Plan:
    _check_flush_mode(words)

    async def run() -> Reply:
        assert session.account is not None
        databases = [session.account.database(number).client for number in range(limits.DATABASES)]
        sizes = await asyncio.gather(*map(_size, databases))  # fails before any deletion if one may not be read
        return await _flush("FLUSHALL", [kv for kv, size in zip(databases, sizes, strict=True) if size])

    return Action(run)


# --- the elements of a collection -------------------------------------------------------------------------------------

_Source = AsyncClient | AsyncTransaction
_Reader = Callable[[_Source, Name, Any], Awaitable[tuple[Rows, bool]]]
"""A `PageReader` that is yet to be given its collection."""


async def _read_hash(kv: _Source, key: Name, after: Any) -> tuple[Rows, bool]:
    items, last = await kv.hash(key).page(after)
    return list(items.items()), last is not None


async def _read_set(kv: _Source, key: Name, after: Any) -> tuple[Rows, bool]:
    members, last = await kv.set(key).page(after)
    return [(member,) for member in members], last is not None


async def _read_sorted_set(kv: _Source, key: Name, after: Any) -> tuple[Rows, bool]:
    """Pages go by member, because a change of score moves none there."""
    rows = await kv.sorted_set(key).range_by_member(after, exclude_low=True, limit=_SCORED_AT_ONCE)
    return list(rows), len(rows) == _SCORED_AT_ONCE


async def _read_rows(read: PageReader, after: Any) -> tuple[Rows, bool]:
    """Read pages until the collection ends, or there are two rows."""
    rows: Rows = []
    has_more = True
    while has_more and len(rows) < 2:
        if rows:
            after = rows[-1][0]
        page, has_more = await read(after)
        rows += page
    return rows, has_more


def _scan_elements(session: Session, read: _Reader, key: Name, cursor: int, words: Sequence[bytes]) -> Plan:
    """Return the plan for one page. It stores nothing, so it does no harm if its transaction is run again."""
    client = session.database.client
    cursors = session.host.cursors
    collection = digest(session.database_number, key)

    async def find() -> Position:
        if cursor in CURSORS:
            return await cursors.find(collection, cursor, partial(read, client, key))
        return Position(None)

    async def run(kv: _Source) -> Reply:
        after, is_found = await find()
        if not is_found:
            return [b"%d" % cursor, []]
        with limited_reads():
            rows, has_more = await _read_rows(partial(read, kv, key), after)
        if not rows:
            return [b"0", []]
        pattern = _options(words, has_type=False).pattern
        following = 0
        if has_more:
            next_row = rows.pop()  # the next page begins with it
            following = cursors.issue(collection, last=rows[-1][0], following=next_row[0])
        if read is _read_sorted_set:
            rows.sort(key=lambda row: row[1])  # as Redis returns a small sorted set
        names = [bulk(row[0]) or b"" for row in rows]
        chosen = set(await pattern.select(names))
        found = [bulk(part) for name, row in zip(names, rows, strict=True) if name in chosen for part in row]
        return [b"%d" % following, found]

    return Action(lambda: run(client), TransactionCommand([key], run))


@command("hscan")
def hscan(session: Session, key: bytes, cursor: bytes, *words: bytes) -> Plan:
    return _scan_elements(session, _read_hash, stored(key), _cursor(cursor), words)


@command("sscan")
def sscan(session: Session, key: bytes, cursor: bytes, *words: bytes) -> Plan:
    return _scan_elements(session, _read_set, stored(key), _cursor(cursor), words)


@command("zscan")
def zscan(session: Session, key: bytes, cursor: bytes, *words: bytes) -> Plan:
    return _scan_elements(session, _read_sorted_set, stored(key), _cursor(cursor), words)
