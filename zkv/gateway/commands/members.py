"""What the commands on hashes, sets and sorted sets share: counts, random choices and replies."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, NamedTuple

from zkv.gateway import limits
from zkv.gateway.execution.database import execute_inside
from zkv.gateway.execution.plans import KeyCommand, TransactionCommand
from zkv.gateway.failures import SYNTAX
from zkv.gateway.formats.data import INT_MAX, bulk, bulks, integer
from zkv.gateway.resp.replies import CommandError, Pairs, Reply
from zkv.runtime.randomness import SYSTEM_RANDOM


def text_of(member: Any) -> bytes:
    """Return a field or member as bytes. One that Python has stored as a number becomes text."""
    return bulk(member) or b""


def texts_of(members: Iterable[Any]) -> list[bytes]:
    """Return `text_of` for each field or member."""
    return [text or b"" for text in bulks(members)]


def scored(items: Iterable[tuple[Any, float]]) -> Pairs:
    """Return the reply for members with their scores, which zkv may return as ints."""
    return Pairs([text_of(member), float(score)] for member, score in items)


def at_least(least: int, text: bytes, error: str = "ERR value is out of range, must be positive") -> int:
    """Return the integer that `text` spells. Raises `error` if it is none, or less than `least`."""
    number = integer(text, error)
    if number < least:
        raise CommandError(error)
    return number


def pop_count(arguments: Sequence[bytes]) -> int | None:
    """Return the optional count of a pop."""
    if len(arguments) > 1:
        raise CommandError(SYNTAX)
    return at_least(0, arguments[0]) if arguments else None


def unless_failed(combine: Callable[[list[Reply]], Reply]) -> Callable[[list[Reply]], Reply]:
    """Return a function for `Calls` that passes on the first error, and otherwise applies `combine`."""
    return lambda replies: next((reply for reply in replies if type(reply) is CommandError), None) or combine(replies)


class Choice(NamedTuple):
    """The arguments of HRANDFIELD, SRANDMEMBER and ZRANDMEMBER."""

    wanted: int | None
    """The count. A negative one allows an item to be chosen several times."""
    with_values: bool = False

    @classmethod
    def parse(cls, arguments: Sequence[bytes], option: bytes | None = None) -> Choice:
        """Parse `[count [option]]`."""
        if not arguments:
            return cls(None)
        if option is None and len(arguments) > 1:
            raise CommandError(SYNTAX)
        count = integer(arguments[0])
        if count < -INT_MAX:
            raise CommandError(f"ERR value is out of range, value must between {-INT_MAX} and {INT_MAX}")
        if [word.lower() for word in arguments[1:]] not in ([], [option]):
            raise CommandError(SYNTAX)
        if len(arguments) > 1 and abs(count) > INT_MAX // 2:  # in Redis, the length of the reply would overflow
            raise CommandError("ERR value is out of range")
        if count < -limits.RANDOM_ITEMS:
            raise CommandError(
                f"ERR value is out of range: the zkv gateway repeats up to {limits.RANDOM_ITEMS:,} items"
            )
        return cls(count, len(arguments) > 1)

    def plan(self, call: KeyCommand) -> KeyCommand | TransactionCommand:
        """Return the plan for a call that reads the items.

        A batch builds its replies after its commit, when it can no longer be refused for their size. A command that
        repeats items therefore runs in a transaction.
        """
        if self.wanted is None or self.wanted >= 0:
            return call
        return TransactionCommand([call.key], partial(execute_inside, call))

    def among(self, items: Sequence[Any]) -> list[Any]:
        """Return items that are chosen uniformly."""
        count = 1 if self.wanted is None else self.wanted
        if count < 0 and items:
            return SYSTEM_RANDOM.choices(items, k=-count)
        return SYSTEM_RANDOM.sample(items, min(abs(count), len(items)))

    def reply(self, rows: Sequence[Sequence[Reply]]) -> Reply:
        """Return the reply for the chosen items. Each is a name, and then its value if that is wanted."""
        if self.wanted is None:
            return rows[0][0] if rows else None
        if self.wanted < 0:  # repeated items can make the reply much larger than the collection
            size = sum(len(part) for row in rows for part in row if type(part) is bytes)
            if size > limits.RANDOM_BYTES:
                raise CommandError(f"ERR the reply would exceed {limits.RANDOM_BYTES:,} bytes: ask for fewer items")
        return Pairs(rows) if self.with_values else [row[0] for row in rows]
