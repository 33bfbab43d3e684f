"""The commands that visit all keys of a database, or all elements of a collection. Those on keys are not atomic.

Redis clients see the str keys, and the bytes keys that are not UTF-8. They cannot name any other.
"""

from __future__ import annotations

import asyncio
import random
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from hashlib import blake2b
from typing import Any, Final, NamedTuple

from zkv import AsyncClient, AsyncTransaction
from zkv.errors import AccessDenied, OutOfMemory, ZkvError
from zkv.gateway import limits
from zkv.gateway.commands.keys import TYPE_NAMES
from zkv.gateway.data import Name, bulk, integer, stored
from zkv.gateway.failures import SYNTAX
from zkv.gateway.patterns import Pattern
from zkv.gateway.plans import Action, Plan, Steps
from zkv.gateway.resp.replies import OK, CommandError, Reply
from zkv.gateway.session import Session
from zkv.gateway.table import NO_KEYS, command

_BYTES_KEYS: Final = 2**52
"""The cursor at which the bytes keys begin. Those of `keys_page` are lower, so the sum is exact in JavaScript."""
_KEYS_AT_ONCE: Final = 8192
_SCORED_AT_ONCE: Final = 1000
_CURSORS: Final = "zkv:gateway:cursors"
_CURSOR: Final = re.compile(rb"(?:[+-]?[0-9]{1,20})?")
_PLAIN_PREFIX: Final = re.compile(rb"[^\0]{0,32}")
"""A prefix that no cluster refuses as too long or as reserved."""


class _Options(NamedTuple):
    pattern: Pattern
    limit: int
    type_name: bytes | None


def _cursor(text: bytes) -> int:
    if not _CURSOR.fullmatch(text) or abs(number := int(text or b"0")) >= 2**64:
        raise CommandError("ERR invalid cursor")
    return number % 2**64


def _options(words: Sequence[bytes], *, has_type: bool) -> _Options:
    pattern, count, type_name = b"*", 10, None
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


async def _page(kv: AsyncClient, cursor: int, limit: int, prefix: bytes = b"") -> tuple[list[bytes], int]:
    """Return some visible keys, among which are all that begin with `prefix`, and the next cursor or 0."""
    prefix = _PLAIN_PREFIX.findall(prefix)[0]
    names: list[bytes] = []
    if cursor < _BYTES_KEYS:
        text = prefix.decode(errors="replace").partition("\ufffd")[0]
        texts, cursor = await kv.keys_page(text, cursor, limit)
        names = [key.encode() for key in texts]
        if cursor:
            return names, cursor
    keys, cursor = await kv.keys_page(prefix, cursor % _BYTES_KEYS, limit)
    return names + [key for key in keys if type(stored(key)) is bytes], cursor and _BYTES_KEYS + cursor


async def _pages(
    kv: AsyncClient, cursor: int = 0, limit: int = _KEYS_AT_ONCE, prefix: bytes = b""
) -> AsyncIterator[list[bytes]]:
    """Yield the pages from a cursor to the end."""
    while True:
        names, cursor = await _page(kv, cursor, limit, prefix)
        yield names
        if not cursor:
            return


async def _size(kv: AsyncClient) -> int:
    return await kv.count("") + sum([len(names) async for names in _pages(kv, _BYTES_KEYS)])


async def _flush(databases: Sequence[AsyncClient]) -> Reply:
    try:
        for kv in databases:
            await kv.flush("")
            async for names in _pages(kv, _BYTES_KEYS):
                await kv.mdelete(names)
    except ZkvError as error:
        code = "NOPERM" if isinstance(error, AccessDenied) else "UNKNOWN"
        raise CommandError(f"{code} the flush was not completed, but may have deleted some keys: {error}") from None
    return OK


def _check_flush_mode(words: Sequence[bytes]) -> None:
    if [word.lower() for word in words] not in ([], [b"sync"], [b"async"]):
        raise CommandError(SYNTAX)


@command("scan", "noscript", "no_multi", keys=NO_KEYS)
def scan(session: Session, cursor: bytes, *words: bytes) -> Plan:
    start, (pattern, limit, type_name) = _cursor(cursor), _options(words, has_type=True)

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

    return Action(run)


@command("keys", "no_multi", keys=NO_KEYS)
def keys(session: Session, text: bytes) -> Plan:
    pattern = Pattern(text)

    async def run() -> Reply:
        found: dict[bytes, None] = {}
        size = 0
        async for page in _pages(session.database.client, prefix=pattern.prefix):
            found |= dict.fromkeys(names := await pattern.select(page))
            size += sum(map(len, names)) + limits.ARGUMENT_OVERHEAD_BYTES * len(names)
            if size > limits.LISTED_BYTES:
                raise CommandError("ERR too many keys match the pattern: use SCAN")
        return list(found)

    return Action(run, Steps([], lambda tx: run()))  # scripts that delete by pattern are common


@command("dbsize", "noscript", "no_multi", keys=NO_KEYS)
def dbsize(session: Session) -> Plan:
    return Action(lambda: _size(session.database.client))


@command("randomkey", "noscript", "no_multi", keys=NO_KEYS)
def randomkey(session: Session) -> Plan:
    async def run() -> Reply:
        for cursor in (random.randrange(_BYTES_KEYS), 0):
            async for names in _pages(session.database.client, cursor, limit=100):
                if names:
                    return random.choice(names)
        return None

    return Action(run)


@command("flushdb", "write", "noscript", "no_multi", keys=NO_KEYS)
def flushdb(session: Session, *words: bytes) -> Plan:
    _check_flush_mode(words)
    return Action(lambda: _flush([session.database.client]))


@command("flushall", "write", "noscript", "no_multi", keys=NO_KEYS)
def flushall(session: Session, *words: bytes) -> Plan:
    _check_flush_mode(words)

    async def run() -> Reply:
        assert session.account is not None
        databases = [session.account.database(number).client for number in range(limits.DATABASES)]
        sizes = await asyncio.gather(*map(_size, databases))  # fails before any deletion if one may not be read
        return await _flush([kv for kv, size in zip(databases, sizes, strict=True) if size])

    return Action(run)


# --- the elements of a collection -------------------------------------------------------------------------------------

_Source = AsyncClient | AsyncTransaction
_Rows = list[tuple[Any, ...]]
"""Each is a field or member, followed by its value or score if it has one."""
_Reader = Callable[[_Source, Name, Any], Awaitable[tuple[_Rows, Any]]]
"""Returns the rows after an element, and the element after which more follow, or None."""


async def _read_hash(kv: _Source, key: Name, after: Any) -> tuple[_Rows, Any]:
    items, last = await kv.hash(key).page(after)
    return list(items.items()), last


async def _read_set(kv: _Source, key: Name, after: Any) -> tuple[_Rows, Any]:
    members, last = await kv.set(key).page(after)
    return [(member,) for member in members], last


async def _read_sorted_set(kv: _Source, key: Name, after: Any) -> tuple[_Rows, Any]:
    """Pages go by member, because a change of score moves none there. Each is sorted by score, as a small set is."""
    rows = await kv.sorted_set(key).range_by_member(after, exclude_low=True, limit=_SCORED_AT_ONCE)
    return sorted(rows, key=lambda row: row[1]), rows[-1][0] if len(rows) == _SCORED_AT_ONCE else None


def _digest(*parts: object) -> int:
    """Return a number from 1 to 2**52."""
    return 1 + int.from_bytes(blake2b(repr(parts).encode(), digest_size=8).digest()) % 2**52


def _scan_elements(session: Session, read: _Reader, key: Name, cursor: int, words: Sequence[bytes]) -> Plan:
    """Return the plan for one page. A cursor names an element that is stored in database 0 for a while.

    The same element always has the same cursor, so a transaction that is run again, or fails, does no harm by storing
    it. A cursor that is unknown starts the scan again, which only repeats elements.
    """
    assert session.account is not None
    cursors, collection = session.account.database().client, _digest(session.database_number, key)

    async def remember(last: Any) -> int:
        try:
            await cursors.put((_CURSORS, collection, number := _digest(last)), last, ttl_s=limits.CURSOR_S)
        except (AccessDenied, OutOfMemory):
            return 0
        return number

    async def run(kv: _Source) -> Reply:
        after = None
        if 0 < cursor <= 2**52:
            after = await cursors.get((_CURSORS, collection, cursor))
        rows, last = await read(kv, key, after)
        if not rows:
            return [b"0", []]
        pattern = _options(words, has_type=False).pattern
        found: list[bytes | None] = []
        while True:
            names = [bulk(row[0]) or b"" for row in rows]
            chosen = set(await pattern.select(names))
            found += [bulk(part) for name, row in zip(names, rows, strict=True) if name in chosen for part in row]
            following = 0 if last is None else await remember(last)
            if last is None or following:
                return [b"%d" % following, found]
            if sum(len(part or b"") + limits.ARGUMENT_OVERHEAD_BYTES for part in found) > limits.LISTED_BYTES:
                raise CommandError("ERR the collection is too large for one reply, and no cursor can be stored")
            rows, last = await read(kv, key, last)

    return Action(lambda: run(session.database.client), Steps([key], run))


@command("hscan")
def hscan(session: Session, key: bytes, cursor: bytes, *words: bytes) -> Plan:
    return _scan_elements(session, _read_hash, stored(key), _cursor(cursor), words)


@command("sscan")
def sscan(session: Session, key: bytes, cursor: bytes, *words: bytes) -> Plan:
    return _scan_elements(session, _read_set, stored(key), _cursor(cursor), words)


@command("zscan")
def zscan(session: Session, key: bytes, cursor: bytes, *words: bytes) -> Plan:
    return _scan_elements(session, _read_sorted_set, stored(key), _cursor(cursor), words)
