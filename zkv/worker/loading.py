"""Import the function that the command line names, and check that it can run jobs."""

from __future__ import annotations

import importlib
import inspect
import os
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from difflib import get_close_matches
from traceback import FrameSummary, extract_tb, format_exception
from types import ModuleType
from typing import Any, Final

from zkv.errors import SettingError, TimedOut, Unavailable, UsageError

Function = Callable[..., Any]
_CHILD_FILE: Final = os.path.join(os.path.dirname(__file__), "child.py")


class ImportFailed(UsageError):
    """The module exists, but its import has raised an exception."""

    traceback = ""


def load(target: str) -> Any:
    """Return the object called `module:name`. Raises UsageError, or Unavailable if the import meets an outage."""
    module, _, path = target.partition(":")
    try:
        found = importlib.import_module(module)
    except (Unavailable, TimedOut) as error:
        raise Unavailable(f"cannot import {module!r}: {error}") from None
    except (Exception, SystemExit) as error:  # noqa: BLE001 - a module can raise anything
        raise _import_error(module, error) from None
    origin = getattr(found, "__file__", None) or module
    for name in path.split("."):
        if not hasattr(found, name):
            advice = "".join(f": did you mean {close!r}?" for close in get_close_matches(name, dir(found), n=1))
            raise UsageError(f"cannot find {path!r} in {origin}{advice}")
        found = getattr(found, name)
    return found


def _import_error(module: str, error: BaseException) -> UsageError:
    if isinstance(error, ModuleNotFoundError) and f"{module}.".startswith(f"{error.name}."):
        return UsageError(f"cannot import {module!r}: no such module in {os.getcwd()} or among the installed packages")
    place = place_of_import(extract_tb(error.__traceback__))
    if isinstance(error, SettingError) and "ZKV_MANAGER" in str(error):  # the user has not set that variable
        place += "; the worker sets ZKV_MANAGER from its --manager and --namespace"
    frames = error.__traceback__
    while frames and frames.tb_frame.f_code.co_name != "<module>":  # leave out the worker and importlib
        frames = frames.tb_next
    failure = ImportFailed(f"cannot import {module!r}: {type(error).__name__}: {error}{place}")
    failure.traceback = "".join(format_exception(type(error), error, frames))
    return failure


def place_of_import(stack: Sequence[FrameSummary]) -> str:
    """Return the innermost statement of a module that was being imported, as " (FILE, line N)", or else ""."""
    statements = [frame for frame in stack if frame.name == "<module>" and frame.filename != _CHILD_FILE]
    return f" ({statements[-1].filename}, line {statements[-1].lineno})" if statements else ""


def adopt_as_script(target: str) -> None:
    """Make the members of an imported function's module those of `__main__` too.

    If that module adds jobs when it is run as a script, their values name its classes in this way.
    """
    script = ModuleType("__main__")
    module = importlib.import_module(target.partition(":")[0])
    vars(script).update(vars(module))
    vars(script).update({name: value for name, value in vars(sys.modules["__main__"]).items() if name.startswith("__")})
    sys.modules["__main__"] = script


def load_function(target: str) -> Function:
    """Like `load`, but also raise UsageError unless the object can be called with a job."""
    function: Function = load(target)
    if not callable(function) or isinstance(function, type):
        raise UsageError(f"{target!r} must be a function, but has the type {type(function).__name__}")
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise UsageError(f"{target!r} is a generator function, so calling it would not run it: remove its `yield`")
    try:
        with suppress(ValueError):  # some built-in functions have no signature
            inspect.signature(function, follow_wrapped=False).bind("job")  # a decorator may supply arguments
    except TypeError as error:
        raise UsageError(f"{target!r} must take the job as its only argument: {error}") from None
    return function


def is_async(function: Function) -> bool:
    """Return whether a function, or the method `__call__` of an object, is defined with `async def`."""
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)


def wraps_async(function: Function) -> bool:
    """Return whether a function is async, or is what decorators have made of an async function."""
    return is_async(inspect.unwrap(function, stop=is_async))
