"""SORT and SORT_RO. One transaction reads the collection and the keys that the patterns name."""

from __future__ import annotations

import asyncio
import re
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import chain
from math import isinf
from typing import Any, Final

from zkv import AsyncTransaction
from zkv.client.internal.keys import checked_key
from zkv.errors import UsageError, WrongType
from zkv.gateway import limits
from zkv.gateway.commands.copies import opened, stored_in
from zkv.gateway.commands.names import by_text
from zkv.gateway.execution.budget import ReplyBudget
from zkv.gateway.execution.database import Database
from zkv.gateway.execution.plans import Plan, TransactionCommand
from zkv.gateway.failures import SYNTAX, WRONG_TYPE, unreadable
from zkv.gateway.formats.data import Name, bulk, integer, stored
from zkv.gateway.resp.replies import CommandError, Reply
from zkv.gateway.session import Session
from zkv.gateway.table import command
from zkv.runtime.clock import now_s

_NUMBER: Final = re.compile(
    rb"\s*+[+-]?(?:(?P<decimal>[0-9]++\.?[0-9]*+|\.[0-9]++)(?:e[+-]?[0-9]++)?"
    rb"|0x(?P<hexadecimal>[0-9a-f]++\.?[0-9a-f]*+|\.[0-9a-f]++)(?:p[+-]?[0-9]++)?|inf(?:inity)?)",
    re.IGNORECASE,
)
"""Unlike the other commands, SORT accepts all that C's `strtod` does."""
_NOT_NUMBER: Final = "ERR One or more scores can't be converted into double"
_KINDS: Final = "deque", "set", "sorted set"
_QUICK_ITEMS: Final = 2048
"""Sorting a longer collection may take more than the usual time of a command."""
_CONVERTED_AT_ONCE: Final = 8192
_FIELDS_AT_ONCE: Final = 512


@dataclass
class _Options:
    by: bytes | None = None
    sorts: bool = True
    """False if a pattern of BY has no asterisk. The items then keep the order of the collection."""
    gets: list[bytes] = field(default_factory=list)
    start: int = 0
    stop: int | None = None
    is_descending: bool = False
    is_alphabetic: bool = False
    destination: Name | None = None


def _parse(words: Sequence[bytes], *, may_store: bool) -> _Options:
    options = _Options()
    at = 0
    while at < len(words):
        word = words[at].lower()
        length = {b"limit": 2, b"by": 1, b"get": 1, b"store": 1}.get(word, 0)
        match [word, *words[at + 1 : at + 1 + length]]:
            case [b"asc" | b"desc"]:
                options.is_descending = word == b"desc"
            case [b"alpha"]:
                options.is_alphabetic = True
            case [b"limit", offset, count]:
                options.start = max(integer(offset), 0)
                options.stop = None if integer(count) < 0 else options.start + integer(count)
            case [b"by" | b"get", pattern] if len(pattern) > limits.PATTERN_BYTES:
                raise CommandError(f"ERR a pattern may have at most {limits.PATTERN_BYTES:,} bytes")
            case [b"by", pattern]:
                options.by = pattern
                if b"*" not in pattern:
                    options.sorts = False
            case [b"get", pattern]:
                options.gets.append(pattern)
            case [b"store", key] if may_store:
                options.destination = stored(key)
            case _:
                raise CommandError(SYNTAX)
        at += 1 + length
    return options


def destination_of(request: Sequence[bytes]) -> list[bytes]:
    """Return the key to which a request for SORT writes, if there is one. Raises CommandError."""
    key = _parse(request[2:], may_store=True).destination
    return [] if key is None else [_text_of(key)]


async def _converted(convert: Callable[[Any], Any], values: Sequence[Any]) -> list[Any]:
    """Return `convert` of each value, and let the other connections run in between."""
    results = list(map(convert, values[:_CONVERTED_AT_ONCE]))
    for start in range(_CONVERTED_AT_ONCE, len(values), _CONVERTED_AT_ONCE):
        await asyncio.sleep(0)
        results += map(convert, values[start : start + _CONVERTED_AT_ONCE])
    return results


def _text_of(item: Any) -> bytes:
    text = bulk(item)
    if text is None:
        raise unreadable(item)
    return text


def _score_of(text: bytes | None) -> float:
    """Return the number by which an item is sorted. As in C, the text ends at a zero byte."""
    text = (text or b"").partition(b"\0")[0]
    if not text:
        return 0.0
    match = _NUMBER.fullmatch(text)
    if match:
        with suppress(OverflowError):
            score = float.fromhex(text.decode()) if match["hexadecimal"] else float(text)
            digits = match["decimal"] or match["hexadecimal"] or b""
            if not digits.strip(b"0."):  # it is spelled as zero or as infinity
                return score
            is_out_of_range = isinf(score) or abs(score) < sys.float_info.min
            if not is_out_of_range:
                return score
    raise CommandError(_NOT_NUMBER)


# --- patterns ---------------------------------------------------------------------------------------------------------


async def _text_or_none(read: Awaitable[Any]) -> bytes | None:
    """Return the result of a read. For a pattern, a key of another type counts as missing."""
    try:
        return bulk(await read)
    except (WrongType, CommandError):
        return None


async def _read_strings(tx: AsyncTransaction, keys: Sequence[Name]) -> list[bytes | None]:
    with suppress(WrongType, CommandError):
        return await _converted(bulk, await tx.mget(keys))
    texts = []
    for count, key in enumerate(keys, 1):  # the transaction has already fetched all of them
        texts.append(await _text_or_none(tx.get(key)))
        if count % _FIELDS_AT_ONCE == 0:
            await asyncio.sleep(0)
    return texts


async def _read_fields(tx: AsyncTransaction, keys: Sequence[Name], name: Name) -> list[bytes | None]:
    async def read(key: Name) -> bytes | None:
        return await _text_or_none(tx.hash(key).get(name))

    texts = []
    for start in range(0, len(keys), _FIELDS_AT_ONCE):
        for text in await asyncio.gather(*map(read, keys[start : start + _FIELDS_AT_ONCE]), return_exceptions=True):
            if isinstance(text, BaseException):  # raised only now, so that no read outlives the attempt
                raise text
            texts.append(text)
    return texts


async def _look_up(tx: AsyncTransaction, pattern: bytes, items: Sequence[bytes]) -> Sequence[bytes | None]:
    """Return the value that a pattern names for each item. The pattern is `#`, `KEY*KEY` or `KEY*KEY->FIELD`."""
    if pattern == b"#":
        return items
    before, asterisk, rest = pattern.partition(b"*")
    if not asterisk:
        return [None] * len(items)
    after, _, name = rest.partition(b"->")

    def key_of(item: bytes) -> Name | None:
        key = stored(before + item + (after if name else rest))
        try:
            checked_key(key)
        except UsageError:  # no such key can exist
            return None
        return key

    ReplyBudget().spend(len(pattern) * len(items))  # each key has a copy of the pattern
    keys = await _converted(key_of, items)
    distinct = [key for key in dict.fromkeys(keys) if key is not None]
    if name:
        (field,) = by_text([stored(name)])
        texts = await _read_fields(tx, distinct, field)
    else:
        texts = await _read_strings(tx, distinct)
    by_key: dict[Name | None, bytes | None] = dict(zip(distinct, texts, strict=True))
    return list(map(by_key.get, keys))


# --- sorting ----------------------------------------------------------------------------------------------------------


async def _read(tx: AsyncTransaction, key: Name, kind: str, start: int, stop: int) -> list[bytes]:
    """Return the items between two positions. The order of a set is that of the bytes of its members."""
    if kind == "set":
        return sorted(await _converted(_text_of, list(await tx.set(key).copy())))[start:stop]
    if kind == "deque":
        return await _converted(_text_of, await tx.deque(key).get(slice(start, stop)))
    return await _converted(lambda row: _text_of(row[0]), await tx.sorted_set(key).range_by_rank(start, stop))


async def _sorted(tx: AsyncTransaction, items: list[bytes], options: _Options) -> list[bytes]:
    weights = items if options.by is None else await _look_up(tx, options.by, items)
    if options.is_alphabetic:
        order = await _converted(lambda weight: (weight is not None, weight), weights)
    else:
        order = list(zip(await _converted(_score_of, weights), items, strict=True))
    return [items[at] for at in sorted(range(len(items)), key=order.__getitem__, reverse=options.is_descending)]


async def _select(tx: AsyncTransaction, key: Name, options: _Options) -> list[bytes]:
    """Return the items within the limit, in their order. If they need not be sorted, only those are read."""
    kind = await tx.kind(key)
    if kind is None:
        return []
    if kind not in _KINDS:
        raise CommandError(WRONG_TYPE)
    length = await opened(tx, kind, key).length()
    start, stop, _ = slice(options.start, options.stop).indices(length)
    read = length if options.sorts or kind == "set" else stop - start
    if max(read, (stop - start) * len(options.gets)) > limits.SORTED_ITEMS:
        raise CommandError(f"ERR SORT may sort or return at most {limits.SORTED_ITEMS:,} items")
    if options.sorts:
        return (await _sorted(tx, await _read(tx, key, kind, 0, length), options))[start:stop]
    if options.is_descending:
        return (await _read(tx, key, kind, length - stop, length - start))[::-1]
    return await _read(tx, key, kind, start, stop)


def _plan(key: Name, options: _Options) -> TransactionCommand:
    async def run(tx: AsyncTransaction) -> list[Any]:
        items = await _select(tx, key, options)
        if not (options.gets and items):
            return items
        columns = {pattern: await _look_up(tx, pattern, items) for pattern in dict.fromkeys(options.gets)}
        values = list(chain.from_iterable(zip(*map(columns.__getitem__, options.gets), strict=True)))
        ReplyBudget().charge(values)  # it may have one value many times, which STORE or the encoding would copy
        return values

    async def run_alone(database: Database) -> Reply:
        is_long = False
        kind = await database.client.kind(key)
        if kind in _KINDS:
            with suppress(WrongType):  # the key has just been replaced
                is_long = await opened(database.client, kind, key).length() > _QUICK_ITEMS
        until_s = now_s() + limits.SNAPSHOT_S if is_long else None
        return await database.transact([key], run, until_s)

    async def run_for_store(tx: AsyncTransaction) -> list[Any]:
        return await _converted(lambda value: stored(value or b""), await run(tx))

    if options.destination is None:
        return TransactionCommand([key], run, alone=run_alone, uses_other_keys=True)
    return replace(stored_in(options.destination, "deque", [key], run_for_store), uses_other_keys=True)


@command("sort", "write")
def sort(session: Session, key: bytes, *words: bytes) -> Plan:
    return _plan(stored(key), _parse(words, may_store=True))


@command("sort_ro")
def sort_read_only(session: Session, key: bytes, *words: bytes) -> Plan:
    return _plan(stored(key), _parse(words, may_store=False))
