"""The interface of a contended workload, and the helpers that let one coroutine drive both kinds of client."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Sequence
from inspect import isawaitable
from typing import Any, Final, NamedTuple

ACCOUNTS: Final = 7
PLAYERS: Final = 100
JOBS_AT_ONCE: Final = 1000


class Calls(NamedTuple):
    """The numbers of the calls of a turn that succeeded, and of those whose outcome is unknown."""

    committed: list[int]
    unknown: list[int]

    @property
    def possible(self) -> list[int]:
        """The calls that may have taken effect."""
        return self.committed + self.unknown

    def explain(self, *totals: int) -> bool:
        """Return whether the totals are equal, and count every success and none of the certain failures."""
        return len(set(totals)) == 1 and len(self.committed) <= totals[0] <= len(self.possible)


class Workload(NamedTuple):
    """Functions whose first arguments are a client and the prefix of the turn's keys. Only `call` can be given an
    asyncio client.
    """

    call: Callable[[Any, str, int], Awaitable[object]]
    """Makes the call with this number, which is unique within the turn."""
    is_consistent: Callable[[Any, str, Calls], bool]
    """Checks the stored data after the turn."""
    add_jobs: Callable[[Any, str, range], object] | None = None


class NoJobLeft(Exception):
    """The queue of the turn is empty, so the caller stops early."""


def accounts_of(number: int) -> tuple[int, int]:
    """Return the source and the target of a transfer. Consecutive numbers go through all pairs."""
    source, distance = number % ACCOUNTS, 1 + number // ACCOUNTS % (ACCOUNTS - 1)
    return source, (source + distance) % ACCOUNTS


def are_balances_right(balances: Sequence[int], calls: Calls) -> bool:
    """Return whether the balances are those of the committed transfers, or if some are unknown, add up to zero."""
    expected = [0] * ACCOUNTS
    for source, target in map(accounts_of, calls.committed):
        expected[source] -= 1
        expected[target] += 1
    return sum(balances) == 0 if calls.unknown else list(balances) == expected


def own_keys(prefix: str, calls: Calls) -> list[str]:
    """Return the keys that the calls may have written for themselves."""
    return [f"{prefix}{number}" for number in calls.possible]


async def result(returned: Any) -> Any:
    """Return the result of a method of either a blocking or an asyncio client."""
    return await returned if isawaitable(returned) else returned


def run_blocking(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine that uses only blocking clients, and therefore needs no event loop."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    raise AssertionError("the coroutine has waited for an event loop")
