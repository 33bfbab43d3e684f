"""A deque: a list under one key, to which items are added and from which they are taken at both ends."""

from __future__ import annotations

from collections.abc import AsyncIterator, Generator, Iterable, Iterator
from functools import partial
from math import inf
from typing import Any

from zkv.client.collections.base import CollectionOperations, CollectionOwner, Page, bind, checked_index
from zkv.client.plans import Awaiting, Blocking, Step, operation
from zkv.client.results import Key
from zkv.core.durations import Duration, seconds
from zkv.errors import UsageError
from zkv.runtime.clock import now_s
from zkv.values.codes import short


class DequeOperations(CollectionOperations):
    """The operations that `Deque` and `AsyncDeque` share."""

    _PREFIX = "deque"

    def __init__(self, owner: CollectionOwner, name: Key, maxlen: int | None = None) -> None:
        super().__init__(owner, name)
        if maxlen is not None and (type(maxlen) is not int or not 0 <= maxlen < 2**62):
            raise UsageError(f"maxlen must be None or an integer of at least 0, not {short(maxlen)}")
        self.maxlen = maxlen

    @operation
    def append(self, value: Any) -> Generator[Step, Any, None]:
        """Add `value` at the right end. Items beyond `maxlen` are discarded at the left.

        >>> kv.deque("recent").append("page 1")
        """
        return self._push([value], left=False)

    @operation
    def appendleft(self, value: Any) -> Generator[Step, Any, None]:
        """Add `value` at the left end. Items beyond `maxlen` are discarded at the right.

        >>> kv.deque("recent").appendleft("page 0")
        """
        return self._push([value], left=True)

    @operation
    def extend(self, values: Iterable[Any]) -> Generator[Step, Any, None]:
        """Add each of `values` at the right end.

        >>> kv.deque("recent", maxlen=2).extend([1, 2, 3])
        >>> list(kv.deque("recent"))
        [2, 3]
        """
        return self._push(list(values), left=False)

    @operation
    def extendleft(self, values: Iterable[Any]) -> Generator[Step, Any, None]:
        """Add each of `values` at the left end, which reverses their order.

        >>> kv.deque("recent").extendleft([1, 2])
        """
        return self._push(list(values), left=True)

    @operation
    def pop(self, timeout_s: Duration | None = 0) -> Generator[Step, Any, Any]:
        """Remove and return the item at the right end.

        If the deque is empty, wait up to `timeout_s` seconds for an item, or indefinitely if it is None. Raises
        IndexError if there is none by then.

        >>> kv.deque("recent").extend([1, 2])
        >>> kv.deque("recent").pop()
        2
        """
        return self._pop(timeout_s, left=False)

    @operation
    def popleft(self, timeout_s: Duration | None = 0) -> Generator[Step, Any, Any]:
        """Remove and return the item at the left end. `timeout_s` is as for `pop`.

        >>> kv.deque("recent").popleft(timeout_s=0.01)
        Traceback (most recent call last):
        IndexError: the deque 'recent' is empty
        """
        return self._pop(timeout_s, left=True)

    @operation
    def get(self, index: int | slice) -> Generator[Step, Any, Any]:
        """Return the item at an index, or a list of the items of a slice, as `deque[index]` does. Raises IndexError.

        >>> kv.deque("recent").extend("abc")
        >>> kv.deque("recent").get(-1), kv.deque("recent").get(slice(2))
        ('c', ['a', 'b'])
        """
        if isinstance(index, slice):
            return (yield from self._slice(index))
        at = self._checked(index)
        for value in (yield from self._slice(slice(at, at + 1 or None))):
            return value
        raise IndexError(f"the deque {short(self.name)} has no index {at}")

    @operation
    def put(self, index: int, value: Any) -> Generator[Step, Any, None]:
        """Replace the item at an index, as `deque[index] = value` does. Raises IndexError.

        >>> kv.deque("recent").extend("abc")
        >>> kv.deque("recent").put(0, "z")
        """
        if not (yield from self._call("replace", self._checked(index), self._codec.encode(value))):
            raise IndexError(f"the deque {short(self.name)} has no index {index}")

    def _checked(self, index: Any) -> int:
        if (at := checked_index(index, "index")) is None:
            raise UsageError("index must be an integer, not None")
        return at

    def _push(self, values: list[Any], *, left: bool) -> Generator[Step, Any, None]:
        yield from self._call_in_parts("push", self._codec.encode_column(values), left, self.maxlen, is_blind=True)

    def _pop(self, timeout_s: Duration | None, *, left: bool) -> Generator[Step, Any, Any]:
        wait_s = inf if timeout_s is None else seconds(timeout_s)
        if isinstance(wait_s, bool) or not isinstance(wait_s, int | float) or not wait_s >= 0:
            raise UsageError(f"timeout_s must be None or a number of seconds of at least 0, not {short(timeout_s)}")
        until_s = now_s() + wait_s
        while (value := (yield from self._pop_once(left))) is None:
            if (left_s := until_s - now_s()) <= 0:
                raise IndexError(f"the deque {short(self.name)} is empty")
            yield from self._owner._await_item(self._key, left_s)
        return self._decode_popped(value)

    def _pop_once(self, left: bool) -> Generator[Step, Any, Any]:
        return self._call("pop", left)

    def _slice(self, indices: slice) -> Generator[Step, Any, list[Any]]:
        start, stop, step = (checked_index(bound, "an index") for bound in (indices.start, indices.stop, indices.step))
        if step == 0:
            raise UsageError("the step of a slice must not be 0")
        found: list[Any] = []
        while True:
            values, start = yield from self._call("page", start, stop, step or 1)
            found += self._codec.decode_column(values, None)
            if start is None:
                return found

    def _next_page(self, cursor: int | None) -> Generator[Step, Any, Page]:
        values, cursor = yield from self._call("page", cursor, None, 1)
        return self._codec.decode_column(values, None), cursor


class Deque(DequeOperations, Blocking):
    """A double-ended queue that is stored under one key. It supports `len()`, iteration, indexing and slices.

    >>> recent = kv.deque("recent", maxlen=3)
    >>> recent.extend("abcd")
    >>> recent.popleft(), recent[-1], recent[:], len(recent)
    ('b', 'd', ['c', 'd'], 2)
    """

    def __getitem__(self, index: int | slice) -> Any:
        return self.get(index)

    def __setitem__(self, index: int, value: Any) -> None:
        self.put(index, value)

    def __len__(self) -> int:
        return self.length()

    def __iter__(self) -> Iterator[Any]:
        return self._iterate()

    def __reversed__(self) -> Iterator[Any]:
        yield from self[::-1]


class AsyncDeque(DequeOperations, Awaiting):
    """A `Deque` whose methods are coroutines. It supports `await deque[index]` and `async for`.

    A pop that is cancelled lets its request finish, and puts the item back.
    """

    def _pop_once(self, left: bool) -> Generator[Step, Any, Any]:
        return (yield from self._owner._pop_or_undo(self._call("pop", left), partial(self._put_back, left=left)))

    def _put_back(self, value: Any, *, left: bool) -> Generator[Step, Any, None]:
        if value is not None:
            yield from self._call("push", [value], left, None, is_blind=True)

    def __getitem__(self, index: int | slice) -> Any:
        return self.get(index)

    def __aiter__(self) -> AsyncIterator[Any]:
        return self._iterate_async()

    __iter__ = None  # otherwise `__getitem__` would make it iterable without end


bind(Deque, AsyncDeque)
