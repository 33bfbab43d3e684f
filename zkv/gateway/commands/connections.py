"""The commands that concern the connection."""

from __future__ import annotations

import asyncio
import re

from zkv.gateway import limits
from zkv.gateway.accounts import WRONG_PASSWORD, Account
from zkv.gateway.execution.plans import Action, Plan
from zkv.gateway.failures import SYNTAX
from zkv.gateway.formats.data import integer
from zkv.gateway.resp.replies import OK, CommandError, Reply, Status, Text
from zkv.gateway.session import Session
from zkv.gateway.table import NO_KEYS, command
from zkv.runtime.clock import now_s


@command("ping", "subscribed", keys=NO_KEYS)
def ping(session: Session, message: bytes | None = None) -> Plan:
    if session.subscriptions and session.protocol == 2:
        return [b"pong", message or b""]
    return Status("PONG") if message is None else message


@command("echo", keys=NO_KEYS)
def echo(session: Session, message: bytes) -> Plan:
    return message


@command("select", "noscript", "no_multi", keys=NO_KEYS)
def select(session: Session, index: bytes) -> Plan:
    number = integer(index)
    if not 0 <= number < limits.DATABASES:
        raise CommandError("ERR DB index is out of range")

    async def run() -> Reply:
        session.database_number = number
        if session.account is not None:
            session.account.database(number)  # `is_rejected` prefers the database that was opened last
        return OK

    return Action(run)


async def _hold_handshake(session: Session) -> None:
    """With `--hold always`, wait while no node answers.

    On a paused Redis, a client that connects again after each timeout gets no further than its handshake. Otherwise
    each of its tries would leave another copy of a write, or another pop whose item nobody receives.
    """
    if session.host.holds.mode != "always" or session.account is None:
        return
    end = session.account.end_of_outage()
    if end is not None:
        await asyncio.wait([end, session.peer.ended], timeout=limits.HOLD_S, return_when=asyncio.FIRST_COMPLETED)


@command("hello", "noscript", "no_multi", "no_auth", keys=NO_KEYS)
def hello(session: Session, *arguments: bytes) -> Plan:
    protocol = session.protocol
    if arguments:
        protocol = integer(arguments[0], "ERR Protocol version is not an integer or out of range")
    if protocol not in (2, 3):
        raise CommandError("NOPROTO unsupported protocol version")
    name = None
    credential = None
    options = arguments[1:]
    while options:
        if options[0].lower() == b"auth" and len(options) > 2:
            credential = options[1:3]
            options = options[3:]
        elif options[0].lower() == b"setname" and len(options) > 1:
            name = _checked_name(options[1])
            options = options[2:]
        else:
            raise CommandError(SYNTAX)

    async def run() -> Reply:
        if credential:
            await _log_in(session, *credential)
        if session.account is None:
            raise CommandError("NOAUTH HELLO must be called with the client already authenticated, or with AUTH")
        await _hold_handshake(session)
        session.protocol = protocol
        if name is not None:
            session.name = name
        names = {b"server": b"redis", b"version": b"7.0.0", b"proto": protocol, b"id": session.id}
        return names | {b"mode": b"standalone", b"role": b"master", b"modules": []}

    return Action(run)


@command("auth", "noscript", "no_multi", "no_auth", keys=NO_KEYS)
def auth(session: Session, first: bytes, *rest: bytes) -> Plan:
    if len(rest) > 1:
        raise CommandError(SYNTAX)
    if rest:
        user = first
        password = rest[0]
    else:
        user = b"default"
        password = first
    return Action(lambda: _log_in(session, user, password))


async def _log_in(session: Session, user: bytes, password: bytes) -> Reply:
    session.has_unchecked_login = True
    try:
        account = await session.host.accounts.log_in(user, password)
    except CommandError as error:
        session.has_unchecked_login = error.args != (WRONG_PASSWORD,)
        session.failed_logins += 1
        if session.failed_logins >= limits.FAILED_LOGINS:
            session.peer.close()
        raise
    session.has_unchecked_login = False
    _use_account(session, account)
    return OK


def _use_account(session: Session, account: Account) -> None:
    try:
        session.peer.count_for(account)
    except CommandError:
        if session.account is None:
            session.peer.close()  # its place is needed for the logins of other users
        raise
    previous = session.account
    session.account = account
    if account is not previous:
        session.host.subscriptions.end(session)  # they were made with the rights of the other account


@command("quit", "noscript", "no_auth", "unqueued", "subscribed", keys=NO_KEYS)
def leave(session: Session, *ignored: bytes) -> Plan:
    async def run() -> Reply:
        session.peer.close()
        return OK

    return Action(run)


@command("reset", "noscript", "no_auth", "unqueued", "subscribed", keys=NO_KEYS)
def reset(session: Session) -> Plan:
    async def run() -> Reply:
        session.host.subscriptions.end(session)
        session.discard_transaction()
        session.protocol = 2
        session.database_number = 0
        session.name = b""
        session.has_unchecked_login = False
        if session.account is not None:
            session.account = session.host.accounts.anonymous
            session.login_from_s = now_s()
            session.peer.count_for(None)
        return Status("RESET")

    return Action(run)


@command("client|id", "noscript", keys=NO_KEYS)
def client_id(session: Session) -> Plan:
    return session.id


@command("client|getname", "noscript", keys=NO_KEYS)
def client_getname(session: Session) -> Plan:
    async def run() -> Reply:  # after a SETNAME earlier in the same EXEC
        return session.name or None

    return Action(run)


@command("client|setname", "noscript", keys=NO_KEYS)
def client_setname(session: Session, name: bytes) -> Plan:
    _checked_name(name)

    async def run() -> Reply:
        session.name = name
        return OK

    return Action(run)


@command("client|setinfo", "noscript", keys=NO_KEYS)
def client_setinfo(session: Session, attribute: bytes, value: bytes) -> Plan:
    if attribute.lower() not in session.library:
        raise CommandError(SYNTAX)
    _checked_name(value)

    async def run() -> Reply:
        await _hold_handshake(session)
        session.library[attribute.lower()] = value
        return OK

    return Action(run)


@command("client|info", "noscript", keys=NO_KEYS)
def client_info(session: Session) -> Plan:
    return Text(_line_of(session))


@command("client|list", "noscript", keys=NO_KEYS)
def client_list(session: Session) -> Plan:
    return Text("".join(_line_of(other) for other in session.host.sessions() if other.account is session.account))


def _line_of(session: Session) -> str:
    texts = b" ".join(b"%b=%b" % pair for pair in ((b"name", session.name), *session.library.items())).decode()
    return f"id={session.id} addr={session.peer.address} db={session.database_number} {texts} resp={session.protocol}\n"


@command("acl|whoami", "noscript", keys=NO_KEYS)
def whoami(session: Session) -> Plan:
    secret = session.account.secret if session.account else None
    user = secret.user if secret else None
    return (user or "default").encode()


def _checked_name(name: bytes) -> bytes:
    if len(name) > limits.CLIENT_NAME_BYTES:
        raise CommandError(f"ERR a client's name may have at most {limits.CLIENT_NAME_BYTES:,} bytes")
    if not re.fullmatch(rb"[!-~]*", name):
        raise CommandError("ERR Client names cannot contain spaces, newlines or special characters.")
    return name
