"""Execute the steps of a clerk on real ranges and collections, through a client or a transaction.

The value or score of an item follows from its name. An item with a wrong one is returned under a name that no call has
added, so the checks report it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

from tests.chaos.datatypes import history
from tests.chaos.datatypes.history import DEQUE, HASH, RANGE, RECEIPTS, SORTED_SET, PlannedStep, score_of
from tests.chaos.recorder import name_of, value_of
from zkv.client import Client

POP_WAIT_S: Final = 0.05
"""How long `popleft` waits for an item outside a transaction."""


class Container:
    """The verbs of `history`. A verb that needs several requests is atomic only in a transaction."""

    def __init__(self, owner: Any, key: str) -> None:
        """`owner` is a client or a transaction."""
        self.owner = owner
        self.key = key
        self.is_alone = isinstance(owner, Client)

    def add(self, items: Sequence[str]) -> None:
        raise NotImplementedError

    def items(self) -> list[str]:
        raise NotImplementedError

    def remove(self, item: str) -> list[str]:
        raise NotImplementedError

    def add_first(self, item: str) -> None:
        self.add([item])

    def end(self, *, last: bool) -> list[str]:
        return self.items()[-1:] if last else self.items()[:1]

    def length(self) -> int:
        return len(self.items())

    def take(self, *, last: bool) -> list[str]:
        return [taken for item in self.end(last=last) for taken in self.remove(item)]

    def take_all(self) -> list[str]:
        return [taken for item in self.items() for taken in self.remove(item)]


class RangeContainer(Container):
    """The tuple keys of one partition."""

    def add(self, items: Sequence[str]) -> None:
        entries = {(self.key, item): value_of(item) for item in items}
        if self.is_alone and len(entries) > 1:
            self.owner.mput(entries, atomic=True)
        else:
            for key, value in entries.items():
                self.owner.put(key, value)

    def items(self) -> list[str]:
        return self._range()

    def end(self, *, last: bool) -> list[str]:
        return self._range(reverse=last, limit=1)

    def remove(self, item: str) -> list[str]:
        key = self.key, item
        if self.is_alone:
            return [item] if self.owner.delete(key).existed else []
        existed = self.owner.exists(key)
        self.owner.delete(key)
        return [item] if existed else []

    def _range(self, **options: Any) -> list[str]:
        return _checked_names((entry.key[1], entry.value) for entry in self.owner.range((self.key,), **options))


class CollectionContainer(Container):
    """A container that is one key."""

    def collection(self) -> Any:
        raise NotImplementedError

    def length(self) -> int:
        return len(self.collection())

    def take_all(self) -> list[str]:
        items = self.items()
        self.collection().clear()
        return items


class HashContainer(CollectionContainer):
    """A hash with a field for each item."""

    def collection(self) -> Any:
        return self.owner.hash(self.key)

    def add(self, items: Sequence[str]) -> None:
        self.collection().update({item: value_of(item) for item in items})

    def items(self) -> list[str]:
        return _checked_names(self.collection().items())

    def remove(self, item: str) -> list[str]:
        value = self.collection().pop(item, None)
        return [] if value is None else _checked_names([(item, value)])

    def take(self, *, last: bool) -> list[str]:
        if not last:
            return super().take(last=False)
        try:
            return _checked_names([self.collection().popitem()])
        except KeyError:
            return []


class DequeContainer(CollectionContainer):
    """A deque. It has no `remove`."""

    def collection(self) -> Any:
        return self.owner.deque(self.key)

    def add(self, items: Sequence[str]) -> None:
        self.collection().extend(map(value_of, items))

    def add_first(self, item: str) -> None:
        self.collection().appendleft(value_of(item))

    def items(self) -> list[str]:
        return list(map(name_of, self.collection()[:]))

    def end(self, *, last: bool) -> list[str]:
        return list(map(name_of, self.collection()[-1:] if last else self.collection()[:1]))

    def take(self, *, last: bool) -> list[str]:
        deque = self.collection()
        try:
            if last:
                return [name_of(deque.pop())]
            return [name_of(deque.popleft(timeout_s=POP_WAIT_S if self.is_alone else 0))]
        except IndexError:
            return []


class SortedSetContainer(CollectionContainer):
    """A sorted set with a member for each item."""

    def collection(self) -> Any:
        return self.owner.sorted_set(self.key)

    def add(self, items: Sequence[str]) -> None:
        self.collection().update({item: score_of(item) for item in items})

    def items(self) -> list[str]:
        return _checked_members(self.collection().range_by_rank())

    def end(self, *, last: bool) -> list[str]:
        return _checked_members(self.collection().top(1) if last else self.collection().range_by_score(limit=1))

    def remove(self, item: str) -> list[str]:
        removed: int = self.collection().remove(item)
        return [item] * removed


_CLASSES: Final[dict[str, type[Container]]] = {
    RANGE: RangeContainer,
    HASH: HashContainer,
    DEQUE: DequeContainer,
    SORTED_SET: SortedSetContainer,
    RECEIPTS: DequeContainer,
}


def execute(owner: Any, generation: int, step: PlannedStep) -> Sequence[Any]:
    """Execute a step on a container of this generation, and return its result."""
    container = _CLASSES[step.target](owner, f"warehouse-{generation:04d}-{step.target}")
    match step.verb:
        case history.ADD:
            container.add(step.argument)
        case history.ADD_FIRST:
            container.add_first(*step.argument)
        case history.LIST:
            return container.items()
        case history.FIRST | history.LAST:
            return container.end(last=step.verb == history.LAST)
        case history.LENGTH:
            return [container.length()]
        case history.TAKE_FIRST | history.TAKE_LAST:
            return container.take(last=step.verb == history.TAKE_LAST)
        case history.TAKE_ALL:
            return container.take_all()
        case history.REMOVE:
            return container.remove(*step.argument)
        case _:
            raise AssertionError(f"unknown verb in {step}")
    return []


def _checked_names(pairs: Iterable[tuple[str, Any]]) -> list[str]:
    return [item if value == value_of(item) else f"{item} with the value {value!r:.80}" for item, value in pairs]


def _checked_members(pairs: Iterable[tuple[str, float]]) -> list[str]:
    return [item if score == score_of(item) else f"{item} with the score {score}" for item, score in pairs]
