"""Resolve the fields and members that a gateway has sent by their text (`zkv.core.protocol.spellings`).

Invariant: no stored name begins with `BY_TEXT`, because every verb that takes a name gets it resolved.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import wraps
from typing import Any, Final

from zkv.core.node.collections.collection import Collection
from zkv.core.protocol.collections import SCORE, SORTED_SET
from zkv.core.protocol.places import TEXT
from zkv.core.protocol.spellings import BY_TEXT, other_names

_CODE: Final = BY_TEXT[0]


def _found(collection: Collection, name: bytes) -> bytes:
    """Return the first spelling of a name that the collection has, or else that of the str."""
    start = SCORE if collection.kind == SORTED_SET else b""
    text = TEXT + name[len(BY_TEXT) :]
    if start + text in collection:
        return text
    for other in other_names(name):
        if start + other in collection:
            return other
    return text


def _name(collection: Collection, name: bytes | None) -> bytes | None:
    return _found(collection, name) if name and name[0] == _CODE else name


def _names(collection: Collection, names: Sequence[bytes]) -> list[bytes]:
    return [_found(collection, name) if name[0] == _CODE else name for name in names]


def _rows(collection: Collection, rows: Sequence[Sequence[Any]]) -> list[Sequence[Any]]:
    return [(_found(collection, row[0]), row[1]) if row[0][0] == _CODE else row for row in rows]


RESOLVERS: Final[dict[str, Callable[[Collection, Any], Any]]] = {
    **dict.fromkeys(("hash.get", "hash.contains", "hash.add", "hash.setdefault", "hash.pop"), _name),
    **dict.fromkeys(("hash.incr", "hash.incr_integer", "hash.incr_decimal"), _name),
    **dict.fromkeys(("sorted.score", "sorted.rank", "sorted.incr"), _name),
    **dict.fromkeys(("hash.mget", "hash.delete", "set.contains", "set.add", "set.discard", "sorted.remove"), _names),
    "sorted.mscore": _names,
    **dict.fromkeys(("hash.update", "sorted.add", "sorted.update"), _rows),
}
"""Verb -> the function that resolves its first argument."""


def resolving(verb: str, function: Callable[..., Any]) -> Callable[..., Any]:
    """Return the function of a verb, which also accepts names by their text."""
    resolve = RESOLVERS.get(verb)
    if resolve is None:
        return function

    @wraps(function)
    def call(collection: Collection, names: Any, *arguments: Any) -> Any:
        return function(collection, resolve(collection, names), *arguments)

    return call
