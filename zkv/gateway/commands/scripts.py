"""EVAL and SCRIPT. A script is part of a transaction, and so is every command that it calls."""

from __future__ import annotations

import logging
import re
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager, suppress
from typing import Any, Final

from zkv import AsyncTransaction
from zkv.client.internal.transactions import any_exists
from zkv.errors import UsageError, WrongType
from zkv.gateway import limits, table
from zkv.gateway.accounts import Account
from zkv.gateway.execution.budget import ReplyBudget
from zkv.gateway.execution.database import execute_inside, keys_of
from zkv.gateway.execution.plans import Action, KeyCommand, KeyCommands, Plan, TransactionCommand, repeatable
from zkv.gateway.failures import quoted
from zkv.gateway.formats.data import all_stored, integer
from zkv.gateway.lua.pool import Interpreter
from zkv.gateway.lua.quick_runs import MissedError
from zkv.gateway.lua.store import digest_of
from zkv.gateway.lua.values import to_lua
from zkv.gateway.resp.replies import OK, CommandError, Reply
from zkv.gateway.session import Session
from zkv.gateway.table import NO_KEYS, command

_LOG: Final = logging.getLogger("zkv.gateway.scripts")
_LOG_LEVELS: Final = logging.DEBUG, logging.DEBUG, logging.INFO, logging.WARNING
_DIGEST: Final = re.compile(rb"[0-9a-f]{40}")
_FLAGS: Final = frozenset((b"no-writes", b"allow-oom", b"allow-stale", b"no-cluster", b"allow-cross-slot-keys"))
_NO_SCRIPT: Final = "NOSCRIPT No matching script. Please use EVAL."
_BUFFERED: Final = frozenset(
    b"""del hdel hincrby hmset hset hsetnx lpop lpush lrem ltrim rpop rpush sadd srem unlink xadd xtrim zadd zincrby
    zrem zremrangebyrank zremrangebyscore""".split()
)
"""The writes that a quick run buffers. Once planned, they have an error reply only if a node rejects their call."""
_COUNTING_KEYS: Final = b"del", b"exists", b"unlink"


@command("eval", "write", "noscript", keys=NO_KEYS)
def evaluate(session: Session, source: bytes, key_count: bytes, *rest: bytes) -> Plan:
    return _plan(session, digest_of(source), source, key_count, rest, may_write=True)


@command("eval_ro", "noscript", keys=NO_KEYS)
def evaluate_read_only(session: Session, source: bytes, key_count: bytes, *rest: bytes) -> Plan:
    return _plan(session, digest_of(source), source, key_count, rest, may_write=False)


@command("evalsha", "write", "noscript", keys=NO_KEYS)
def evaluate_stored(session: Session, digest: bytes, key_count: bytes, *rest: bytes) -> Plan:
    return _plan(session, digest.lower(), None, key_count, rest, may_write=True)


@command("evalsha_ro", "noscript", keys=NO_KEYS)
def evaluate_stored_read_only(session: Session, digest: bytes, key_count: bytes, *rest: bytes) -> Plan:
    return _plan(session, digest.lower(), None, key_count, rest, may_write=False)


@command("script|load", "noscript", keys=NO_KEYS)
def load(session: Session, source: bytes) -> Plan:
    return repeatable(lambda: _load(session, source))


@command("script|exists", "noscript", keys=NO_KEYS)
def exists(session: Session, digest: bytes, *digests: bytes) -> Plan:
    if len(digests) >= limits.SCRIPTS_IN_EXISTS:
        raise CommandError(f"ERR SCRIPT EXISTS accepts at most {limits.SCRIPTS_IN_EXISTS:,} hashes")

    async def run() -> Reply:
        return [int(await _find(session, name.lower(), trusts_cache=False) is not None) for name in (digest, *digests)]

    return repeatable(run)


@command("script|flush", "write", "noscript", "no_multi", keys=NO_KEYS)
def flush(session: Session, *options: bytes) -> Plan:
    if [option.lower() for option in options] not in ([], [b"sync"], [b"async"]):
        raise CommandError("ERR SCRIPT FLUSH only support SYNC|ASYNC option")

    async def run() -> Reply:
        await session.host.scripts.flush(_account(session))
        return OK

    return Action(run)


def _account(session: Session) -> Account:
    assert session.account is not None
    return session.account


def _lend(session: Session, digest: bytes, code: bytes) -> AbstractAsyncContextManager[Interpreter]:
    is_limited = _account(session).user and session.host.has_several_users()
    return session.host.interpreters.lend(digest, code, session.account if is_limited else None)


async def _find(session: Session, digest: bytes, *, trusts_cache: bool) -> bytes | None:
    if not _DIGEST.fullmatch(digest):
        return None
    return await session.host.scripts.find(_account(session), digest, trusts_cache=trusts_cache)


async def _load(session: Session, source: bytes, *, is_eval: bool = False) -> bytes:
    if len(source) > limits.SCRIPT_BYTES:
        raise CommandError(f"ERR a script may have at most {limits.SCRIPT_BYTES:,} bytes")
    digest = digest_of(source)
    code, _ = _parse(source)
    async with _lend(session, digest, code):
        pass  # only a script that compiles is stored
    await session.host.scripts.add(_account(session), digest, source, is_eval=is_eval)
    return digest


def _parse(source: bytes) -> tuple[bytes, set[bytes] | None]:
    """Return the code of a script, and the flags in its first line if that begins with `#!`."""
    if not source.startswith(b"#!"):
        return source, None
    line, newline, code = source.partition(b"\n")
    if not newline:
        raise CommandError("ERR Invalid script shebang")
    engine, *options = line.split()
    if engine != b"#!lua":
        raise CommandError(f"ERR Unexpected engine in script shebang: {quoted(engine)}")
    flags: set[bytes] = set()
    for option in options:
        if not option.startswith(b"flags="):
            raise CommandError(f"ERR Unknown lua shebang option: {quoted(option)}")
        flags.update(filter(None, option.removeprefix(b"flags=").split(b",")))
    unknown = flags - _FLAGS
    if unknown:
        raise CommandError(f"ERR Unexpected flag in script shebang: {quoted(min(unknown))}")
    return newline + code, flags


def _plan(
    session: Session, digest: bytes, given: bytes | None, key_count: bytes, rest: Sequence[bytes], *, may_write: bool
) -> Plan:
    if len(digest) != len(digest_of(b"")):
        raise CommandError(_NO_SCRIPT)
    count = integer(key_count)
    if count > len(rest):
        raise CommandError("ERR Number of keys can't be greater than number of args")
    if count < 0:
        raise CommandError("ERR Number of keys can't be negative")

    async def body(tx: AsyncTransaction) -> Reply:
        if given is not None and not session.host.scripts.is_recent(_account(session), digest):
            await _load(session, given, is_eval=True)
        source = given
        if source is None:
            source = await _find(session, digest, trusts_cache=True)
        if source is None:
            raise CommandError(_NO_SCRIPT)
        code, flags = _parse(source)
        is_read_only = flags is not None and b"no-writes" in flags
        if flags is not None and not is_read_only and not may_write:
            raise CommandError("ERR Can not execute a script with write flag using *_ro command.")
        run = _Run(session, tx, may_write=may_write and not is_read_only)
        async with _lend(session, digest, code) as interpreter:
            is_quick = session.quick_runs.begin(digest)
            return await interpreter.run(digest, rest[:count], rest[count:], run.serve, is_quick=is_quick)

    return TransactionCommand(all_stored(rest[:count]), body, uses_other_keys=True, script=digest)


class _Run:
    """Answers the requests of one run of a script. A failure of the transaction passes through, and ends the script."""

    def __init__(self, session: Session, tx: AsyncTransaction, may_write: bool) -> None:
        self._session = session
        self._tx = tx
        self._may_write = may_write
        self._logged = 0
        self._has_written = False

    async def serve(self, kind: bytes, number: int, *words: bytes) -> Any:
        """`number` is the level of a line for the log, or the version of RESP for a command."""
        if kind == b"log":
            self._logged += 1
            if self._logged <= limits.SCRIPT_LOG_LINES:
                text = words[0][: limits.SCRIPT_LOG_BYTES].decode(errors="replace")
                _LOG.log(_LOG_LEVELS[number], "a script says %r", text)
            return None
        try:
            plan = self._plan_of(words)
        except CommandError as error:
            plan = error
        name = words[0].lower()
        if kind == b"call":
            reply = await self._execute(name, plan)
            return to_lua(ReplyBudget(limits.SCRIPT_CALL_BYTES).charge(reply), number)
        is_buffered = name in _BUFFERED and self._buffer(plan)
        if not is_buffered:
            check_ignored(await self._execute(name, plan))
        return None

    async def _execute(self, name: bytes, plan: Plan) -> Reply:
        if name in _COUNTING_KEYS and type(plan) is KeyCommands and len(plan.calls) < limits.PARALLEL_COMMANDS:
            with suppress(UsageError, WrongType):  # the command reports its own errors
                await any_exists(self._tx, keys_of(plan))  # reads them all in one round trip
        return await execute_inside(plan, self._tx)

    def _buffer(self, plan: Plan) -> bool:
        """Leave a command to the commit in the form that it has in a batch. Return False if that is not possible."""
        session = self._session
        calls: Sequence[KeyCommand] = ()
        if type(plan) is KeyCommand:
            calls = [plan]
        elif type(plan) is KeyCommands:
            calls = plan.calls
        if not 0 < len(calls) <= limits.DIRECT_ARGUMENTS:
            return False
        if session.host.dollars.at((session.database_number, calls[0].key)):  # a reader must be told a new entry's id
            return False
        return session.quick_runs.buffer(self._tx, *(call.send for call in calls))

    def _plan_of(self, request: Sequence[bytes]) -> Plan:
        try:
            found = table.find(request)
        except CommandError as error:
            raise _as_from_script(error, request) from None
        if "noscript" not in found.flags:
            if "write" in found.flags and not self._may_write:
                raise CommandError("ERR Write commands are not allowed from read-only scripts.")
            if "write" in found.flags:
                self._has_written = True
            if self._has_written and "all_keys" in found.flags:
                # These read outside the transaction. A scan that has begun need not see later writes.
                continues_scan = found.name == "scan" and request[1] != b"0"
                if not continues_scan:
                    raise CommandError(f"ERR the zkv gateway lets a script begin '{found.name}' only before its writes")
            plan = found.plan(self._session, request)
            if type(plan) is not Action:
                return plan
            if plan.inside is not None:
                return plan.inside
        raise CommandError(f"ERR This Redis command is not allowed from script: '{found.name}'")


def check_ignored(reply: Reply) -> None:
    """Raise MissedError if the reply to an ignored call would have raised an error in the script."""
    if type(reply) is CommandError:
        raise MissedError


def _as_from_script(error: CommandError, request: Sequence[bytes]) -> CommandError:
    """Return what a script is told about a request that `table.find` has refused."""
    if str(error).startswith("ERR unknown"):
        return CommandError(f"ERR Unknown Redis command called from script: {str(error).removeprefix('ERR ')}")
    found = table.COMMANDS.get(request[0].lower())
    if found is not None and found.least != found.most and len(request) > found.least:
        return error  # in Redis, the command itself refuses too many optional arguments
    return CommandError("ERR Wrong number of args calling Redis command from script")
