"""The commands that add entries to a stream, remove them, or set its last id."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from zkv import AsyncClient, AsyncTransaction
from zkv.client.internal.plans import Procedure
from zkv.core.protocol.streams import ZERO_ID
from zkv.gateway import limits
from zkv.gateway.commands.splitting import after_first_step, splittable
from zkv.gateway.commands.streams.ids import LAST_ID, PART, id_text, packed_id, parsed_id
from zkv.gateway.commands.streams.verbs import NO_KEY, Verbs, one_verb, own_last, paged, refusal_after, run_verbs
from zkv.gateway.execution.database import Database
from zkv.gateway.execution.plans import KeyCommand, Plan, TransactionCommand
from zkv.gateway.failures import SYNTAX, wrong_arity
from zkv.gateway.formats.data import Name, integer, pairs, stored
from zkv.gateway.resp.replies import OK, CommandError, Reply
from zkv.gateway.session import Session
from zkv.gateway.table import command

_XSETID_ERRORS: Final = {
    "missing": NO_KEY,
    "below deleted": "ERR The ID specified in XSETID is smaller than current max_deleted_entry_id",
    "below entry": "ERR The ID specified in XSETID is smaller than the target stream top item",
    "too few added": "ERR The entries_added specified in XSETID is smaller than the target stream length",
}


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
            word = words[at].lower()
            more = words[at + 1 : at + 3]
            if word in (b"maxlen", b"minid") and more:
                at += 1 + self._parse_threshold(word, more)
            elif word == b"limit" and more:
                at += 2
                self.limit = integer(more[0])
                if self.limit < 0:
                    raise CommandError("ERR The LIMIT argument must be >= 0.")
            elif word == b"nomkstream" and adds:
                at += 1
                self.creates = False
            else:
                break
        return words[at:]

    def _parse_threshold(self, word: bytes, more: Sequence[bytes]) -> int:
        """Take the threshold that follows MAXLEN or MINID, and return its number of words."""
        if self.trims:
            raise CommandError(f"{SYNTAX}, MAXLEN and MINID options at the same time are not compatible")
        has_sign = len(more) > 1 and more[0] in (b"~", b"=")
        self.is_approximate = has_sign and more[0] == b"~"
        threshold = more[1] if has_sign else more[0]
        if word == b"minid":
            self.minid = id_text(parsed_id(threshold))
        else:
            maxlen = integer(threshold)
            if maxlen < 0:
                raise CommandError("ERR The MAXLEN argument must be >= 0.")
            self.maxlen = maxlen
        return 2 if has_sign else 1

    def check(self, *, adds: bool) -> None:
        if self.limit and not self.trims:
            raise CommandError(f"{SYNTAX}, LIMIT cannot be used without specifying a trimming strategy")
        if not adds and not self.trims:
            raise CommandError(f"{SYNTAX}, XTRIM must be called with a trimming strategy")
        if self.limit is not None and not self.is_approximate:
            raise CommandError(f"{SYNTAX}, LIMIT cannot be used without the special ~ option")

    async def trim(self, stream: Any) -> int:
        """Trim a stream, and return the number of entries removed. Outside a transaction, each page is a step."""
        most = self.most
        maxlen = self.maxlen
        before = self.minid
        if most:
            length = await stream.length()
            if length <= (maxlen or 0):
                return 0
            is_limited = length - most > (maxlen or 0)
            if is_limited and (before is None or len(await stream.read(limit=most, before=before)) == most):
                maxlen = length - most
                before = None
        return int(await stream.trim(maxlen, before=before))


def _new_ids(text: bytes) -> range | None:
    """Return the ids that XADD may give its entry, or None for any."""
    if text == b"*":
        return None
    if text.endswith(b"-*"):
        first = parsed_id(text[:-1] + b"0")
        return range(first, first + PART)
    first = parsed_id(text)
    return range(first, first + 1)


def _next_id(last: int, allowed: range | None) -> int:
    if last == LAST_ID:
        raise CommandError("ERR The stream has exhausted the last possible ID, unable to add more items")
    if allowed is None:
        return max(last + 1, time.time_ns() // 10**6 * PART)
    if last + 1 >= allowed.stop:
        raise CommandError("ERR The ID specified in XADD is equal or smaller than the target stream top item")
    return max(last + 1, allowed.start)


@command("xadd", "write")
def xadd(session: Session, key: bytes, first: bytes, second: bytes, third: bytes, *more: bytes) -> Plan:
    name = stored(key)
    options = _Options()
    rest = options.parse((first, second, third, *more), adds=True)
    allowed = _new_ids(rest[0]) if rest else None
    options.check(adds=True)
    fields = pairs(rest[1:], "xadd")
    if not fields:
        raise wrong_arity("xadd")
    if allowed is not None and allowed.stop == 1:
        raise CommandError("ERR The ID specified in XADD must be greater than 0-0")
    unique = dict(fields)
    value = unique if len(unique) == len(fields) else list(map(list, fields))
    dollars = session.host.dollars.at((session.database_number, name))

    def announce(entry_id: str) -> bytes:
        for dollar in dollars:
            dollar.note_entry(parsed_id(entry_id.encode()))
        return entry_id.encode()

    async def add(tx: AsyncTransaction) -> Reply:
        """Choose the id here, because a script or a reader of "$" needs it before the commit."""
        stream = tx.stream(name)
        end = await run_verbs(tx, name, Verbs.end)
        if not options.creates and await tx.kind(name) is None:
            return None
        last = int.from_bytes(end.last if allowed is None else own_last(end))
        chosen = id_text(_next_id(last, allowed))
        await stream.add(value, id=chosen)
        return announce(chosen)

    async def run(tx: AsyncTransaction) -> Reply:
        added = await add(tx)
        if added is not None and options.trims:
            await options.trim(tx.stream(name))
        return added

    async def in_steps(database: Database) -> Reply:
        added = await database.transact([name], add)
        if added is not None:
            with after_first_step():
                await options.trim(database.client.stream(name))
        return added

    # `add` itself trims only a page, which is enough for an approximate length.
    is_approximate_length = options.is_approximate and options.minid is None and options.limit is None
    is_simple = not options.trims or is_approximate_length
    fits_one_call = allowed is None and options.creates and is_simple
    # A reader that is within an XREAD must be told the id before the commit (see `dollars`).
    if fits_one_call and all(dollar.next_command for dollar in dollars):
        maxlen = options.maxlen
        return KeyCommand(name, lambda kv: kv.stream(name, maxlen).add(value), announce, is_direct=True, body=run)
    plan = TransactionCommand([name], run)
    if options.may_be_long:
        return splittable(plan, in_steps, partial(options.backlog, name))
    return plan


@command("xtrim", "write")
def xtrim(session: Session, key: bytes, first: bytes, second: bytes, *more: bytes) -> Plan:
    name = stored(key)
    options = _Options()
    if options.parse((first, second, *more), adds=False):
        raise CommandError(SYNTAX)
    options.check(adds=False)

    async def run(tx: AsyncTransaction) -> Reply:
        return await options.trim(tx.stream(name))

    async def in_steps(database: Database) -> Reply:
        return await options.trim(database.client.stream(name))

    backlog = partial(options.backlog, name) if options.may_be_long else None
    if options.limit:
        return splittable(TransactionCommand([name], run), in_steps, backlog)
    call = KeyCommand(name, lambda kv: kv.stream(name).trim(options.maxlen, before=options.minid), int, body=run)
    return splittable(call, in_steps, backlog)


@command("xdel", "write")
def xdel(session: Session, key: bytes, first: bytes, *more: bytes) -> Plan:
    name = stored(key)
    try:
        ids = sorted(set(map(packed_id, (first, *more))))
    except CommandError as error:
        return refusal_after(name, ("stream.info",), error, if_missing=0)

    def delete(verbs: Verbs) -> Procedure[int]:
        total = 0
        for part in verbs.parts(ids):
            has_more = True
            while has_more:
                count, has_more = yield from verbs.call("stream.delete", part)
                total += count
        return total

    return paged(name, delete, is_direct=len(ids) == 1)


@command("xsetid", "write")
def xsetid(session: Session, key: bytes, last: bytes, *options: bytes) -> Plan:
    last_id = packed_id(last)
    added = None
    max_deleted = ZERO_ID
    for at in range(0, len(options), 2):
        word = options[at].lower()
        if word not in (b"entriesadded", b"maxdeletedid") or at + 1 == len(options):
            raise CommandError(SYNTAX)
        if word == b"entriesadded":
            added = integer(options[at + 1])
            if added < 0:
                raise CommandError("ERR entries_added must be positive")
        else:
            max_deleted = packed_id(options[at + 1])
            if max_deleted > last_id:
                raise CommandError("ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id")

    def convert(obstacle: str) -> Reply:
        return CommandError(_XSETID_ERRORS[obstacle]) if obstacle else OK

    return one_verb(stored(key), ("stream.set_last", last_id, added, max_deleted), convert)
