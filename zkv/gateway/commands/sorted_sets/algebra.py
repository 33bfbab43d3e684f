"""Unions, intersections and differences of sorted sets. A plain set counts as one whose scores are 1."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import isnan
from typing import Any, Final

from zkv import AsyncTransaction
from zkv.errors import WrongType
from zkv.gateway import limits
from zkv.gateway.commands.members import at_least, scored, text_of
from zkv.gateway.commands.sorted_sets.ranges import store
from zkv.gateway.data import Name, all_stored, integer, real, stored
from zkv.gateway.failures import SYNTAX
from zkv.gateway.plans import Plan, Steps
from zkv.gateway.resp.replies import CommandError, Reply
from zkv.gateway.session import Session
from zkv.gateway.table import NO_KEYS, command

_Scores = dict[Any, float]


def _number(score: float) -> float:
    """Return 0 for -0, and for the results of inf - inf and 0 * inf."""
    return 0.0 if isnan(score) else score + 0.0


_AGGREGATES: Final[dict[bytes, Callable[[float, float], float]]] = {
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
    options, at = _Options([1.0] * inputs), 0
    while at < len(words):
        word = words[at].lower()
        length = {b"weights": inputs, b"withscores": 0}.get(word, 1)
        values, at = words[at + 1 : at + 1 + length], at + 1 + length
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


async def _read(tx: AsyncTransaction, key: Name) -> _Scores:
    try:
        return {member: float(score) for member, score in await tx.sorted_set(key).range_by_rank()}
    except WrongType:
        return dict.fromkeys(await tx.set(key).copy(), 1.0)


def _smallest_first(inputs: list[_Scores], options: _Options) -> list[tuple[_Scores, float]]:
    """Return the inputs with their weights in the order of Redis, on which a sum of floats depends."""
    return sorted(zip(inputs, options.weights, strict=True), key=lambda pair: len(pair[0]))


def _union(inputs: list[_Scores], options: _Options) -> _Scores:
    result, aggregate = _Scores(), _AGGREGATES[options.aggregate]
    for scores, weight in _smallest_first(inputs, options):
        for member, score in scores.items():
            weighted = _number(weight * score)
            result[member] = aggregate(result[member], weighted) if member in result else weighted
    return result


def _intersection(inputs: list[_Scores], options: _Options) -> _Scores:
    (first, weight), *others = _smallest_first(inputs, options)
    result, aggregate = (
        {member: _number(weight * score) for member, score in first.items()},
        _AGGREGATES[options.aggregate],
    )
    for scores, weight in others:
        result = {
            member: aggregate(total, weight * scores[member] + 0.0)
            for member, total in result.items()
            if member in scores
        }
    return result


def _difference(inputs: list[_Scores], options: _Options) -> _Scores:
    removed = {member for scores in inputs[1:] for member in scores}
    return {member: score for member, score in inputs[0].items() if member not in removed}


def _plan(
    name: str,
    algebra: Callable[[list[_Scores], _Options], _Scores],
    arguments: Sequence[bytes],
    allowed: Sequence[bytes],
    destination: bytes | None = None,
) -> Steps:
    """Return the plan for `numkeys key … option …`. The command that allows LIMIT only counts."""
    if (count := integer(arguments[0])) < 1:
        raise CommandError(f"ERR at least 1 input key is needed for '{name}' command")
    if count >= len(arguments):
        raise CommandError(SYNTAX)
    keys = all_stored(arguments[1 : count + 1])

    async def procedure(tx: AsyncTransaction) -> Reply:
        found = {key: await _read(tx, key) for key in dict.fromkeys(keys)}
        options = _parse(arguments[count + 1 :], count, allowed)  # Redis reports a wrong type first
        inputs = [found[key] for key in keys]
        if sum(map(len, inputs)) > limits.COMBINED_MEMBERS:
            raise CommandError(
                f"ERR the inputs of '{name}' may have at most {limits.COMBINED_MEMBERS:,} members in all"
            )
        result = algebra(inputs, options)
        if destination is not None:
            return await store(tx, stored(destination), list(result.items()))
        if b"limit" in allowed:
            return min(len(result), options.limit or len(result))
        items = sorted(result.items(), key=lambda item: (item[1], text_of(item[0])))
        return scored(items) if options.with_scores else [text_of(member) for member, _ in items]

    return Steps(keys if destination is None else [stored(destination), *keys], procedure)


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
