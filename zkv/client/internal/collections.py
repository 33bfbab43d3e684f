"""The verbs of collections that no public method calls, on an asyncio client or in its pipelines and transactions."""

from __future__ import annotations

from collections.abc import Awaitable, Iterable, Sequence
from typing import TYPE_CHECKING, Any

from zkv.client.collections.base import CollectionOperations, parts_of
from zkv.client.collections.deques import AsStored, AsyncDeque
from zkv.client.plans import Procedure
from zkv.client.results import StoredKey
from zkv.core.protocol.collections import READS, VERBS
from zkv.core.protocol.groups import CLAIMS_AT_ONCE

if TYPE_CHECKING:
    from zkv.client.collections.hashes import AsyncHash
    from zkv.client.collections.sets import AsyncSet
    from zkv.client.collections.sorted_sets import AsyncSortedSet
    from zkv.client.transactions.interface import AsyncTransaction


def call_collection(tx: AsyncTransaction, key: StoredKey, call: Sequence[Any], *, is_blind: bool) -> Procedure[Any]:
    """Execute `[verb, argument, …]`. If it `is_blind`, the transaction may buffer it and return None."""
    return tx._call_collection(key, call, is_blind=is_blind)


def pop_text(deque: AsyncDeque, *, left: bool) -> Awaitable[list[Any]]:
    """Pop at most one item. Raises WrongType, and removes nothing, unless it is text or a number."""
    return deque._pop_text(left=left)


def pop_random(members: AsyncSet, most: int) -> Awaitable[list[Any]]:
    """Pop one page of up to `most` members, which are chosen uniformly."""
    return members._pop_random(most)


def incr_field_decimal(fields: AsyncHash, field: Any, by: float) -> Awaitable[float]:
    """Add to the number in a field as `operations.decimal_sum` does."""
    return fields._incr_decimal(field, by)


def field_names(fields: AsyncHash) -> Awaitable[list[Any]]:
    """Return the fields of a hash without their values. Unlike `keys`, this also works in a pipeline."""
    return fields._fields()


def scores_of(scores: AsyncSortedSet, members: Sequence[Any]) -> Awaitable[list[float | None]]:
    """Return the score of each member, or None for a missing one."""
    return scores._scores(members)


def end_page(deque: AsyncDeque, most: int, *, left: bool) -> Awaitable[list[Any]]:
    """Return one page of up to `most` items at one end, the outermost first."""
    return deque._end_page(most, left=left)


def put_back_items(deque: AsyncDeque, items: list[Any], *, left: bool) -> Awaitable[None]:
    """Undo a pop from a deque, even if the node is full."""
    return deque._undo_pop(items, left=left)


def put_back_members(collection: AsyncSet | AsyncSortedSet, members: list[Any]) -> Awaitable[None]:
    """Undo a pop from a set or a sorted set, even if the node is full."""
    return collection._undo_pop(members)


def as_stored(value: Any) -> Any:
    """Return what makes the search of a deque compare stored bytes, as Redis does, and take a single call."""
    return AsStored(value)


class VerbCaller:
    """Calls the verbs of one collection of a client, a pipeline or a transaction, for one run of one command."""

    def __init__(self, collection: CollectionOperations) -> None:
        self._collection = collection
        self._has_written = False
        self.decode = collection._codec.decode

    def run(self, procedure: Procedure[Any]) -> Any:
        """Return an awaitable that runs a procedure, or queue the procedure in the pipeline."""
        return self._collection._owner._run(procedure)

    def call(self, verb: str, *arguments: Any, is_separate: bool = False) -> Procedure[Any]:
        """Call a verb. After a write, a failure leaves the command's outcome unknown, unless the call `is_separate`."""
        steps = self._collection._call(verb, *arguments)
        if self._has_written and not is_separate:
            steps = self._collection._continuing(steps)
        result = yield from steps
        if VERBS[verb].effect != READS:
            self._has_written = True
        return result

    def parts(self, ids: Sequence[bytes]) -> Iterable[Sequence[bytes]]:
        """Split the ids of entries into those of one call each. There is at least one part."""
        return self._collection._parts(ids, CLAIMS_AT_ONCE) if ids else [ids]
