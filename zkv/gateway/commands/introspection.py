"""COMMAND, which describes the table of commands."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import Final

from zkv.gateway import limits, table
from zkv.gateway.commands.sorting import destination_of
from zkv.gateway.execution.plans import Plan
from zkv.gateway.formats.data import integer
from zkv.gateway.resp.replies import CommandError, Members, Reply, Status
from zkv.gateway.session import Session
from zkv.gateway.table import COMMANDS, NO_KEYS, command

_REDIS_FLAGS: Final = "write", "noscript", "blocking", "no_auth", "no_multi"
_KEY_COUNT_AT: Final = {
    **dict.fromkeys(("lmpop", "zmpop", "sintercard", "zdiff", "zinter", "zintercard", "zunion"), 1),
    **dict.fromkeys(("blmpop", "bzmpop", "eval", "eval_ro", "evalsha", "evalsha_ro"), 2),
    **dict.fromkeys(("zdiffstore", "zinterstore", "zunionstore"), 2),
}
"""The position of the argument that says how many keys follow it."""
_READ_OPTIONS: Final = {b"block": 2, b"count": 2, b"group": 3, b"noack": 1}
"""The number of words in each option that may precede the keys of XREAD and XREADGROUP."""
_INVALID: Final = "ERR Invalid arguments specified for command"


@cache
def _families() -> dict[bytes, list[bytes]]:
    """Return the name of each command, with those of its subcommands."""
    families: dict[bytes, list[bytes]] = {}
    for name in sorted(COMMANDS):
        family, separator, _ = name.partition(b"|")
        subcommands = families.setdefault(family, [])
        if separator:
            subcommands.append(name)
    return families


def _chosen(names: Sequence[bytes]) -> list[bytes]:
    if len(names) > limits.DESCRIBED_NAMES:
        raise CommandError(f"ERR at most {limits.DESCRIBED_NAMES:,} commands can be described at once")
    return [name.lower() for name in names] or list(_families())


def _exists(name: bytes) -> bool:
    return name in COMMANDS or name in _families()


def _info(name: bytes) -> Reply:
    subcommands = [_info(subcommand) for subcommand in _families().get(name, ())]
    row = COMMANDS.get(name)
    if row is None:
        return [name, -2, Members(), *NO_KEYS, Members(), Members(), Members(), subcommands]
    flags: list[str] = [flag for flag in _REDIS_FLAGS if flag in row.flags]
    has_movable_keys = row.name in _KEY_COUNT_AT or row.name in ("xread", "xreadgroup", "sort", "sort_ro")
    has_keys = row.keys != NO_KEYS or has_movable_keys
    if has_keys and "write" not in row.flags:
        flags.append("readonly")
    if has_movable_keys:
        flags.append("movablekeys")
    arity = row.least if row.least == row.most and not subcommands else -row.least
    return [name, arity, Members(map(Status, flags)), *row.keys, Members(), Members(), Members(), subcommands]


def _documentation(name: bytes) -> Reply:
    subcommands = _families().get(name, [])
    group = (COMMANDS.get(name) or COMMANDS[subcommands[0]]).group
    fields = {b"summary": b"See the documentation of Redis 7.0.", b"group": group.encode()}
    return {**fields, b"subcommands": {sub: _documentation(sub) for sub in subcommands}} if subcommands else fields


def _keys(row: table.Command, request: Sequence[bytes]) -> list[bytes]:
    first, last, step = row.keys
    keys = list(request[first : last % len(request) + 1 : step]) if first else []
    place = _KEY_COUNT_AT.get(row.name)
    if place is not None:
        count = integer(request[place], _INVALID)
        if not 0 <= count < len(request) - place:
            raise CommandError(_INVALID)
        destination = [request[1]] if row.name.endswith("store") else []
        return [*destination, *request[place + 1 : place + 1 + count]]
    if row.name in ("xread", "xreadgroup"):
        at = 1
        while at < len(request) and request[at].lower() in _READ_OPTIONS:
            at += _READ_OPTIONS[request[at].lower()]
        rest = request[at + 1 :]
        if not rest or len(rest) % 2 or request[at].lower() != b"streams":
            raise CommandError(_INVALID)
        return list(rest[: len(rest) // 2])
    if row.name == "sort":
        return keys + destination_of(request)
    if not keys:
        raise CommandError("ERR The command has no key arguments")
    return keys


@command("command", keys=NO_KEYS)
def describe_all(session: Session) -> Plan:
    return command_info(session)


@command("command|info", keys=NO_KEYS)
def command_info(session: Session, *names: bytes) -> Plan:
    return [_info(name) if _exists(name) else None for name in _chosen(names)]


@command("command|docs", keys=NO_KEYS)
def command_docs(session: Session, *names: bytes) -> Plan:
    return {name: _documentation(name) for name in _chosen(names) if _exists(name)}


@command("command|getkeys", keys=NO_KEYS)
def command_getkeys(session: Session, name: bytes, *arguments: bytes) -> Plan:
    request = name, *arguments
    try:
        row = table.find(request)
    except CommandError:
        problem = "number of arguments specified for command" if _exists(name.lower()) else "command specified"
        raise CommandError(f"ERR Invalid {problem}") from None
    return _keys(row, request)


@command("command|count", keys=NO_KEYS)
def command_count(session: Session) -> Plan:
    return len(_families())


@command("command|list", keys=NO_KEYS)
def command_list(session: Session) -> Plan:
    return sorted({*COMMANDS, *_families()})
