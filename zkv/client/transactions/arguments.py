"""Give each run of a function the same arguments. A file that can seek is rewound, and other iterators are refused."""

from __future__ import annotations

import io
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import count, cycle
from typing import Any, Final, NamedTuple

from zkv.errors import UsageError

_PLAIN: Final = frozenset((str, bytes, int, float, bool, type(None), tuple, list, dict, set))
"""The common types that are neither files nor iterators."""


class _InputFile(NamedTuple):
    """A file as the first run found it."""

    file: Any
    position: int
    size: int | None
    """None if it is read-only."""

    def rewind(self) -> None:
        """Return to the position, unless a run has appended to the file or closed it."""
        with suppress(ValueError):
            if self.size is None or self.file.seek(0, io.SEEK_END) == self.size:
                self.file.seek(self.position)


def _input_file(argument: Any) -> _InputFile | None:
    """Describe a readable file that can seek, or return None for anything else."""
    if not isinstance(argument, io.IOBase) and type(argument).__module__ != "tempfile":
        return None
    with suppress(AttributeError, OSError, ValueError):  # a text file cannot tell its position during an iteration
        if argument.readable() and argument.seekable():
            position = argument.tell()
            size = None
            if argument.writable():
                size = argument.seek(0, io.SEEK_END)
                argument.seek(position)
            return _InputFile(argument, position, size)
    return None


def _can_be_used_up(argument: Any) -> bool:
    """Return whether a run can take items from an argument, so that the next run misses them."""
    if isinstance(argument, count | cycle):  # they never end, and serve as sources of ids
        return False
    if isinstance(argument, io.IOBase):
        return not argument.closed and argument.readable()
    return isinstance(argument, Iterator) != isinstance(argument, AsyncIterator)  # a mock claims to be both


class BoundFunction:
    """The function of a transaction with its arguments, including those that `functools.partial` has bound."""

    def __init__(self, function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        """Raises UsageError if an argument is an iterator."""
        self._function = function
        self._args = args
        self._kwargs = kwargs
        self._files: list[_InputFile] = []
        self._has_run = False
        arguments = [*args, *kwargs.values()]
        if type(function) is partial:
            arguments += (*function.args, *function.keywords.values())
            function = function.func
        self.code_id: int | None = id(getattr(function, "__code__", type(function)))
        """The same for all calls of one function, even if it is a closure that is created for each."""
        for argument in arguments:
            if type(argument) not in _PLAIN:
                self._check(argument)

    def __call__(self, tx: object) -> Any:
        if self._has_run:
            for file in self._files:
                file.rewind()
        self._has_run = True
        return self._function(tx, *self._args, **self._kwargs)

    def _check(self, argument: Any) -> None:
        file = _input_file(argument)
        if file is not None:
            self._files.append(file)
        elif _can_be_used_up(argument):
            raise UsageError(
                f"an argument of the transaction is an iterator ({type(argument).__name__}), so a second run of the "
                "function would miss the items that the first has taken: pass a list, such as list(items) or "
                "list(islice(items, 100))"
            )
