"""The commands that add, find and remove single members of a sorted set."""

from __future__ import annotations

from itertools import takewhile
from math import isfinite, isnan
from typing import Final

from zkv import AsyncTransaction
from zkv.client.internal.collections import scores_of
from zkv.gateway.commands.lists import is_first_of
from zkv.gateway.commands.members import Choice, pop_count, scored
from zkv.gateway.commands.names import all_sought, sought
from zkv.gateway.commands.pops import SortedPop, first_of, keys_and_count
from zkv.gateway.commands.splitting import with_items
from zkv.gateway.execution.plans import KeyCommand, Plan, TransactionCommand
from zkv.gateway.failures import SYNTAX
from zkv.gateway.formats.data import Name, real, stored
from zkv.gateway.resp.replies import CommandError, Pairs, Reply
from zkv.gateway.session import Session
from zkv.gateway.table import NO_KEYS, command

_OPTIONS: Final = {
    b"nx": "if_absent",
    b"xx": "if_present",
    b"gt": "if_greater",
    b"lt": "if_less",
    b"ch": "count_changed",
}
_RANDOM_RANKS: Final = 8
"""Up to this many random members are read one by one. For more, the whole set is read."""


def _score(score: float | None) -> float | None:
    return None if score is None else float(score)


@command("zadd", "write")
def zadd(session: Session, key: bytes, first: bytes, second: bytes, *more: bytes) -> Plan:
    name = stored(key)
    arguments = (first, second, *more)
    words = list(takewhile({*_OPTIONS, b"incr"}.__contains__, map(bytes.lower, arguments)))
    options = set(words)
    rest = arguments[len(words) :]
    if len(rest) % 2 or not rest:
        raise CommandError(SYNTAX)
    if {b"nx", b"xx"} <= options:
        raise CommandError("ERR XX and NX options at the same time are not compatible")
    if len(options & {b"nx", b"gt", b"lt"}) > 1:
        raise CommandError("ERR GT, LT, and/or NX options at the same time are not compatible")
    if b"incr" in options and len(rest) > 2:
        raise CommandError("ERR INCR option supports a single increment-element pair")
    # The addition turns -0 into 0, as the order of a sorted set does.
    scores = [real(score) + 0.0 for score in rest[::2]]
    items = list(zip(all_sought(rest[1::2]), scores, strict=True))
    if b"incr" in options:
        return _increment(name, *items[0], options - {b"incr", b"ch"})
    keywords = {_OPTIONS[option]: True for option in options}
    return with_items(name, items, lambda kv, part: kv.sorted_set(name).update(part, **keywords), entries_each=2)


@command("zincrby", "write")
def zincrby(session: Session, key: bytes, increment: bytes, member: bytes) -> Plan:
    return zadd(session, key, b"incr", increment, member)


def _increment(key: Name, member: Name, by: float, conditions: set[bytes]) -> Plan:
    async def body(tx: AsyncTransaction) -> Reply:
        before = _score(await tx.sorted_set(key).score(member))
        if b"xx" in conditions and before is None:
            return None
        if b"nx" in conditions and before is not None:
            return None
        total = (before or 0.0) + by
        if isnan(total):
            raise CommandError("ERR resulting score is not a number (NaN)")
        if before is not None:
            if b"gt" in conditions and total <= before:
                return None
            if b"lt" in conditions and total >= before:
                return None
        await tx.sorted_set(key).add(member, total)
        return total

    if conditions or not isfinite(by):
        return TransactionCommand([key], body)
    return KeyCommand(key, lambda kv: kv.sorted_set(key).incr(member, by), float, is_direct=True, body=body)


@command("zrem", "write")
def zrem(session: Session, key: bytes, member: bytes, *more: bytes) -> Plan:
    name = stored(key)
    members = all_sought((member, *more))
    return with_items(name, members, lambda kv, part: kv.sorted_set(name).remove(*part), entries_each=2)


@command("zcard")
def zcard(session: Session, key: bytes) -> Plan:
    name = stored(key)
    return KeyCommand(name, lambda kv: kv.sorted_set(name).length(), int, is_direct=True, writes=False)


@command("zscore")
def zscore(session: Session, key: bytes, member: bytes) -> KeyCommand:
    name = stored(key)
    wanted = sought(member)
    return KeyCommand(name, lambda kv: kv.sorted_set(name).score(wanted), _score, is_direct=True, writes=False)


@command("zmscore")
def zmscore(session: Session, key: bytes, member: bytes, *more: bytes) -> KeyCommand:
    name = stored(key)
    members = all_sought((member, *more))
    return KeyCommand(name, lambda kv: scores_of(kv.sorted_set(name), members), _scores, writes=False)


def _scores(found: list[float | None]) -> Reply:
    return list(map(_score, found))


def _rank(key: Name, member: Name, reverse: bool) -> KeyCommand:
    return KeyCommand(
        key,
        lambda kv: kv.sorted_set(key).rank(member, reverse=reverse),
        lambda rank: rank,
        is_direct=True,
        writes=False,
    )


@command("zrank")
def zrank(session: Session, key: bytes, member: bytes) -> Plan:
    return _rank(stored(key), sought(member), False)


@command("zrevrank")
def zrevrank(session: Session, key: bytes, member: bytes) -> Plan:
    return _rank(stored(key), sought(member), True)


@command("zrandmember")
def zrandmember(session: Session, key: bytes, *arguments: bytes) -> Plan:
    name = stored(key)
    choice = Choice.parse(arguments, b"withscores")

    async def body(tx: AsyncTransaction) -> Reply:
        scores = tx.sorted_set(name)
        if abs(choice.wanted or 0) > _RANDOM_RANKS:
            return choice.reply(choice.among(scored(await scores.range_by_rank())))
        ranks = choice.among(range(await scores.length()))
        return choice.reply(scored([item for rank in ranks for item in await scores.range_by_rank(rank, rank + 1)]))

    return TransactionCommand([name], body)


def _pop(session: Session, key: Name, count: int | None, lowest: bool) -> Plan:
    if count == 0:
        return KeyCommand(key, lambda kv: kv.sorted_set(key).length(), lambda _: [], is_direct=True, writes=False)
    if count is None:
        return SortedPop(session.database, lowest, 1, lambda _, pairs: pairs[0], []).plan(key)
    return SortedPop(session.database, lowest, count, lambda _, pairs: Pairs(pairs), []).plan(key)


@command("zpopmin", "write")
def zpopmin(session: Session, key: bytes, *arguments: bytes) -> Plan:
    return _pop(session, stored(key), pop_count(arguments), True)


@command("zpopmax", "write")
def zpopmax(session: Session, key: bytes, *arguments: bytes) -> Plan:
    return _pop(session, stored(key), pop_count(arguments), False)


@command("zmpop", "write", keys=NO_KEYS)
def zmpop(session: Session, numkeys: bytes, first: bytes, second: bytes, *more: bytes) -> Plan:
    keys, lowest, count = keys_and_count(numkeys, (first, second, *more), lambda end: is_first_of(end, b"min", b"max"))
    return first_of(keys, SortedPop(session.database, lowest, count, lambda name, pairs: [name, pairs]))
