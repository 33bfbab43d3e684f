"""Models of hashes, deques, sets, sorted sets and streams, with the methods of the client's.

The simulator and the tests of the client both compare their results with these models. The models use only Python's
built-in containers, and share no logic with the client or the nodes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Any, ClassVar, Final, NamedTuple

from zkv.errors import WrongType

Name = Any
"""A field or a member: bytes, a str or a number."""
Scored = tuple[Name, float]

READ_METHODS: Final = frozenset(
    (
        *("length", "get", "mget", "contains", "contains_many", "copy", "index", "count", "count_by_member", "read"),
        *("score", "top", "rank", "range_by_rank", "range_by_score", "range_by_member"),
    )
)
"""The methods that leave the expiry as it is. Every other one sets its handle's TTL, even if it changes no item."""


class CallContext(NamedTuple):
    """What the primary chooses for a call."""

    now_ms: int
    new_claim: Callable[[bytes], int] = lambda _: -1
    """Returns the claim number that the call gives to a job."""


@dataclass
class ModelCollection:
    """The items of a collection."""

    KIND: ClassVar[str]
    EMPTY: ClassVar[Callable[[], Any]] = dict
    items: Any
    context: CallContext = field(compare=False, repr=False)

    def length(self) -> int:
        return len(self.items)

    def clear(self) -> None:
        self.items.clear()


class ModelHash(ModelCollection):
    """A dict whose fields are listed in ascending order."""

    KIND = "hash"

    def get(self, name: Name, default: Any = None) -> Any:
        return self.items.get(name, default)

    def contains(self, name: Name) -> bool:
        return name in self.items

    def copy(self) -> list[tuple[Name, Any]]:
        return _by_name(self.items)

    def mget(self, names: Sequence[Name], default: Any = None) -> list[Any]:
        return [self.get(name, default) for name in names]

    def put(self, name: Name, value: Any, *, if_absent: bool = False) -> bool:
        return not (if_absent and name in self.items) and bool(self.update({name: value}))

    def update(self, items: dict[Name, Any]) -> int:
        new = items.keys() - self.items.keys()
        self.items.update(items)
        return len(new)

    def setdefault(self, name: Name, value: Any) -> Any:
        return self.items.setdefault(name, value)

    def incr(self, name: Name, by: float, *, as_integer: bool = False) -> Any:
        self.items[name] = (integer_in if as_integer else number_in)(self.items.get(name, 0)) + by
        return self.items[name]

    def delete(self, *names: Name) -> int:
        return len([self.items.pop(name) for name in set(names) if name in self.items])

    def pop(self, name: Name, *default: Any) -> Any:
        return self.items.pop(name, *default)

    def popitem(self) -> tuple[Name, Any]:
        name = max(self.items, key=order, default=None)
        return name, self.items.pop(name)


class ModelStream(ModelCollection):
    """The values of a stream. A marker precedes them, because a stream exists even when they are all trimmed.

    Every id is True here. `ModelCheck` requires that the stored ids increase.
    """

    KIND = "stream"
    EMPTY = list

    def length(self) -> int:
        return len(self.items[1:])

    def read(self, *, limit: int | None = None, reverse: bool = False) -> list[Any]:
        return list(self.items[1:][:: -1 if reverse else 1][:limit])

    def add(self, value: Any, *, maxlen: int | None = None) -> bool:
        return self.add_many([value], maxlen=maxlen)[0]

    def add_next(self, value: Any) -> bool:
        """Add an entry whose explicit id follows the last."""
        return self.add(value)

    def add_many(self, values: list[Any], *, maxlen: int | None = None) -> list[bool]:
        self.items = ["exists", *deque(self.items[1:] + values, maxlen)]
        return [True] * len(values)

    def trim(self, maxlen: int) -> int:
        removed = max(0, self.length() - maxlen)
        del self.items[1 : 1 + removed]
        return removed


class ModelDeque(ModelCollection):
    """A list. `maxlen` belongs to the caller, so each addition may have its own."""

    KIND = "deque"
    EMPTY = list

    def get(self, index: int | slice) -> Any:
        return self.items[index]

    def put(self, index: int, value: Any) -> None:
        self.items[index] = value

    def append(self, value: Any, *, maxlen: int | None = None) -> int:
        return self.extend([value], maxlen=maxlen)

    def appendleft(self, value: Any, *, maxlen: int | None = None) -> int:
        return self.extendleft([value], maxlen=maxlen)

    def extend(self, values: list[Any], *, maxlen: int | None = None) -> int:
        self.items = list(deque(self.items + values, maxlen))
        return len(self.items)

    def extendleft(self, values: list[Any], *, maxlen: int | None = None) -> int:
        self.items = (values[::-1] + self.items)[:maxlen]
        return len(self.items)

    def pop(self) -> Any:
        return self.items.pop()

    def popleft(self) -> Any:
        return self.items.pop(0)

    def pop_many(self, count: int) -> list[Any]:
        return [self.pop() for _ in self.items[:count]]

    def popleft_many(self, count: int) -> list[Any]:
        return [self.popleft() for _ in self.items[:count]]

    def _pop_text(self, *, left: bool) -> list[Any]:
        popped = self.popleft_many(1) if left else self.pop_many(1)
        if any(type(item) not in (str, bytes, int, float) for item in popped):
            raise WrongType("neither text nor a number")
        return popped

    def insert(self, index: int, value: Any, *, maxlen: int | None = None) -> int:
        if maxlen is not None and len(self.items) >= maxlen:
            raise IndexError("full")
        self.items.insert(index, value)
        return len(self.items)

    def index(self, value: Any, start: int | None, stop: int | None) -> int:
        return range(len(self.items))[start:stop][int(self.items[start:stop].index(value))]

    def count(self, value: Any) -> int:
        return int(self.items.count(value))

    def remove(self, value: Any) -> None:
        self.items.remove(value)

    def discard(self, value: Any, most: int | None, *, reverse: bool = False) -> int:
        found = sorted((at for at, item in enumerate(self.items) if item == value), reverse=reverse)[:most]
        self.items = [item for at, item in enumerate(self.items) if at not in found]
        return len(found)

    def trim(self, start: int | None, stop: int | None) -> int:
        before = len(self.items)
        self.items = self.items[start:stop]
        return before - len(self.items)


class ModelSet(ModelCollection):
    """A set that pops its greatest members."""

    KIND = "set"
    EMPTY = set

    def contains(self, member: Name) -> bool:
        return member in self.items

    def contains_many(self, members: Sequence[Name]) -> list[bool]:
        return list(map(self.contains, members))

    def copy(self) -> set[Name]:
        return set(self.items)

    def add(self, member: Name) -> bool:
        return bool(self.update([member]))

    def update(self, *groups: Sequence[Name]) -> int:
        new = set().union(*groups) - self.items
        self.items |= new
        return len(new)

    def discard(self, *members: Name) -> int:
        existing = self.items & set(members)
        self.items -= existing
        return len(existing)

    def remove(self, member: Name) -> None:
        self.items.remove(member)

    def pop(self) -> Name:
        member = max(self.items, key=order, default=None)
        self.remove(member)
        return member

    def pop_many(self, count: int) -> list[Name]:
        return [self.pop() for _ in range(min(count, len(self.items)))]


class ModelSortedSet(ModelCollection):
    """A dict from members to scores, which is sorted whenever it is read."""

    KIND = "sorted set"

    def _allows(
        self,
        member: Name,
        score: float,
        *,
        if_absent: bool = False,
        if_present: bool = False,
        if_greater: bool = False,
        if_less: bool = False,
    ) -> bool:
        before = self.items.get(member)
        if before is None:
            return not if_present
        if if_absent:
            return False
        if if_greater and score <= before:
            return False
        return not (if_less and score >= before)

    def add(self, member: Name, score: float, **conditions: bool) -> bool:
        is_allowed = self._allows(member, score, **conditions)
        is_new = bool(self.update({member: score}, **conditions))
        return is_allowed if conditions else is_new

    def update(self, scores: dict[Name, float], *, count_changed: bool = False, **conditions: bool) -> int:
        allowed = {member: score for member, score in scores.items() if self._allows(member, score, **conditions)}
        counted = allowed.items() - self.items.items() if count_changed else allowed.keys() - self.items.keys()
        self.items.update(allowed)
        return len(counted)

    def pop_min(self, count: int, *, reverse: bool = False) -> list[Scored]:
        popped = self.range_by_rank(0, count, reverse=reverse)
        self.remove(*dict(popped))
        return popped

    def pop_max(self, count: int) -> list[Scored]:
        return self.pop_min(count, reverse=True)

    def incr(self, member: Name, by: float) -> Any:
        if self.items.get(member) == inf:
            raise OverflowError("the score is infinite")
        self.items[member] = self.items.get(member, 0) + by
        return self.items[member]

    def remove(self, *members: Name) -> int:
        return len([self.items.pop(member) for member in set(members) if member in self.items])

    def score(self, member: Name) -> Any:
        return self.items.get(member)

    def contains(self, member: Name) -> bool:
        return member in self.items

    def range_by_rank(
        self, start: int | None = None, stop: int | None = None, *, reverse: bool = False
    ) -> list[Scored]:
        items = sorted(self.items.items(), key=lambda item: (item[1], order_among_equal_scores(item[0])))
        return items[:: -1 if reverse else 1][start:stop]

    def range_by_score(
        self, *bounds: float | None, reverse: bool = False, limit: int | None = None, offset: int = 0, **excluded: bool
    ) -> list[Scored]:
        items = [item for item in self.range_by_rank() if _within(item[1], *bounds, **excluded)]
        return _sliced(items, reverse=reverse, offset=offset, limit=limit)

    def range_by_member(
        self, *bounds: Name | None, reverse: bool = False, limit: int | None = None, offset: int = 0, **excluded: bool
    ) -> list[Scored]:
        items = [item for item in _by_name(self.items) if _within(item[0], *bounds, **excluded)]
        return _sliced(items, reverse=reverse, offset=offset, limit=limit)

    def top(self, count: int) -> list[Scored]:
        return self.range_by_rank(0, count, reverse=True)

    def rank(self, member: Name, *, reverse: bool) -> int | None:
        members = list(dict(self.range_by_rank(reverse=reverse)))
        return members.index(member) if member in members else None

    def count(self, *bounds: float | None, **excluded: Any) -> int:
        return len(self.range_by_score(*bounds, **excluded))

    def count_by_member(self, *bounds: Name | None, **excluded: Any) -> int:
        return len(self.range_by_member(*bounds, **excluded))

    def remove_by_rank(self, start: int | None, stop: int | None, *, reverse: bool) -> int:
        return self.remove(*dict(self.range_by_rank(start, stop, reverse=reverse)))

    def remove_by_score(self, *bounds: float | None, **excluded: Any) -> int:
        return self.remove(*dict(self.range_by_score(*bounds, **excluded)))

    def remove_by_member(self, *bounds: Name | None, **excluded: Any) -> int:
        return self.remove(*dict(self.range_by_member(*bounds, **excluded)))


def order(name: Name) -> tuple[int, Name]:
    """Return the sort key of a field or a member. Bytes come first, then strs, and then numbers."""
    if type(name) is bytes:
        return 0, name
    if type(name) is str:
        return 1, name
    return 2, name


def order_among_equal_scores(name: Name) -> tuple[bool, Name, bool]:
    """Return the sort key of a member. Bytes and strs are ordered together by their bytes, and numbers come last."""
    if type(name) is str:
        return False, name.encode(), True
    return type(name) is not bytes, name, False


def _by_name(items: dict[Name, Any]) -> list[tuple[Name, Any]]:
    return sorted(items.items(), key=lambda item: order(item[0]))


def _within(item: Any, low: Any, high: Any, *, exclude_low: bool = False, exclude_high: bool = False) -> bool:
    is_above = low is None or (order(low) < order(item) if exclude_low else order(low) <= order(item))
    return is_above and (high is None or (order(item) < order(high) if exclude_high else order(item) <= order(high)))


def _sliced(items: list[Scored], *, reverse: bool, offset: int, limit: int | None) -> list[Scored]:
    return items[:: -1 if reverse else 1][offset:][:limit]


def integer_in(value: Any) -> int:
    """Return the int that a whole number or its digits stand for, or raise WrongType."""
    if isinstance(value, bytes) and value.isdigit() and b"%d" % int(value) == value:
        return int(value)
    if number_in(value) % 1:
        raise WrongType("not a whole number")
    return int(value)


def number_in(value: Any) -> Any:
    """Return a value that can be incremented, or raise WrongType."""
    if not isinstance(value, int | float):
        raise WrongType("not a number")
    return value
