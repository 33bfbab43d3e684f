"""The commands on strings."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from math import isfinite
from typing import Any, Final

from zkv import AsyncTransaction
from zkv.client import for_gateway
from zkv.core.limits import MIB, SHARE_BYTES
from zkv.gateway.execution.expiry import EX, PX, UNITS, expiry_of, plan_with
from zkv.gateway.execution.pacing import in_portions
from zkv.gateway.execution.plans import DataPlan, KeyCommand, KeyCommands, Plan, TransactionCommand
from zkv.gateway.failures import SYNTAX
from zkv.gateway.formats.bitfields import Operation, parse_bit, parse_operations
from zkv.gateway.formats.data import (
    INT_MIN,
    Name,
    all_stored,
    bulk,
    decimal_text,
    incremented,
    integer,
    pairs,
    real,
    stored,
)
from zkv.gateway.resp.replies import OK, CommandError, Reply
from zkv.gateway.session import Session
from zkv.gateway.table import ALL_KEYS, command

_REDIS_STRING_BYTES: Final = 512 * MIB
_BAD_BIT: Final = "ERR bit is not an integer or out of range"
_SET_OPTIONS: Final = {b"nx": "condition", b"xx": "condition", b"get": "get", b"keepttl": "expiry"}
_GETEX_OPTIONS: Final = {b"persist": "expiry"}
"""Each word with its group. Different words of one group exclude each other."""


def _get(key: Name, convert: Callable[[Any], Reply] = bulk) -> KeyCommand:
    return KeyCommand(key, lambda kv: kv.get(key), convert, is_direct=True, writes=False, is_get=True)


def _examine(key: bytes, reply_for: Callable[[bytes], Reply]) -> KeyCommand:
    """Return a read whose reply is a function of the string, which is empty if the key is missing."""
    return _get(stored(key), lambda value: reply_for(bulk(value) or b""))


def _put(key: Name, value: Name, ttl_s: float | None = None) -> KeyCommand:
    return KeyCommand(key, lambda kv: kv.put(key, value, ttl_s=ttl_s), lambda _: OK, is_direct=True)


def _rewrite(key: bytes, change: Callable[[bytes | None], tuple[bytes | None, Reply]]) -> TransactionCommand:
    """Return a plan that keeps the expiry. `change` returns the new string, or None to write nothing, and the reply."""
    name = stored(key)

    async def run(tx: AsyncTransaction) -> Reply:
        new, reply = change(bulk(await tx.get(name)))
        if new is not None:
            await tx.put(name, stored(new), keep_ttl=True)
        return reply

    return TransactionCommand([name], run)


def _padded(text: bytes | None, length: int) -> bytes:
    """Return a string with at least this length. Raises CommandError if a transaction could not write it."""
    if length > _REDIS_STRING_BYTES:
        raise CommandError("ERR string exceeds maximum allowed size (proto-max-bulk-len)")
    if max(length, len(text or b"")) >= SHARE_BYTES:
        raise CommandError(f"ERR the zkv gateway changes parts only of strings below {SHARE_BYTES // MIB} MiB")
    return (text or b"").ljust(length, b"\0")


def _options(arguments: Sequence[bytes], groups: dict[bytes, str]) -> tuple[dict[str, bytes], bytes]:
    """Return the word that was given for each group, and the time that follows a word of `UNITS`."""
    chosen: dict[str, bytes] = {}
    rest, when = iter(arguments), b""
    for word in map(bytes.lower, rest):
        group = groups.get(word)
        if word in UNITS and (following := next(rest, None)) is not None:
            group, when = "expiry", following
        if group is None or chosen.setdefault(group, word) != word:
            raise CommandError(SYNTAX)
    return chosen, when


# --- whole strings ----------------------------------------------------------------------------------------------------


@command("get")
def get(session: Session, key: bytes) -> Plan:
    return _get(stored(key))


@command("mget", keys=ALL_KEYS)
def mget(session: Session, key: bytes, *keys: bytes) -> Plan:
    names = all_stored((key, *keys))
    distinct = dict.fromkeys(names)  # a value that is asked for many times must not be copied as often

    def combine(replies: list[Reply]) -> Reply:
        found = {name: reply for name, reply in zip(distinct, replies, strict=True) if type(reply) is not CommandError}
        return list(map(found.get, names))

    return KeyCommands(list(map(_get, distinct)), combine)


@command("set", "write")
def put(session: Session, key: bytes, value: bytes, *options: bytes) -> Plan:
    name, new = stored(key), stored(value)
    if not options:
        return _put(name, new)
    chosen, when = _options(options, _SET_OPTIONS)
    if (unit := UNITS.get(chosen.get("expiry", b""))) is None:
        return _put_with(name, new, chosen, None)
    expiry, plan_for = expiry_of(when, unit, "set"), partial(_put_with, name, new, chosen)
    fits_transaction = len(value) < SHARE_BYTES - MIB
    return plan_with(session.database, name, expiry, plan_for) if fits_transaction else plan_for(expiry.left_s())


def _put_with(name: Name, new: Name, chosen: dict[str, bytes], ttl_s: float | None) -> DataPlan:
    condition, has_passed = chosen.get("condition"), ttl_s is not None and ttl_s <= 0
    how: dict[str, Any] = {"ttl_s": ttl_s, "keep_ttl": chosen.get("expiry") == b"keepttl"}
    if "get" not in chosen and not has_passed:
        how |= {"if_absent": condition == b"nx", "if_present": condition == b"xx"}
        return KeyCommand(
            name, lambda kv: kv.put(name, new, **how), lambda done: OK if done or not condition else None, True
        )

    async def run(tx: AsyncTransaction) -> Reply:
        old = bulk(await tx.get(name)) if "get" in chosen else None
        if is_met := not condition or await tx.exists(name) == (condition == b"xx"):
            await (tx.delete(name) if has_passed else tx.put(name, new, **how))
        return OK if is_met and "get" not in chosen else old

    return TransactionCommand([name], run)


@command("getset", "write")
def getset(session: Session, key: bytes, value: bytes) -> Plan:
    return put(session, key, value, b"get")  # the client's `getset` would replace a value that Redis cannot show


@command("setnx", "write")
def setnx(session: Session, key: bytes, value: bytes) -> Plan:
    name, new = stored(key), stored(value)
    return KeyCommand(name, lambda kv: kv.put(name, new, if_absent=True), lambda done: int(bool(done)), is_direct=True)


@command("setex", "write")
def setex(session: Session, key: bytes, seconds: bytes, value: bytes) -> Plan:
    return _put(stored(key), stored(value), expiry_of(seconds, EX, "setex").left_s())


@command("psetex", "write")
def psetex(session: Session, key: bytes, milliseconds: bytes, value: bytes) -> Plan:
    return _put(stored(key), stored(value), expiry_of(milliseconds, PX, "psetex").left_s())


@command("mset", "write", keys=(1, -1, 2))
def mset(session: Session, key: bytes, value: bytes, *more: bytes) -> Plan:
    return KeyCommands([_put(*pair) for pair in pairs((key, value, *more), "mset")], lambda _: OK)


@command("msetnx", "write", keys=(1, -1, 2))
def msetnx(session: Session, key: bytes, value: bytes, *more: bytes) -> Plan:
    items = dict(pairs((key, value, *more), "msetnx"))

    async def run(tx: AsyncTransaction) -> Reply:
        async for names in in_portions(list(items)):
            if await for_gateway.any_exists(tx, names):
                return 0
        async for portion in in_portions(list(items.items())):
            for name, new in portion:
                await tx.put(name, new)
        return 1

    return TransactionCommand(list(items), run)


@command("getdel", "write")
def getdel(session: Session, key: bytes) -> Plan:
    name = stored(key)

    async def run(tx: AsyncTransaction) -> Reply:
        if (old := bulk(await tx.get(name))) is not None:
            await tx.delete(name)
        return old

    return TransactionCommand([name], run)


@command("getex", "write")
def getex(session: Session, key: bytes, *options: bytes) -> Plan:
    name, (chosen, when) = stored(key), _options(options, _GETEX_OPTIONS)

    async def run(tx: AsyncTransaction) -> Reply:
        if (value := bulk(await tx.get(name))) is None:
            return None
        if chosen["expiry"] in UNITS:
            await expiry_of(when, UNITS[chosen["expiry"]], "getex").apply(tx, name)
        elif isfinite(await tx.ttl(name) or 0):
            await tx.persist(name)
        return value

    return TransactionCommand([name], run) if chosen else _get(name)


# --- numbers ----------------------------------------------------------------------------------------------------------


def _increment(key: bytes, by: int) -> KeyCommand:
    name = stored(key)

    async def run(tx: AsyncTransaction) -> Reply:
        total = incremented(await tx.get(name, 0), by)
        await tx.put(name, total, keep_ttl=True)
        return total

    return KeyCommand(name, lambda kv: kv.incr(name, by, as_integer=True), int, is_direct=True, body=run)


@command("incr", "write")
def incr(session: Session, key: bytes) -> Plan:
    return _increment(key, 1)


@command("decr", "write")
def decr(session: Session, key: bytes) -> Plan:
    return _increment(key, -1)


@command("incrby", "write")
def incrby(session: Session, key: bytes, increment: bytes) -> Plan:
    return _increment(key, integer(increment))


@command("decrby", "write")
def decrby(session: Session, key: bytes, decrement: bytes) -> Plan:
    if (by := integer(decrement)) == INT_MIN:
        raise CommandError("ERR decrement would overflow")
    return _increment(key, -by)


@command("incrbyfloat", "write")
def incrbyfloat(session: Session, key: bytes, increment: bytes) -> Plan:
    name = stored(key)

    async def run(tx: AsyncTransaction) -> Reply:
        if not isfinite(total := real(bulk(await tx.get(name, 0)) or b"") + real(increment)):
            raise CommandError("ERR increment would produce NaN or Infinity")
        await tx.put(name, total, keep_ttl=True)
        return decimal_text(total)

    with suppress(CommandError):  # Redis reports a wrong type before a wrong increment
        if isfinite(by := real(increment)):
            return KeyCommand(name, lambda kv: kv.incr(name, by), decimal_text, is_direct=True, body=run)
    return TransactionCommand([name], run)


# --- parts of strings -------------------------------------------------------------------------------------------------


def _span(start: int, end: int, length: int) -> tuple[int, int]:
    """Return the bounds of the slice for an inclusive range. As in Redis 7.0, an end before the string means 0."""
    if 0 > start > end:
        return 0, 0
    start, end = (max(index + length, 0) if index < 0 else index for index in (start, end))
    stop = min(end + 1, length)
    return min(start, stop), stop


@command("strlen")
def strlen(session: Session, key: bytes) -> Plan:
    return _examine(key, len)


@command("substr")
@command("getrange")
def getrange(session: Session, key: bytes, start: bytes, end: bytes) -> Plan:
    first, last = integer(start), integer(end)
    return _examine(key, lambda text: text[slice(*_span(first, last, len(text)))])


@command("append", "write")
def append(session: Session, key: bytes, value: bytes) -> Plan:
    def change(old: bytes | None) -> tuple[bytes | None, Reply]:
        length = len(old or b"") + len(value)
        return _padded((old or b"") + value, length), length

    return _rewrite(key, change)  # the client's `append` counts characters, and cannot join text and bytes


@command("setrange", "write")
def setrange(session: Session, key: bytes, offset: bytes, value: bytes) -> Plan:
    if (start := integer(offset)) < 0:
        raise CommandError("ERR offset is out of range")

    def change(old: bytes | None) -> tuple[bytes | None, Reply]:
        if not value:
            return None, len(old or b"")
        text = _padded(old, stop := start + len(value))
        return text[:start] + value + text[stop:], len(text)

    return _rewrite(key, change)


# --- bits -------------------------------------------------------------------------------------------------------------


def _apply(key: bytes, operations: Sequence[Operation], combine: Callable[[list[Reply]], Reply] = list) -> Plan:
    """Return the plan for operations on bit fields. As in Redis, even a write that overflows lengthens the string."""
    length = max((operation.field.span.stop for operation in operations if operation.writes), default=0)
    if not length:
        return _examine(key, lambda text: combine([operation.field.read(text) for operation in operations]))

    def change(old: bytes | None) -> tuple[bytes | None, Reply]:
        text = bytearray(_padded(old, length))
        reply = combine([operation.apply(text) for operation in operations])
        return None if (new := bytes(text)) == old else new, reply

    return _rewrite(key, change)


@command("getbit")
def getbit(session: Session, key: bytes, offset: bytes) -> Plan:
    return _examine(key, parse_bit(offset).read)


@command("setbit", "write")
def setbit(session: Session, key: bytes, offset: bytes, value: bytes) -> Plan:
    field = parse_bit(offset)
    if value not in (b"0", b"1"):
        raise CommandError(_BAD_BIT)
    return _apply(key, [Operation(b"set", field, int(value))], lambda replies: replies[0])


@command("bitfield", "write")
def bitfield(session: Session, key: bytes, *arguments: bytes) -> Plan:
    return _apply(key, parse_operations(arguments))


@command("bitfield_ro")
def bitfield_ro(session: Session, key: bytes, *arguments: bytes) -> Plan:
    operations = parse_operations(arguments)
    if any(operation.writes for operation in operations):
        raise CommandError("ERR BITFIELD_RO only supports the GET subcommand")
    return _apply(key, operations)


@command("bitcount")
def bitcount(session: Session, key: bytes, *span: bytes) -> Plan:
    def count(value: Any) -> Reply:
        if (text := bulk(value)) is None:
            return 0  # Redis 7.0 does not look at the arguments then
        if len(span) not in (0, 2, 3):
            raise CommandError(SYNTAX)
        first, last = map(integer, span[:2]) if span else (0, -1)
        if 0 > first > last:
            return 0
        if (bits := {b"byte": 8, b"bit": 1}.get(span[2].lower() if span[2:] else b"byte")) is None:
            raise CommandError(SYNTAX)
        start, stop = (bits * bound for bound in _span(first, last, 8 * len(text) // bits))
        number = int.from_bytes(text[start // 8 : (stop + 7) // 8]) >> -stop % 8
        return number.bit_count() - (number >> stop - start).bit_count()

    return _get(stored(key), count)
