"""A hash: a mapping from fields to values under one key."""

from __future__ import annotations

from collections.abc import AsyncIterator, Generator, ItemsView, Iterator, MutableMapping, ValuesView
from typing import Any

from zkv.client.collections.base import (
    MISSING,
    CollectionOperations,
    Page,
    bind,
    checked_number,
    packed_element,
    pairs_of,
    unpacked_element,
)
from zkv.client.plans import Awaiting, Blocking, Plan, Step, operation
from zkv.core.keys import Element


def _field(field: Element) -> bytes:
    return packed_element(field, "field")


class HashOperations(CollectionOperations):
    """The operations that `Hash` and `AsyncHash` share."""

    _PREFIX = "hash"

    @operation
    def get(self, field: Element, default: Any = None) -> Plan[Any]:
        """Return the value of `field`, or `default` if it does not exist.

        >>> kv.hash("user:1").get("name", "nobody")
        'nobody'
        """
        return self._plan("get", _field(field), convert=lambda value: self._codec.decode(value, default))

    @operation
    def put(self, field: Element, value: Any) -> Generator[Step, Any, None]:
        """Store `value` in `field`, as `hash[field] = value` does.

        >>> kv.hash("user:1").put("name", "Ada")
        """
        yield from self._call("update", [(_field(field), self._codec.encode(value))], is_blind=True)

    @operation
    def delete(self, *fields: Element) -> Generator[Step, Any, int]:
        """Delete the given fields, and return how many existed.

        >>> kv.hash("user:1").delete("name", "city")
        0
        """
        return sum((yield from self._call_in_parts("delete", list(map(_field, fields)))))

    @operation
    def contains(self, field: Element) -> Plan[bool]:
        """Return True if `field` exists, as `field in hash` does.

        >>> kv.hash("user:1").contains("name")
        False
        """
        return self._plan("contains", _field(field))

    @operation
    def update(self, items: Any = (), /, **more: Any) -> Generator[Step, Any, None]:
        """Store the items of a mapping or of an iterable of pairs, and the keyword arguments.

        >>> kv.hash("user:1").update({"name": "Ada"}, city="London")
        """
        rows = [(_field(field), self._codec.encode(value)) for field, value in (*pairs_of(items), *more.items())]
        yield from self._call_in_parts("update", rows, is_blind=True)

    @operation
    def incr(self, field: Element, by: float = 1) -> Plan[Any]:
        """Add `by` to the number in `field` and return the sum. A missing field counts as 0.

        >>> kv.hash("user:1").incr("logins"), kv.hash("user:1").incr("logins", 10)
        (1, 11)
        """
        return self._plan("incr", _field(field), checked_number(by, "by", finite=True))

    @operation
    def setdefault(self, field: Element, default: Any = None) -> Generator[Step, Any, Any]:
        """Return the value of `field`. If it does not exist, store and return `default`.

        >>> kv.hash("user:1").setdefault("theme", "dark"), kv.hash("user:1").setdefault("theme", "light")
        ('dark', 'dark')
        """
        found = yield from self._call("setdefault", _field(field), self._codec.encode(default))
        return self._codec.decode(found, default)

    @operation
    def pop(self, field: Element, default: Any = MISSING) -> Generator[Step, Any, Any]:
        """Delete `field` and return its value. If it does not exist, return `default` or else raise KeyError.

        >>> kv.hash("user:1").pop("token", None)
        """
        found = yield from self._pop(_field(field))
        if found is None and default is MISSING:
            raise KeyError(field)
        return default if found is None else self._decode_popped(found[1])

    @operation
    def popitem(self) -> Generator[Step, Any, tuple[Any, Any]]:
        """Delete the last field, and return it with its value. Raises KeyError if the hash is empty.

        >>> kv.hash("user:1").update(a=1, b=2)
        >>> kv.hash("user:1").popitem()
        ('b', 2)
        """
        if (found := (yield from self._pop(None))) is None:
            raise KeyError("the hash is empty")
        return unpacked_element(found[0]), self._decode_popped(found[1])

    @operation
    def copy(self) -> Generator[Step, Any, dict[Any, Any]]:
        """Return all items as a dict. This is much faster than `dict(hash)`, which reads each value separately.

        >>> kv.hash("user:1").update(name="Ada")
        >>> kv.hash("user:1").copy()
        {'name': 'Ada'}
        """
        found: dict[Any, Any] = {}
        after, has_more = b"", True
        while has_more:
            fields, values, has_more = yield from self._call("page", after, True)
            found.update(zip(map(unpacked_element, fields), self._codec.decode_column(values, None), strict=True))
            after = fields[-1] if fields else after
        return found

    def _pop(self, field: bytes | None) -> Generator[Step, Any, Any]:
        """Remove a field, by default the last. Return it with its encoded value, or None if it does not exist."""
        return self._call("pop", field)

    def _next_page(self, cursor: bytes | None) -> Generator[Step, Any, Page]:
        fields, _, has_more = yield from self._call("page", cursor or b"", False)
        return list(map(unpacked_element, fields)), fields[-1] if has_more else None


class Hash(HashOperations, Blocking, MutableMapping[Any, Any]):
    """A mutable mapping that is stored under one key. Fields are str, bytes or numbers, and are iterated in order.

    >>> user = kv.hash("user:1")
    >>> user["name"] = "Ada"
    >>> "name" in user, len(user), list(user.items())
    (True, 1, [('name', 'Ada')])
    """

    def __getitem__(self, field: Element) -> Any:
        if (value := self.get(field, MISSING)) is MISSING:
            raise KeyError(field)
        return value

    def __setitem__(self, field: Element, value: Any) -> None:
        self.put(field, value)

    def __delitem__(self, field: Element) -> None:
        if not self.delete(field):
            raise KeyError(field)

    def __contains__(self, field: Any) -> bool:
        return self.contains(field)

    def __len__(self) -> int:
        return self.length()

    def __iter__(self) -> Iterator[Any]:
        return self._iterate()

    def items(self) -> ItemsView[Any, Any]:
        """Return the items of a `copy`."""
        return self.copy().items()

    def values(self) -> ValuesView[Any]:
        """Return the values of a `copy`."""
        return self.copy().values()


class AsyncHash(HashOperations, Awaiting):
    """A `Hash` whose methods are coroutines. `async for` iterates over its fields.

    A pop that is cancelled lets its request finish, and puts the field back unless it has been set again.
    """

    def _pop(self, field: bytes | None) -> Generator[Step, Any, Any]:
        return (yield from self._owner._pop_or_undo(self._call("pop", field), self._put_back))

    def _put_back(self, found: Any) -> Generator[Step, Any, None]:
        if found is not None:
            yield from self._call("setdefault", *found)

    def __aiter__(self) -> AsyncIterator[Any]:
        return self._iterate_async()


bind(Hash, AsyncHash)
