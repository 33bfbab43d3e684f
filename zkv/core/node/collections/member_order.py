"""Search the members of one generation in order, as staged changes have left them.

Each search takes logarithmic time in the stored and in the staged members, so the cost of a transaction's calls on one
collection grows with their number and not with its square.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping
from heapq import merge
from itertools import filterfalse, islice

from zkv.core.node.storage.ordered_index import OrderedIndex


def _in_direction(ascending: list[bytes], reverse: bool) -> Iterable[bytes]:
    return reversed(ascending) if reverse else ascending


class MemberOrder:
    """The suffixes of the stored members, without those staged as deleted, and with those staged as new.

    A stored member that is not deleted is *kept*. Positions also count the members of other generations that come
    earlier in the shard's index, so only their differences have a meaning.
    """

    def __init__(self, index: OrderedIndex, shard: int, prefix: bytes) -> None:
        self._index = index
        self._shard = shard
        self._prefix = prefix
        self._added: list[bytes] = []
        self._deleted: list[bytes] = []
        """Both lists are sorted."""
        self.visited = 0
        """The number of keys that searches have looked at."""

    def update(self, suffix: bytes, *, is_stored: bool, exists: bool) -> None:
        """Record whether a member exists after the staged changes."""
        suffixes = self._deleted if is_stored else self._added
        at = bisect_left(suffixes, suffix)
        is_listed = suffixes[at : at + 1] == [suffix]
        must_be_listed = is_stored != exists
        if must_be_listed and not is_listed:
            suffixes.insert(at, suffix)
        elif is_listed and not must_be_listed:
            del suffixes[at]

    def update_many(self, changes: Mapping[bytes, tuple[bool, bool]]) -> None:
        """Do what `update` does for each suffix -> (is_stored, exists). Unlike many inserts, this takes linear time."""
        for suffixes, listed in ((self._added, (False, True)), (self._deleted, (True, False))):
            suffixes[:] = filterfalse(changes.__contains__, suffixes)
            suffixes += (suffix for suffix, state in changes.items() if state == listed)
            suffixes.sort()

    def count(self, low: bytes, high: bytes) -> int:
        """Return the number of members from `low` up to but excluding `high`."""
        return max(0, self._position(high) - self._position(low))

    def nth(self, low: bytes, rank: int) -> bytes:
        """Return the suffix that has `rank` members before it from `low` on. It must exist."""
        return self._at(self._position(low) + rank)

    def each_nth(self, low: bytes, ranks: Iterable[int]) -> Iterator[bytes]:
        """Return `nth` for each of `ranks`."""
        first = self._position(low)
        return (self._at(first + rank) for rank in ranks)

    def _at(self, position: int) -> bytes:
        self.visited += 1
        added = self._added
        if not (added or self._deleted):
            return self._index.at(self._shard, position)[len(self._prefix) :]
        before = bisect_left(added, position, key=self._position)
        if before < len(added) and self._position(added[before]) == position:
            return added[before]
        return self._kept_at(position - before)

    def select(self, low: bytes, high: bytes, limit: int, *, reverse: bool) -> list[bytes]:
        """Return the first `limit` suffixes from `low` up to but excluding `high`, or with `reverse` the last ones."""
        if self._deleted:
            kept = self._select_kept(low, high, limit, reverse)
        else:
            kept = self._select_stored(low, high, limit, reverse)
        first = bisect_left(self._added, low)
        end = bisect_left(self._added, high)
        if first >= end:
            return kept
        if reverse:
            first = max(first, end - limit)
        else:
            end = min(end, first + limit)
        added = self._added[first:end]
        self.visited += len(added)
        return list(islice(merge(kept, _in_direction(added, reverse), reverse=reverse), limit))

    def _select_stored(self, low: bytes, high: bytes, limit: int, reverse: bool) -> list[bytes]:
        found = self._index.suffixes(self._shard, self._prefix, low, high, limit, reverse)
        self.visited += len(found)
        return found

    def _select_kept(self, low: bytes, high: bytes, limit: int, reverse: bool) -> list[bytes]:
        """Select stored members in runs, each of which begins with a kept one. This jumps over deleted members."""
        first = self._kept_below(low)
        end = self._kept_below(high)
        kept: list[bytes] = []
        wanted = min(limit, end - first)
        while len(kept) < wanted:
            lacking = wanted - len(kept)
            if reverse:
                start = self._kept_at(end - 1 - len(kept))
                run = self._select_stored(low, start + b"\0", lacking, reverse)
            else:
                start = self._kept_at(first + len(kept))
                run = self._select_stored(start, high, lacking, reverse)
            lowest, highest = sorted((run[0], run[-1]))
            deleted = set(self._deleted[bisect_left(self._deleted, lowest) : bisect_right(self._deleted, highest)])
            kept += [suffix for suffix in run if suffix not in deleted]
        return kept

    def _position(self, suffix: bytes) -> int:
        return self._kept_below(suffix) + bisect_left(self._added, suffix)

    def _kept_below(self, suffix: bytes) -> int:
        self.visited += 1
        return self._index.position(self._shard, self._prefix + suffix) - bisect_left(self._deleted, suffix)

    def _kept_at(self, position: int) -> bytes:
        """Return the kept member that has `position` kept members below it."""
        skipped = bisect_right(self._deleted, position, key=self._kept_below)
        return self._index.at(self._shard, position + skipped)[len(self._prefix) :]
