"""A pop of one item on a blocking client, which the caller undoes if it cannot deliver the item (SAFETY 52)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any

from zkv.client.collections.elements import packed_element, unpacked_element
from zkv.client.plans import Procedure
from zkv.core.keys import unpack_elements

if TYPE_CHECKING:
    from zkv.client.collections.base import CollectionOperations
    from zkv.client.collections.deques import Deque
    from zkv.client.collections.hashes import Hash
    from zkv.client.collections.sets import Set
    from zkv.client.collections.sorted_sets import SortedSet


class Pop:
    """A call that removes an item. `decode` and `undo` receive the result of that call."""

    def __init__(
        self,
        collection: CollectionOperations,
        call: Sequence[Any],
        decode: Callable[[Any], dict[str, Any]],
        undo: Callable[[Any], Procedure[Any]],
    ) -> None:
        self._collection = collection
        self._call = call
        self._decode = decode
        self._undo = undo
        self._found: Any = None

    @property
    def has_item(self) -> bool:
        """Whether `run` has removed an item, even if it has then been interrupted."""
        return self._found not in (None, [])

    def run(self, wait_s: float, uninterrupted: Callable[[], AbstractContextManager[object]]) -> None:
        """Wait up to `wait_s` for an item, and remove it. Each attempt is made in a block of `uninterrupted`."""

        def attempt() -> Procedure[Any]:
            with uninterrupted():
                self._found = yield from self._collection._call(*self._call)
            return self._found

        self._collection._owner._run(self._collection._pop_within(wait_s, attempt))

    def item(self) -> dict[str, Any]:
        """Return the removed item's `value`, or its `member` and, in a sorted set, its `score`."""
        return self._decode(self._found)

    def put_back(self) -> None:
        """Put the removed item back, even if the node is full. Raises ZkvError."""
        self._collection._owner._run(self._undo(self._found))


def field_pop(fields: Hash[Any, Any], field: Any) -> Pop:
    """Return the pop of one field of a hash."""
    call = "pop", packed_element(field, "field")
    return Pop(fields, call, lambda found: {"value": fields._codec.decode(found[1])}, fields._put_back)


def end_pop(deque: Deque[Any], *, left: bool) -> Pop:
    """Return the pop of the item at one end of a deque."""
    decode = deque._codec.decode
    return Pop(
        deque, ("pop", left), lambda found: {"value": decode(found)}, lambda found: deque._put_back([found], left)
    )


def member_pop(members: Set[Any]) -> Pop:
    """Return the pop of any member of a set."""
    return Pop(members, ("pop", 1), lambda found: {"member": unpacked_element(found[0])}, members._put_back)


def scored_pop(scores: SortedSet[Any], *, reverse: bool) -> Pop:
    """Return the pop of the member with the lowest score, or with `reverse` the highest."""

    def decode(places: list[bytes]) -> dict[str, Any]:
        score, member = unpack_elements(places[0])
        return {"member": member, "score": score}

    return Pop(scores, ("pop", 1, reverse), decode, scores._put_back)
