"""The commands on the pending entries of a group: those that have been delivered, and are not yet acknowledged."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from zkv.client.internal.plans import Procedure
from zkv.core.protocol.groups import CLAIMS_AT_ONCE, ConsumerPage
from zkv.core.protocol.streams import ZERO_ID
from zkv.gateway import limits
from zkv.gateway.commands.streams.errors import no_key_or_group
from zkv.gateway.commands.streams.ids import interval_bound, packed, packed_id, shown_id
from zkv.gateway.commands.streams.verbs import Verbs, checked_consumer, checked_name, paged, refusal_after
from zkv.gateway.execution.plans import Plan
from zkv.gateway.failures import SYNTAX, quoted
from zkv.gateway.formats.data import INT_MAX, integer, stored
from zkv.gateway.resp.replies import NULL_ARRAY, CommandError, Reply
from zkv.gateway.session import Session
from zkv.gateway.table import command

_SWEPT_ENTRIES: Final = 100
"""The default COUNT of XAUTOCLAIM."""
_ATTEMPTS_EACH: Final = 10
"""XAUTOCLAIM examines this many pending entries for each that it may claim."""
_MAX_SWEPT: Final = INT_MAX // 16


@command("xack", "write")
def xack(session: Session, key: bytes, group: bytes, first: bytes, *more: bytes) -> Plan:
    checked_name(group)
    try:
        ids = sorted(map(packed_id, (first, *more)))
    except CommandError as error:
        return refusal_after(stored(key), ("group.counts", group), error, if_missing=0)

    def acknowledge(verbs: Verbs) -> Procedure[int]:
        total = 0
        for part in verbs.parts(ids):
            total += (yield from verbs.call("consumer.ack", group, part)) or 0
        return total

    return paged(stored(key), acknowledge, is_direct=len(ids) <= CLAIMS_AT_ONCE)


# --- listing ----------------------------------------------------------------------------------------------------------


def all_consumers(verbs: Verbs, group: bytes) -> Procedure[ConsumerPage | None]:
    """Return one page with all consumers of a group, or None if the group is missing."""
    rows: list[Sequence[Any]] = []
    while True:
        start = rows[-1][0] + b"\0" if rows else b""  # just above the name of the last consumer
        result = yield from verbs.call("consumer.page", group, start)
        if not result:
            return None
        page = ConsumerPage(*result)
        rows += page.consumers
        if not page.has_more:
            return page._replace(consumers=rows)


def pending_rows(
    verbs: Verbs, group: bytes, consumer: bytes | None, bounds: tuple[bytes, bytes], count: int, min_idle_ms: int = 0
) -> Procedure[list[Reply] | None]:
    """Return [id, consumer, idle time, deliveries] for the first pending entries, or None if the group is missing."""
    rows = list[Reply]()
    low, last = bounds
    while result := (yield from verbs.call("consumer.pending", group, consumer, low, last, count, min_idle_ms)):
        page, low = result
        rows += verbs.counted([[shown_id(entry_id), *rest] for entry_id, *rest in page])
        count -= len(page)
        if low is None:
            return rows
    return None


def _summary(verbs: Verbs, group: bytes) -> Procedure[Reply]:
    page = yield from all_consumers(verbs, group)
    if page is None:
        return None
    if page.lowest is None or page.highest is None:
        return [0, None, None, NULL_ARRAY]
    holders = [[name, b"%d" % pending] for name, pending, *_ in page.consumers if pending]
    return [page.pending, shown_id(page.lowest), shown_id(page.highest), holders]


@command("xpending")
def xpending(session: Session, key: bytes, group: bytes, *words: bytes) -> Plan:
    missing = no_key_or_group(key, checked_name(group))
    min_idle_ms = 0
    if not words:
        return paged(stored(key), lambda verbs: _summary(verbs, group), missing, writes=False)
    if not 3 <= len(words) <= 6:
        raise CommandError(SYNTAX)
    if words[0].lower() == b"idle":
        min_idle_ms = max(0, integer(words[1]))
        words = words[2:]
        if len(words) < 3:
            raise CommandError(SYNTAX)
    count = max(0, integer(words[2]))
    bounds = packed(interval_bound(words[0], is_start=True)), packed(interval_bound(words[1], is_start=False))
    consumer = checked_name(words[3]) if len(words) > 3 else None
    arguments = group, consumer, bounds, count, min_idle_ms
    return paged(stored(key), lambda verbs: pending_rows(verbs, *arguments), missing, writes=False)


# --- claiming ---------------------------------------------------------------------------------------------------------


class _ClaimOptions(NamedTuple):
    """The options of XCLAIM, in the order in which `consumer.claim` takes them."""

    idle_ms: int | None = None
    time_ms: int | None = None
    tries: int | None = None
    position: bytes | None = None
    is_forced: bool = False
    wants_ids: bool = False


def _claim_arguments(words: Sequence[bytes]) -> tuple[list[bytes], _ClaimOptions]:
    """Return the ids of XCLAIM, and the options that follow them."""
    ids = list[bytes]()
    options = _ClaimOptions()
    with suppress(CommandError):
        for word in words:
            ids.append(packed_id(word))
    rest = iter(words[len(ids) :])
    for word in rest:
        option = word.upper()
        if option == b"FORCE":
            options = options._replace(is_forced=True)
        elif option == b"JUSTID":
            options = options._replace(wants_ids=True)
        else:
            options = _with_valued_option(options, word, next(rest, None))
    return ids, options


def _with_valued_option(options: _ClaimOptions, word: bytes, value: bytes | None) -> _ClaimOptions:
    """Add an option of XCLAIM that takes a value. `value` is None at the end of the request."""
    option = word.upper()
    if option not in (b"IDLE", b"TIME", b"RETRYCOUNT", b"LASTID") or value is None:
        raise CommandError(f"ERR Unrecognized XCLAIM option '{quoted(word)}'")
    if option == b"LASTID":
        return options._replace(position=packed_id(value))
    number = integer(value, f"ERR Invalid {option.decode()} option argument for XCLAIM")
    if option == b"RETRYCOUNT":
        return options._replace(tries=number if number >= 0 else None)
    return options._replace(idle_ms=number, time_ms=number if option == b"TIME" else None)


def _claimed(verbs: Verbs, ids: Sequence[bytes], values: Sequence[Any], *, wants_ids: bool) -> list[Reply]:
    return verbs.counted(list(map(shown_id, ids))) if wants_ids else verbs.entries(ids, values)


@command("xclaim", "write")
def xclaim(
    session: Session, key: bytes, group: bytes, consumer: bytes, idle: bytes, first: bytes, *more: bytes
) -> Plan:
    names = (checked_name(group), checked_consumer(consumer))
    missing = no_key_or_group(key, group)
    try:
        min_idle_ms = max(0, integer(idle, "ERR Invalid min-idle-time argument for XCLAIM"))
        ids, options = _claim_arguments((first, *more))
    except CommandError as error:
        return refusal_after(stored(key), ("group.counts", group), error, if_missing=missing)

    def claim(verbs: Verbs) -> Procedure[Reply]:
        reply: list[Reply] = []
        for part in verbs.parts(ids):
            while result := (yield from verbs.call("consumer.claim", *names, part, min_idle_ms, list(options))):
                claimed, values, examined = result
                reply += _claimed(verbs, claimed, values, wants_ids=options.wants_ids)
                part = part[examined:]
                if not part:
                    break
            else:
                return None
        return reply

    return paged(stored(key), claim, missing, is_direct=len(ids) <= 1)


def _sweep_options(words: Sequence[bytes]) -> tuple[int, bool]:
    """Return the COUNT of XAUTOCLAIM, and whether JUSTID is given."""
    count = _SWEPT_ENTRIES
    wants_ids = False
    rest = iter(words)
    for word in map(bytes.lower, rest):
        if word == b"justid":
            wants_ids = True
            continue
        value = next(rest, None)
        if word != b"count" or value is None:
            raise CommandError(SYNTAX)
        count = integer(value, "ERR COUNT must be > 0")
        if not 0 < count <= _MAX_SWEPT:
            raise CommandError("ERR COUNT must be > 0")
    return count, wants_ids


@command("xautoclaim", "write")
def xautoclaim(
    session: Session, key: bytes, group: bytes, consumer: bytes, idle: bytes, start: bytes, *options: bytes
) -> Plan:
    min_idle_ms = max(0, integer(idle, "ERR Invalid min-idle-time argument for XAUTOCLAIM"))
    first = packed(interval_bound(start, is_start=True))
    count, wants_ids = _sweep_options(options)
    names = checked_name(group), checked_consumer(consumer)

    def sweep(verbs: Verbs) -> Procedure[Reply]:
        claimed = list[Reply]()
        dropped = list[Reply]()
        cursor = first
        most = count
        attempts = count * _ATTEMPTS_EACH
        while result := (
            yield from verbs.call("consumer.sweep", *names, cursor, most, attempts, min_idle_ms, wants_ids)
        ):
            ids, values, gone, cursor, examined = result
            claimed += _claimed(verbs, ids, values, wants_ids=wants_ids)
            dropped += _claimed(verbs, gone, (), wants_ids=True)
            most -= len(ids) + len(gone)
            attempts -= examined
            is_complete = cursor == ZERO_ID or not most or not attempts
            if is_complete or verbs.budget.spent >= limits.POPPED_BYTES:
                return [shown_id(cursor), claimed, dropped]
        return None

    return paged(stored(key), sweep, no_key_or_group(key, group))
