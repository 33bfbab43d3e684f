"""The pops that wait for an item. In EXEC, they do not wait.

`lines` keeps the waiting connections in the order of their arrival, and `waits` waits on behalf of one.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from zkv.gateway.commands.blocking.waits import blocking_move, blocking_pop, checked_wait_s
from zkv.gateway.commands.lists import is_first_of
from zkv.gateway.commands.pops import ListPop, Pop, SortedPop, keys_and_count
from zkv.gateway.execution.plans import Plan
from zkv.gateway.formats.data import all_stored, real, stored
from zkv.gateway.session import Session
from zkv.gateway.table import NO_KEYS, TWO_KEYS, command


def _wait_s(timeout: bytes) -> float:
    return checked_wait_s(1000 * real(timeout, "ERR timeout is not a float or out of range"))


def _key_and_item(key: bytes, items: list[Any]) -> list[Any]:
    """Return the flat reply for one value, or for one member with its score."""
    return [key, *items[0]] if type(items[0]) is list else [key, *items]


def _pop_one(session: Session, arguments: Sequence[bytes], pop: Pop) -> Plan:
    *names, timeout = arguments
    keys = list(dict.fromkeys(all_stored(names)))
    return blocking_pop(session, keys, pop, _wait_s(timeout))


@command("blpop", "write", "blocking", "noscript", keys=(1, -2, 1))
def blpop(session: Session, first: bytes, second: bytes, *rest: bytes) -> Plan:
    return _pop_one(session, (first, second, *rest), ListPop(session.database, True, 1, _key_and_item))


@command("brpop", "write", "blocking", "noscript", keys=(1, -2, 1))
def brpop(session: Session, first: bytes, second: bytes, *rest: bytes) -> Plan:
    return _pop_one(session, (first, second, *rest), ListPop(session.database, False, 1, _key_and_item))


@command("bzpopmin", "write", "blocking", "noscript", keys=(1, -2, 1))
def bzpopmin(session: Session, first: bytes, second: bytes, *rest: bytes) -> Plan:
    return _pop_one(session, (first, second, *rest), SortedPop(session.database, True, 1, _key_and_item))


@command("bzpopmax", "write", "blocking", "noscript", keys=(1, -2, 1))
def bzpopmax(session: Session, first: bytes, second: bytes, *rest: bytes) -> Plan:
    return _pop_one(session, (first, second, *rest), SortedPop(session.database, False, 1, _key_and_item))


@command("blmpop", "write", "blocking", keys=NO_KEYS)
def blmpop(session: Session, timeout: bytes, number: bytes, key: bytes, end: bytes, *rest: bytes) -> Plan:
    keys, left, count = keys_and_count(number, (key, end, *rest), is_first_of)
    pop = ListPop(session.database, left, count, lambda name, values: [name, values])
    return blocking_pop(session, keys, pop, _wait_s(timeout))


@command("bzmpop", "write", "blocking", keys=NO_KEYS)
def bzmpop(session: Session, timeout: bytes, number: bytes, key: bytes, end: bytes, *rest: bytes) -> Plan:
    keys, lowest, count = keys_and_count(number, (key, end, *rest), lambda word: is_first_of(word, b"min", b"max"))
    pop = SortedPop(session.database, lowest, count, lambda name, pairs: [name, pairs])
    return blocking_pop(session, keys, pop, _wait_s(timeout))


@command("blmove", "write", "blocking", "noscript", keys=TWO_KEYS)
def blmove(
    session: Session, source: bytes, target: bytes, source_end: bytes, target_end: bytes, timeout: bytes
) -> Plan:
    from_left = is_first_of(source_end)
    to_left = is_first_of(target_end)
    return blocking_move(session, stored(source), stored(target), from_left, to_left, _wait_s(timeout))


@command("brpoplpush", "write", "blocking", "noscript", keys=TWO_KEYS)
def brpoplpush(session: Session, source: bytes, target: bytes, timeout: bytes) -> Plan:
    return blmove(session, source, target, b"right", b"left", timeout)
