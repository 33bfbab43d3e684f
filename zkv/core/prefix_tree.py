"""Find the prefixes with which some keys begin, at a cost that does not depend on the other prefixes.

This is a radix tree. Invariant: every node but the root has a value or at least two children, so there are fewer than
two nodes for each prefix.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from operator import itemgetter
from typing import Any, Final, Generic, TypeVar

Value = TypeVar("Value")
STEMS: Final = 8
"""`may_match` searches for at most this many beginnings of the prefixes."""
MANY_KEYS: Final = 64
"""From this number of keys on, that search costs much less than examining each."""


class _Node(Generic[Value]):
    __slots__ = ("branch", "children", "prefix", "value")

    def __init__(self, prefix: Any) -> None:
        """The root has the prefix None. It branches on the type: the empty slice of a key is "" or b""."""
        self.prefix = prefix
        self.branch = slice(0) if prefix is None else slice(len(prefix), len(prefix) + 1)
        """The part of a key that selects a child."""
        self.children: dict[Any, _Node[Value]] = {}
        self.value: Value | None = None


class PrefixTree(Generic[Value]):
    """A map from `str` and `bytes` prefixes to values. A prefix matches only keys of its own type."""

    def __init__(self) -> None:
        self._root: _Node[Value] = _Node(None)

    def _path(self, key: Any) -> list[_Node[Value]]:
        """Return the root and the nodes with whose prefixes `key` begins."""
        node = self._root
        path = [node]
        while (child := node.children.get(key[node.branch])) is not None and key.startswith(child.prefix):
            node = child
            path.append(node)
        return path

    def setdefault(self, prefix: str | bytes, value: Value) -> Value:
        """Return the value of a prefix, after setting it to `value` if it has none."""
        node = self._path(prefix)[-1]
        while node.prefix != prefix:
            other = node.children.get(prefix[node.branch])
            stem = prefix if other is None else _common_start(prefix, other.prefix)
            child: _Node[Value] = _Node(stem)
            if other is not None:
                child.children[other.prefix[child.branch]] = other
            node.children[prefix[node.branch]] = child
            node = child
        if node.value is None:
            node.value = value
        return node.value

    def remove(self, prefix: str | bytes) -> None:
        """Remove a prefix that has a value."""
        *ancestors, node = self._path(prefix)
        assert node.prefix == prefix
        node.value = None
        for parent in reversed(ancestors):
            if node.value is not None or len(node.children) > 1:
                return
            if node.children:
                (only_child,) = node.children.values()
                parent.children[prefix[parent.branch]] = only_child
            else:
                del parent.children[prefix[parent.branch]]
            node = parent

    def matches(self, key: Any) -> list[Value]:
        """Return the values of the prefixes of a key, shortest first."""
        node = self._root
        values = []
        while (child := node.children.get(key[node.branch])) is not None and key.startswith(child.prefix):
            node = child
            if node.value is not None:
                values.append(node.value)
        return values

    def may_match(self, keys: Sequence[Any]) -> bool:
        """Return False only if none of `keys` has one of the prefixes. This takes a few passes in C."""
        try:
            joined = keys[0][:0].join(keys)
        except (TypeError, IndexError):  # str and bytes keys are mixed, or there are none
            return bool(keys)
        top = self._root.children.get(joined[:0])
        nodes = [] if top is None else [top]
        for node in nodes:  # the list grows
            if node.prefix in joined:
                if node.value is not None or len(nodes) + len(node.children) > STEMS:
                    return True
                nodes += node.children.values()
        return False

    def select(self, keys: Sequence[Any]) -> Iterator[tuple[Value, list[int]]]:
        """Yield the value of each prefix that some of `keys` have, with their positions in increasing order."""
        if len(keys) >= MANY_KEYS and not self.may_match(keys):
            return
        for top in self._root.children.values():
            stem = top.prefix
            length = len(top.prefix)
            rows = [row for row, key in enumerate(keys) if key[:length] == stem]
            if rows:
                if not top.children:
                    assert top.value is not None
                    yield top.value, rows
                    continue
                rows.sort(key=keys.__getitem__)
                for value, start, end in _ranges(top, list(map(keys.__getitem__, rows))):
                    yield value, sorted(rows[start:end])


def _ranges(top: _Node[Value], keys: list[Any]) -> Iterator[tuple[Value, int, int]]:
    """Yield each value in a subtree with its range of `keys`, which are sorted and begin with the prefix of `top`."""
    stack = [(top, 0, len(keys))]
    while stack:
        node, start, end = stack.pop()
        if node.value is not None:
            yield node.value, start, end
        children: Iterable[_Node[Value]] = node.children.values()
        if len(node.children) > end - start:
            children = filter(None, map(node.children.get, dict.fromkeys(key[node.branch] for key in keys[start:end])))
        for child in children:
            low = bisect_left(keys, child.prefix, start, end)
            high = bisect_right(keys, child.prefix, low, end, key=itemgetter(slice(len(child.prefix))))
            if low < high:
                stack.append((child, low, high))


def _common_start(first: Any, second: Any) -> Any:
    lengths = range(1, min(len(first), len(second)) + 1)
    return first[: bisect_left(lengths, True, key=lambda length: first[:length] != second[:length])]
