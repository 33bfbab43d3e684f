"""The commands on lists, which are zkv's deques. Those that wait are in `blocking`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Any

from zkv import AsyncClient, AsyncTransaction
from zkv.client.internal.collections import as_stored, pop_text
from zkv.core.protocol.collections import MAX_ITEMS
from zkv.gateway import limits
from zkv.gateway.commands.names import sought
from zkv.gateway.commands.pops import ListPop, at_least, first_of, items, keys_and_count
from zkv.gateway.commands.splitting import removal, splittable, with_items
from zkv.gateway.execution.database import Database
from zkv.gateway.execution.plans import KeyCommand, Plan, TransactionCommand
from zkv.gateway.failures import SYNTAX, wrong_arity
from zkv.gateway.formats.data import Name, all_stored, bulk, integer, stored
from zkv.gateway.resp.replies import NULL_ARRAY, OK, CommandError, Reply
from zkv.gateway.session import Session
from zkv.gateway.table import NO_KEYS, TWO_KEYS, command


def is_first_of(word: bytes, first: bytes = b"left", second: bytes = b"right") -> bool:
    """Return whether an argument is the first of two keywords. Raises CommandError if it is neither."""
    if word.lower() not in (first, second):
        raise CommandError(SYNTAX)
    return word.lower() == first


def _slice(first: int, last: int) -> slice:
    return slice(first, last + 1 or None)


def _length(key: Name, convert: Callable[[int], Reply] = int) -> KeyCommand:
    return KeyCommand(key, lambda kv: kv.deque(key).length(), convert, is_direct=True, writes=False)


# --- adding -----------------------------------------------------------------------------------------------------------


def _push(key: Name, arguments: Iterable[bytes], *, left: bool) -> KeyCommand:
    values = all_stored(arguments)
    if left:
        return with_items(key, values, lambda kv, part: kv.deque(key).extendleft(part))
    return with_items(key, values, lambda kv, part: kv.deque(key).extend(part))


def _if_present(push: KeyCommand) -> TransactionCommand:
    async def run(tx: AsyncTransaction) -> Reply:
        if not await tx.deque(push.key).length():
            return 0
        return await push.send(tx)

    async def in_steps(database: Database) -> Reply:
        if not await database.client.deque(push.key).length():
            return 0
        return await database.execute(replace(push, is_direct=False))

    return splittable(TransactionCommand([push.key], run), in_steps)


@command("lpush", "write")
def lpush(session: Session, key: bytes, value: bytes, *values: bytes) -> KeyCommand:
    return _push(stored(key), (value, *values), left=True)


@command("rpush", "write")
def rpush(session: Session, key: bytes, value: bytes, *values: bytes) -> KeyCommand:
    return _push(stored(key), (value, *values), left=False)


@command("lpushx", "write")
def lpushx(session: Session, key: bytes, value: bytes, *values: bytes) -> Plan:
    return _if_present(lpush(session, key, value, *values))


@command("rpushx", "write")
def rpushx(session: Session, key: bytes, value: bytes, *values: bytes) -> Plan:
    return _if_present(rpush(session, key, value, *values))


@command("linsert", "write")
def linsert(session: Session, key: bytes, where: bytes, pivot: bytes, value: bytes) -> Plan:
    name = stored(key)
    is_after = is_first_of(where, b"after", b"before")

    async def run(tx: AsyncTransaction) -> Reply:
        deque = tx.deque(name)
        try:
            index = await deque.index(as_stored(sought(pivot)))
        except ValueError as error:
            if type(error) is not ValueError:  # some errors of zkv are ValueErrors
                raise
            return -1 if await deque.length() else 0
        if is_after:
            index += 1
        return await deque.insert(index, stored(value))

    return TransactionCommand([name], run)


@command("lset", "write")
def lset(session: Session, key: bytes, index: bytes, value: bytes) -> Plan:
    name = stored(key)

    async def run(tx: AsyncTransaction) -> Reply:
        length = await tx.deque(name).length()
        if not length:
            raise CommandError("ERR no such key")
        at = integer(index)
        if not -length <= at < length:
            raise CommandError("ERR index out of range")
        await tx.deque(name).put(at, stored(value))
        return OK

    return TransactionCommand([name], run)


# --- reading ----------------------------------------------------------------------------------------------------------


@command("llen")
def llen(session: Session, key: bytes) -> Plan:
    return _length(stored(key))


@command("lrange")
def lrange(session: Session, key: bytes, first: bytes, last: bytes) -> Plan:
    name = stored(key)
    wanted = _slice(integer(first), integer(last))
    return KeyCommand(name, lambda kv: kv.deque(name).get(wanted), items, writes=False)


@command("lindex")
def lindex(session: Session, key: bytes, index: bytes) -> Plan:
    name = stored(key)
    try:
        at = integer(index)
    except CommandError:  # Redis looks at the key first
        return _length(name, lambda length: integer(index) if length else None)
    return KeyCommand(name, lambda kv: kv.deque(name).get(_slice(at, at)), _only, is_direct=True, writes=False)


def _only(values: Sequence[Any]) -> Reply:
    return items(values)[0] if values else None


def _has_text(item: Any, text: bytes) -> bool:
    try:
        return bulk(item) == text
    except CommandError:  # such as a dict
        return False


@command("lpos")
def lpos(session: Session, key: bytes, value: bytes, *options: bytes) -> Plan:
    name = stored(key)
    rank = 1
    count = None
    most = 0
    for word, argument in zip(map(bytes.lower, options[::2]), options[1::2], strict=False):
        if word == b"rank":
            rank = integer(argument)
            if not rank:
                raise CommandError(
                    "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use "
                    "negative to start from the end of the list"
                )
        elif word == b"count":
            count = at_least(0, argument, "ERR COUNT can't be negative")
        elif word == b"maxlen":
            most = at_least(0, argument, "ERR MAXLEN can't be negative")
        else:
            raise CommandError(SYNTAX)
    if len(options) % 2:
        raise CommandError(SYNTAX)
    skipped = abs(rank) - 1
    needed = None if count == 0 else skipped + (count or 1)

    async def run(tx: AsyncTransaction) -> Reply:
        deque = tx.deque(name)
        found = list[int]()
        indices = range(await deque.length())
        if rank < 0:
            indices = indices[::-1]
        if most:
            indices = indices[:most]
        while indices and (needed is None or len(found) < needed):
            page = indices[:MAX_ITEMS]
            indices = indices[MAX_ITEMS:]
            stop = None if page.stop < 0 else page.stop  # in a slice, -1 would stand for the last item
            values = await deque.get(slice(page.start, stop, page.step))
            found += (at for at, item in zip(page, values, strict=True) if _has_text(item, value))
        if count is None:
            return next(iter(found[skipped:]), None)
        return found[skipped:needed]

    return TransactionCommand([name], run)


# --- removing ---------------------------------------------------------------------------------------------------------


@command("lrem", "write")
def lrem(session: Session, key: bytes, count: bytes, value: bytes) -> Plan:
    name = stored(key)
    most = integer(count)
    wanted = as_stored(sought(value))
    call = KeyCommand(name, lambda kv: kv.deque(name).discard(wanted, abs(most) or None, reverse=most < 0), int)
    if 0 < abs(most) <= limits.ATOMIC_ENTRIES:
        return removal(call)
    return removal(call, lambda client: client.deque(name).count(wanted))


@command("ltrim", "write")
def ltrim(session: Session, key: bytes, first: bytes, last: bytes) -> Plan:
    name = stored(key)
    kept = _slice(integer(first), integer(last))

    async def entries(client: AsyncClient) -> int:
        indices = range(await client.deque(name).length())
        return len(indices) - len(indices[kept])

    return removal(KeyCommand(name, lambda kv: kv.deque(name).trim(kept.start, kept.stop), lambda _: OK), entries)


def _pop(session: Session, name: str, key: Name, rest: Sequence[bytes], *, left: bool) -> Plan:
    if len(rest) > 1:
        raise wrong_arity(name)
    if not rest:
        return ListPop(session.database, left, 1, lambda _, values: values[0], None).plan(key)
    count = at_least(0, rest[0], "ERR value is out of range, must be positive")
    if count:
        return ListPop(session.database, left, count, lambda _, values: values).plan(key)
    return _length(key, lambda length: [] if length else NULL_ARRAY)


@command("lpop", "write")
def lpop(session: Session, key: bytes, *rest: bytes) -> Plan:
    return _pop(session, "lpop", stored(key), rest, left=True)


@command("rpop", "write")
def rpop(session: Session, key: bytes, *rest: bytes) -> Plan:
    return _pop(session, "rpop", stored(key), rest, left=False)


@command("lmpop", "write", keys=NO_KEYS)
def lmpop(session: Session, number: bytes, key: bytes, end: bytes, *rest: bytes) -> Plan:
    keys, left, count = keys_and_count(number, (key, end, *rest), is_first_of)
    return first_of(keys, ListPop(session.database, left, count, lambda name, values: [name, values]))


def move(session: Session, source: Name, target: Name, from_left: bool, to_left: bool) -> TransactionCommand:
    """Return the plan that moves one item. It pushes first, so that a target of the wrong type changes nothing."""

    async def run(tx: AsyncTransaction) -> Reply:
        origin = tx.deque(source)
        values = await origin.get(slice(1) if from_left else slice(-1, None))

        def push(kv: Any) -> Any:
            return kv.deque(target).extendleft(values) if to_left else kv.deque(target).extend(values)

        def pop(kv: Any) -> Any:
            return pop_text(kv.deque(source), left=from_left)

        reply = _only(values)
        if reply is not None and not session.quick_runs.buffer(tx, push, pop):
            await push(tx)
            if from_left:
                await origin.popleft_many(1)
            else:
                await origin.pop_many(1)
        return reply

    return TransactionCommand([source, target], run)


@command("lmove", "write", keys=TWO_KEYS)
def lmove(session: Session, source: bytes, target: bytes, source_end: bytes, target_end: bytes) -> Plan:
    return move(session, stored(source), stored(target), is_first_of(source_end), is_first_of(target_end))


@command("rpoplpush", "write", keys=TWO_KEYS)
def rpoplpush(session: Session, source: bytes, target: bytes) -> Plan:
    return move(session, stored(source), stored(target), False, True)
