"""MULTI, EXEC and WATCH.

An EXEC is one transaction, unless it has commands on all keys, such as DBSIZE or FLUSHDB. It then takes several *steps*
in order: each of those commands is one, and the other commands between them are a transaction.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from contextlib import suppress
from itertools import groupby

from zkv.client.internal.keys import checked_key, stored_key
from zkv.client.internal.plans import run_plan
from zkv.client.internal.transactions import UNWATCHED, WatchedKeyChanged, WatchedKeys, observe
from zkv.core.limits import TRANSACTION_KEYS
from zkv.errors import ConditionFailed, ZkvError
from zkv.gateway import limits
from zkv.gateway.commands.pubsub import check_right_to_publish
from zkv.gateway.execution.budget import ReplyBudget
from zkv.gateway.execution.database import keys_of, valid_keys
from zkv.gateway.execution.pacing import collect
from zkv.gateway.execution.plans import Action, KeyCommand, Plan
from zkv.gateway.execution.watch_retries import MAX_WAIT_S
from zkv.gateway.failures import partly_executed, reply_to_exec
from zkv.gateway.formats.data import Name, all_stored
from zkv.gateway.resp.replies import NULL_ARRAY, OK, CommandError, Reply
from zkv.gateway.session import Queued, Session, is_small
from zkv.gateway.table import ALL_KEYS, NO_KEYS, Command, command
from zkv.runtime.clock import now_s


@command("multi", "noscript", "unqueued", keys=NO_KEYS)
def multi(session: Session) -> Plan:
    if session.queued is not None:
        raise CommandError("ERR MULTI calls can not be nested")

    async def run() -> Reply:
        session.queued = Queued()
        return OK

    return Action(run)


@command("discard", "noscript", "unqueued", keys=NO_KEYS)
def discard(session: Session) -> Plan:
    if session.queued is None:
        raise CommandError("ERR DISCARD without MULTI")

    async def run() -> Reply:
        session.discard_transaction()
        return OK

    return Action(run)


@command("exec", "noscript", "unqueued", keys=NO_KEYS)
def execute(session: Session, *unexpected: bytes) -> Plan:
    async def abort() -> Reply:
        session.discard_transaction()
        raise CommandError("EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command")

    if unexpected:  # a client assumes that any reply to EXEC has ended the transaction
        return Action(abort)
    queued = session.queued
    if queued is None:
        raise CommandError("ERR EXEC without MULTI")

    async def run() -> Reply:
        try:
            return await _execute(session, queued)
        finally:
            session.end_retry_turn()

    return Action(run)


def _may_write_any(session: Session, queued: Queued, plans: Sequence[Plan], watched: Container[Name]) -> bool:
    """Return whether an EXEC may write one of these stored keys. Otherwise its retries cannot fail each other."""
    namespace = session.database.client.namespace
    writing = (plan for plan, (kind, _) in zip(plans, queued.requests, strict=True) if "write" in kind.flags)
    return any(stored_key(namespace, key) in watched for plan in writing for key in valid_keys(keys_of(plan)))


def _publishes(kind: Command) -> bool:
    return "write" in kind.flags and kind.group == "pubsub"


async def _plan_all(session: Session, queued: Queued, budget: ReplyBudget) -> list[Plan]:
    plans = await collect(budget.charge(kind.plan(session, request)) for kind, request in queued.requests)
    plans = [plan.inside or plan if type(plan) is Action else plan for plan in plans]
    for plan, (_, request) in zip(plans, queued.requests, strict=True):
        if type(plan) is KeyCommand and not is_small(request, queued.size):
            plan.is_direct = False
    return plans


async def _execute(session: Session, queued: Queued) -> Reply:
    watched = session.watched
    session.watched = {}
    session.queued = None
    if queued.refusal is not None:
        raise CommandError("EXECABORT Transaction discarded because of previous errors.")
    observed = {key: read for key, read in watched.items() if read is not None}
    if len(observed) < len(watched):  # the client has ignored the error of its WATCH
        return NULL_ARRAY
    if queued.has_steps:
        return await _execute_steps(session, queued, observed)
    return await _commit(session, queued, observed)


def _steps_of(queued: Queued) -> list[Queued]:
    steps = []
    for is_on_all_keys, requests in groupby(queued.requests, lambda pair: "all_keys" in pair[0].flags):
        if is_on_all_keys:
            steps += [Queued([request], has_steps=True) for request in requests]
        else:
            steps.append(Queued(list(requests), queued.size))
    return steps


async def _execute_steps(session: Session, queued: Queued, observed: WatchedKeys) -> Reply:
    """Execute the steps of an EXEC until one fails. WATCH guards all up to the first that may write."""
    budget = ReplyBudget()
    replies: list[Reply] = []
    has_written = False
    try:
        for step in _steps_of(queued):
            execute = _execute_on_all_keys if step.has_steps else _commit
            outcome = await execute(session, step, UNWATCHED if has_written else observed)
            if outcome is NULL_ARRAY or type(outcome) is CommandError:
                if has_written:
                    done = f"the EXEC has executed its first {len(replies):,} commands, and then failed"
                    return partly_executed(done, outcome)
                return outcome
            assert isinstance(outcome, list)
            if any("write" in kind.flags for kind, _ in step.requests):
                has_written = True
            replies += map(budget.charge, outcome)
    except ZkvError as error:
        if has_written:
            error.outcome_unknown = True
        raise
    return replies


async def _execute_on_all_keys(session: Session, step: Queued, observed: WatchedKeys) -> Reply:
    """Execute the only command of a step, and reply as `_commit` does."""
    if observed:
        verdict = await _commit(session, Queued(), observed)  # an empty transaction only checks the watched keys
        if verdict != []:
            return verdict
    ((kind, request),) = step.requests
    plan = kind.plan(session, request)
    reply = await session.execute(plan)
    if type(plan) is Action and type(reply) is CommandError:  # later commands must not act on what a flush has left
        return reply
    session.traffic.count(step.requests, [reply])
    return [reply]


async def _commit(session: Session, queued: Queued, observed: WatchedKeys) -> Reply:
    """Execute commands as one transaction. Return their replies, nil if a watched key has changed, or an error."""
    if any(_publishes(kind) for kind, _ in queued.requests):
        with suppress(ZkvError):  # PUBLISH then checks again, which turns a batch into a slower transaction
            await check_right_to_publish(session, limits.PUBLISH_CHECK_S)
    budget = ReplyBudget()
    plans: list[Plan] = []

    async def plan_and_execute() -> list[Reply]:
        nonlocal budget, plans
        budget = ReplyBudget()  # some plans are already replies
        plans = await _plan_all(session, queued, budget)
        await session.database.watch_retries.check_overdue(session.retry_turn, observed)
        return await session.database.execute_atomically(plans, observed)

    try:
        replies = await session.quick_runs.commit(plan_and_execute)
    except ConditionFailed as error:
        changed = error.changed if isinstance(error, WatchedKeyChanged) else None
        if changed is not None and _may_write_any(session, queued, plans, observed):
            session.database.watch_retries.record_failure(changed)
        return NULL_ARRAY
    except ZkvError as error:
        return reply_to_exec(error, len(plans))
    for at, reply in enumerate(replies):
        if type(reply) is Action:
            replies[at] = budget.charge(await session.execute(reply), has_written=True)
    session.traffic.count(queued.requests, replies)
    return replies


@command("watch", "noscript", "unqueued", keys=ALL_KEYS)
def watch(session: Session, key: bytes, *keys: bytes) -> Plan:
    if session.queued is not None:
        raise CommandError("ERR WATCH inside MULTI is not allowed")
    client = session.database.client
    names = {stored_key(client.namespace, name): name for name in all_stored((key, *keys))}
    new = [name for name in names if session.watched.get(name) is None]
    if len(session.watched) + len(new) > TRANSACTION_KEYS:
        raise CommandError(f"ERR a connection may watch at most {TRANSACTION_KEYS:,} keys")

    async def run() -> Reply:
        session.watched.update(dict.fromkeys(new))
        for name in new:
            checked_key(names[name])
        began_s = now_s()
        if len(new) == len(session.watched):  # otherwise the keys of an earlier WATCH could change during the wait
            session.retry_turn = await session.database.watch_retries.take_turn(new)
            if session.peer.ended.done():  # its EXEC will probably never come
                session.end_retry_turn()
        waited_s = min(now_s() - began_s, MAX_WAIT_S) if session.retry_turn else 0.0
        left_s = client.timeout_s - waited_s
        reads = await session.database.watch_retries.read(
            new, session.retry_turn, began_s, lambda unread: run_plan(client, observe(client, unread, left_s))
        )
        session.watched.update(reads)
        return OK

    return Action(run)


@command("unwatch", "noscript", keys=NO_KEYS)
def unwatch(session: Session) -> Plan:
    async def run() -> Reply:
        session.watched = {}
        session.end_retry_turn()
        return OK

    return Action(run)
