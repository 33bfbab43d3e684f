"""XGROUP, which creates, moves and deletes the groups of a stream and their consumers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from zkv.client.internal.plans import Procedure
from zkv.core.protocol.streams import MAX_ID, ZERO_ID
from zkv.gateway.commands.streams.errors import bad_subcommand, no_group
from zkv.gateway.commands.streams.ids import packed_id
from zkv.gateway.commands.streams.verbs import (
    Verbs,
    checked_consumer,
    checked_name,
    if_stream_exists,
    one_verb,
    paged,
    refusal_after,
)
from zkv.gateway.execution.plans import KeyCommand, Plan
from zkv.gateway.formats.data import integer, stored
from zkv.gateway.resp.replies import OK, CommandError, Reply, Status
from zkv.gateway.session import Session
from zkv.gateway.table import NO_KEYS, SUBCOMMAND_KEY, command

_NO_STREAM: Final = (
    "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM option "
    "to create an empty stream automatically."
)
_SPECIAL_IDS: Final = {b"$": None, b"-": ZERO_ID, b"+": MAX_ID}
_HELP: Final = """\
XGROUP <subcommand> [<arg> [value] [opt] ...]. Subcommands are:
CREATE <key> <group> <id|$> [MKSTREAM] [ENTRIESREAD <count>]
    Create a group that gets the entries after <id>. MKSTREAM also creates a missing stream.
CREATECONSUMER <key> <group> <consumer>
    Add a consumer to a group.
DELCONSUMER <key> <group> <consumer>
    Delete a consumer, and drop its pending entries.
DESTROY <key> <group>
    Delete a group with its consumers and its pending entries.
SETID <key> <group> <id|$> [ENTRIESREAD <count>]
    Let a group continue after <id>.
HELP
    Show this text."""


def _options(subcommand: str, words: Sequence[bytes]) -> tuple[int, bool]:
    """Return the value of ENTRIESREAD, and whether MKSTREAM is given."""
    at = 0
    entries_read = -1
    makes_stream = False
    while at < len(words):
        if words[at].lower() == b"mkstream" and subcommand == "CREATE":
            at += 1
            makes_stream = True
        elif words[at].lower() == b"entriesread" and at + 1 < len(words):
            entries_read = integer(words[at + 1])
            at += 2
            if entries_read < -1:
                raise CommandError("ERR value for ENTRIESREAD must be positive or -1")
        else:
            raise bad_subcommand("XGROUP", subcommand)
    return entries_read, makes_stream


def _on_stream(call: KeyCommand) -> Plan:
    return if_stream_exists(call, CommandError(_NO_STREAM))


@command("xgroup|create", "write", keys=SUBCOMMAND_KEY)
def xgroup_create(session: Session, key: bytes, group: bytes, after: bytes, *options: bytes) -> Plan:
    entries_read, makes_stream = _options("CREATE", options)
    try:
        if len(options) > 3:
            raise bad_subcommand("XGROUP", "CREATE")
        position = None if after == b"$" else packed_id(after)
    except CommandError as error:
        if_missing = error if makes_stream else CommandError(_NO_STREAM)
        return refusal_after(stored(key), ("stream.info",), error, if_missing=if_missing)

    def convert(result: Sequence[Any] | None) -> Reply:
        if result is None:
            return CommandError(_NO_STREAM)
        return OK if result[0] else CommandError("BUSYGROUP Consumer Group name already exists")

    return one_verb(stored(key), ("group.create", checked_name(group), position, entries_read, makes_stream), convert)


@command("xgroup|setid", "write", keys=SUBCOMMAND_KEY)
def xgroup_setid(session: Session, key: bytes, group: bytes, after: bytes, *options: bytes) -> Plan:
    name = stored(key)
    missing = no_group(key, checked_name(group))
    entries_read, _ = _options("SETID", options)
    try:
        if len(options) > 2:
            raise bad_subcommand("XGROUP", "SETID")
        position = _SPECIAL_IDS[after] if after in _SPECIAL_IDS else packed_id(after)
    except CommandError as error:
        return _on_stream(refusal_after(name, ("group.counts", group), error, if_missing=missing))
    call = "group.seek", group, position, entries_read
    return _on_stream(one_verb(name, call, lambda has_moved: OK if has_moved else missing))


@command("xgroup|destroy", "write", keys=SUBCOMMAND_KEY)
def xgroup_destroy(session: Session, key: bytes, group: bytes) -> Plan:
    return _on_stream(one_verb(stored(key), ("group.delete", checked_name(group)), lambda existed: int(bool(existed))))


@command("xgroup|createconsumer", "write", keys=SUBCOMMAND_KEY)
def xgroup_createconsumer(session: Session, key: bytes, group: bytes, consumer: bytes) -> Plan:
    call = "consumer.create", checked_name(group), [checked_consumer(consumer)]
    return _on_stream(one_verb(stored(key), call, lambda count: no_group(key, group) if count is None else count))


@command("xgroup|delconsumer", "write", keys=SUBCOMMAND_KEY)
def xgroup_delconsumer(session: Session, key: bytes, group: bytes, consumer: bytes) -> Plan:
    names = checked_name(group), checked_consumer(consumer)

    def delete(verbs: Verbs) -> Procedure[int | None]:
        total = None
        has_more = True
        while has_more:
            result = yield from verbs.call("consumer.delete", *names)
            if not result:  # the group is missing
                break
            count, has_more = result
            total = (total or 0) + count
        return total

    return _on_stream(paged(stored(key), delete, no_group(key, group)))


@command("xgroup|help", keys=NO_KEYS)
def xgroup_help(session: Session) -> Plan:
    return list(map(Status, _HELP.splitlines()))
