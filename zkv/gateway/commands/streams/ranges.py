"""The commands that read the length of a stream, or the entries between two ids."""

from __future__ import annotations

from collections.abc import Sequence

from zkv import AsyncTransaction
from zkv.gateway.commands.streams.entries import shown_entries
from zkv.gateway.commands.streams.ids import LAST_ID, id_text, interval_bound
from zkv.gateway.execution.plans import KeyCommand, Plan, TransactionCommand
from zkv.gateway.failures import SYNTAX
from zkv.gateway.formats.data import Name, integer, stored
from zkv.gateway.resp.replies import NULL_ARRAY, CommandError, Reply
from zkv.gateway.session import Session
from zkv.gateway.table import command


@command("xlen")
def xlen(session: Session, key: bytes) -> Plan:
    name = stored(key)
    return KeyCommand(name, lambda kv: kv.stream(name).length(), int, is_direct=True, writes=False)


def _range(key: Name, start: bytes, end: bytes, options: Sequence[bytes], *, reverse: bool) -> Plan:
    first = interval_bound(start, is_start=True)
    last = interval_bound(end, is_start=False)
    count = None
    for at in range(0, len(options), 2):
        if options[at].lower() != b"count" or at + 1 == len(options):
            raise CommandError(SYNTAX)
        count = max(0, integer(options[at + 1]))

    async def read_nothing(tx: AsyncTransaction) -> Reply:
        await tx.stream(key).length()  # checks the type
        return NULL_ARRAY if await tx.kind(key) else []

    if count == 0:
        return TransactionCommand([key], read_nothing)
    after = id_text(max(0, first - 1))
    before = None if last == LAST_ID else id_text(last + 1)
    return KeyCommand(
        key, lambda kv: kv.stream(key).read(after, count, before=before, reverse=reverse), shown_entries, writes=False
    )


@command("xrange")
def xrange(session: Session, key: bytes, start: bytes, end: bytes, *options: bytes) -> Plan:
    return _range(stored(key), start, end, options, reverse=False)


@command("xrevrange")
def xrevrange(session: Session, key: bytes, end: bytes, start: bytes, *options: bytes) -> Plan:
    return _range(stored(key), start, end, options, reverse=True)
