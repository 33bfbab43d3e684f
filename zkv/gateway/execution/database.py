"""Execute plans in one namespace: alone, as an atomic batch, or in a transaction.

Each command takes effect at one moment between its request and its reply, and so do all commands of one EXEC or script.
A plan is first tried in the cheapest way. Only after a failure that has certainly changed nothing is it run again, as a
transaction.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from itertools import islice
from math import inf
from typing import Any, Final

from zkv import AsyncClient, AsyncPipeline, AsyncTransaction
from zkv.client.internal.cluster import has_one_shard
from zkv.client.internal.keys import StoredKey, checked_key
from zkv.client.internal.serving import HELD_TIMEOUT_S, has_silent_primary, is_key_silent, is_silent, longest_wait_s
from zkv.client.internal.transactions import (
    BRIEF_PREPARE_S,
    UNWATCHED,
    WatchedKeyChanged,
    WatchedKeys,
    atomic_pipeline,
    extend_deadline,
    keep_deleted_puts,
    put_atomically,
    transact_on,
)
from zkv.core.limits import TRANSACTION_KEYS
from zkv.errors import ConditionFailed, TimedOut, TooLarge, UsageError, WrongType, ZkvError
from zkv.gateway import limits
from zkv.gateway.execution.admission import Admission
from zkv.gateway.execution.budget import ReplyBudget, first_replies, limited_reads
from zkv.gateway.execution.lock_attempts import LockAttempts
from zkv.gateway.execution.pacing import PORTION_ITEMS, collect, in_portions
from zkv.gateway.execution.plans import Action, Body, DataPlan, KeyCommand, KeyCommands, Plan, TransactionCommand
from zkv.gateway.execution.watch_retries import WatchRetries
from zkv.gateway.failures import WRONG_TYPE, is_lost_result, reply_to
from zkv.gateway.formats.data import Name
from zkv.gateway.resp.replies import OK, CommandError, Reply
from zkv.runtime.clock import now_s

_REJECTIONS: Final = WrongType, TooLarge, ConditionFailed
"""The failures of a call that a transaction can avoid, or can turn into the reply of Redis."""
_SHORTEST_S: Final = 0.001
_TIMEOUT_DIGITS: Final = 3
"""Errors quote the timeout, so it is rounded."""
_UNUSED_VERSION: Final = 2**63 - 1


def _is_rejection(error: ZkvError) -> bool:
    """Return whether a call has failed without effect, in such a way that it can be run again as a transaction."""
    if not isinstance(error, _REJECTIONS) or error.outcome_unknown:
        return False
    # A failed WATCH is the final outcome of its EXEC.
    return type(error) is not WatchedKeyChanged


@asynccontextmanager
async def _until(
    until_s: float, tx: AsyncTransaction, reason: str, on_timeout: Callable[[], object]
) -> AsyncIterator[None]:
    """Bound a wait that comes before the commit. The transaction can earn extra time meanwhile."""
    loop = asyncio.get_running_loop()
    timer: asyncio.TimerHandle

    def check() -> None:
        nonlocal timer
        left_s = until_s + extend_deadline(tx) / 1000 - now_s()
        if left_s > 0:
            timer = loop.call_later(min(left_s, limits.DEADLINE_S), check)
        else:
            on_timeout()
            timeout.reschedule(loop.time())

    try:
        async with asyncio.timeout(None) as timeout:
            timer = loop.call_later(until_s - now_s(), check)
            try:
                yield
            finally:
                timer.cancel()
    except TimeoutError as error:
        raise TimedOut(str(error) or reason, outcome_unknown=False) from None


def _calls_of(plan: Plan) -> Sequence[KeyCommand]:
    if type(plan) is KeyCommand:
        return (plan,)
    if type(plan) is KeyCommands:
        return plan.calls
    return ()


def valid_keys(keys: Iterable[Name]) -> Iterator[StoredKey]:
    """Yield the checked form of each valid key. The command that uses another one reports the error."""
    for key in keys:
        with suppress(UsageError):
            yield checked_key(key)


def keys_of(plan: Plan) -> Sequence[Name]:
    """Return the keys that a plan declares."""
    if type(plan) is KeyCommand:
        return [plan.key]
    if type(plan) is TransactionCommand:
        return plan.keys
    return [call.key for call in _calls_of(plan)]


def _converted(call: KeyCommand, result: Any) -> Reply:
    """Return the reply for the result of a call, which may be its error."""
    try:
        return reply_to(result) if isinstance(result, ZkvError) else call.convert(result)
    except CommandError as error:
        return error


async def _wrong_type(plan: Plan, kv: AsyncClient | AsyncTransaction) -> CommandError:
    """Return the reply to a plan that has failed with WrongType."""
    try:
        if type(plan) is KeyCommand and plan.explain is not None:
            with suppress(ZkvError):
                await plan.explain(kv)  # may raise a more precise error
    except CommandError as error:
        return error
    return CommandError(WRONG_TYPE)


async def _replies(calls: Sequence[KeyCommand], results: Sequence[Any], *, is_pipeline: bool = False) -> list[Reply]:
    """Return the replies to executed calls. If they only read, raise TooLarge, or return the first of a pipeline."""
    replies = map(_converted, calls, results)
    if any(call.writes for call in calls):  # each has fetched its own result, and has taken effect
        return await collect(replies)
    if is_pipeline:
        return await collect(first_replies(replies))
    return await collect(map(ReplyBudget().charge, replies))


async def execute_inside(plan: Plan, tx: AsyncTransaction) -> Reply:
    """Execute a plan as part of a transaction. An error of the command is its reply, and any other is raised."""
    try:
        if type(plan) is KeyCommands:
            return plan.combine(await _execute_all(plan.calls, tx))
        if type(plan) is not KeyCommand and type(plan) is not TransactionCommand:
            return plan  # it is the reply itself
        if plan.body is not None:
            return await plan.body(tx)
        assert type(plan) is KeyCommand
        return plan.convert(await plan.send(tx))
    except CommandError as error:
        return error
    except WrongType:
        return await _wrong_type(plan, tx)


async def _execute_all(plans: Sequence[Plan], tx: AsyncTransaction) -> list[Reply]:
    """Execute plans in a transaction, as if in order. Those on different keys share their round trips."""
    budget = ReplyBudget()
    if len(plans) < limits.PARALLEL_COMMANDS:
        return [budget.charge(await execute_inside(plan, tx)) for plan in plans]
    replies: list[Reply] = [None] * len(plans)

    failures: list[Exception] = []
    tasks: list[asyncio.Task[None]] = []

    async def execute(at: int) -> None:
        try:
            replies[at] = budget.charge(await execute_inside(plans[at], tx))
        except Exception as error:  # noqa: BLE001 - it is raised below
            failures.append(error)
            for task in tasks:  # at once, or each would build a large value in this iteration of the loop
                task.cancel()

    async for portion in in_portions(range(len(plans))):
        for first, *others in _rounds(plans, portion):
            tasks = [asyncio.create_task(execute(at)) for at in others]
            try:
                await execute(first)
                if tasks:
                    await asyncio.wait(tasks)
            except BaseException:
                for task in tasks:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)
                raise
            if failures:
                raise failures[0]
            for task in tasks:
                task.result()  # raises if it was cancelled for another reason
    return replies


def _rounds(plans: Sequence[Plan], places: Iterable[int]) -> list[list[int]]:
    """Group the places of plans so that each plan is in a later round than all earlier ones that may use its keys."""
    rounds: list[list[int]] = []
    next_round: dict[Name, int] = {}
    earliest = 0
    for at in places:
        plan = plans[at]
        keys = keys_of(plan)
        number = max([earliest, *(next_round.get(key, 0) for key in keys)])
        if type(plan) in (KeyCommands, TransactionCommand):
            may_use_any_key = not keys or getattr(plan, "uses_other_keys", False)
            if may_use_any_key:  # it gets a round of its own
                number = len(rounds)
                earliest = len(rounds) + 1
        if number == len(rounds):
            rounds.append([])
        rounds[number].append(at)
        next_round.update(dict.fromkeys(keys, number + 1))
    return rounds


class Database:
    """One namespace, as one account sees it. The methods raise the errors of zkv unless they say otherwise."""

    def __init__(self, client: AsyncClient) -> None:
        self.client = client
        self._admission = Admission(self._any_silent)
        self._lock_attempts = LockAttempts()
        self.watch_retries = WatchRetries()
        self.stalled_s = -inf
        """When `check_stall` has last found a stall."""

    def check_stall(self) -> bool:
        """Return whether a primary is silent, or keeps a request waiting, for example because it has lost a backup."""
        if is_silent(self.client) or longest_wait_s(self.client) > limits.DEADLINE_S / 4:
            self.stalled_s = now_s()
            return True
        return False

    def _any_silent(self, keys: Sequence[Name]) -> bool:
        """Return whether the primary of any of these keys is silent."""
        if not has_silent_primary(self.client):
            return False
        return any(is_key_silent(self.client, key) for key in valid_keys(keys))

    async def wait_for_writes(self, plans: Iterable[Plan]) -> None:
        """Wait until the earlier writes to the first keys of these plans are committed, or until that fails."""
        data_plans = (plan.inside if type(plan) is Action else plan for plan in plans)
        keys = {key: None for plan in data_plans for key in keys_of(plan)}
        for key in islice(keys, limits.PROBED_KEYS):
            # No key has this version, so nothing is deleted.
            with suppress(ZkvError):  # a failed condition reveals the key's state, so its reply waits (SAFETY 27)
                await self.client.delete(key, if_version=_UNUSED_VERSION)

    async def execute(self, plan: DataPlan) -> Reply:
        """Execute a command by itself, and return its reply, also if that is an error.

        A call on one key is first tried as one request. If that is rejected without effect, it runs as a transaction,
        or as the plan's `alone`, which may take several steps.
        """
        if type(plan) is KeyCommand and plan.takes_lock:
            return await self._lock_attempts.run(plan.key, partial(self.execute, replace(plan, takes_lock=False)))
        until_s = now_s() + limits.DEADLINE_S
        try:
            if type(plan) is not KeyCommand:
                if plan.alone:
                    return await plan.alone(self)
                replies = await self.execute_atomically([plan])
                return replies[0]
            fits_one_request = False
            try:
                if plan.is_direct:
                    result = await plan.send(self.client)
                else:
                    # A pipeline raises TooLarge where the client would split the call into several requests.
                    pipeline = self.client.pipeline()
                    plan.send(pipeline)
                    fits_one_request = True
                    (result,) = await pipeline.execute()
                return _converted(plan, result)
            except ZkvError as error:
                if not _is_rejection(error):
                    raise
                if plan.body is None and isinstance(error, WrongType):  # a transaction would only repeat the same call
                    return await _wrong_type(plan, self.client)
                too_large = error if plan.writes and fits_one_request and isinstance(error, TooLarge) else None
            if plan.alone is not None:
                return await plan.alone(self)
            try:
                return await self.transact([plan.key], lambda tx: execute_inside(plan, tx), until_s)
            except TooLarge as error:
                # If a write fitted into one request, the limit that it met there is the cause.
                if too_large and not error.outcome_unknown:
                    return reply_to(too_large)
                return reply_to(error)
        except CommandError as error:
            return error
        except ZkvError as error:
            return reply_to(error)

    async def execute_atomically(self, plans: Sequence[Plan], watched: WatchedKeys = UNWATCHED) -> list[Reply]:
        """Execute plans at one moment. Raises WatchedKeyChanged if a `watched` key has been written by then."""
        until_s = now_s() + limits.DEADLINE_S
        keys = {key: None for plan in plans for key in keys_of(plan)}
        if len(keys) > TRANSACTION_KEYS:  # the client would find that out only after much work
            raise TooLarge(f"a transaction may use at most {TRANSACTION_KEYS:,} keys, but this one has {len(keys):,}")
        calls = [call for plan in plans for call in _calls_of(plan)]
        # A batch is one atomic pipeline, which needs no transaction function.
        is_batch = TransactionCommand not in map(type, plans)
        if not calls and watched:  # an empty batch is not sent, so it would not check the watched keys
            is_batch = False
        if is_batch and not watched and self._is_one_request(calls):  # like any single request, it needs no admission
            if len(calls) == 1:
                replies = await self._try_single(calls[0])
            else:
                replies = await self._try_batch(calls, UNWATCHED, until_s)
            if replies is not None:
                return _all_combined(plans, replies)
            is_batch = False  # it was rejected without effect, as its batch would be

        async def run(tx: AsyncTransaction) -> list[Reply]:
            return await _execute_all(plans, tx)

        scripts = (plan.script for plan in plans if type(plan) is TransactionCommand and plan.script)
        async with self._admission.admit(keys, scripts) as delay_s:
            until_s += delay_s  # the wait behind other commands does not count against its time
            try:
                replies = await self._try_batch(calls, watched, until_s) if is_batch else None
            except TimedOut as error:  # a transaction function reads before its commit, so no node keeps those results
                if error.outcome_unknown or not is_lost_result(error):
                    raise
                replies = None
            if replies is not None:
                return _all_combined(plans, replies)
            return list(await self._transact(keys, run, until_s, watched))

    def _is_one_request(self, calls: Sequence[KeyCommand]) -> bool:
        """Return whether calls normally take one short request: a single call, or a few reads in one shard."""
        if len(calls) == 1:
            return calls[0].is_direct
        if len(calls) > limits.RUN_COMMANDS or not has_one_shard(self.client):
            return False
        return all(call.is_direct and not call.writes for call in calls)

    async def execute_as_batch(self, calls: Sequence[KeyCommand]) -> list[Reply] | None:
        """Execute calls at one moment, without a transaction function. Return None if that was refused as a whole."""
        until_s = now_s() + limits.DEADLINE_S
        async with self._admission.admit(call.key for call in calls) as delay_s:
            return await self._try_batch(calls, UNWATCHED, until_s + delay_s)

    async def execute_in_order(self, calls: Sequence[KeyCommand]) -> list[Reply]:
        """Try to execute the calls of a pipeline at one moment, which is the cheapest way to keep their order.

        Return the replies to the first calls. The others have changed nothing, and must be executed one by one. That is
        so for all of them if one fails, or if the batch would have to wait for another transaction or a silent node.
        """
        started_s = now_s()
        try:
            return await self._try_batch(calls, {}, None) or []
        except ZkvError as error:
            return replies_to_failed_run(error, len(calls), started_s)

    async def execute_by_key(self, calls: Sequence[KeyCommand]) -> list[Reply]:
        """Execute calls in their order for each key. Only the last on a key may be one that is ever run again.

        Return the replies to the first calls. The others have changed nothing, and must be executed one by one.
        """
        pipeline = self.client.pipeline(return_exceptions=True)
        are_gets = all(call.is_get for call in calls)
        try:
            if not are_gets:
                for call in calls:
                    call.send(pipeline)
        except ZkvError:  # one is too large for a pipeline
            return []
        try:
            with limited_reads() as allowance:
                if are_gets:
                    results = await self.get_all([call.key for call in calls], return_exceptions=True)
                else:
                    results = await pipeline.execute()
                if allowance.is_exceeded and not any(call.writes for call in calls):
                    return []
        except ZkvError as error:
            return [reply_to(error)] * len(calls)
        replies = await _replies(calls, results, is_pipeline=True)
        for at, (call, result) in enumerate(zip(calls[: len(replies)], results, strict=False)):
            if isinstance(result, ZkvError) and _is_rejection(result):
                if not is_final(call):  # a transaction may succeed where the call was rejected
                    replies[at] = await self.execute(call)
                elif isinstance(result, WrongType):
                    replies[at] = await _wrong_type(call, self.client)
        return replies

    async def get_all(self, keys: Sequence[Name], **options: Any) -> list[Any]:
        """Return the value of each key, as `mget` does. A key that is named many times is fetched and decoded once."""
        distinct = list(dict.fromkeys(keys))
        values = await self.client.mget(distinct, **options)
        if len(distinct) == len(keys):
            return values
        by_key = dict(zip(distinct, values, strict=True))
        return list(map(by_key.get, keys))

    async def transact(self, keys: Collection[Name], body: Body, until_s: float | None = None) -> Reply:
        """Run a transaction when it is its turn on all of `keys`, and return its result."""
        until_s = until_s or now_s() + limits.DEADLINE_S
        async with self._admission.admit(keys) as delay_s:
            return await self._transact(keys, body, until_s + delay_s, UNWATCHED)

    async def _transact(self, keys: Iterable[Name], body: Body, until_s: float, watched: WatchedKeys) -> Reply:
        valid = [key async for portion in in_portions(list(keys)) for key in valid_keys(portion)]

        async def run(tx: AsyncTransaction) -> Reply:
            tx.evaluate_writes()  # writes to collections return their results, which the replies need
            keep_deleted_puts(tx)  # a WATCH must notice a key that is created and deleted again
            # A script waits for more than `tx`. A held command may wait long for its turn and its commit, but not here.
            run_until_s = now_s() + limits.DEADLINE_S if HELD_TIMEOUT_S.get() else until_s
            async with _until(run_until_s, tx, "its transaction did not finish in time", self.check_stall):
                with limited_reads():
                    return await body(tx)

        return await transact_on(self.client, valid, run, _timeout_s(until_s), watched)

    async def _try_single(self, call: KeyCommand) -> list[Reply] | None:
        """Do what `_try_batch` does for one direct call, which is atomic by itself.

        Unlike a batch, the call is not replicated if it changes nothing.
        """
        try:
            result = await call.send(self.client)
        except ZkvError as error:
            if _is_rejection(error):
                return None
            raise
        return await _replies([call], [result])

    async def _try_batch(
        self, calls: Sequence[KeyCommand], watched: WatchedKeys, until_s: float | None
    ) -> list[Reply] | None:
        """Execute calls at one moment, and return their replies. Return None if they were rejected as a whole.

        The calls of a pipeline have no `until_s`, because their batch does not wait for other transactions.
        """
        is_pipeline = until_s is None
        timeout_s = None if until_s is None else _timeout_s(until_s)
        keys = [call.key for call in calls]
        puts = [call.put for call in calls if call.put is not None]
        try:
            with limited_reads():
                if not watched and all(call.is_get for call in calls):  # plain reads need no locks
                    timeout_s = BRIEF_PREPARE_S if is_pipeline else timeout_s
                    results = await self.get_all(keys, atomic=True, timeout_s=timeout_s) if keys else []
                elif len(puts) == len(calls) <= PORTION_ITEMS:  # encoding more at once would hold up other connections
                    await put_atomically(self.client, keys, puts, watched, timeout_s, waits=not is_pipeline)
                    return [OK] * len(calls)
                else:
                    pipeline = atomic_pipeline(self.client, watched, timeout_s, waits=not is_pipeline)
                    results = await self._send_batch(pipeline, calls)
        except ZkvError as error:
            if _is_rejection(error):
                return None
            raise
        return await _replies(calls, results, is_pipeline=is_pipeline)

    async def _send_batch(self, pipeline: AsyncPipeline, calls: Sequence[KeyCommand]) -> list[Any]:
        await collect(call.send(pipeline) for call in calls)  # only adds them to the pipeline
        results = await pipeline.execute()
        # An error of the batch is the result of every call. That of a single result, such as a value that cannot be
        # decoded, comes after the commit.
        if isinstance(results[0], ZkvError) and all(result is results[0] for result in results):
            raise results[0]
        for call, result in zip(calls, results, strict=True):
            if isinstance(result, ZkvError):  # each command has its own reply, and a read has changed nothing
                result.outcome_unknown = call.writes
        return results


def replies_to_failed_run(error: ZkvError, calls: int, started_s: float) -> list[Reply]:
    """Return the replies to the first calls of a pipeline whose batch has failed. The others have changed nothing."""
    if error.outcome_unknown:
        return [reply_to(error)] * calls
    if _is_rejection(error):
        return []
    # The client must get a reply before it sends the pipeline again, so the first call has had its time.
    if now_s() - started_s > limits.DEADLINE_S / 2:
        return [reply_to(error)]
    return []


def is_final(call: KeyCommand) -> bool:
    """Return whether the outcome of a call always stands, so that it is not run again as a transaction."""
    return call.is_direct and (call.body is None or call.is_get)


def _timeout_s(until_s: float) -> float:
    """Return the timeout of a transaction whose command has time until then, unless it is held."""
    held_s = HELD_TIMEOUT_S.get()
    if held_s:
        return held_s
    left_s = round(until_s - now_s(), _TIMEOUT_DIGITS)
    return max(left_s, _SHORTEST_S)


def _all_combined(plans: Sequence[Plan], replies: list[Reply]) -> list[Reply]:
    """Return the replies to plans, given those to their calls."""
    rest = iter(replies)
    budget = ReplyBudget()
    return [_combined(plan, rest, budget) for plan in plans]


def _combined(plan: Plan, replies: Iterator[Reply], budget: ReplyBudget) -> Reply:
    """Return the reply to a plan, and consume those to its calls."""
    if type(plan) is KeyCommands:
        reply = plan.combine(list(islice(replies, len(plan.calls))))
        try:
            return budget.charge(reply, has_written=any(call.writes for call in plan.calls))  # it may repeat a value
        except TooLarge as error:  # the batch has committed, so the other commands keep their replies
            return reply_to(error)
    return next(replies) if type(plan) is KeyCommand else plan
