"""The changes of subscriptions that a gateway has received, but that have not yet taken effect.

A change must wait for the nodes (see `subscriptions`). A PUBLISH that arrives meanwhile waits for the changes that
concern its channel, so that it does not overtake them. It does not wait for other changes, or for later ones.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from zkv.core.prefix_tree import PrefixTree
from zkv.errors import TimedOut

_WILDCARD: Final = re.compile(rb"[*?[\\]")


class Kind(NamedTuple):
    """A kind of subscription."""

    letter: bytes
    """What precedes "subscribe", "unsubscribe" and "message"."""


CHANNEL: Final = Kind(b"")
PATTERN: Final = Kind(b"p")
SHARD_CHANNEL: Final = Kind(b"s")
KINDS: Final = CHANNEL, PATTERN, SHARD_CHANNEL


class Change:
    """One command that adds or removes subscriptions."""

    def __init__(self, kind: Kind, names: Iterable[bytes], *, removes_all: bool) -> None:
        self.kind = kind
        self.names = dict.fromkeys(names)
        self.removes_all = removes_all
        self.finished = asyncio.Event()
        """Set when it has taken effect, has failed, or has lost its connection."""


def _prefixes(patterns: Iterable[bytes]) -> dict[bytes, None]:
    """Return the distinct texts before the first wildcards. Compiling the patterns would be too slow here."""
    return {_WILDCARD.split(pattern, 1)[0]: None for pattern in patterns}


class PendingChanges:
    """The pending changes of all connections, by the channels that they may concern."""

    def __init__(self) -> None:
        self._count = 0
        self._by_name: dict[tuple[Kind, bytes], dict[Change, None]] = {}
        self._by_prefix: PrefixTree[dict[Change, None]] = PrefixTree()

    def add(self, change: Change) -> None:
        """Make later messages wait for a change."""
        self._count += 1
        if change.kind == PATTERN:
            for prefix in _prefixes(change.names):
                self._by_prefix.setdefault(prefix, {})[change] = None
        else:
            for name in change.names:
                self._by_name.setdefault((change.kind, name), {})[change] = None

    def finish(self, change: Change) -> None:
        """Let the messages that wait for a change continue. This may be called again."""
        if change.finished.is_set():
            return
        change.finished.set()
        self._count -= 1
        if change.kind == PATTERN:
            for prefix in _prefixes(change.names):
                others = self._by_prefix.matches(prefix)[-1]
                del others[change]
                if not others:
                    self._by_prefix.remove(prefix)
        else:
            for name in change.names:
                others = self._by_name[change.kind, name]
                del others[change]
                if not others:
                    del self._by_name[change.kind, name]

    def concerning(self, kind: Kind, channel: bytes) -> Sequence[Change]:
        """Return the changes that may decide who gets a message on a channel."""
        if not self._count:
            return ()
        changes = list(self._by_name.get((kind, channel), ()))
        if kind == CHANNEL:
            for others in self._by_prefix.matches(channel):
                changes.extend(others)
        return changes


async def wait_for(changes: Sequence[Change], timeout_s: float) -> None:
    """Return when all changes have finished. Raises TimedOut."""
    try:
        async with asyncio.timeout(timeout_s):
            for change in changes:
                await change.finished.wait()
    except TimeoutError:
        raise TimedOut("an earlier subscription did not take effect in time", outcome_unknown=False) from None
