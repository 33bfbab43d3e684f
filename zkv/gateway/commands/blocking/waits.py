"""Wait on behalf of a connection, until a timeout or until the connection ends."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import cache, partial
from math import inf
from typing import Any, Final

from zkv import AsyncTransaction
from zkv.client.internal.transactions import move_back
from zkv.errors import WrongType, ZkvError
from zkv.gateway import limits
from zkv.gateway.commands.blocking.lines import Items, Waiter
from zkv.gateway.commands.lists import move
from zkv.gateway.commands.pops import Pop, first_of
from zkv.gateway.execution.plans import Action, Body, KeyCommand, TransactionCommand
from zkv.gateway.formats.data import INT_MAX, Name, stored
from zkv.gateway.resp.replies import NULL_ARRAY, CommandError, Reply, Several
from zkv.gateway.session import Session
from zkv.runtime.clock import now_s

_LOG: Final = logging.getLogger("zkv.gateway")


def checked_wait_s(timeout_ms: float) -> float:
    """Return a timeout of Redis in seconds. It is infinite for 0."""
    if timeout_ms <= -1:
        raise CommandError("ERR timeout is negative")
    if timeout_ms > INT_MAX - 2**41:  # Redis adds the present time
        raise CommandError("ERR timeout is out of range")
    return timeout_ms / 1000 if timeout_ms > 0 else inf


def deadline_after(wait_s: float) -> Callable[[], float]:
    """Return a function that gives the end of a wait, which begins at the first run of a held command."""
    return cache(lambda: now_s() + wait_s)


def check_keys(keys: Sequence[Name]) -> None:
    """Raise CommandError if one command must not wait on so many keys."""
    if len(keys) > limits.BLOCKING_KEYS:
        raise CommandError(f"ERR a command may wait on at most {limits.BLOCKING_KEYS:,} keys")


def is_transient(reply: Reply) -> bool:
    """Return whether a reply says that the cluster was not available, and that nothing has happened."""
    return type(reply) is CommandError and str(reply).startswith("TRYAGAIN")


def _is_final(reply: Reply) -> bool:
    return reply is not None and reply is not NULL_ARRAY and not is_transient(reply)


def abandon(session: Session) -> Reply:
    """End a blocked command without a reply. The commands behind it must not be executed as if it had one."""
    session.peer.close()
    return Several()


async def sleep(session: Session, event: asyncio.Future[Any], until_s: float) -> None:
    """Wait until `event` is done, the connection ends, or the time has come."""
    timeout_s = None if until_s == inf else max(0.0, until_s - now_s())
    session.is_blocked = True
    session.peer.keep_reading()  # or the end of the connection would go unseen
    try:
        await asyncio.wait((event, session.peer.ended), timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
    finally:
        session.is_blocked = False


def blocking_pop(session: Session, keys: Sequence[Name], pop: Pop, wait_s: float) -> Action:
    """Return the plan that pops from the first of `keys` that has an item, as soon as one has."""
    check_keys(keys)
    whole = first_of(keys, pop)
    until_s = deadline_after(wait_s)
    # If the first key has an item, the others do not matter, and no transaction is needed.
    attempts = [pop.plan(keys[0]), whole] if len(keys) > 1 and pop.count == 1 else [whole]

    async def run() -> Reply:
        reply = await _serve(session, pop.kind, keys, attempts, until_s(), takes_several=pop.count > 1)
        if type(reply) is not list:
            return reply
        return await _deliver(session, reply, lambda: pop.put_back(*pop.taken))

    return Action(run, whole, outlives_client=True)


def blocking_move(
    session: Session, source: Name, target: Name, from_left: bool, to_left: bool, wait_s: float
) -> Action:
    """Return the plan that moves an item as soon as there is one.

    A worker starts only the jobs that it has received, so the item of a client that has left must not stay in `target`.
    """
    plan = move(session, source, target, from_left, to_left)
    until_s = deadline_after(wait_s)

    async def run() -> Reply:
        reply = await _serve(session, "deque", [source], [plan], until_s())
        if type(reply) is not bytes:
            return reply
        undo = partial(move_back, source, target, from_left, to_left, stored(reply))
        return await _deliver(session, reply, lambda: session.database.transact(plan.keys, undo))

    return Action(run, plan, outlives_client=True)


async def _deliver(session: Session, reply: Reply, put_back: Callable[[], Awaitable[object]]) -> Reply:
    """Return a reply that has items, or put them back if the client has left."""
    if not session.peer.ended.done():
        return reply
    try:
        await put_back()
    except ZkvError as error:
        _LOG.warning("an item was popped for a connection that has ended, and could not be put back: %s", error)
        return reply
    return abandon(session)


async def _attempt(session: Session, attempts: Sequence[KeyCommand | TransactionCommand]) -> Reply:
    async def unless_left(body: Body, tx: AsyncTransaction) -> Reply:
        # Taking an item and putting it back would delay the transactions behind, until their clients leave too.
        return None if session.peer.ended.done() else await body(tx)

    for plan in attempts:
        checked = replace(plan, body=partial(unless_left, plan.body)) if type(plan) is TransactionCommand else plan
        reply = await session.database.execute(checked)
        if _is_final(reply):
            break
    return NULL_ARRAY if reply is None else reply


async def _has_other_type(session: Session, kind: str, keys: Sequence[Name]) -> bool:
    client = session.database.client
    try:
        await client.wait_any(map(getattr(client, kind), keys), timeout_s=0)
    except ZkvError as error:
        return isinstance(error, WrongType)  # the lines will meet any other error
    return False


async def _serve(
    session: Session,
    kind: str,
    keys: Sequence[Name],
    attempts: Sequence[KeyCommand | TransactionCommand],
    until_s: float,
    *,
    takes_several: bool = False,
) -> Reply:
    sources = [Items(session.database.client, kind, key) for key in keys]
    waiter = Waiter(sources, inf if takes_several else 1)  # a later pop must not get the first of several items
    attempt = partial(_attempt, session, attempts)
    must_fail = partial(_has_other_type, session, kind, keys)
    return await serve_in_turn(session, waiter, attempt, must_fail, until_s)


async def serve_in_turn(
    session: Session,
    waiter: Waiter,
    attempt: Callable[[], Awaitable[Reply]],
    must_fail: Callable[[], Awaitable[bool]],
    until_s: float,
) -> Reply:
    """Repeat an attempt whenever it is the waiter's turn. The reply at the timeout is that of a last attempt.

    A command that arrives behind other waiters makes no attempt before its turn, unless it `must_fail()`.
    """
    is_due = True
    try:
        if waiter.is_behind():
            waiter.wait_in_line()
            is_due = await must_fail()
        while not session.peer.ended.done():
            if is_due:
                reply = await attempt()
                if _is_final(reply):
                    return reply
                if now_s() >= until_s and not session.peer.ended.done():
                    return reply
                waiter.wait_in_line()
            await sleep(session, waiter.woken, until_s)
            if waiter.woken.done():
                error = waiter.woken.result()
                if error is not None:
                    raise error
            is_due = True
        return abandon(session)
    finally:
        waiter.leave()
