"""The classes that were in another module when a release first wrote their names into values and pickles.

A stored value names the module of its class. A class therefore keeps its first module as its stored name, both for
reading and for writing, so that old values open and the clients of other releases read new ones.
"""

from __future__ import annotations

import io
import pickle
from typing import Any, Final

import zkv

_MOVES: Final = (
    # class, its stored module, its module today
    ("JobError", "zkv.client.recipes.queues.causes", "zkv.client.queues.causes"),
    ("JobStatus", "zkv.client.recipes.queues.job", "zkv.client.queues.job"),
    ("JobSource", "zkv.client.recipes.queues.job", "zkv.client.queues.job"),
)
STORED_MODULES: Final = {(current, name): stored for name, stored, current in _MOVES}
"""(today's module, class) -> the module that is stored."""
CURRENT_MODULES: Final = {(stored, name): current for name, stored, current in _MOVES}
"""(stored module, class) -> today's module."""


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        try:
            return super().find_class(CURRENT_MODULES.get((module, name), module), name)
        except (ModuleNotFoundError, AttributeError):
            if module.startswith("zkv.") and name in zkv.__all__:
                return getattr(zkv, name)  # a queue or a lock, for example, which only a pickle can hold
            raise


def unpickle(data: bytes | bytearray) -> Any:
    """Like `pickle.loads`, but also find the classes of zkv that have moved since the pickle was written."""
    if b"zkv." not in data:
        return pickle.loads(data)  # this is faster
    return _Unpickler(io.BytesIO(data)).load()
