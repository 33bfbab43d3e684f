"""XREADGROUP, which delivers new entries to one consumer of a group, or its pending entries again.

An entry is pending from the write that delivers it. Nothing is undone if the reply is lost, exactly as in Redis.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Any, Final

from zkv import AsyncClient, AsyncTransaction
from zkv.client.internal.keys import checked_key
from zkv.client.internal.plans import Procedure
from zkv.client.internal.waits import Item, wait_in_task
from zkv.core.protocol.groups import GroupCounts
from zkv.core.protocol.streams import MAX_ID
from zkv.errors import WrongType, ZkvError
from zkv.gateway import limits
from zkv.gateway.commands.blocking.lines import Source, Waiter
from zkv.gateway.commands.blocking.waits import deadline_after, is_transient, serve_in_turn
from zkv.gateway.commands.streams.errors import no_key_or_group
from zkv.gateway.commands.streams.ids import packed_id
from zkv.gateway.commands.streams.reading import ReadArguments, by_stream, read_arguments
from zkv.gateway.commands.streams.verbs import (
    UNLIMITED,
    Verbs,
    checked_consumer,
    checked_name,
    one_verb,
    paged,
    run_verbs,
)
from zkv.gateway.execution.budget import ReplyBudget
from zkv.gateway.execution.database import Database, execute_inside
from zkv.gateway.execution.plans import Action, KeyCommand, Plan, TransactionCommand
from zkv.gateway.failures import is_wrong_type, partly_executed
from zkv.gateway.formats.data import Name, all_stored
from zkv.gateway.resp.replies import NULL_ARRAY, CommandError, Reply
from zkv.gateway.session import Session
from zkv.gateway.table import NO_KEYS, command

_NEW: Final = MAX_ID
"""Stands for the id ">". As in Redis, the highest id means the same."""
_DOLLAR: Final = (
    "ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by "
    "specifying a proper ID, or use the > ID to get new messages. The $ ID would just return an empty result set."
)


@dataclass(frozen=True)
class _NewEntries:
    """The `Source` of the consumers that are blocked on one group."""

    client: AsyncClient
    key: Name
    group: bytes

    async def lag(self) -> float:
        """Return the number of new entries. It is infinite without the group, because all waiters must learn that."""
        try:
            counts = await run_verbs(self.client, self.key, lambda verbs: verbs.call("group.counts", self.group))
        except WrongType:
            return inf
        return inf if counts is None else GroupCounts(*counts).lag

    async def count(self, *, counts_all: bool) -> float:
        """Do what `Source.count` describes."""
        if counts_all:
            lag = await self.lag()
            if lag:
                return lag
        return any(await wait_in_task(self.client, [Item(checked_key(self.key), self.group, only_new=True)]))


class _GroupRead:
    """An XREADGROUP."""

    def __init__(self, arguments: ReadArguments) -> None:
        self._arguments = arguments
        self._keys = all_stored(arguments.keys)
        self._group = checked_name(arguments.names[0])
        self._consumer = checked_consumer(arguments.names[1])
        self._count = arguments.count or UNLIMITED

    def plan(self) -> KeyCommand | TransactionCommand:
        """Return the plan that reads all streams without waiting."""
        if len(self._keys) == 1:
            return self._call(0)
        return TransactionCommand(self._keys, self._read_all, self._read_in_steps)

    def _missing(self, at: int) -> CommandError:
        return no_key_or_group(self._arguments.keys[at], self._group, " in XREADGROUP with GROUP option")

    def _after(self, at: int) -> bytes:
        position = self._arguments.positions[at]
        if position == b"$":
            raise CommandError(_DOLLAR)
        return _NEW if position == b">" else packed_id(position)

    def _check(self, at: int) -> KeyCommand:
        """Return the call whose reply is the error that a stream or its id causes, or else whether it has a result."""

        def convert(counts: Sequence[Any] | None) -> Reply:
            if counts is None:
                return self._missing(at)
            return self._after(at) != _NEW or GroupCounts(*counts).lag > 0

        return one_verb(self._keys[at], ("group.counts", self._group), convert)

    async def _check_all(self, database: Database) -> list[Reply]:
        return await database.execute_by_key([self._check(at) for at in range(len(self._keys))])

    def _call(self, at: int) -> KeyCommand:
        """Return the call that reads one stream. Its reply is that of a command with only this stream."""
        try:
            after = self._after(at)
        except CommandError:
            return self._check(at)
        deliver = partial(self._deliver, self._arguments.keys[at], after)
        return paged(self._keys[at], deliver, self._missing(at), is_direct=self._count == 1)

    def _deliver(self, key: bytes, after: bytes, verbs: Verbs) -> Procedure[Reply]:
        if after == _NEW:
            entries = yield from self._read_new(verbs)
        else:
            entries = yield from self._read_history(verbs, after)
        if entries is None:  # the group is missing
            return None
        if after == _NEW and not entries:  # only a read of the history lists a stream without entries
            return by_stream([])
        return by_stream([(key, entries)])

    def _read_new(self, verbs: Verbs) -> Procedure[list[Reply] | None]:
        """Return new entries, or None if the group is missing. Those that a reply cannot hold stay for the next."""
        entries = list[Reply]()
        has_more = True
        while has_more and verbs.budget.spent < limits.POPPED_BYTES:
            call = self._group, self._consumer, self._count - len(entries), self._arguments.needs_no_ack
            try:
                result = yield from verbs.call("consumer.read", *call, is_separate=True)
            except ZkvError as error:
                has_delivered = bool(entries) and verbs.takes_steps
                if error.outcome_unknown or not has_delivered:
                    raise
                break  # an error would hide the entries of the earlier steps
            if result is None:
                return entries or None
            ids, values, has_more = result
            entries += verbs.entries(ids, values)
        return entries

    def _read_history(self, verbs: Verbs, after: bytes) -> Procedure[list[Reply] | None]:
        entries = list[Reply]()
        names = (self._group, self._consumer)
        while result := (yield from verbs.call("consumer.history", *names, after, self._count - len(entries))):
            ids, values, has_more = result
            entries += verbs.entries(ids, values)
            if not has_more:
                return entries
            after = ids[-1]
        return None

    async def _read_all(self, tx: AsyncTransaction) -> Reply:
        for at in range(len(self._keys)):
            checked = await execute_inside(self._check(at), tx)
            if type(checked) is CommandError:
                return checked
        return _joined([await execute_inside(self._call(at), tx) for at in range(len(self._keys))])

    async def _read_in_steps(self, database: Database) -> Reply:
        """Check all streams, and then read those with a result one after the other.

        A transaction would lock the streams for each poll of each consumer.
        After a failure or many bytes, the new entries of the further streams are left for the next command.
        """
        checked = await self._check_all(database)
        replies = list[Reply]()
        budget = ReplyBudget()
        errors = _errors(checked)
        if errors:
            return errors[0]
        places = [at for at, has_result in enumerate(checked) if has_result]
        for at in places:
            if self._after(at) == _NEW and budget.spent >= limits.POPPED_BYTES // 2:
                continue
            reply = budget.charge(await database.execute(self._call(at)), has_written=True)
            if type(reply) is CommandError:
                if str(reply).startswith("UNKNOWN") or _joined(replies) is NULL_ARRAY:
                    return reply
                if any(self._after(later) != _NEW for later in places if later >= at):
                    return partly_executed("the command has read only its first streams", reply)
                break
            replies.append(reply)
        return _joined(replies)

    # --- blocking -----------------------------------------------------------------------------------------------------

    @property
    def may_block(self) -> bool:
        """Whether it asks only for new entries. Any other id gets a reply at once."""
        try:
            return all(self._after(at) == _NEW for at in range(len(self._keys)))
        except CommandError:
            return False

    async def block(self, session: Session, until_s: float) -> Reply:
        """Read as soon as it is this consumer's turn. The consumers of a group form a line on each stream."""
        database = session.database
        is_blocked = False
        sources: list[Source] = [_NewEntries(database.client, key, self._group) for key in self._keys]
        waiter = Waiter(sources, self._count)

        async def attempt() -> Reply:
            nonlocal is_blocked
            at = None if waiter.woken_by is None else sources.index(waiter.woken_by)
            reply = await database.execute(self.plan() if at is None else self._call(at))
            if is_blocked and (is_wrong_type(reply) or _is_missing(reply)):
                return await self._unblocked(database, self._keys if at is None else [self._keys[at]])
            if reply is NULL_ARRAY:
                is_blocked = True
            return reply

        async def must_fail() -> bool:
            nonlocal is_blocked
            errors = _errors(await self._check_all(database))
            is_blocked = not errors
            return not all(map(is_transient, errors))

        return await serve_in_turn(session, waiter, attempt, must_fail, until_s)

    async def _unblocked(self, database: Database, keys: Sequence[Name]) -> Reply:
        """Return the error for a blocked consumer that has lost its group on one of `keys`."""
        infos = await database.execute_by_key([one_verb(key, ("stream.info",)) for key in keys])
        if any(info is None or is_wrong_type(info) for info in infos):
            return CommandError("UNBLOCKED the stream key no longer exists")
        return CommandError("NOGROUP the consumer group this client was blocked on no longer exists")


def _errors(replies: Sequence[Reply]) -> list[CommandError]:
    return [reply for reply in replies if type(reply) is CommandError]


def _is_missing(reply: Reply) -> bool:
    return type(reply) is CommandError and str(reply).startswith("NOGROUP")


def _joined(replies: Sequence[Any]) -> Reply:
    """Return the reply for several streams, given that for each."""
    return by_stream([pair for reply in replies if reply is not NULL_ARRAY for pair in reply.resp3.items()])


@command("xreadgroup", "write", "blocking", keys=NO_KEYS)
def xreadgroup(
    session: Session, first: bytes, second: bytes, third: bytes, fourth: bytes, fifth: bytes, sixth: bytes, *more: bytes
) -> Plan:
    arguments = read_arguments((first, second, third, fourth, fifth, sixth, *more), has_group=True)
    if not arguments.names:
        raise CommandError("ERR Missing GROUP option for XREADGROUP")
    read = _GroupRead(arguments)
    if arguments.wait_s is None or not read.may_block:
        return read.plan()
    until_s = deadline_after(arguments.wait_s)
    return Action(lambda: read.block(session, until_s()), read.plan())
