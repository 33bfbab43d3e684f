"""Lets zkv's own commands start and exit quickly. In a user's program, this module has no effect."""

from __future__ import annotations

import atexit
import gc
from collections.abc import Iterator
from contextlib import contextmanager

_owns_process = False


def own_process() -> None:
    """Declare that this process runs one of zkv's own programs. Until then, this module has no effect."""
    global _owns_process
    _owns_process = True
    atexit.register(gc.freeze)  # otherwise the interpreter traverses all modules several times before it exits


@contextmanager
def quick_imports() -> Iterator[None]:
    """Pause the garbage collector for imports, which create many objects and hardly any garbage."""
    if not (_owns_process and gc.isenabled()):
        yield
        return
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
