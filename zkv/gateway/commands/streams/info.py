"""XINFO, which describes a stream, its groups and their consumers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from zkv import AsyncClient, AsyncTransaction
from zkv.client.internal.plans import Procedure
from zkv.core.protocol.groups import GroupCounts, StreamInfo
from zkv.core.protocol.streams import MAX_ID, ZERO_ID, StreamPage
from zkv.gateway.commands.streams.errors import bad_subcommand, no_group
from zkv.gateway.commands.streams.ids import shown_id
from zkv.gateway.commands.streams.pending import all_consumers, pending_rows
from zkv.gateway.commands.streams.verbs import (
    NO_KEY,
    UNLIMITED,
    Verbs,
    checked_name,
    if_stream_exists,
    one_verb,
    paged,
    refusal_after,
    run_verbs,
)
from zkv.gateway.execution.plans import KeyCommand, KeyCommands, Plan, TransactionCommand
from zkv.gateway.formats.data import Name, integer, stored
from zkv.gateway.resp.replies import CommandError, Reply, Status
from zkv.gateway.session import Session
from zkv.gateway.table import NO_KEYS, SUBCOMMAND_KEY, command

_FULL_COUNT: Final = 10
"""The default COUNT of XINFO STREAM FULL."""
_HELP: Final = """\
XINFO <subcommand> [<arg> [value] [opt] ...]. Subcommands are:
CONSUMERS <key> <group>
    List the consumers of a group.
GROUPS <key>
    List the groups of a stream.
STREAM <key> [FULL [COUNT <count>]]
    Describe a stream. FULL adds its entries, groups, consumers and pending entries.
HELP
    Show this text."""


def _all_groups(verbs: Verbs) -> Procedure[list[GroupCounts] | None]:
    """Return the counts of all groups, or None if the stream is missing."""
    groups: list[GroupCounts] = []
    while True:
        start = groups[-1].name + b"\0" if groups else b""
        result = yield from verbs.call("group.page", start)
        if not result:
            return None
        rows, has_more = result
        groups += map(GroupCounts._make, rows)
        if not has_more:
            return groups


def _progress(group: GroupCounts) -> dict[bytes, Reply]:
    entries_read = None if group.entries_read < 0 else group.entries_read
    return {b"last-delivered-id": shown_id(group.position), b"entries-read": entries_read, b"lag": group.lag}


@command("xinfo|groups", keys=SUBCOMMAND_KEY)
def xinfo_groups(session: Session, key: bytes) -> Plan:
    def describe(verbs: Verbs) -> Procedure[Reply]:
        groups = yield from _all_groups(verbs)
        if groups is None:
            return None
        return [
            {b"name": group.name, b"consumers": group.consumers, b"pending": group.pending, **_progress(group)}
            for group in groups
        ]

    return paged(stored(key), describe, CommandError(NO_KEY), writes=False)


@command("xinfo|consumers", keys=SUBCOMMAND_KEY)
def xinfo_consumers(session: Session, key: bytes, group: bytes) -> Plan:
    def describe(verbs: Verbs) -> Procedure[Reply]:
        page = yield from all_consumers(verbs, group)
        if page is None:
            return None
        return [{b"name": name, b"pending": pending, b"idle": idle_ms} for name, pending, idle_ms, _ in page.consumers]

    call = paged(stored(key), describe, no_group(key, checked_name(group)), writes=False)
    return if_stream_exists(call, CommandError(NO_KEY))


# --- a whole stream ---------------------------------------------------------------------------------------------------


def _totals(info: StreamInfo, entries: Sequence[Reply]) -> dict[bytes, Reply]:
    """Return the fields that both forms of XINFO STREAM begin with, given the first entries."""
    return {
        b"length": info.length,
        b"radix-tree-keys": 0,  # zkv stores a stream in no such tree
        b"radix-tree-nodes": 0,
        b"last-generated-id": shown_id(info.last),
        b"max-deleted-entry-id": shown_id(info.max_deleted),
        b"entries-added": min(info.added, UNLIMITED),
        b"recorded-first-entry-id": entries[0][0] if entries else shown_id(ZERO_ID),
    }


def _outermost(key: Name, *, is_last: bool) -> KeyCommand:
    """Return the call that lists the first or the last entry."""

    def read(verbs: Verbs) -> Procedure[Reply]:
        page = StreamPage(*(yield from verbs.call("stream.read", ZERO_ID, None, 1, is_last)))
        return verbs.entries(page.ids, page.values)

    return paged(key, read, writes=False)


def _brief(replies: list[Reply]) -> Reply:
    result, first, last = replies
    if result is None or type(result) is CommandError:
        return result or CommandError(NO_KEY)
    info = StreamInfo(*result)
    ends = {b"first-entry": first[0] if first else None, b"last-entry": last[0] if last else None}
    return {**_totals(info, first), b"groups": info.groups, **ends}


def _full(verbs: Verbs, count: int) -> Procedure[Reply]:
    """Return the reply of XINFO STREAM FULL, with up to `count` items in each list of entries."""
    result = yield from verbs.call("stream.info")
    if result is None:
        return CommandError(NO_KEY)
    entries = list[Reply]()
    after = ZERO_ID
    has_more = True
    now_ms = 0
    while has_more and len(entries) < count:
        page = StreamPage(*(yield from verbs.call("stream.read", after, None, count - len(entries), False)))
        entries += verbs.entries(page.ids, page.values)
        if page.ids:
            after = page.ids[-1]
        has_more = page.has_more
        now_ms = page.now_ms
    groups = []
    for group in (yield from _all_groups(verbs)) or ():
        groups.append((yield from _full_group(verbs, group, count, now_ms)))  # noqa: PERF401
    return {**_totals(StreamInfo(*result), entries), b"entries": entries, b"groups": groups}


def _full_group(verbs: Verbs, group: GroupCounts, count: int, now_ms: int) -> Procedure[Reply]:
    def pending(consumer: bytes | None, number: int) -> Procedure[list[Any]]:
        if not number:
            return []
        rows = yield from pending_rows(verbs, group.name, consumer, (ZERO_ID, MAX_ID), count)
        if consumer is None:  # only the list of the whole group names the holders
            return [[entry_id, holder, now_ms - idle_ms, tries] for entry_id, holder, idle_ms, tries in rows or ()]
        return [[entry_id, now_ms - idle_ms, tries] for entry_id, _, idle_ms, tries in rows or ()]

    page = yield from all_consumers(verbs, group.name)
    consumers = []
    for name, number, idle_ms, _ in page.consumers if page else ():
        held = yield from pending(name, number)
        consumers.append({b"name": name, b"seen-time": now_ms - idle_ms, b"pel-count": number, b"pending": held})
    rows = yield from pending(None, group.pending)
    return {
        b"name": group.name,
        **_progress(group),
        b"pel-count": group.pending,
        b"pending": rows,
        b"consumers": consumers,
    }


def _full_count(options: Sequence[bytes]) -> int:
    words = [word.lower() for word in options[:2]]
    if (words, len(options)) not in (([b"full"], 1), ([b"full", b"count"], 3)):
        raise bad_subcommand("XINFO", "STREAM")
    count = integer(options[2]) if options[2:] else _FULL_COUNT
    if count < 0:
        return _FULL_COUNT
    return count or UNLIMITED


@command("xinfo|stream", keys=SUBCOMMAND_KEY)
def xinfo_stream(session: Session, key: bytes, *options: bytes) -> Plan:
    name = stored(key)
    if not options:
        ends = _outermost(name, is_last=False), _outermost(name, is_last=True)
        return KeyCommands([one_verb(name, ("stream.info",)), *ends], _brief)
    try:
        count = _full_count(options)
    except CommandError as error:
        return refusal_after(name, ("stream.info",), error, if_missing=CommandError(NO_KEY))

    async def describe(kv: AsyncClient | AsyncTransaction) -> Reply:
        return await run_verbs(kv, name, lambda verbs: _full(verbs, count))

    # It makes a call for each consumer. A transaction would hold them all up, and could still run out of time.
    return TransactionCommand([name], describe, lambda database: describe(database.client))


@command("xinfo|help", keys=NO_KEYS)
def xinfo_help(session: Session) -> Plan:
    return list(map(Status, _HELP.splitlines()))
