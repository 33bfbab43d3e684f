"""Note the writes under each watched prefix once, for all watches of that prefix (SAFETY 55).

The rows of a write are grouped by prefix and shard, so its cost does not depend on the number of watches. The exception
is the first write after a watch has caught up, which wakes that watch.

Invariant: each watch of an audience is either *quiet*, and has seen all that the audience has noted, or it has been
woken. What is noted is forgotten only when all are quiet.
"""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterable, Iterator, Sequence
from typing import Any

from zkv.core.keys import is_tuple
from zkv.core.namespaces import ConfinedPrefix, hidden_from, identity_of, owner_of
from zkv.core.node.storage.locks import Key
from zkv.core.node.waits.interests import Interest
from zkv.core.operations import RENEWED
from zkv.core.prefix_tree import PrefixTree
from zkv.core.protocol.messages import WritesPart


class Audience:
    """The watches of one prefix, and its writes that some of them may not have seen."""

    __slots__ = ("firsts", "hidden", "lasts", "prefix", "quiet", "size")

    def __init__(self, prefix: Key) -> None:
        self.prefix = prefix
        self.hidden = hidden_from(prefix)
        self.size = 0
        """The number of its watches."""
        self.quiet: dict[Interest, None] = {}
        self.firsts: dict[int, int] = {}
        self.lasts: dict[int, int] = {}
        """Shard -> the versions of the first and the last of those writes."""

    def note(self, firsts: dict[int, int], lasts: dict[int, int]) -> bool:
        """Note the writes of one part, and wake the quiet watches. Return whether some shard has its first."""
        if self.is_seen_by_all():
            self.firsts = {}
            self.lasts = {}
        is_new = not firsts.keys() <= self.firsts.keys()
        if is_new:
            self.firsts = firsts | self.firsts
        self.lasts.update(lasts)
        if self.quiet:
            for interest in self.quiet:
                interest.subscription.wake(interest)
            self.quiet = {}
        return is_new

    def is_seen_by_all(self) -> bool:
        """Return whether no watch needs what has been noted."""
        return len(self.quiet) == self.size


class Audiences:
    """The audiences of one node."""

    def __init__(self) -> None:
        self.by_identity: dict[Hashable, Audience] = {}
        """Read-only for other classes."""
        self._tree: PrefixTree[Audience] = PrefixTree()
        self._by_namespace: dict[str | None, dict[Audience, None]] = {}
        """The audiences of confined prefixes, which select all tuple keys of some namespaces."""

    def join(self, interest: Interest) -> Audience:
        """Add a watch to the audience of its prefix, as a quiet one, and return the audience."""
        prefix = interest.key
        audience = self.by_identity.get(identity_of(prefix))
        if audience is None:
            audience = self.by_identity[identity_of(prefix)] = Audience(prefix)
            if isinstance(prefix, ConfinedPrefix):
                for namespace in prefix.namespaces:
                    self._by_namespace.setdefault(namespace, {})[audience] = None
            else:
                self._tree.setdefault(prefix, audience)
        audience.size += 1
        audience.quiet[interest] = None
        return audience

    def leave(self, interest: Interest, audience: Audience) -> None:
        """Remove a watch from its audience."""
        audience.size -= 1
        audience.quiet.pop(interest, None)
        if audience.size:
            return
        prefix = audience.prefix
        del self.by_identity[identity_of(prefix)]
        if isinstance(prefix, ConfinedPrefix):
            for namespace in prefix.namespaces:
                del self._by_namespace[namespace][audience]
                if not self._by_namespace[namespace]:
                    del self._by_namespace[namespace]
        else:
            self._tree.remove(prefix)

    def note(self, part: WritesPart) -> Collection[int]:
        """Note the events in `part`. Return the shards that must be tracked from now on, if they are not yet."""
        keys: Sequence[Any] = part.keys
        if len(keys) != 1 or part.results or self._by_namespace:
            return self._note_rows(part)
        shards: Collection[int] = ()
        for audience in self._tree.matches(keys[0]):  # the same for a single put, in half the time
            span = {part.shards[0]: part.versions[0]}
            if not keys[0].startswith(audience.hidden) and audience.note(span, span):
                shards = span
        return shards

    def _note_rows(self, part: WritesPart) -> set[int]:
        shards: set[int] = set()
        for audiences, rows in self._select(part.keys):
            firsts, lasts = _spans(part, rows)
            if not firsts:
                continue
            for audience in audiences:
                if audience.note(firsts, lasts):
                    shards.update(firsts)
        return shards

    def _select(self, keys: Sequence[Any]) -> Iterator[tuple[Iterable[Audience], list[int]]]:
        """Yield each audience that may see some of `keys` once, with positions that include those of these keys."""
        for audience, rows in self._tree.select(keys):
            hidden = audience.hidden
            if hidden:
                rows = [row for row in rows if not keys[row].startswith(hidden)]
            yield (audience,), rows
        if self._by_namespace:
            yield self._select_confined(keys)

    def _select_confined(self, keys: Sequence[Key]) -> tuple[dict[Audience, None], list[int]]:
        """Return the confined audiences that may see some of `keys`, and the positions of the keys that any may see."""
        owners = {row: owner_of(key) for row, key in enumerate(keys) if is_tuple(key)}
        audiences: dict[Audience, None] = {}
        for namespace in dict.fromkeys(owners.values()):
            audiences.update(self._by_namespace.get(namespace, ()))
        return audiences, [row for row, namespace in owners.items() if namespace in self._by_namespace]


def _spans(part: WritesPart, rows: list[int]) -> tuple[dict[int, int], dict[int, int]]:
    """Return the first and the last version that each shard has among the events in these rows."""
    if part.results and RENEWED in map(part.results.__getitem__, rows):
        rows = [row for row in rows if part.results[row] != RENEWED]
    if len(rows) == 1:
        only = {part.shards[rows[0]]: part.versions[rows[0]]}
        return only, only
    pairs = list(zip(map(part.shards.__getitem__, rows), map(part.versions.__getitem__, rows), strict=True))
    return dict(reversed(pairs)), dict(pairs)
