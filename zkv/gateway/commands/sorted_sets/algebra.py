"""Unions, intersections and differences of sorted sets. A plain set counts as one whose scores are 1.

An intersection reads its smallest input, and a difference its first. Their cost does not depend on the size of a much
larger input, in which they only look up members.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass
from itertools import compress
from math import inf, isnan
from operator import attrgetter, itemgetter
from typing import Any, Final, NamedTuple

from zkv import AsyncTransaction
from zkv.errors import WrongType
from zkv.gateway import limits
from zkv.gateway.commands.copies import stored_in
from zkv.gateway.commands.members import at_least, scored, text_of
from zkv.gateway.commands.names import by_text, comparable, original
from zkv.gateway.execution.plans import Plan, TransactionCommand
from zkv.gateway.failures import SYNTAX
from zkv.gateway.formats.data import Name, all_stored, integer, real, stored
from zkv.gateway.resp.replies import CommandError, Reply
from zkv.gateway.session import Session
from zkv.gateway.table import NO_KEYS, command

_Scores = dict[Any, float]
"""The keys are members as `comparable` returns them."""
_Aggregate = Callable[[float, float], float]
_LOOKUP_COST: Final = 16
"""Looking up the score of one member takes about as long as reading this many members."""
_LOOKUPS_AT_ONCE: Final = 64


def _number(score: float) -> float:
    """Return 0 for -0, and for the results of inf - inf and 0 * inf."""
    return 0.0 if isnan(score) else score + 0.0


_AGGREGATES: Final[dict[bytes, _Aggregate]] = {
    b"sum": lambda total, score: _number(total + score),
    b"min": min,
    b"max": max,
}


@dataclass
class _Options:
    weights: list[float]
    aggregate: bytes = b"sum"
    with_scores: bool = False
    limit: int = 0


def _parse(words: Sequence[bytes], inputs: int, allowed: Sequence[bytes]) -> _Options:
    options = _Options([1.0] * inputs)
    at = 0
    while at < len(words):
        word = words[at].lower()
        length = {b"weights": inputs, b"withscores": 0}.get(word, 1)
        values = words[at + 1 : at + 1 + length]
        at += 1 + length
        if word not in allowed or len(values) < length:
            raise CommandError(SYNTAX)
        if word == b"weights":
            options.weights = [real(value, "ERR weight value is not a float") for value in values]
        elif word == b"withscores":
            options.with_scores = True
        elif word == b"limit":
            options.limit = at_least(0, values[0], "ERR LIMIT can't be negative")
        elif values[0].lower() in _AGGREGATES:
            options.aggregate = values[0].lower()
        else:
            raise CommandError(SYNTAX)
    return options


class _Input(NamedTuple):
    """A key that a command combines."""

    key: Name
    length: int
    has_scores: bool
    weight: float = 1.0


async def _describe(tx: AsyncTransaction, key: Name) -> _Input:
    try:
        return _Input(key, await tx.sorted_set(key).length(), has_scores=True)
    except WrongType:
        return _Input(key, await tx.set(key).length(), has_scores=False)


async def _read(tx: AsyncTransaction, source: _Input) -> _Scores:
    if not source.length:
        return {}
    if not source.has_scores:
        return dict.fromkeys(map(comparable, await tx.set(source.key).copy()), 1.0)
    return {comparable(member): float(score) for member, score in await tx.sorted_set(source.key).range_by_rank()}


async def _look_up(tx: AsyncTransaction, source: _Input, wanted: Collection[Any]) -> _Scores:
    """Return the scores of the `wanted` members that an input has. Others are included if reading all is cheaper."""
    lookup_cost = _LOOKUP_COST if source.has_scores else 1
    if source.length <= len(wanted) * lookup_cost:
        return await _read(tx, source)
    members = list(wanted)
    if not source.has_scores:
        return dict.fromkeys(compress(members, await tx.set(source.key).contains_many(by_text(members))), 1.0)
    found = _Scores()
    for start in range(0, len(members), _LOOKUPS_AT_ONCE):
        part = members[start : start + _LOOKUPS_AT_ONCE]
        lookups = map(tx.sorted_set(source.key).score, by_text(part))
        scores = await asyncio.gather(*lookups, return_exceptions=True)
        for member, score in zip(part, scores, strict=True):
            if isinstance(score, BaseException):  # raised only now, so that no lookup outlives the attempt
                raise score
            if score is not None:
                found[member] = float(score)
    return found


def _smallest_first(inputs: list[_Input]) -> list[_Input]:
    """Return the inputs in the order of Redis, on which a sum of floats depends."""
    return sorted(inputs, key=attrgetter("length"))


def _check_size(inputs: list[_Input], most_of_each: float = inf) -> None:
    if sum(min(source.length, most_of_each) for source in inputs) > limits.COMBINED_MEMBERS:
        raise CommandError(f"ERR a command may combine at most {limits.COMBINED_MEMBERS:,} members of sorted sets")


async def _union(tx: AsyncTransaction, inputs: list[_Input], aggregate: _Aggregate) -> _Scores:
    _check_size(inputs)
    result = _Scores()
    found = dict[Name, _Scores]()
    for source in _smallest_first(inputs):
        if source.key not in found:
            found[source.key] = await _read(tx, source)
        for member, score in found[source.key].items():
            weighted = _number(source.weight * score)
            result[member] = aggregate(result[member], weighted) if member in result else weighted
    return result


async def _intersection(tx: AsyncTransaction, inputs: list[_Input], aggregate: _Aggregate) -> _Scores:
    first, *others = _smallest_first(inputs)
    _check_size(inputs, first.length)
    found = {first.key: await _read(tx, first)}
    result = {member: _number(first.weight * score) for member, score in found[first.key].items()}
    for source in others:
        if source.key not in found:
            found[source.key] = await _look_up(tx, source, result)
        scores = found[source.key]
        result = {
            member: aggregate(total, source.weight * scores[member] + 0.0)
            for member, total in result.items()
            if member in scores
        }
    return result


async def _difference(tx: AsyncTransaction, inputs: list[_Input], aggregate: _Aggregate) -> _Scores:
    first, *others = inputs
    _check_size(inputs, first.length)
    result = await _read(tx, first)
    for source in dict.fromkeys(others):
        for member in await _look_up(tx, source, result):
            result.pop(member, None)
    return result


def _plan(
    name: str,
    algebra: Callable[[AsyncTransaction, list[_Input], _Aggregate], Awaitable[_Scores]],
    arguments: Sequence[bytes],
    allowed: Sequence[bytes],
    destination: bytes | None = None,
) -> TransactionCommand:
    """Return the plan for `numkeys key … option …`. The command that allows LIMIT only counts."""
    count = integer(arguments[0])
    if count < 1:
        raise CommandError(f"ERR at least 1 input key is needed for '{name}' command")
    if count >= len(arguments):
        raise CommandError(SYNTAX)
    keys = all_stored(arguments[1 : count + 1])

    async def combine(tx: AsyncTransaction) -> tuple[_Scores, _Options]:
        found = {key: await _describe(tx, key) for key in dict.fromkeys(keys)}
        options = _parse(arguments[count + 1 :], count, allowed)  # Redis reports a wrong type first
        inputs = [found[key]._replace(weight=weight) for key, weight in zip(keys, options.weights, strict=True)]
        return await algebra(tx, inputs, _AGGREGATES[options.aggregate]), options

    async def compute(tx: AsyncTransaction) -> list[Any]:
        result, _ = await combine(tx)
        return [(original(member), score) for member, score in result.items()]

    async def body(tx: AsyncTransaction) -> Reply:
        result, options = await combine(tx)
        if b"limit" in allowed:
            return min(len(result), options.limit or len(result))
        texts = {text_of(original(member)): score for member, score in result.items()}
        items = sorted(texts.items(), key=itemgetter(1, 0))
        return scored(items) if options.with_scores else [text for text, _ in items]

    if destination is None:
        return TransactionCommand(keys, body)
    return stored_in(stored(destination), "sorted set", keys, compute)


@command("zunion", keys=NO_KEYS)
def zunion(session: Session, numkeys: bytes, key: bytes, *rest: bytes) -> Plan:
    return _plan("zunion", _union, (numkeys, key, *rest), (b"weights", b"aggregate", b"withscores"))


@command("zinter", keys=NO_KEYS)
def zinter(session: Session, numkeys: bytes, key: bytes, *rest: bytes) -> Plan:
    return _plan("zinter", _intersection, (numkeys, key, *rest), (b"weights", b"aggregate", b"withscores"))


@command("zdiff", keys=NO_KEYS)
def zdiff(session: Session, numkeys: bytes, key: bytes, *rest: bytes) -> Plan:
    return _plan("zdiff", _difference, (numkeys, key, *rest), (b"withscores",))


@command("zintercard", keys=NO_KEYS)
def zintercard(session: Session, numkeys: bytes, key: bytes, *rest: bytes) -> Plan:
    return _plan("zintercard", _intersection, (numkeys, key, *rest), (b"limit",))


@command("zunionstore", "write")
def zunionstore(session: Session, destination: bytes, numkeys: bytes, key: bytes, *rest: bytes) -> Plan:
    return _plan("zunionstore", _union, (numkeys, key, *rest), (b"weights", b"aggregate"), destination)


@command("zinterstore", "write")
def zinterstore(session: Session, destination: bytes, numkeys: bytes, key: bytes, *rest: bytes) -> Plan:
    return _plan("zinterstore", _intersection, (numkeys, key, *rest), (b"weights", b"aggregate"), destination)


@command("zdiffstore", "write")
def zdiffstore(session: Session, destination: bytes, numkeys: bytes, key: bytes, *rest: bytes) -> Plan:
    return _plan("zdiffstore", _difference, (numkeys, key, *rest), (), destination)
