"""Record what each attempt of a transaction has read and written. A plain operation counts as an attempt too.

Each written string ends with a *token*, a word that is unique in the run and so identifies the attempt that wrote it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field, replace
from math import inf
from typing import Any, Final, NamedTuple

from tests.checkers import serializability
from tests.checkers.serializability import Read, Transaction
from tests.checkers.violations import Violation
from tests.simulator.transactions.model import Key, ModelCall

LIST: Final = b"list"
"""The prefix of the keys whose values are lists of tokens, which are only appended to."""


class SeenRange(NamedTuple):
    """A range read of the stored keys from `low` up to but excluding `high`, and its result."""

    low: bytes
    high: bytes
    reverse: bool
    limit: int | None
    own: dict[bytes, Any]
    """The attempt's earlier writes, which the result includes."""
    rows: list[tuple[bytes, Any]]

    def parts(self) -> Iterator[SeenRange]:
        """Yield a range for each row, which begins after the row before it, and one for the empty rest."""
        rest = self._replace(rows=[])
        for key, value in self.rows:
            if not rest.low <= key < rest.high or rest.limit == 0:
                raise Violation("wrong-result", f"a range is out of order, or exceeds its bounds or limit: {self}")
            after = key + b"\0"
            left = rest.limit - 1 if rest.limit else rest.limit
            yield rest._replace(rows=[(key, value)], limit=1)
            rest = rest._replace(high=key, limit=left) if self.reverse else rest._replace(low=after, limit=left)
        yield rest


class SeenScan(NamedTuple):
    """A scan of the stored keys that begin with `prefix`, and its result."""

    prefix: bytes
    keys: list[bytes] | None
    """None if it has only counted them."""
    values: list[Any] | None = None
    total: int = 0


class SeenFlush(NamedTuple):
    """A flush of the stored keys that begin with `prefix`."""

    prefix: bytes


@dataclass(eq=False)
class Observation:
    """One attempt, as its client observed it. Keys are in stored form, and None is the value of a missing key."""

    lists: Transaction
    """Its client, times and outcome, and its steps on lists."""
    first_moment: int
    last_moment: float = inf
    """The moments of the `Timeline` at which it began and ended."""
    returned_moment: float = inf
    """The moment at which its caller could go on, even without knowing the outcome."""
    reads: dict[bytes, Any] = field(default_factory=dict)
    watched: dict[bytes, int] = field(default_factory=dict)
    """Key -> a moment after which it must not have been written."""
    ranges: list[SeenRange] = field(default_factory=list)
    scan: SeenScan | SeenFlush | None = None
    buffered: dict[bytes, Any] = field(default_factory=dict)
    """The values that it has put, or None for a delete."""
    appended: list[tuple[bytes, str]] = field(default_factory=list)
    """The key and the value of each APPEND."""
    versions: dict[str, int] = field(default_factory=dict)
    """Token -> the version that the client was given for the write."""
    calls: list[ModelCall] = field(default_factory=list)
    """Its calls on the modelled keys."""
    cluster_times: list[int] = field(default_factory=list)
    """Of a plain call on a modelled key, the times at which a node may have evaluated it."""
    error: type[Exception] | None = None
    """The class of the error with which one of `calls` has failed its transaction."""
    may_lose_claim: bool = False
    """Whether it completes the jobs of a group, which another worker may hold by then."""
    is_discarded: bool = False
    """Whether its function has raised an exception."""
    series: dict[Key, Observation] = field(default_factory=dict)
    """Of a request of a plain pipeline, the attempt on each key. That may end before the last of its `calls`."""

    @property
    def tokens(self) -> list[str]:
        """The last token of each of its writes."""
        return [*filter(None, (token_of(value) for _, value in (*self.buffered.items(), *self.appended)))]

    def record_read(self, key: bytes, value: Any) -> None:
        """Record a value that was read, which is the attempt's own if it has written the key."""
        if key.startswith(LIST):
            self.lists.steps.append(Read(key, (value or "").split()))
        if key not in self.buffered:
            self.reads[key] = value
        elif value != self.buffered[key]:
            raise Violation("wrong-result", f"an attempt has read {value!r} under {key!r}, not its own write: {self}")

    def discard_writes(self) -> None:
        """Keep only the reads from the cluster, because the function has raised an exception."""
        self.is_discarded = True
        self.buffered.clear()
        self.lists.steps = [
            Read(key, (value or "").split()) for key, value in self.reads.items() if key.startswith(LIST)
        ]

    def __str__(self) -> str:
        lists = self.lists
        return (
            f"{lists.start_ms:.1f}–{lists.end_ms:.1f} {lists.client} {lists.outcome}, moments {self.first_moment}–"
            f"{self.last_moment}: read {self.reads} {self.ranges}, wrote {self.buffered} {self.appended}"
            f"{f', called {self.calls}' if self.calls else ''}"
        )


class GroupMember(NamedTuple):
    """An attempt as a part of a commit."""

    seen: Observation
    writes: bool
    """False if the commit only reads for it, or validates its reads."""


def token_of(value: Any) -> str | None:
    """Return the token with which a value ends, or None for a number or a missing key."""
    return value.rpartition(" ")[2] if isinstance(value, str) else None


def check_lists(observations: Iterable[Observation], evicted: Collection[bytes]) -> None:
    """Raise `Violation` unless the steps on the lists that were never evicted are strictly serializable."""
    histories = [observation.lists for observation in observations if observation.lists.steps]
    serializability.check(
        replace(transaction, steps=[step for step in transaction.steps if step.key not in evicted])
        for transaction in histories
    )
