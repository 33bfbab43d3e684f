"""Find a generator or coroutine that the function of a transaction has returned instead of running it.

Its calls on `tx` would come after the commit. A generator that does not refer to `tx` is an ordinary result.
"""

from __future__ import annotations

import gc
import inspect
from functools import partial
from itertools import starmap
from types import (
    AsyncGeneratorType,
    CellType,
    CodeType,
    CoroutineType,
    FunctionType,
    GeneratorType,
    MethodType,
    ModuleType,
)
from typing import Any, Final

from zkv.client.plans import Awaiting, Blocking

_LAZY: Final = frozenset((GeneratorType, CoroutineType, AsyncGeneratorType, map, filter, starmap))
_HOLDERS: Final = _LAZY | {CellType, MethodType, partial, tuple, list, dict}
"""The objects through which Python passes arguments and free variables."""
MAX_DEPTH: Final = 10
MAX_OBJECTS: Final = 1000
"""Bounds of the search for `tx`. The second applies to each depth."""


def find_deferred(result: Any, tx: object) -> Any:
    """Return the result, or an element of it, if that has not started and can reach `tx`. Otherwise return None."""
    items = result if type(result) in (tuple, list) else (result,)
    for item in items:
        if type(item) in _LAZY and not _has_started(item) and _refers_to(item, tx):
            return item
    return None


def _has_started(item: Any) -> bool:
    if type(item) is GeneratorType:
        return inspect.getgeneratorstate(item) != inspect.GEN_CREATED
    return type(item) is CoroutineType and inspect.getcoroutinestate(item) != inspect.CORO_CREATED


def _refers_to(item: Any, tx: object) -> bool:
    level = [item]
    names: set[str] = set()
    for _ in range(MAX_DEPTH):
        referents = {id(referent): referent for holder in level for referent in _referents(holder, names)}
        if id(tx) in referents:
            return True
        level = list(referents.values())[:MAX_OBJECTS]
    return False


def _referents(holder: Any, names: set[str]) -> list[Any]:
    """Return what code can reach through `holder`. `names` collects the attribute names that this code uses."""
    kind = type(holder)
    if kind is FunctionType:
        return [holder.__code__, *(holder.__closure__ or ()), *(holder.__defaults__ or ())]  # not its globals
    if kind is CodeType:
        names.update(holder.co_names)
        return []
    if kind in _HOLDERS:
        return gc.get_referents(holder)[:MAX_OBJECTS]
    if issubclass(kind, Blocking | Awaiting):
        return [getattr(holder, "_owner", None)]  # a collection or queue of a transaction
    if issubclass(kind, type | ModuleType) or not kind.__dictoffset__:
        return []
    # The object stays in the search, because its methods may use further attributes.
    return [holder, *(inspect.getattr_static(holder, name, None) for name in names)]
