"""Give each run of a function the same arguments, or notice that it cannot have them.

A file that can seek is rewound. Any other iterator is watched (`zkv.client.transactions.iterators`).
"""

from __future__ import annotations

import io
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from zkv.client.transactions.iterators import Consumption, watched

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


class BoundFunction:
    """The function of a transaction with its arguments, including those that `functools.partial` has bound."""

    def __init__(self, function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        self._files: list[_InputFile] = []
        self._consumptions: list[Consumption] = []
        self._has_run = False
        self._before: list[Any] = []
        if type(function) is partial:
            self._before = [self._add(value, "an argument of partial()") for value in function.args]
            kwargs = function.keywords | dict(kwargs)
            function = function.func
        self._function = function
        self.code_id: int | None = id(getattr(function, "__code__", type(function)))
        """The same for all calls of one function, even if it is a closure that is created for each."""
        self._after = args
        self._kwargs = kwargs
        if not _PLAIN.issuperset(map(type, (*args, *kwargs.values()))):
            self._after = [self._add(value, f"argument {number} after `tx`") for number, value in enumerate(args, 1)]
            self._kwargs = {name: self._add(value, f"the argument {name!r}") for name, value in kwargs.items()}

    def __call__(self, tx: object) -> Any:
        return self._function(*self._before, tx, *self._after, **self._kwargs)

    def _add(self, argument: Any, name: str) -> Any:
        """Track an argument if it is a file or an iterator, and return what the function gets in its place."""
        file = _input_file(argument)
        if file is not None:
            self._files.append(file)
            return argument
        argument, consumption = watched(argument, name)
        if consumption is not None:
            self._consumptions.append(consumption)
        return argument

    def begin_run(self) -> None:
        """Discard the previous run, if any."""
        # An iterator may read one of the files, and would then take its first line for another row.
        if self._has_run and not any(consumption.is_taken for consumption in self._consumptions):
            for file in self._files:
                file.rewind()
        for consumption in self._consumptions:
            consumption.begin_run()
        self._has_run = True

    def end_run(self) -> None:
        """Raise UsageError, or warn, if the run has missed items."""
        for consumption in self._consumptions:
            consumption.end_run()

    def release(self) -> None:
        """Stop watching, because the transaction has committed and its result may hold a proxy."""
        for consumption in self._consumptions:
            consumption.reset()
