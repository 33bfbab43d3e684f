"""Notice when a function runs again with an iterator argument from which a discarded run has taken items.

An iterator does not tell how far it has advanced, so the function gets a proxy that counts. Skipping items is harmless
for a source of ids, and loses data for a source of rows. A run that reaches the end has wanted all items, so that is an
error; a run that takes only some gets a warning.

There is no warning for `itertools.count` and `cycle`. An iterator is not checked if it is in a closure or in another
object, or has special methods such as `__len__`.
"""

from __future__ import annotations

import io
import warnings
from collections.abc import AsyncIterator, Callable, Iterator
from itertools import count, cycle
from typing import Any, Final

from zkv.client.plans import Awaiting, Blocking
from zkv.errors import UsageError

_TAKING: Final = frozenset(
    ("read", "read1", "readinto", "readinto1", "readline", "readlines", "fetchone", "fetchmany", "fetchall")
)
"""The methods of files and database cursors that take items, and return something false at the end."""
_NEUTRAL: Final = frozenset(
    ("aclose", "close", "fileno", "flush", "isatty", "readable", "seekable", "tell", "writable")
)
"""The methods that certainly do not restart an iterator."""
_PROXIED: Final = frozenset(
    f"__{name}__"
    for names in (
        ("iter", "next", "aiter", "anext", "enter", "exit", "repr", "eq", "hash", "reduce", "reduce_ex"),
        ("new", "init", "del", "getattribute", "getstate", "setstate", "copy", "sizeof", "length_hint"),
        ("class_getitem", "init_subclass", "subclasshook"),
    )
    for name in names
)
"""The special methods that a proxy passes on or can do without. An object that has another one gets no proxy."""
_ADVICE: Final = "pass a list instead, because the function of a transaction may run several times"


class Consumption:
    """What the runs of a function have taken from one iterator."""

    def __init__(self, name: str) -> None:
        self._name = name
        self.is_taken = False
        self._has_lost = False
        """Whether a discarded run has taken items."""
        self._has_ended = False
        self._must_warn = False
        self.error: UsageError | None = None

    def begin_run(self) -> None:
        """Discard the previous run."""
        self._has_lost = self.is_taken
        self._must_warn = False
        self.error = None

    def on_item(self) -> None:
        """Record that the current run has taken an item."""
        if self._has_ended:
            self.reset()  # its source has been rewound
        self.is_taken = True
        self._must_warn = self._has_lost

    def on_end(self) -> None:
        """Raise UsageError if the current run has missed items."""
        self._has_ended = True
        if self._has_lost:
            self.error = UsageError(f"{self._name} is an iterator that an earlier run has used up: {_ADVICE}")
            raise self.error from None

    def reset(self) -> None:
        """Forget what was taken, because the iterator may have started again or the transaction is over."""
        self.is_taken = self._has_lost = self._has_ended = self._must_warn = False

    def end_run(self) -> None:
        """Raise the error of this run even if the function has caught it, or warn about skipped items."""
        if self.error is not None:
            raise self.error
        if self._must_warn:
            text = f"{self._name} is an iterator, and the items that an earlier run took are skipped: {_ADVICE}"
            warnings.warn(text, RuntimeWarning, stacklevel=1)


class _Proxy:
    """Behaves like an iterator, also for `isinstance`, and reports to a `Consumption`."""

    __slots__ = ("_zkv_consumption", "_zkv_iterator")
    _zkv_consumption: Consumption
    _zkv_iterator: Any

    def __init__(self, iterator: Any, consumption: Consumption) -> None:
        object.__setattr__(self, "_zkv_iterator", iterator)
        object.__setattr__(self, "_zkv_consumption", consumption)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return type(self._zkv_iterator)

    def __repr__(self) -> str:
        return repr(self._zkv_iterator)

    def __eq__(self, other: object) -> bool:
        return bool(self._zkv_iterator == original(other))

    def __hash__(self) -> int:
        return hash(self._zkv_iterator)

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self._zkv_iterator.__reduce_ex__(protocol)

    def __setattr__(self, name: str, value: Any) -> None:
        self._zkv_consumption.reset()
        setattr(self._zkv_iterator, name, value)

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._zkv_iterator, name)
        consumption = self._zkv_consumption
        if not callable(found) or name in _NEUTRAL:
            return found
        if name not in _TAKING:
            consumption.reset()  # such as `seek` or `execute`
            return found

        def take(*args: Any, **kwargs: Any) -> Any:
            items = found(*args, **kwargs)
            if items:
                consumption.on_item()
            else:
                consumption.on_end()
            return items

        return take

    def _zkv_start(self, method: Callable[[Any], Any]) -> Any:
        """Call `__iter__` or `__aiter__`. One that does more than return its object may start from the beginning."""
        if hasattr(method, "__code__") and method.__code__.co_code != _RETURNS_SELF:
            self._zkv_consumption.reset()
        started = method(self._zkv_iterator)
        return self if started is self._zkv_iterator else started


_RETURNS_SELF: Final = (lambda self: self).__code__.co_code


class _IteratorProxy(_Proxy):
    __slots__ = ()

    def __iter__(self) -> Any:
        return self._zkv_start(type(self._zkv_iterator).__iter__)

    def __next__(self) -> Any:
        try:
            item = next(self._zkv_iterator)
        except StopIteration:
            self._zkv_consumption.on_end()
            raise
        self._zkv_consumption.on_item()
        return item

    def __enter__(self) -> Any:
        entered = self._zkv_iterator.__enter__()
        return self if entered is self._zkv_iterator else entered

    def __exit__(self, *error: object) -> Any:
        return self._zkv_iterator.__exit__(*error)


class _AsyncIteratorProxy(_Proxy):
    __slots__ = ()

    def __aiter__(self) -> Any:
        return self._zkv_start(type(self._zkv_iterator).__aiter__)

    async def __anext__(self) -> Any:
        try:
            item = await anext(self._zkv_iterator)
        except StopAsyncIteration:
            self._zkv_consumption.on_end()
            raise
        self._zkv_consumption.on_item()
        return item


def watched(argument: Any, name: str) -> tuple[Any, Consumption | None]:
    """Return a proxy and its `Consumption` for an iterator that can be used up. Return anything else as it is."""
    is_blocking = isinstance(argument, Iterator)
    is_async = isinstance(argument, AsyncIterator)
    # Leave alone what is no iterator or both kinds, what never ends, and the client's own objects.
    if is_blocking == is_async or isinstance(argument, count | cycle | Blocking | Awaiting):
        return argument, None
    if isinstance(argument, io.IOBase) and (argument.closed or not argument.readable()):
        return argument, None
    # A proxy would hide any special method that it does not pass on, such as `__len__`.
    members = (member for base in type(argument).__mro__[:-1] for member in vars(base).items())
    if any(key.startswith("__") and key.endswith("__") and key not in _PROXIED for key, it in members if callable(it)):
        return argument, None
    consumption = Consumption(name)
    proxy_class = _IteratorProxy if is_blocking else _AsyncIteratorProxy
    return proxy_class(argument, consumption), consumption


def original(value: Any) -> Any:
    """Return the iterator behind a proxy, or any other value as it is."""
    return value._zkv_iterator if issubclass(type(value), _Proxy) else value
