"""Lets zkv's own commands start and exit quickly. In a user's program, this module has no effect."""

from __future__ import annotations

import atexit
import gc
from collections.abc import Iterator
from contextlib import contextmanager

_owns_process = False
_is_short_command = False


def own_process() -> None:
    """Declare that this process runs one of zkv's own programs. Until then, this module has no effect."""
    global _owns_process
    _owns_process = True
    atexit.register(gc.freeze)  # otherwise the interpreter traverses all modules several times before it exits


def is_short_command() -> bool:
    """Return whether the current import is that of a short command, which need not survive an upgrade of zkv."""
    return _is_short_command


@contextmanager
def quick_imports(*, is_short: bool = False) -> Iterator[None]:
    """Pause the garbage collector for imports, which create many objects and hardly any garbage.

    With `is_short`, `is_short_command` is true within the block. No other thread may import meanwhile.
    """
    global _is_short_command
    if not (_owns_process and gc.isenabled()):
        yield
        return
    gc.disable()
    _is_short_command = is_short
    try:
        yield
    finally:
        _is_short_command = False
        gc.freeze()
        gc.enable()
