"""The commands on strings."""

from __future__ import annotations

from zkv.gateway.data import Name, all_stored, bulk, pairs, stored
from zkv.gateway.plans import Call, Calls, Plan
from zkv.gateway.replies import OK, CommandError, Reply
from zkv.gateway.session import Session
from zkv.gateway.table import ALL_KEYS, command


def _get(key: Name) -> Call:
    return Call(key, lambda kv: kv.get(key), bulk, is_direct=True, writes=False, is_get=True)


def _put(key: Name, value: Name) -> Call:
    return Call(key, lambda kv: kv.put(key, value), lambda _: OK, is_direct=True)


@command("get")
def get(session: Session, key: bytes) -> Plan:
    return _get(stored(key))


@command("mget", keys=ALL_KEYS)
def mget(session: Session, key: bytes, *keys: bytes) -> Plan:
    def combine(replies: list[Reply]) -> Reply:
        return [None if type(reply) is CommandError else reply for reply in replies]

    return Calls([_get(name) for name in all_stored((key, *keys))], combine)


@command("set", "write")
def put(session: Session, key: bytes, value: bytes) -> Plan:
    return _put(stored(key), stored(value))


@command("mset", "write", keys=(1, -1, 2))
def mset(session: Session, key: bytes, value: bytes, *more: bytes) -> Plan:
    return Calls([_put(*pair) for pair in pairs((key, value, *more), "mset")], lambda _: OK)
