"""The commands on keys of any kind, and on their expiry."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from math import inf
from typing import Any, Final

from zkv import AsyncTransaction
from zkv.client.internal.expiries import DateReader, date_of, expires_ms
from zkv.client.internal.transactions import moving_to
from zkv.gateway import limits
from zkv.gateway.commands.copies import copy_key
from zkv.gateway.commands.splitting import after_first_step
from zkv.gateway.execution.database import Database
from zkv.gateway.execution.expiry import EX, EXAT, PX, PXAT, Unit, expiry_of, plan_with
from zkv.gateway.execution.plans import KeyCommand, KeyCommands, Plan, TransactionCommand
from zkv.gateway.failures import SYNTAX, quoted
from zkv.gateway.formats.data import INT_MIN, Name, all_stored, integer, stored
from zkv.gateway.resp.replies import OK, CommandError, Reply, Status
from zkv.gateway.session import Session
from zkv.gateway.table import ALL_KEYS, TWO_KEYS, command

TYPE_NAMES: Final = {None: "none", "value": "string", "deque": "list", "sorted set": "zset"}
"""The kinds that Redis names differently."""


def _flag(result: Any) -> int:
    return 1 if result else 0


def _first_error(replies: list[Reply]) -> CommandError | None:
    return next((reply for reply in replies if type(reply) is CommandError), None)


def _total(replies: list[Reply]) -> Reply:
    return _first_error(replies) or sum(replies)


def _counted(calls: Sequence[KeyCommand]) -> KeyCommand | KeyCommands:
    return calls[0] if len(calls) == 1 else KeyCommands(calls, _total)


def _delete(key: Name) -> KeyCommand:
    async def run(tx: AsyncTransaction) -> Reply:
        existed = await tx.exists(key)
        if existed:
            await tx.delete(key)
        return int(existed)

    return KeyCommand(key, lambda kv: kv.delete(key), _flag, is_direct=True, body=run)


def _exists(key: Name) -> KeyCommand:
    return KeyCommand(key, lambda kv: kv.exists(key), _flag, is_direct=True, writes=False)


@command("unlink", "write", keys=ALL_KEYS)
@command("del", "write", keys=ALL_KEYS)
def delete(session: Session, key: bytes, *keys: bytes) -> Plan:
    names = list(dict.fromkeys(all_stored((key, *keys))))
    calls = list(map(_delete, names))
    if len(names) <= limits.DELETED_KEYS:
        return _counted(calls)

    async def alone(database: Database) -> Reply:
        replies = await database.execute_as_batch(calls)
        if replies is not None:
            return _total(replies)
        total = 0
        with after_first_step():  # even the first part is not atomic
            for start in range(0, len(names), limits.DELETED_KEYS):
                total += sum(map(bool, await database.client.mdelete(names[start : start + limits.DELETED_KEYS])))
        return total

    return KeyCommands(calls, _total, alone)


@command("touch", keys=ALL_KEYS)
@command("exists", keys=ALL_KEYS)
def exists(session: Session, key: bytes, *keys: bytes) -> Plan:
    return _counted(list(map(_exists, all_stored((key, *keys)))))


@command("type")
def type_of(session: Session, key: bytes) -> Plan:
    name = stored(key)
    return KeyCommand(
        name, lambda kv: kv.kind(name), lambda kind: Status(TYPE_NAMES.get(kind, kind)), is_direct=True, writes=False
    )


# --- expiry -----------------------------------------------------------------------------------------------------------


def _conditions(options: Sequence[bytes]) -> set[bytes]:
    for option in options:
        if option.lower() not in (b"nx", b"xx", b"gt", b"lt"):
            raise CommandError(f"ERR Unsupported option {quoted(option)}")
    words = set(map(bytes.lower, options))
    if b"nx" in words and len(words) > 1:
        raise CommandError("ERR NX and XX, GT or LT options at the same time are not compatible")
    if words >= {b"gt", b"lt"}:
        raise CommandError("ERR GT and LT options at the same time are not compatible")
    return words


def _touch(key: Name, ttl_s: float) -> KeyCommand:
    if ttl_s > 0:
        return KeyCommand(key, lambda kv: kv.touch(key, ttl_s), _flag, is_direct=True)
    return _delete(key)


def _expire(session: Session, name: str, unit: Unit, key: Name, when: bytes, options: Sequence[bytes]) -> Plan:
    conditions = _conditions(options)
    expiry = expiry_of(when, unit, name, least_ms=INT_MIN)
    if not conditions:
        return plan_with(session.database, key, expiry, partial(_touch, key))

    async def run(tx: AsyncTransaction) -> Reply:
        if expiry.date_ms is None:
            old = await tx.ttl(key)
            new = expiry.left_s()
        else:
            old = await DateReader(PXAT.start_ms()).read(tx, key)
            new = expiry.date_ms
        if old is None:
            return 0
        holds = {b"nx": old == inf, b"xx": old < inf, b"gt": new > old, b"lt": new < old}
        if not all(holds[condition] for condition in conditions):
            return 0
        await expiry.apply(tx, key)
        return 1

    return TransactionCommand([key], run)


@command("expire", "write")
def expire(session: Session, key: bytes, seconds: bytes, *options: bytes) -> Plan:
    return _expire(session, "expire", EX, stored(key), seconds, options)


@command("pexpire", "write")
def pexpire(session: Session, key: bytes, milliseconds: bytes, *options: bytes) -> Plan:
    return _expire(session, "pexpire", PX, stored(key), milliseconds, options)


@command("expireat", "write")
def expireat(session: Session, key: bytes, seconds: bytes, *options: bytes) -> Plan:
    return _expire(session, "expireat", EXAT, stored(key), seconds, options)


@command("pexpireat", "write")
def pexpireat(session: Session, key: bytes, milliseconds: bytes, *options: bytes) -> Plan:
    return _expire(session, "pexpireat", PXAT, stored(key), milliseconds, options)


def _time_reply(unit: Unit, time_ms: float | None) -> Reply:
    if time_ms is None:
        return -2
    return -1 if time_ms == inf else (round(time_ms) + unit.ms // 2) // unit.ms


def _time_left(key: Name, unit: Unit) -> KeyCommand:
    def convert(left_s: float | None) -> Reply:
        return _time_reply(unit, None if left_s is None else 1000 * left_s)

    return KeyCommand(key, lambda kv: kv.ttl(key), convert, is_direct=True, writes=False)


def _date(session: Session, key: Name, unit: Unit) -> Plan:
    dates = DateReader(unit.start_ms())

    async def run(tx: AsyncTransaction) -> Reply:
        return _time_reply(unit, await dates.read(tx, key))

    offset_ms = dates.known_offset_ms(session.database.client)
    if offset_ms is None:
        return TransactionCommand([key], run)

    def convert(found: int | None) -> Reply:
        return _time_reply(unit, date_of(found, offset_ms))

    return KeyCommand(key, lambda kv: expires_ms(kv, key), convert, is_direct=True, writes=False)


@command("ttl")
def ttl(session: Session, key: bytes) -> Plan:
    return _time_left(stored(key), EX)


@command("pttl")
def pttl(session: Session, key: bytes) -> Plan:
    return _time_left(stored(key), PX)


@command("expiretime")
def expiretime(session: Session, key: bytes) -> Plan:
    return _date(session, stored(key), EXAT)


@command("pexpiretime")
def pexpiretime(session: Session, key: bytes) -> Plan:
    return _date(session, stored(key), PXAT)


@command("persist", "write")
def persist(session: Session, key: bytes) -> Plan:
    name = stored(key)
    calls = _time_left(name, PX), KeyCommand(name, lambda kv: kv.persist(name), _flag, is_direct=True)
    return KeyCommands(calls, lambda replies: _first_error(replies) or int(replies[0] >= 0))


# --- copies -----------------------------------------------------------------------------------------------------------


def _rename(source: Name, target: Name, *, replaces: bool) -> TransactionCommand:
    async def run(tx: AsyncTransaction) -> Reply:
        kind = await tx.kind(source)
        if kind is None:
            raise CommandError("ERR no such key")
        if source == target:
            return OK if replaces else 0
        if not replaces and await tx.exists(target):
            return 0
        with moving_to(tx, target):
            await copy_key(tx, kind, source, target, "RENAME")
        await tx.delete(source)
        return OK if replaces else 1

    return TransactionCommand([source, target], run)


@command("rename", "write", keys=TWO_KEYS)
def rename(session: Session, key: bytes, new_key: bytes) -> Plan:
    return _rename(stored(key), stored(new_key), replaces=True)


@command("renamenx", "write", keys=TWO_KEYS)
def renamenx(session: Session, key: bytes, new_key: bytes) -> Plan:
    return _rename(stored(key), stored(new_key), replaces=False)


@command("copy", "write", keys=TWO_KEYS)
def copy(session: Session, key: bytes, new_key: bytes, *options: bytes) -> Plan:
    source = stored(key)
    target = stored(new_key)
    rest = iter(options)
    replaces = False
    for word in map(bytes.lower, rest):
        if word == b"replace":
            replaces = True
            continue
        index = next(rest, None)
        if word != b"db" or index is None:
            raise CommandError(SYNTAX)
        number = integer(index)
        if not 0 <= number < limits.DATABASES:
            raise CommandError("ERR DB index is out of range")
        if number != session.database_number:
            raise CommandError("ERR the zkv gateway cannot COPY to another database")
    if source == target:
        raise CommandError("ERR source and destination objects are the same")

    async def run(tx: AsyncTransaction) -> Reply:
        kind = await tx.kind(source)
        if kind is None:
            return 0
        if not replaces and await tx.exists(target):
            return 0
        await copy_key(tx, kind, source, target, "COPY")
        return 1

    return TransactionCommand([source, target], run)
