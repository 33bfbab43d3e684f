"""The commands on streams, without consumer groups. Here an id is one number of 128 bits."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from zkv import AsyncClient, AsyncTransaction, StreamEntry
from zkv.errors import TimedOut, Unavailable
from zkv.gateway import limits
from zkv.gateway.commands.blocking.lines import RETRY_S
from zkv.gateway.commands.blocking.waits import abandon, check_keys, checked_wait_s, deadline_after, is_transient, sleep
from zkv.gateway.commands.pops import item
from zkv.gateway.commands.splitting import after_first_step, splittable
from zkv.gateway.data import Name, all_stored, integer, pairs, stored
from zkv.gateway.database import Database
from zkv.gateway.failures import SYNTAX, unreadable, wrong_arity
from zkv.gateway.plans import Action, Call, Calls, Plan, Steps
from zkv.gateway.resp.replies import NULL_ARRAY, ByProtocol, CommandError, Reply
from zkv.gateway.session import Session
from zkv.gateway.table import NO_KEYS, command
from zkv.runtime.clock import now_s

_PART: Final = 2**64
_MAX_ID: Final = _PART**2 - 1
_ID: Final = re.compile(rb"\s{0,32}\+?([0-9]{1,40})(?:-\+?([0-9]{1,40}))?")
_INVALID_ID: Final = "ERR Invalid stream ID specified as stream command argument"


def _id(text: bytes, sequence: int = 0) -> int:
    """Parse an id. `sequence` completes one that has only milliseconds."""
    if match := _ID.fullmatch(text):
        ms, sequence = int(match[1]), int(match[2] or sequence)
        if max(ms, sequence) < _PART:
            return ms * _PART + sequence
    raise CommandError(_INVALID_ID)


def _text(number: int) -> str:
    return f"{number // _PART}-{number % _PART}"


def _fields(value: Any) -> list[bytes]:
    """Return the fields and values of an entry. A text or a number that Python has added is the field "value"."""
    if type(value) is dict:
        value = value.items()
    elif type(value) is not list:
        return [b"value", item(value)]
    if not all(type(pair) in (list, tuple) and len(pair) == 2 for pair in value):
        raise unreadable(value)
    return [item(part) for pair in value for part in pair]


def _entries(entries: Sequence[StreamEntry]) -> Reply:
    return [[entry.id.encode(), _fields(entry.value)] for entry in entries]


# --- adding and trimming ----------------------------------------------------------------------------------------------


@dataclass
class _Options:
    """The options of XADD or XTRIM."""

    maxlen: int | None = None
    minid: str | None = None
    is_approximate: bool = False
    limit: int | None = None
    creates: bool = True

    @property
    def trims(self) -> bool:
        return self.maxlen is not None or self.minid is not None

    @property
    def most(self) -> int | None:
        """The number of entries that may be removed. None and 0 mean any."""
        return limits.TRIMMED_ENTRIES if self.is_approximate and self.limit is None else self.limit

    @property
    def may_be_long(self) -> bool:
        """Whether the trim may remove more entries than one transaction should."""
        return self.trims and not 0 < (self.most or 0) <= limits.ATOMIC_ENTRIES

    async def backlog(self, key: Name, client: AsyncClient) -> int:
        """Return the number of entries beyond the threshold, or any number that is too large for a transaction."""
        if self.maxlen is not None:
            return await client.stream(key).length() - self.maxlen
        return len(await client.stream(key).read(limit=limits.ATOMIC_ENTRIES + 1, before=self.minid))

    def parse(self, words: Sequence[bytes], *, adds: bool) -> Sequence[bytes]:
        """Take the options from the beginning of `words`, and return the rest."""
        at = 0
        while at < len(words):
            word, more = words[at].lower(), words[at + 1 : at + 3]
            if word in (b"maxlen", b"minid") and more:
                at += 1 + self._parse_threshold(word, more)
            elif word == b"limit" and more:
                at, self.limit = at + 2, integer(more[0])
                if self.limit < 0:
                    raise CommandError("ERR The LIMIT argument must be >= 0.")
            elif word == b"nomkstream" and adds:
                at, self.creates = at + 1, False
            else:
                break
        return words[at:]

    def _parse_threshold(self, word: bytes, more: Sequence[bytes]) -> int:
        if self.trims:
            raise CommandError(f"{SYNTAX}, MAXLEN and MINID options at the same time are not compatible")
        has_sign = len(more) > 1 and more[0] in (b"~", b"=")
        self.is_approximate = has_sign and more[0] == b"~"
        if word == b"minid":
            self.minid = _text(_id(more[has_sign]))
        elif (maxlen := integer(more[has_sign])) < 0:
            raise CommandError("ERR The MAXLEN argument must be >= 0.")
        else:
            self.maxlen = maxlen
        return 1 + has_sign

    def check(self, *, adds: bool) -> None:
        if self.limit and not self.trims:
            raise CommandError(f"{SYNTAX}, LIMIT cannot be used without specifying a trimming strategy")
        if not adds and not self.trims:
            raise CommandError(f"{SYNTAX}, XTRIM must be called with a trimming strategy")
        if self.limit is not None and not self.is_approximate:
            raise CommandError(f"{SYNTAX}, LIMIT cannot be used without the special ~ option")

    async def trim(self, stream: Any) -> int:
        """Trim a stream, and return the number of entries removed. Outside a transaction, each page is a step."""
        most, maxlen, before = self.most, self.maxlen, self.minid
        if most:
            length = await stream.length()
            if length <= (maxlen or 0):
                return 0
            is_limited = length - most > (maxlen or 0)
            if is_limited and (before is None or len(await stream.read(limit=most, before=before)) == most):
                maxlen, before = length - most, None
        return int(await stream.trim(maxlen, before=before))


def _new_ids(text: bytes) -> range | None:
    """Return the ids that XADD may give its entry, or None for any."""
    if text == b"*":
        return None
    if text.endswith(b"-*"):
        first = _id(text[:-1] + b"0")
        return range(first, first + _PART)
    return range(first := _id(text), first + 1)


def _next_id(last: int, allowed: range | None) -> int:
    if last == _MAX_ID:
        raise CommandError("ERR The stream has exhausted the last possible ID, unable to add more items")
    if allowed is None:
        return max(last + 1, time.time_ns() // 10**6 * _PART)
    if last + 1 >= allowed.stop:
        raise CommandError("ERR The ID specified in XADD is equal or smaller than the target stream top item")
    return max(last + 1, allowed.start)


@command("xadd", "write")
def xadd(session: Session, key: bytes, first: bytes, second: bytes, third: bytes, *more: bytes) -> Plan:
    name, options = stored(key), _Options()
    rest = options.parse((first, second, third, *more), adds=True)
    allowed = _new_ids(rest[0]) if rest else None
    options.check(adds=True)
    if not (fields := pairs(rest[1:], "xadd")):
        raise wrong_arity("xadd")
    if allowed is not None and allowed.stop == 1:
        raise CommandError("ERR The ID specified in XADD must be greater than 0-0")
    value = unique if len(unique := dict(fields)) == len(fields) else list(map(list, fields))

    async def add(tx: AsyncTransaction) -> Reply:
        """Choose the id here, because a script needs it before the commit."""
        stream = tx.stream(name)
        last = _id((await stream.last_id()).encode())
        if (allowed is not None or not options.creates) and await tx.kind(name) is None:
            if not options.creates:
                return None
            last = last if allowed is None else 0  # `last` is that of a deleted stream
        await stream.add(value, id=(chosen := _text(_next_id(last, allowed))))
        return chosen.encode()

    async def run(tx: AsyncTransaction) -> Reply:
        if (added := await add(tx)) is not None and options.trims:
            await options.trim(tx.stream(name))
        return added

    async def in_steps(database: Database) -> Reply:
        if (added := await database.transact([name], add)) is not None:
            with after_first_step():
                await options.trim(database.client.stream(name))
        return added

    # `add` itself trims only a page, which is enough for an approximate length.
    is_simple = not options.trims or (options.is_approximate and options.minid is None and options.limit is None)
    if allowed is None and options.creates and is_simple:
        maxlen = options.maxlen
        return Call(name, lambda kv: kv.stream(name, maxlen).add(value), str.encode, is_direct=True, procedure=run)
    plan = Steps([name], run)
    return splittable(plan, in_steps, partial(options.backlog, name)) if options.may_be_long else plan


@command("xtrim", "write")
def xtrim(session: Session, key: bytes, first: bytes, second: bytes, *more: bytes) -> Plan:
    name, options = stored(key), _Options()
    if options.parse((first, second, *more), adds=False):
        raise CommandError(SYNTAX)
    options.check(adds=False)

    async def run(tx: AsyncTransaction) -> Reply:
        return await options.trim(tx.stream(name))

    async def in_steps(database: Database) -> Reply:
        return await options.trim(database.client.stream(name))

    backlog = partial(options.backlog, name) if options.may_be_long else None
    if options.limit:
        return splittable(Steps([name], run), in_steps, backlog)
    call = Call(name, lambda kv: kv.stream(name).trim(options.maxlen, before=options.minid), int, procedure=run)
    return splittable(call, in_steps, backlog)


# --- reading ----------------------------------------------------------------------------------------------------------


@command("xlen")
def xlen(session: Session, key: bytes) -> Plan:
    name = stored(key)
    return Call(name, lambda kv: kv.stream(name).length(), int, is_direct=True, writes=False)


def _bound(text: bytes, *, is_start: bool) -> int:
    """Return the first or the last id of an interval."""
    if text in (b"-", b"+"):
        return 0 if text == b"-" else _MAX_ID
    bound = _id(text.removeprefix(b"("), 0 if is_start else _PART - 1)
    if text.startswith(b"(") and not 0 <= (bound := bound + (1 if is_start else -1)) <= _MAX_ID:
        raise CommandError(f"ERR invalid {'start' if is_start else 'end'} ID for the interval")
    return bound


def _range(key: Name, start: bytes, end: bytes, options: Sequence[bytes], *, reverse: bool) -> Plan:
    first, last, count = _bound(start, is_start=True), _bound(end, is_start=False), None
    for at in range(0, len(options), 2):
        if options[at].lower() != b"count" or at + 1 == len(options):
            raise CommandError(SYNTAX)
        count = max(0, integer(options[at + 1]))

    async def read_nothing(tx: AsyncTransaction) -> Reply:
        await tx.stream(key).length()  # checks the type
        return NULL_ARRAY if await tx.kind(key) else []

    if count == 0:
        return Steps([key], read_nothing)
    after, before = _text(max(0, first - 1)), None if last == _MAX_ID else _text(last + 1)
    return Call(
        key, lambda kv: kv.stream(key).read(after, count, before=before, reverse=reverse), _entries, writes=False
    )


@command("xrange")
def xrange(session: Session, key: bytes, start: bytes, end: bytes, *options: bytes) -> Plan:
    return _range(stored(key), start, end, options, reverse=False)


@command("xrevrange")
def xrevrange(session: Session, key: bytes, end: bytes, start: bytes, *options: bytes) -> Plan:
    return _range(stored(key), start, end, options, reverse=True)


class _Read:
    """An XREAD. Its first successful read replaces each "$" with an id."""

    def __init__(self, keys: Sequence[Name], positions: Sequence[bytes], count: int | None) -> None:
        self._keys, self._positions, self._count = keys, list(positions), count
        self._ends: dict[int, bytes] = {}

    def plan(self) -> Call | Calls:
        calls = [self._call(at, key) for at, key in enumerate(self._keys)]
        if len(calls) > 1:
            return Calls(calls, self._combine)
        convert, calls[0].convert = calls[0].convert, lambda result: self._combine([convert(result)])
        return calls[0]

    def _call(self, at: int, key: Name) -> Call:
        def note_end(newest: Sequence[StreamEntry]) -> Reply:
            self._ends[at] = newest[0].id.encode() if newest else b"0-0"  # only the oldest entries are ever removed
            return []

        if self._positions[at] == b"$":
            return Call(key, lambda kv: kv.stream(key).read(limit=1, reverse=True), note_end, writes=False)
        try:
            after = self._after(at)
        except CommandError as error:  # Redis checks the type first
            refusal = error
            return Call(key, lambda kv: kv.stream(key).length(), lambda _: refusal, writes=False)
        return Call(key, lambda kv: kv.stream(key).read(after, self._count), _entries, writes=False)

    def _after(self, at: int) -> str:
        if self._positions[at] == b">":
            raise CommandError(
                "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option."
            )
        return _text(_id(self._positions[at]))

    def _combine(self, replies: list[Reply]) -> Reply:
        for reply in replies:
            if type(reply) is CommandError:
                return reply
        found = [[item(key), entries] for key, entries in zip(self._keys, replies, strict=True) if entries]
        return ByProtocol(found, {key: entries for key, entries in found}) if found else NULL_ARRAY  # noqa: C416

    async def block(self, session: Session, until_s: float) -> Reply:
        """Read as soon as there is an entry. Every reader gets it, so they form no line."""
        while not session.peer.ended.done():
            if (outcome := await session.database.execute(self.plan())) is NULL_ARRAY:
                self._positions = [self._ends.get(at, position) for at, position in enumerate(self._positions)]
            elif not is_transient(outcome) or b"$" in self._positions:  # a later read would skip the entries until then
                return outcome
            if now_s() >= until_s:
                return outcome
            waiting = asyncio.create_task(self._wait(session) if outcome is NULL_ARRAY else asyncio.sleep(RETRY_S))
            try:
                await sleep(session, waiting, until_s)
                if waiting.done():
                    waiting.result()
            finally:
                waiting.cancel()
        return abandon(session)

    async def _wait(self, session: Session) -> None:
        client = session.database.client
        with suppress(TimedOut, Unavailable):
            await client.wait_any([(client.stream(key), self._after(at)) for at, key in enumerate(self._keys)])


@command("xread", "blocking", keys=NO_KEYS)
def xread(session: Session, first: bytes, second: bytes, third: bytes, *more: bytes) -> Plan:
    words, at, wait_s, count = (first, second, third, *more), 0, None, None
    while (word := b"".join(words[at : at + 1]).lower()) != b"streams" or at + 1 == len(words):
        if word == b"noack" or (word == b"group" and at + 2 < len(words)):
            option = word.decode().upper()
            raise CommandError(f"ERR The {option} option is only supported by XREADGROUP. You called XREAD instead.")
        if word not in (b"block", b"count") or at + 1 == len(words):
            raise CommandError(SYNTAX)
        if word == b"block":
            wait_s = checked_wait_s(integer(words[at + 1], "ERR timeout is not an integer or out of range"))
        else:
            count = max(0, integer(words[at + 1])) or None
        at += 2
    number, is_odd = divmod(len(rest := words[at + 1 :]), 2)
    if is_odd:
        raise CommandError("ERR Unbalanced XREAD list of streams: for each stream key an ID or '$' must be specified.")
    read = _Read(keys := all_stored(rest[:number]), rest[number:], count)
    if wait_s is None:
        return read.plan()
    check_keys(keys)
    until_s = deadline_after(wait_s)
    return Action(lambda: read.block(session, until_s()), read.plan())
