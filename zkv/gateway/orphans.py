"""Finish held writes whose clients have left, as a paused Redis executes what it finds in a closed connection.

A client that times out may never send its write again, and that write may be the only copy of a job. Such an *orphan*
therefore stays held, under these rules:

- From the moment when its client leaves, the account's later writes to its keys wait for it, so that it does not
  overwrite newer data. So do writes that name no keys, such as FLUSHDB (SAFETY 69).
- With `--hold auto`, a copy that is executed replaces it, so that the retries of a worker do not pile up.
- With `--hold always`, it includes the rest of its pipeline, because half of a pipeline may remove a job without adding
  it elsewhere.
- A command that takes items is dropped instead, because nobody would receive them.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Hashable, Sequence, Set
from dataclasses import dataclass, field
from itertools import takewhile
from math import inf
from typing import Final

from zkv.gateway import limits, table
from zkv.gateway.outage_log import QUIET_S
from zkv.gateway.resp.replies import CommandError
from zkv.gateway.resp.requests import Request
from zkv.runtime.clock import now_s

_LOG: Final = logging.getLogger("zkv.gateway")
_TAKING: Final = b"pop", b"lmove", b"getdel", b"xreadgroup", b"claim"
"""The name of every command that takes items contains one of these."""


def takes_items(request: Sequence[bytes]) -> bool:
    """Return whether a command removes or claims the items that it returns."""
    return any(part in request[0].lower() for part in _TAKING)


def writes_of_pipeline(requests: Sequence[Request]) -> list[Request]:
    """Return the writes among requests, or none if any request is invalid, blocks, or changes the database or user."""
    try:
        commands = [table.find(request) for request in requests]
    except CommandError:
        return []
    if any("blocking" in row.flags or row.name in ("select", "auth", "hello", "reset") for row in commands):
        return []
    return [request for row, request in zip(commands, requests, strict=True) if "write" in row.flags]


@dataclass(eq=False)
class Orphan:
    """One command, an EXEC, or several commands of a pipeline."""

    account: object
    fingerprint: Hashable
    keys: Set[Hashable]
    size: int
    is_kept: bool
    """If not, it gets only the time of a command that is not held. Later writes wait for it all the same."""
    until_s: float
    """When it must be dropped."""
    ended: asyncio.Future[None] = field(default_factory=lambda: asyncio.get_running_loop().create_future())
    has_pipeline: bool = False
    """Whether it includes all remaining commands of its connection."""


class Orphans:
    """The orphans of a gateway."""

    def __init__(self) -> None:
        self.running: list[Orphan] = []
        """Read-only for other classes."""
        self._warned_s = -inf

    def add(self, account: object, fingerprint: Hashable, keys: Set[Hashable], writes: Sequence[Request]) -> Orphan:
        """Return a new orphan. One without keys is not kept, because all writes of its account wait for it."""
        size = sum(len(argument) + limits.ARGUMENT_OVERHEAD_BYTES for write in writes for argument in write)
        # With `--hold always` there is no fingerprint, and a write must not be lost because of a pop beside it.
        is_taking = (all if fingerprint is None else any)(map(takes_items, writes))
        is_kept = bool(keys) and not is_taking and self._has_room(size)
        self.running.append(orphan := Orphan(account, fingerprint, keys, size, is_kept, now_s() + limits.HOLD_S))
        return orphan

    def _has_room(self, size: int) -> bool:
        sizes = [orphan.size for orphan in self.running if orphan.is_kept]
        if len(sizes) < limits.ORPHANS and size + sum(sizes) <= limits.ORPHANS_BYTES:
            return True
        if now_s() - self._warned_s >= QUIET_S:
            self._warned_s = now_s()
            _LOG.warning(
                "the gateway holds %d writes of clients that have disconnected, and may drop further ones. "
                "Raise the clients' timeouts",
                len(sizes),
            )
        return False

    def remove(self, orphan: Orphan) -> None:
        """Let the writes behind an orphan begin."""
        self.running.remove(orphan)
        orphan.ended.set_result(None)

    def earlier(self, account: object, keys: Set[Hashable], place: Orphan | None) -> list[Orphan]:
        """Return the orphans that a write must follow. If it belongs to the orphan `place`, only older ones count."""
        older = takewhile(lambda orphan: orphan is not place, self.running)
        own = (orphan for orphan in older if orphan.account is account)
        return [orphan for orphan in own if not (keys and orphan.keys) or not keys.isdisjoint(orphan.keys)]

    async def wait_for_earlier(
        self, account: object, fingerprint: Hashable, keys: Set[Hashable], place: Orphan | None
    ) -> None:
        """Before a write, drop the orphans of which it is a copy, and wait until all on its keys have ended."""
        earlier = self.earlier(account, keys, place)
        for orphan in earlier:
            if fingerprint is not None and orphan.fingerprint == fingerprint:
                orphan.until_s = now_s()
        if earlier:
            await asyncio.wait([orphan.ended for orphan in earlier])
