"""The commands that concern the connection."""

from __future__ import annotations

from zkv.gateway import limits
from zkv.gateway.data import integer
from zkv.gateway.plans import Action, Plan
from zkv.gateway.replies import OK, CommandError, Reply, Status
from zkv.gateway.session import Session
from zkv.gateway.table import NO_KEYS, command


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
    if not 0 <= (number := integer(index)) < limits.DATABASES:
        raise CommandError("ERR DB index is out of range")

    async def run() -> Reply:
        session.database_number = number
        return OK

    return Action(run)


@command("hello", "noscript", "no_multi", "no_auth", keys=NO_KEYS)
def hello(session: Session, *arguments: bytes) -> Plan:
    protocol = session.protocol
    if arguments:
        protocol = integer(arguments[0], "ERR Protocol version is not an integer or out of range")
    if protocol not in (2, 3):
        raise CommandError("NOPROTO unsupported protocol version")

    async def run() -> Reply:
        session.protocol = protocol
        names = {b"server": b"redis", b"version": b"7.0.0", b"proto": protocol, b"id": session.id}
        return names | {b"mode": b"standalone", b"role": b"master", b"modules": []}

    return Action(run)
