"""Finish held writes whose clients have left, as a paused Redis executes what it finds in a closed connection.

A client that times out may never send its write again, and that write may be the only copy of a job. Such an *orphan*
therefore stays held, under these rules:

- From the moment when its client leaves, the account's later held writes to its keys wait for it, so that it does not
  overwrite newer data. So do writes that name no keys, such as FLUSHDB.
- With `--hold auto`, a copy that is executed replaces it, so that the retries of a worker do not pile up.
- A command that takes items is dropped instead, because nobody would receive them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Hashable, Sequence, Set
from dataclasses import dataclass, field
from typing import Final

from zkv.gateway import limits
from zkv.gateway.resp.requests import Request
from zkv.runtime.clock import now_s

_TAKING: Final = b"pop", b"move", b"getdel", b"xreadgroup", b"claim"
"""The name of every command that takes items contains one of these."""


def takes_items(request: Sequence[bytes]) -> bool:
    """Return whether a command removes or claims the items that it returns."""
    return any(part in request[0].lower() for part in _TAKING)


@dataclass(eq=False)
class Orphan:
    """One command, an EXEC, or the commands of a pipeline that are executed together."""

    account: object
    fingerprint: Hashable
    keys: Set[Hashable]
    size: int
    until_s: float
    """When it must be dropped."""
    ended: asyncio.Future[None] = field(default_factory=lambda: asyncio.get_running_loop().create_future())


class Orphans:
    """The orphans of a gateway."""

    def __init__(self) -> None:
        self.running: list[Orphan] = []
        """Read-only for other classes."""

    def add(
        self, account: object, fingerprint: Hashable, keys: Set[Hashable], writes: Sequence[Request]
    ) -> Orphan | None:
        """Return a new orphan, or None if the writes must be dropped. Without keys, nothing would wait for them."""
        if not keys or any(map(takes_items, writes)):
            return None
        size = sum(len(argument) + limits.ARGUMENT_OVERHEAD_BYTES for write in writes for argument in write)
        total = size + sum(other.size for other in self.running)
        if len(self.running) >= limits.ORPHANS or total > limits.ORPHANS_BYTES:
            return None
        self.running.append(orphan := Orphan(account, fingerprint, keys, size, now_s() + limits.HOLD_S))
        return orphan

    def remove(self, orphan: Orphan) -> None:
        """Let the writes behind an orphan begin."""
        self.running.remove(orphan)
        orphan.ended.set_result(None)

    async def wait_for_earlier(self, account: object, fingerprint: Hashable, keys: Set[Hashable]) -> None:
        """Before a write, drop the orphans of which it is a copy, and wait until all on its keys have ended."""
        own = (orphan for orphan in self.running if orphan.account is account)
        earlier = [orphan for orphan in own if not keys or not keys.isdisjoint(orphan.keys)]
        for orphan in earlier:
            if fingerprint is not None and orphan.fingerprint == fingerprint:
                orphan.until_s = now_s()
        if earlier:
            await asyncio.wait([orphan.ended for orphan in earlier])
