"""Compare the states in which two paths leave a core, and the arguments with which they are tried."""

from collections import deque
from typing import Any

from zkv.core.keys import END
from zkv.core.protocol.streams import MAX_ID, ZERO_ID, pack_id

APART = frozenset(
    ("_handled_bytes", "counters", "_is_requested", "quiet_until_ms", "seen", "arrivals", "timing", "unflushed_bytes")
)
"""Attributes in which the paths may differ: counters of rare paths, whether a tick is requested early, data needed only
to build or time a reply, and the byte budgets of a step and a request, which one small request never exhausts.
"""
SCALAR = int | float | str | bytes | None
LONG = b"v" * 3000
FIRST_ID = pack_id(2**50, 0)
ARGUMENTS = [
    *(None, False, True, 0, 1, 2, -1, 1.5, 1000, b"", b"a", b"b", END, LONG),
    *([b"a"], [b"a", b"b"], [[b"a", 1]], [[b"a", 2], [b"c", 3]], [[b"a", 1, 0]], [[b"b", 2, 0, 5, 0, False]]),
    *(ZERO_ID, MAX_ID, [[b"", 1]]),
    *([FIRST_ID], [[FIRST_ID, 1]], [None, None, None, None, True, False]),
    [0],
    [[b"b", 2, 0, 5, 0, False, b"the cause"]],
    [[MAX_ID, MAX_ID, b"a", 1, False, True, None, 0, b""]],
]
"""A call takes each argument from those that its row in `VERBS` accepts, so a new verb is covered too."""


def snapshot(item: Any, seen: dict[int, int]) -> Any:
    """Return a snapshot of an object as nested lists and tuples. An object seen before is replaced by a reference."""
    if isinstance(item, SCALAR):
        return item
    if isinstance(item, type):  # its attributes can be temporary objects, whose ids are used again
        return item.__qualname__
    if isinstance(item, set | frozenset):  # a copy may have another order
        return [snapshot(element, seen) for element in sorted(item, key=repr)]
    if isinstance(item, tuple | list | bytearray | deque):
        return [snapshot(element, seen) for element in item]
    if isinstance(item, dict):
        return [(snapshot(key, seen), snapshot(value, seen)) for key, value in item.items()]
    if id(item) in seen:
        return "seen", seen[id(item)]
    seen[id(item)] = len(seen)
    names = [name for kind in type(item).__mro__ for name in getattr(kind, "__slots__", ())]
    names += vars(item) if hasattr(item, "__dict__") else ()
    return [(name, snapshot(getattr(item, name), seen)) for name in names if name not in APART and hasattr(item, name)]


def difference(first: Any, other: Any, where: str = "") -> str | None:
    """Describe the first difference between two snapshots, or return None if they are equal."""
    if first == other:
        return None
    if type(first) is not type(other) or not isinstance(first, list | tuple) or len(first) != len(other):
        return f"{where}: {first!r:.200} and {other!r:.200}"
    for place, (left, right) in enumerate(zip(first, other, strict=True)):
        name = left[0] if isinstance(left, tuple) and isinstance(left[0], str) else place
        if found := difference(left, right, f"{where}.{name}"):
            return found
    return None
