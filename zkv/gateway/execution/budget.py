"""Limit replies while they are built. A short command, EXEC or script can ask for any amount of data.

`limits.REPLY_BYTES` bounds two things. `limited_reads` stops a command that fetches too much from the nodes, and a
`ReplyBudget` stops one that repeats what it has fetched. Both raise TooLarge before a transaction commits. A pipeline
is not limited as a whole: if its commands are too much together, they are executed one by one.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import cache

from zkv.client.internal.serving import ALLOWANCE
from zkv.core.client.results import Allowance
from zkv.core.columns import types_in
from zkv.errors import TooLarge
from zkv.gateway import limits
from zkv.gateway.resp.replies import ByProtocol, CommandError, Reply


@cache
def _refusal(limit_bytes: int) -> str:
    return (
        f"the zkv gateway cannot read or return more than {limit_bytes:,} bytes at once: ask for fewer keys or items, "
        "for example with HSCAN or COUNT"
    )


@contextmanager
def limited_reads() -> Iterator[Allowance]:
    """Limit what the current task, and the tasks that it starts, fetch within the block."""
    allowance = Allowance(limits.REPLY_BYTES, _refusal(limits.REPLY_BYTES))
    token = ALLOWANCE.set(allowance)
    try:
        yield allowance
    finally:
        allowance.lift()
        ALLOWANCE.reset(token)


class ReplyBudget:
    """Counts the size of replies that are held in memory together."""

    def __init__(self, limit_bytes: int | None = None) -> None:
        self._limit_bytes = limits.REPLY_BYTES if limit_bytes is None else limit_bytes
        self.spent = 0
        """The size of the replies so far."""

    def charge(self, reply: Reply, *, has_written: bool = False) -> Reply:
        """Count a reply and return it. Raises TooLarge, whose outcome is unknown if the command `has_written`."""
        self.spend(len(reply) if type(reply) is bytes else _size_of(reply), has_written=has_written)
        return reply

    def spend(self, size: int, *, has_written: bool = False) -> None:
        """Do what `charge` does, for so many bytes that are about to be built."""
        if self.spent + size > self._limit_bytes:
            raise TooLarge(_refusal(self._limit_bytes), outcome_unknown=has_written)
        self.spent += size


def first_replies(replies: Iterable[Reply], limit_bytes: int | None = None) -> Iterator[Reply]:
    """Yield as many of the replies to a pipeline's reads as fit into the budget. The rest are never built."""
    budget = ReplyBudget(limit_bytes)
    with suppress(TooLarge):
        yield from map(budget.charge, replies)


def _size_of(reply: Reply) -> int:
    if isinstance(reply, (bytes, str)):
        return len(reply)
    if isinstance(reply, CommandError):  # a script can return an error of any length
        return len(str(reply))
    if isinstance(reply, ByProtocol):  # both forms hold the same items, and only one is sent
        return _size_of(reply.resp2)
    if isinstance(reply, dict):
        reply = [*reply, *reply.values()]
    if isinstance(reply, (list, tuple)):
        size_of = len if types_in(reply) == {bytes} else _size_of
        return sum(map(size_of, reply)) + limits.ELEMENT_OVERHEAD_BYTES * len(reply)
    return 0
