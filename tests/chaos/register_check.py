"""Check that each get returned a value that could have been current. This module does no I/O.

Each get is checked on its own, against the sets of its key that were acknowledged or in flight, and their TTLs. Times
are from the load generator's clock. A set takes effect between being sent and being acknowledged; if its outcome is
unknown, it takes effect at any later time or never. An entry expires one TTL after it took effect, within a margin for
the nodes' clocks.

A get may return the value of a set if all of these hold:

- The set was sent before the get returned, and did not definitely fail.
- The set was not definitely overwritten, that is, no other set was sent after it had taken effect and took effect
  before the get was sent.
- The set had not definitely expired when the get was sent.

A get may return nothing if no set had definitely taken effect, or if a set that may be the latest may have expired by
the time the get returned. A set with an unknown outcome has taken effect by the time a get returns its value.

Each get therefore has a set of possible results. The get is *determined* unless this set contains both a value and
"nothing", as it does within the margin of an expiry. If concurrent sets make several values possible, each is correct.
An impossible result is always wrong, and the get then counts as determined.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

NEVER: Final = float("inf")
MARGIN_MS: Final = 20.0
"""Allowed error in a node's expiry times. Its cluster time is only as accurate as its round trips to the manager, which
can take this long on a busy machine.
"""
STORIES: Final = 5


class Put(NamedTuple):
    """A set that was sent, and may have been done."""

    key: str
    value: str
    """No other set has the same value."""
    sent_ms: float
    done_ms: float
    """When the set was acknowledged, or NEVER if the outcome is unknown. Sets that definitely failed are omitted."""
    ttl_ms: float
    """NEVER: the entry does not expire."""


class Get(NamedTuple):
    """A get that succeeded."""

    key: str
    found: str | None
    sent_ms: float
    done_ms: float


class Possible(NamedTuple):
    """The correct results of a get."""

    values: frozenset[str]
    nothing: bool

    @property
    def determined(self) -> bool:
        """Whether it is known that the key existed, or known that it did not."""
        return not (self.values and self.nothing)

    def allows(self, found: str | None) -> bool:
        """Return whether this answer is right."""
        return self.nothing if found is None else found in self.values


@dataclass
class Verdict:
    """The result for all gets of a run."""

    gets: int = 0
    determined: int = 0
    correct: int = 0
    """Gets that are determined and gave a right answer."""
    found: int = 0
    """Gets that showed a value."""
    stories: list[str] = field(default_factory=list)
    """Descriptions of the first wrong answers."""

    @property
    def wrong(self) -> int:
        """The number of gets that returned an impossible result."""
        return self.determined - self.correct


def judge(puts: Iterable[Put], gets: Iterable[Get], *, margin_ms: float = MARGIN_MS) -> Verdict:
    """Check every get."""
    puts_of: dict[str, list[Put]] = defaultdict(list)
    gets_of: dict[str, list[Get]] = defaultdict(list)
    for put in puts:
        puts_of[put.key].append(put)
    for get in gets:
        gets_of[get.key].append(get)
    verdict = Verdict()
    for key, key_gets in gets_of.items():
        key_gets.sort(key=lambda get: get.sent_ms)
        history = KeyHistory(puts_of[key], key_gets, margin_ms)
        for get in key_gets:
            possible = history.possible(get)
            right = possible.allows(get.found)
            verdict.gets += 1
            if get.found is not None:
                verdict.found += 1
            if possible.determined or not right:
                verdict.determined += 1
            if possible.determined and right:
                verdict.correct += 1
            if not right and len(verdict.stories) < STORIES:
                verdict.stories.append(_story(get, possible))
    return verdict


class KeyHistory:
    """The sets of one key. Call `possible` for the gets in the order in which they were sent."""

    def __init__(self, puts: list[Put], gets: list[Get], margin_ms: float) -> None:
        self._margin_ms = margin_ms
        shown_ms: dict[str, list[float]] = defaultdict(list)
        for get in gets:
            if get.found is not None:
                shown_ms[get.found].append(get.done_ms)

        def done_ms(put: Put) -> float:
            # A get that showed the value before it was sent is wrong, and does not show when the set took effect.
            return min(put.done_ms, min((ms for ms in shown_ms[put.value] if ms >= put.sent_ms), default=NEVER))

        known = [put._replace(done_ms=done_ms(put)) for put in puts]
        self._coming = sorted(known, key=lambda put: put.sent_ms, reverse=True)
        """Sets that were sent after all gets so far had returned; the earliest is last."""
        self._effective = sorted(known, key=lambda put: put.done_ms, reverse=True)
        """Sets that are not known to have taken effect when the current get was sent; the earliest is last."""
        self._current: list[Put] = []
        """Sets that may be the last one to take effect, or were sent too late for the current get."""
        self._last_sent_ms = -NEVER
        """The latest time at which a set was sent that has taken effect. Sets that had taken effect before this time
        are overwritten."""

    def possible(self, get: Get) -> Possible:
        """Return the correct results of a get."""
        while self._coming and self._coming[-1].sent_ms <= get.done_ms:
            self._current.append(self._coming.pop())
        while self._effective and self._effective[-1].done_ms < get.sent_ms:
            self._last_sent_ms = max(self._last_sent_ms, self._effective.pop().sent_ms)
        self._current = [put for put in self._current if put.done_ms >= self._last_sent_ms]
        nothing = self._last_sent_ms == -NEVER
        values = set()
        for put in self._current:
            if put.sent_ms > get.done_ms:
                continue
            if put.sent_ms + put.ttl_ms - self._margin_ms <= get.done_ms:
                nothing = True
            if get.sent_ms <= put.done_ms + put.ttl_ms + self._margin_ms:
                values.add(put.value)
        return Possible(frozenset(values), nothing)


def _story(get: Get, possible: Possible) -> str:
    answers = sorted(possible.values)
    if possible.nothing:
        answers.append("nothing")
    return (
        f"{get.key}: a get from {get.sent_ms:.1f} to {get.done_ms:.1f} ms showed "
        f"{'nothing' if get.found is None else get.found}, possible: {', '.join(answers)}"
    )
