"""XREAD, and the arguments and the reply that it shares with XREADGROUP."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from zkv import AsyncClient
from zkv.core.protocol.streams import StreamPage
from zkv.errors import TimedOut, Unavailable, WrongType
from zkv.gateway.commands.blocking.lines import RETRY_S
from zkv.gateway.commands.blocking.waits import abandon, check_keys, checked_wait_s, deadline_after, is_transient, sleep
from zkv.gateway.commands.streams.entries import shown_entries
from zkv.gateway.commands.streams.ids import id_text, parsed_id
from zkv.gateway.commands.streams.verbs import Verbs, own_last, run_verbs
from zkv.gateway.execution.dollars import Place
from zkv.gateway.execution.plans import Action, KeyCommand, KeyCommands, Plan
from zkv.gateway.failures import SYNTAX, is_wrong_type
from zkv.gateway.formats.data import Name, all_stored, integer
from zkv.gateway.resp.replies import NULL_ARRAY, ByProtocol, CommandError, Reply
from zkv.gateway.session import Session
from zkv.gateway.table import NO_KEYS, command
from zkv.runtime.clock import now_s


@dataclass
class ReadArguments:
    """The arguments of XREAD or XREADGROUP."""

    keys: Sequence[bytes] = ()
    positions: Sequence[bytes] = ()
    count: int | None = None
    wait_s: float | None = None
    names: Sequence[bytes] = ()
    """The group and the consumer."""
    needs_no_ack: bool = False


def read_arguments(words: Sequence[bytes], *, has_group: bool) -> ReadArguments:
    """Parse the arguments of XREAD or XREADGROUP."""
    at = 0
    arguments = ReadArguments()
    while True:
        word = words[at].lower() if at < len(words) else b""
        if word == b"streams" and at + 1 < len(words):
            break
        has_names = word == b"group" and at + 2 < len(words)
        if word == b"noack" or has_names:
            if not has_group:
                raise CommandError(
                    f"ERR The {word.decode().upper()} option is only supported by XREADGROUP. You called XREAD instead."
                )
            if word == b"noack":
                at += 1
                arguments.needs_no_ack = True
            else:
                arguments.names = words[at + 1 : at + 3]
                at += 3
        elif word not in (b"block", b"count") or at + 1 == len(words):
            raise CommandError(SYNTAX)
        elif word == b"block":
            timeout_ms = integer(words[at + 1], "ERR timeout is not an integer or out of range")
            at += 2
            arguments.wait_s = checked_wait_s(timeout_ms)
        else:
            count = integer(words[at + 1])
            arguments.count = count if count > 0 else None
            at += 2
    rest = words[at + 1 :]
    number, is_odd = divmod(len(rest), 2)
    if is_odd:
        raise CommandError("ERR Unbalanced XREAD list of streams: for each stream key an ID or '$' must be specified.")
    arguments.keys = rest[:number]
    arguments.positions = rest[number:]
    if arguments.wait_s is not None:
        check_keys(arguments.keys)
    return arguments


def by_stream(found: Sequence[tuple[bytes, Reply]]) -> Reply:
    """Return the reply for the keys that have a result, each with its entries."""
    return ByProtocol(list(map(list, found)), dict(found)) if found else NULL_ARRAY


class _Read:
    """An XREAD. Its first successful read replaces each "$" with an id."""

    def __init__(self, arguments: ReadArguments) -> None:
        self._arguments = arguments
        self._keys = all_stored(arguments.keys)
        self._positions = list(arguments.positions)
        self._ends: dict[int, int] = {}
        """The last id of each stream whose position is "$"."""
        self._is_blocked = False
        """Whether a read has found nothing. From then on, a key of another type only has no entries, as in Redis."""

    def plan(self) -> KeyCommand | KeyCommands:
        calls = [self._call(at, key) for at, key in enumerate(self._keys)]
        if len(calls) > 1:
            return KeyCommands(calls, self._combine)
        (call,) = calls
        convert = call.convert
        call.convert = lambda result: self._combine([convert(result)])
        return call

    def _call(self, at: int, key: Name) -> KeyCommand:
        def note_end(end: StreamPage) -> Reply:
            self._ends[at] = int.from_bytes(own_last(end))
            return []

        if self._positions[at] == b"$":
            return KeyCommand(key, lambda kv: run_verbs(kv, key, Verbs.end), note_end, is_direct=True, writes=False)
        try:
            after = self._after(at)
        except CommandError as error:  # Redis checks the type first
            refusal = error
            return KeyCommand(key, lambda kv: kv.stream(key).length(), lambda _: refusal, writes=False)
        return KeyCommand(
            key, lambda kv: kv.stream(key).read(after, self._arguments.count), shown_entries, writes=False
        )

    def _after(self, at: int) -> str:
        if self._positions[at] == b">":
            raise CommandError(
                "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option."
            )
        return id_text(parsed_id(self._positions[at]))

    def _is_ignored(self, reply: Reply) -> bool:
        return self._is_blocked and is_wrong_type(reply)

    def _combine(self, replies: list[Reply]) -> Reply:
        found = []
        for key, reply in zip(self._arguments.keys, replies, strict=True):
            if reply and not self._is_ignored(reply):
                if type(reply) is CommandError:
                    return reply
                found.append((key, reply))
        return by_stream(found)

    async def block(self, session: Session, until_s: float) -> Reply:
        """Read as soon as there is an entry. Every reader gets it, so they form no line."""
        positions = enumerate(self._arguments.positions)
        places = {at: (session.database_number, self._keys[at]) for at, position in positions if position == b"$"}
        is_due = True
        if b"$" in self._positions:
            outcome = await self._resolve(session, places)
            if outcome is not NULL_ARRAY:
                return outcome  # even a transient error, because a later read would skip the entries until then
            is_due = any(parsed_id(self._positions[at]) < end for at, end in self._ends.items())
        outcome = await self._follow(session, until_s, is_due=is_due)
        if outcome is NULL_ARRAY:
            for at, place in places.items():
                session.host.dollars.pause(place, session.id, session.commands, parsed_id(self._positions[at]))
        return outcome

    async def _resolve(self, session: Session, places: dict[int, Place]) -> Reply:
        """Make the first read. If it finds nothing, replace each "$" with an id."""
        registry = session.host.dollars
        dollars = {place: registry.begin(place, session.id, session.commands) for place in set(places.values())}
        try:
            outcome = await session.database.execute(self.plan())
        finally:
            for place, dollar in dollars.items():
                registry.end(place, session.id, dollar)
        if outcome is NULL_ARRAY:
            self._is_blocked = True
            for at, place in places.items():
                self._positions[at] = id_text(min(self._ends[at], dollars[place].at_most)).encode()
        return outcome

    async def _follow(self, session: Session, until_s: float, *, is_due: bool) -> Reply:
        """Wait and read in turn, but read first if that `is_due`. The reply at the timeout is that of a last read."""
        while not session.peer.ended.done():
            outcome: Reply = NULL_ARRAY
            if is_due:
                outcome = await session.database.execute(self.plan())
            if outcome is NULL_ARRAY or self._is_ignored(outcome):
                outcome = NULL_ARRAY
                self._is_blocked = True
                is_due = True
            elif not is_transient(outcome):
                return outcome
            if now_s() >= until_s:
                return outcome
            client = session.database.client
            if outcome is NULL_ARRAY:
                waiting = asyncio.create_task(self._wait(client))
            else:  # the read has failed because of an outage
                waiting = asyncio.create_task(asyncio.sleep(RETRY_S))
            try:
                await sleep(session, waiting, until_s)
                if waiting.done():
                    waiting.result()
            finally:
                waiting.cancel()
        return abandon(session)

    async def _wait(self, client: AsyncClient) -> None:
        streams = [(client.stream(key), self._after(at)) for at, key in enumerate(self._keys)]
        with suppress(TimedOut, Unavailable):
            try:
                await client.wait_any(streams)
            except WrongType:
                await _wait_for_each(client, streams)


async def _wait_for_each(client: AsyncClient, streams: Sequence[tuple[Any, str]]) -> None:
    """Wait until one of some streams has an entry after its id, although their keys may hold something else now."""

    async def wait(stream: Any, after: str) -> None:
        while True:
            try:
                await client.wait_any([(stream, after)])
            except WrongType:
                await client.wait_for_change(stream.name, timeout_s=1.0)  # it may have changed since the failure
            else:
                return

    tasks = [asyncio.create_task(wait(*stream)) for stream in streams]
    try:
        await next(asyncio.as_completed(tasks))
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


@command("xread", "blocking", keys=NO_KEYS)
def xread(session: Session, first: bytes, second: bytes, third: bytes, *more: bytes) -> Plan:
    arguments = read_arguments((first, second, third, *more), has_group=False)
    read = _Read(arguments)
    if arguments.wait_s is None:
        return read.plan()
    until_s = deadline_after(arguments.wait_s)
    return Action(lambda: read.block(session, until_s()), read.plan())
