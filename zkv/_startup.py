"""Lets a command start quickly, by importing the parts of zkv when it first calls them.

    with on_first_use():
        from zkv.client.pipelines import Pipeline

For type checkers, servers and users' programs, this is an ordinary import. Their first call may come from a signal
handler or a finalizer, or follow a fork, where an import can fail or block. Only a module that a command imports within
`quick_imports(defer=True)` gets stand-ins. Such names may therefore only be called, or appear in annotations, which
`tests/project/test_imports.py` checks.
"""

from __future__ import annotations

import atexit
import builtins
import gc
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from importlib import import_module
from types import SimpleNamespace
from typing import Any

_owns_process = False
_is_deferring = False


def own_process() -> None:
    """Declare that this process runs one of zkv's own programs. Until then, this module has no effect."""
    global _owns_process
    _owns_process = True
    atexit.register(gc.freeze)  # otherwise the interpreter traverses all modules several times before it exits


def is_deferring() -> bool:
    """Return whether the current import is that of a short command."""
    return _is_deferring


@contextmanager
def quick_imports(*, defer: bool = False) -> Iterator[None]:
    """Pause the garbage collector for imports, which create many objects and hardly any garbage.

    `defer` turns `on_first_use` on. No other thread may import meanwhile.
    """
    global _is_deferring
    if not (_owns_process and gc.isenabled()):
        yield
        return
    gc.disable()
    _is_deferring = defer
    try:
        yield
    finally:
        _is_deferring = False
        gc.freeze()
        gc.enable()


@contextmanager
def on_first_use() -> Iterator[None]:
    """Let a short command postpone each `from MODULE import NAME` of the block until it calls NAME."""
    if not _is_deferring:
        yield
        return
    original = builtins.__import__
    try:
        vars(builtins)["__import__"] = _import_stand_ins
        yield
    finally:
        vars(builtins)["__import__"] = original


def _import_stand_ins(module: str, importer: dict[str, Any], _: object, names: Sequence[str], level: int) -> object:
    def stand_in(name: str) -> Callable[..., Any]:
        def first_call(*args: Any, **kwargs: Any) -> Any:
            importer[name] = getattr(import_module(module), name)
            return importer[name](*args, **kwargs)

        return first_call

    return SimpleNamespace(**{name: stand_in(name) for name in names})
