"""What all collections share: their name, the way to their primary, and the encoding of fields and members."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Generator, Iterable, Iterator, Sequence
from functools import partial
from math import isfinite, isnan
from numbers import Integral, Real
from typing import Any, ClassVar, Final, Protocol, TypeVar

from msgpack import ExtType

from zkv.client.arguments import checked_key
from zkv.client.collections.calls import CollectionCalls, call_plan
from zkv.client.plans import Plan, Procedure, Step, bind_operations, operation
from zkv.client.results import Key, StoredKey
from zkv.core.keys import Element, pack_element, unpack_elements
from zkv.core.protocol.collections import MAX_ITEMS, PAGE_BYTES
from zkv.errors import UsageError, ZkvError
from zkv.values import Encoding
from zkv.values.codes import short

T = TypeVar("T")
MISSING: Final[Any] = object()
"""The default of an argument for which None is a valid value."""
Page = tuple[list[Any], Any]
"""Items, and the cursor of the next page or None."""


class CollectionOwner(Protocol):
    """What a collection needs of the client or transaction that has opened it."""

    _codec: Encoding

    def _run(self, plan: Any, /) -> Any: ...
    def _call_collection(self, key: StoredKey, call: Sequence[Any], *, is_blind: bool = ...) -> Procedure[Any]: ...
    def _pop_or_undo(self, pop: Procedure[Any], undo: Callable[[Any], Procedure[Any]]) -> Procedure[Any]: ...
    def _await_item(self, key: StoredKey, wait_s: float) -> Procedure[bool]: ...
    def _on_partial_failure(self, error: ZkvError) -> None: ...


class CollectionOperations:
    """The base class of all collections. The object holds no data, so it is cheap to create and may be shared."""

    _PREFIX: ClassVar[str]
    """The prefix of its verbs."""

    def __init__(self, owner: CollectionOwner, name: Key) -> None:
        self.name = name
        self._owner = owner
        self._key = checked_key(name)
        self._codec = owner._codec

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._owner!r}, {self.name!r})"

    @operation
    def length(self) -> Plan[int]:
        """Return the number of items. A blocking collection also supports `len()`.

        >>> kv.hash("no such key").length()
        0
        """
        return self._plan("length")

    @operation
    def clear(self) -> Generator[Step, Any, None]:
        """Remove all items, in constant time.

        >>> kv.hash("user:1").clear()
        """
        yield from self._call("clear", is_blind=True)

    def _call(self, verb: str, *arguments: Any, is_blind: bool = False) -> Generator[Step, Any, Any]:
        call = f"{self._PREFIX}.{verb}", *arguments
        return self._owner._call_collection(self._key, call, is_blind=is_blind)

    def _plan(self, verb: str, *arguments: Any, convert: Callable[[Any], Any] | None = None) -> Plan[Any]:
        """Return the plan of an operation that is one call. Outside a transaction, it is faster than a procedure."""
        if isinstance(self._owner, CollectionCalls):
            return call_plan(self._key, (f"{self._PREFIX}.{verb}", *arguments), convert=convert)
        steps = self._call(verb, *arguments)
        return steps if convert is None else _converted(steps, convert)

    def _call_in_parts(
        self, verb: str, items: Sequence[Any], *arguments: Any, is_blind: bool = False
    ) -> Generator[Step, Any, list[Any]]:
        """Make a call for each part of `items` that fits into one, and return their results."""
        results: list[Any] = []
        for part in parts_of(items):
            try:
                results.append((yield from self._call(verb, part, *arguments, is_blind=is_blind)))
            except ZkvError as error:
                if results:
                    self._owner._on_partial_failure(error)
                raise
        return results

    def _decode_popped(self, value: Any) -> Any:
        """Decode a value that a call has removed. If that fails, the error holds the value, as after `getset`."""
        try:
            return self._codec.decode(value)
        except ZkvError as error:
            self._owner._on_partial_failure(error)
            error.former = partial(self._codec.decode, value)
            error.add_note("The item was removed. Call error.former() to try decoding it again.")
            raise

    def _next_page(self, cursor: Any) -> Generator[Step, Any, Page]:
        """Return the page of an iteration at `cursor`, which is None for the first."""
        raise NotImplementedError

    def _iterate(self) -> Iterator[Any]:
        items, cursor = self._owner._run(self._next_page(None))
        yield from items
        while cursor is not None:
            items, cursor = self._owner._run(self._next_page(cursor))
            yield from items

    async def _iterate_async(self) -> AsyncIterator[Any]:
        cursor = None
        while True:
            items, cursor = await self._owner._run(self._next_page(cursor))
            for item in items:
                yield item
            if cursor is None:
                return


def _converted(steps: Procedure[Any], convert: Callable[[Any], T]) -> Procedure[T]:
    return convert((yield from steps))


def bind(*front_ends: type) -> None:
    """Make the operations of these classes run in the owner of each collection."""
    for front_end in front_ends:
        bind_operations(front_end, lambda collection, plan: collection._owner._run(plan))


def parts_of(items: Sequence[T]) -> Iterator[Sequence[T]]:
    """Split the items of a call into parts of at most `MAX_ITEMS` items and, unless it is one item, `PAGE_BYTES`."""
    start = size = 0
    for end, item in enumerate(items):
        length = sum(map(_size, item)) if isinstance(item, tuple) and type(item) is not ExtType else _size(item)
        if end > start and (end - start == MAX_ITEMS or size + length > PAGE_BYTES):
            yield items[start:end]
            start, size = end, 0
        size += length
    if items:
        yield items[start:]


def _size(item: Any) -> int:
    return len(item.data) if type(item) is ExtType else len(item) if isinstance(item, str | bytes) else 0


def packed_element(element: Element, role: str) -> bytes:
    """Return a field, member or score in packed form. Raise UsageError if it is invalid."""
    try:
        return pack_element(element)
    except ValueError as error:
        raise UsageError(f"{short(element)} is not a valid {role}: {error}") from None


def unpacked_element(packed: bytes) -> Any:
    """Return the field or member that `packed_element` has packed."""
    return unpack_elements(packed)[0]


def checked_number(number: Any, name: str, *, finite: bool) -> float:
    """Return a score or an increment as a plain int or float. Raise UsageError if it is invalid."""
    if isinstance(number, bool):
        pass
    elif isinstance(number, (int, Integral)):  # the check for an abstract class is slow
        if -(2**63) <= int(number) < 2**64:
            return int(number)
    elif isinstance(number, Real) and (isfinite(number) if finite else not isnan(number)):
        return float(number)
    kind = "a finite float" if finite else "a float other than NaN"
    raise UsageError(f"{name} must be a 64-bit int or {kind}, not {short(number)}")


def checked_index(index: Any, name: str) -> int | None:
    """Return an index or None, clamped to 64 bits. Raise UsageError if it is no integer."""
    if index is None:
        return None
    if not hasattr(index, "__index__"):
        raise UsageError(f"{name} must be an integer, not {short(index)}")
    return max(-(2**62), min(int(index), 2**62))


def pairs_of(items: Any) -> Iterable[tuple[Any, Any]]:
    """Return the pairs of a mapping or of an iterable of pairs, as `dict.update` takes them."""
    if hasattr(items, "keys"):
        pairs: Iterable[tuple[Any, Any]] = items.items() if hasattr(items, "items") else dict(items).items()
        return pairs
    try:
        return [(first, second) for first, second in items]
    except (TypeError, ValueError):
        raise UsageError(f"expected a mapping or an iterable of pairs, not {short(items)}") from None
