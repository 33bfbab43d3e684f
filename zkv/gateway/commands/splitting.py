"""Split a command on a collection into several steps if it is too large for one transaction.

A node applies a transaction's writes to a shard at one moment, so their number is limited. The functions here make the
`alone` of a plan, which EXEC and scripts never use. They split a command only if nothing has been changed yet. After
its first step, every failure has an unknown outcome, so that no client takes it for a command that it may repeat.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar

from zkv import AsyncClient, AsyncTransaction
from zkv.errors import TooLarge, ZkvError
from zkv.gateway import limits
from zkv.gateway.execution.database import Database, execute_inside
from zkv.gateway.execution.plans import Alone, KeyCommand, KeyCommands, TransactionCommand
from zkv.gateway.formats.data import Name
from zkv.gateway.resp.replies import Reply

P = TypeVar("P", bound=KeyCommand | KeyCommands | TransactionCommand)
Count = Callable[[AsyncClient], Awaitable[int]]
"""Estimates the entries that a command would write. An item of a sorted set is two entries, and any other is one."""


class _DryRunEnded(Exception):
    """Aborts a transaction whose writes were only evaluated."""


@contextmanager
def after_first_step() -> Iterator[None]:
    """Mark the errors within it as those of a command that has already changed something."""
    try:
        yield
    except ZkvError as error:
        error.outcome_unknown = True
        raise


@contextmanager
def unless_too_large() -> Iterator[None]:
    """Continue after the block if its transaction was too large, and has therefore changed nothing."""
    try:
        yield
    except TooLarge as error:
        if error.outcome_unknown:
            raise


def splittable(plan: P, in_steps: Callable[[Database], Awaitable[Reply]], count: Count | None = None) -> P:
    """Let a plan fall back to `in_steps`, and return it.

    `count` avoids a transaction that would be refused, or that would run out of time whenever the key is busy.
    """

    async def alone(database: Database) -> Reply:
        if count is None or await count(database.client) <= limits.ATOMIC_ENTRIES:
            with unless_too_large():
                if isinstance(plan, KeyCommand):  # its single request has already been refused
                    return await database.transact([plan.key], lambda tx: execute_inside(plan, tx))
                return (await database.execute_atomically([plan]))[0]
        return await in_steps(database)

    return replace(plan, alone=alone)


def page_by_page(call: KeyCommand) -> Alone:
    """Return the function that sends a call through the client's method, which takes one step for each page."""

    async def in_steps(database: Database) -> Reply:
        return call.convert(await call.send(database.client))

    return in_steps


def removal(call: KeyCommand, count: Count | None = None) -> KeyCommand:
    """Let a call that removes a range of items fall back to the client's method, which removes a page at a time."""
    return splittable(call, page_by_page(call), count)


def with_items(
    key: Name,
    items: Sequence[Any],
    send: Callable[[Any, Sequence[Any]], Any],
    convert: Callable[[Any], Reply] = int,
    *,
    entries_each: int = 1,
) -> KeyCommand:
    """Return the call that adds or removes the given items with `send(kv, items)`. An item may be a pair."""
    call = KeyCommand(key, lambda kv: send(kv, items), convert, is_direct=True)
    if len(items) == 1:
        return call

    async def count(_: AsyncClient) -> int:
        return entries_each * len(items)

    async def dry_run(item: Any, tx: AsyncTransaction) -> Reply:
        await send(tx, [item])
        raise _DryRunEnded

    async def in_steps(database: Database) -> Reply:
        for item in _largest(items):  # an oversized item must fail the command before its first step
            with suppress(_DryRunEnded):
                await database.transact([key], partial(dry_run, item))
        return convert(await call.send(database.client))

    return splittable(call, in_steps, count)


def _largest(items: Sequence[Any]) -> list[Any]:
    """Return the items with the longest name and the longest value. In a name, each NUL counts twice."""
    found: list[Any] = []
    columns = zip(*items, strict=True) if type(items[0]) is tuple else [items]
    for column in columns:
        if type(column[0]) is not float:
            texts = [name.encode() if isinstance(name, str) else name for name in column]
            lengths = list(map(len, texts))
            packed_lengths = [len(text) + text.count(0) for text in texts]
            found += (items[sizes.index(max(sizes))] for sizes in (lengths, packed_lengths))
    return list(dict.fromkeys(found))
