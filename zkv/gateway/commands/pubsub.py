"""Pub/Sub. Messages and the PUBSUB commands cover all gateways, but the reply of PUBLISH counts only on this one."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from zkv import AsyncClient, AsyncTransaction
from zkv.client.internal.keys import qualified_key
from zkv.client.internal.serving import HELD_TIMEOUT_S
from zkv.core.gateway_keys import MESSAGES
from zkv.errors import AccessDenied, ZkvError
from zkv.gateway import limits
from zkv.gateway.execution.database import Database, execute_inside
from zkv.gateway.execution.plans import Action, DataPlan, KeyCommand, Plan, TransactionCommand
from zkv.gateway.failures import reply_to
from zkv.gateway.formats.patterns import Pattern
from zkv.gateway.pubsub.pending_changes import CHANNEL, PATTERN, SHARD_CHANNEL, Change, Kind, wait_for
from zkv.gateway.pubsub.subscriptions import message_stream
from zkv.gateway.resp.replies import CommandError, Reply, Several
from zkv.gateway.session import Session
from zkv.gateway.table import NO_KEYS, command
from zkv.runtime.clock import now_s


def _check_names(names: Sequence[bytes]) -> None:
    if max(map(len, names)) > limits.CHANNEL_BYTES:
        raise CommandError(f"ERR a channel or pattern may have at most {limits.CHANNEL_BYTES:,} bytes")


def _change(change: Callable[[], Awaitable[None]]) -> Plan:
    async def run() -> Reply:
        await change()
        return Several()

    return Action(run)


def _subscribe(session: Session, kind: Kind, *names: bytes) -> Plan:
    _check_names(names)
    return _change(lambda: session.host.subscriptions.subscribe(session, kind, names))


def _unsubscribe(session: Session, kind: Kind, *names: bytes) -> Plan:
    return _change(lambda: session.host.subscriptions.unsubscribe(session, kind, names))


def _must_check_right(session: Session) -> bool:
    assert session.account is not None
    return bool(session.database_number) and session.account.secret is not None and not session.may_publish


async def check_right_to_publish(session: Session, timeout_s: float | None = None) -> None:
    """Raise AccessDenied if a transaction outside database 0 may not publish. A node would refuse it as a whole."""
    if _must_check_right(session):
        try:
            await _home(session).delete((*MESSAGES, "no such key"), timeout_s=timeout_s)
        except ZkvError as error:
            error.outcome_unknown = False  # the key never exists
            raise
        session.may_publish = True


def _publish(session: Session, kind: Kind, channel: bytes, message: bytes) -> Plan:
    _check_names([channel])
    account = session.account
    assert account is not None
    database = account.database()
    key: Any = qualified_key(database.client, MESSAGES) if session.database_number else MESSAGES

    def add(kv: Any) -> Any:
        return message_stream(kv, key).add([kind == SHARD_CHANNEL, channel, message])

    def count(_: object) -> Reply:
        return session.host.subscriptions.receivers(kind, channel)

    async def check_and_add(tx: AsyncTransaction) -> Reply:
        try:
            await check_right_to_publish(session)
        except AccessDenied as error:
            raise reply_to(error) from None
        return count(await add(tx))

    call = KeyCommand(key, add, count, is_direct=True)
    earlier = session.host.subscriptions.pending.concerning(kind, channel)
    if not earlier and not session.database_number and len(message) < limits.DIRECT_BYTES // 2:
        return call
    inside: DataPlan = call
    if _must_check_right(session):
        inside = TransactionCommand((), check_and_add)
    if earlier:
        return _after_changes(earlier, database, call, inside)
    # Sent alone, a large message is still one request, and is not subject to the limits of a transaction.
    return Action(lambda: database.execute(call), inside)


def _after_changes(earlier: Sequence[Change], database: Database, call: KeyCommand, inside: DataPlan) -> Plan:
    """Return a plan that publishes once some changes of subscriptions have taken effect."""

    async def run() -> Reply:
        timeout_s = database.client.timeout_s
        until_s = now_s() + timeout_s
        await wait_for(earlier, timeout_s)
        # The wait counts towards the command's time, because its client sends it again if the reply is late.
        token = HELD_TIMEOUT_S.set(max(until_s - now_s(), limits.DEADLINE_S / 3))
        try:
            return await database.execute(call)
        finally:
            HELD_TIMEOUT_S.reset(token)

    async def body(tx: AsyncTransaction) -> Reply:
        await wait_for(earlier, database.client.timeout_s)
        return await execute_inside(inside, tx)

    return Action(run, TransactionCommand((), body))


def _home(session: Session) -> AsyncClient:
    """Return the client of database 0, whose nodes also decide who may know of channels."""
    assert session.account is not None
    return session.account.database().client


def _channels(session: Session, kind: Kind, pattern: Pattern) -> Plan:
    async def run() -> Reply:
        return await pattern.select(await session.host.subscriptions.counts.names(_home(session), kind.letter))

    return Action(run)


def _numsub(session: Session, kind: Kind, channels: Sequence[bytes]) -> Plan:
    async def run() -> Reply:
        totals = await session.host.subscriptions.counts.totals(_home(session), kind.letter, channels)
        return [part for pair in zip(channels, totals, strict=True) for part in pair]

    return Action(run)


@command("subscribe", "noscript", "no_multi", "subscribed", keys=NO_KEYS)
def subscribe(session: Session, channel: bytes, *channels: bytes) -> Plan:
    return _subscribe(session, CHANNEL, channel, *channels)


@command("psubscribe", "noscript", "no_multi", "subscribed", keys=NO_KEYS)
def psubscribe(session: Session, pattern: bytes, *patterns: bytes) -> Plan:
    return _subscribe(session, PATTERN, pattern, *patterns)


@command("ssubscribe", "noscript", "no_multi", "subscribed", keys=NO_KEYS)
def ssubscribe(session: Session, channel: bytes, *channels: bytes) -> Plan:
    return _subscribe(session, SHARD_CHANNEL, channel, *channels)


@command("unsubscribe", "noscript", "no_multi", "subscribed", keys=NO_KEYS)
def unsubscribe(session: Session, *channels: bytes) -> Plan:
    return _unsubscribe(session, CHANNEL, *channels)


@command("punsubscribe", "noscript", "no_multi", "subscribed", keys=NO_KEYS)
def punsubscribe(session: Session, *patterns: bytes) -> Plan:
    return _unsubscribe(session, PATTERN, *patterns)


@command("sunsubscribe", "noscript", "no_multi", "subscribed", keys=NO_KEYS)
def sunsubscribe(session: Session, *channels: bytes) -> Plan:
    return _unsubscribe(session, SHARD_CHANNEL, *channels)


@command("publish", "write", keys=NO_KEYS)
def publish(session: Session, channel: bytes, message: bytes) -> Plan:
    return _publish(session, CHANNEL, channel, message)


@command("spublish", "write", keys=NO_KEYS)
def spublish(session: Session, channel: bytes, message: bytes) -> Plan:
    return _publish(session, SHARD_CHANNEL, channel, message)


@command("pubsub|channels", "noscript", keys=NO_KEYS)
def channels(session: Session, pattern: bytes = b"*") -> Plan:
    return _channels(session, CHANNEL, Pattern(pattern))


@command("pubsub|shardchannels", "noscript", keys=NO_KEYS)
def shardchannels(session: Session, pattern: bytes = b"*") -> Plan:
    return _channels(session, SHARD_CHANNEL, Pattern(pattern))


@command("pubsub|numsub", "noscript", keys=NO_KEYS)
def numsub(session: Session, *names: bytes) -> Plan:
    return _numsub(session, CHANNEL, names)


@command("pubsub|shardnumsub", "noscript", keys=NO_KEYS)
def shardnumsub(session: Session, *names: bytes) -> Plan:
    return _numsub(session, SHARD_CHANNEL, names)


@command("pubsub|numpat", "noscript", keys=NO_KEYS)
def numpat(session: Session) -> Plan:
    async def run() -> Reply:
        return len(await session.host.subscriptions.counts.names(_home(session), PATTERN.letter))

    return Action(run)
